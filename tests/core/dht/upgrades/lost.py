"""Compares two outputs of `describe.py`, to check that the later version offers everything that the earlier one did."""

from __future__ import annotations

import ast
import inspect
from collections.abc import Iterator
from typing import Any


def lost(then: Any, now: Any, where: str = "") -> Iterator[str]:
    """Yields everything that was removed or changed, with its path."""
    if "null" in (then, now):  # A field that may be null has a value at another time.
        return
    if isinstance(then, dict) and isinstance(now, dict):
        for name, value in then.items():
            if name in now:
                yield from lost(value, now[name], f"{where}{name}: ")
            else:
                yield f"{where}{name} is gone"
    elif isinstance(then, list) and isinstance(now, list):
        if then and now and isinstance(then[0], dict):
            yield from lost(then[0], now[0], where)
        else:
            yield from (f"{where}{each} is gone" for each in then if each not in now)
    elif isinstance(then, str) and isinstance(now, str) and then.endswith(")") and now.endswith(")"):
        yield from (f"{where}{problem}" for problem in refused(then, now))
    elif then != now:
        yield f"{where}was {then!r}, is {now!r}"


def refused(then: str, now: str) -> Iterator[str]:
    """Yields the calls that were accepted then and are not now, or have another meaning. Both are texts of
    `describe.call_of`."""
    if then.startswith("async ") != now.startswith("async "):
        yield f"was {then}, is {now}"
    before = _signature(then).parameters
    after = _signature(now).parameters
    for place, (name, old) in enumerate(before.items()):
        new = after.get(name)
        if old.kind in (old.VAR_POSITIONAL, old.VAR_KEYWORD):
            if old.kind not in {each.kind for each in after.values()}:
                yield f"{old} is gone"
        elif new is None:
            yield f"{name} is gone"
        elif old.default is not old.empty and old.default != new.default:
            yield f"{name} was {old.default} unless told, is {'required' if new.default is new.empty else new.default}"
        elif old.kind is not old.KEYWORD_ONLY and (new.kind is new.KEYWORD_ONLY or list(after)[place] != name):
            yield f"{name} is no longer argument {place + 1}"
    for name, new in after.items():
        if name not in before and new.default is new.empty and new.kind not in (new.VAR_POSITIONAL, new.VAR_KEYWORD):
            yield f"{name} is new and required"


def _signature(call: str) -> inspect.Signature:
    """Returns the parameters of a call, each default as its text."""
    tree = ast.parse(f"def f{call.removeprefix('async ')}: ...")
    given = tree.body[0].args  # type: ignore[attr-defined]  # it is a function
    given.defaults = [ast.Constant(ast.unparse(each)) for each in given.defaults]
    given.kw_defaults = [each and ast.Constant(ast.unparse(each)) for each in given.kw_defaults]
    names: dict[str, Any] = {}
    exec(compile(ast.fix_missing_locations(tree), call, "exec"), names)
    return inspect.signature(names["f"])
