"""Copies the docstrings of the asyncio classes to their blocking versions: `make generate`.

Editors read docstrings from the source, so the blocking methods cannot inherit them at run time. Edit the asyncio
method's docstring, or the tables below, and run this script. A test fails if the copies are stale.

If `DHTClient` has a new coroutine method, this script also writes its blocking version, which only forwards the call.
"""

import ast
import importlib
import inspect
import re
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Any, get_args, get_origin

from agi.core.dht import DHTClient, SyncDHTClient
from agi.core.dht.client.sync.data_calls import SyncDataCalls

MODULES = [
    f"agi.core.dht.{name}"
    for name in (
        "client.sync.client",
        "client.sync.cluster_calls",
        "client.sync.data_calls",
        "client.sync.wrappers",
        "cognitive.sync",
    )
]
OWN_TEXT = {
    "SyncDHTClient.map",
    "SyncLock.acquire",
    "SyncCollection.prefix",
    "SyncCollection.definition",
    "SyncPlanCache.get_or_make",
    "SyncServiceDirectory.follow",
    "SyncServiceDirectory.announce",
}
"""Members whose docstrings are written by hand, because they have no asyncio counterpart or behave differently."""
_REPLACE = {
    "an `async with` statement": "a `with` statement",
    "`async with`": "`with`",
    "await it and call": "call",
    "`DHTClient.": "`SyncDHTClient.",
    "the client's event loop and must not block": "the client's thread, and must neither block nor call the client",
    "the block's task is cancelled before any other client can acquire the lock, and the block raises LockLost": (
        "the block is not interrupted: `held` becomes False, and `check()` or the end of the block raises LockLost"
    ),
    "If the call is cancelled": "If the call is interrupted",
    "From the first `await` on it may raise": "From its first use on, the watch may raise",
}
_NOTES = {
    "SyncDHTClient.close": "This also stops the client's background thread.",
    "SyncDHTClient.transact": "`change` is a plain function, and runs in the calling thread.",
    "SyncDHTClient.update": "`change` runs in the client's thread, and must neither block nor call the client.",
    "SyncQueue.work": (
        "`function` is a plain function, and runs in up to `concurrency` threads. A thread cannot be stopped, so the "
        "function runs to its end even if its job is cancelled or handed back."
    ),
}
_INDENT, _WIDTH = " " * 8, 120


def wrapped_class(kind: Any) -> Any:
    """Returns the asyncio class that a blocking class wraps, or None."""
    for base in vars(kind).get("__orig_bases__", ()):
        if base.__name__.startswith("Sync") and isinstance(
            inner := get_origin(get_args(base)[0]) or get_args(base)[0], type
        ):
            return inner
    return next(filter(None, map(wrapped_class, kind.__bases__)), None)


def methods(module: Any) -> Iterator[tuple[Any, ast.FunctionDef]]:
    """Yields each public method or property of a module's blocking classes, with its class."""
    for node in ast.parse(inspect.getsource(module)).body:
        if isinstance(node, ast.ClassDef) and node.name.startswith("Sync"):
            for member in node.body:
                if not isinstance(member, ast.FunctionDef) or member.name.startswith("_"):
                    continue
                if "overload" not in map(ast.unparse, member.decorator_list):
                    yield getattr(module, node.name), member


def _docstring(name: str, original: str) -> list[str]:
    """Returns the source lines of a blocking method's docstring."""
    text = re.sub(r"(?<=\S)\n(?!\n|- | {4}\w[\w, ]*: ) *", " ", original)
    for old, new in _REPLACE.items():
        text = text.replace(old, new)
    if name in _NOTES:
        text += f"\n\n{_NOTES[name]}"
    lines = []
    for line in f'"""{text}'.split("\n"):
        hang = " " * (8 if line.startswith(" ") else 2 if line.startswith("- ") else 0)
        wrapped = textwrap.wrap(
            line, _WIDTH, initial_indent=_INDENT, subsequent_indent=_INDENT + hang, break_on_hyphens=False
        )
        lines += wrapped or [""]
    if len(lines) == 1 and len(lines[0]) <= _WIDTH - 3:
        return [f'{lines[0]}"""']
    if len(lines) == 1:  # The formatter would join a lone closing line to this one.
        head, _, last = lines[0].rpartition(" ")
        return [head, f'{_INDENT}{last}"""']
    return [*lines, f'{_INDENT}"""']


def updated(module: Any) -> str:
    """Returns a module's source with up-to-date docstrings."""
    lines = inspect.getsource(module).split("\n")
    for kind, method in reversed(list(methods(module))):
        name, first = f"{kind.__name__}.{method.name}", method.body[0]
        if name not in OWN_TEXT:
            original = inspect.getdoc(getattr(wrapped_class(kind), method.name))
            if not original or ast.get_docstring(method) is None:
                raise ValueError(f"{name} and its asyncio counterpart must both have a docstring")
            lines[first.lineno - 1 : first.end_lineno] = _docstring(name, original)
    return "\n".join(lines)


def forwarders(inner: type, outer: type) -> str:
    """Returns the source of a blocking method for each public coroutine method of `inner` that `outer` lacks."""
    added = ""
    for name, method in inspect.getmembers(inner, inspect.iscoroutinefunction):
        if name.startswith("_") or hasattr(outer, name):
            continue
        (node,) = ast.parse(textwrap.dedent(inspect.getsource(method))).body
        assert isinstance(node, ast.AsyncFunctionDef)
        if node.returns is None or not method.__doc__:
            raise ValueError(f"{inner.__name__}.{name} must have a return type and a docstring")
        passed = ", ".join(
            {each.KEYWORD_ONLY: "{0}={0}", each.VAR_POSITIONAL: "*{0}", each.VAR_KEYWORD: "**{0}"}.get(
                each.kind, "{0}"
            ).format(each.name)
            for each in list(inspect.signature(method).parameters.values())[1:]
        )
        lines = [
            f"    def {name}({ast.unparse(node.args)}) -> {ast.unparse(node.returns)}:",
            *_docstring(f"{outer.__name__}.{name}", inspect.getdoc(method) or ""),
            f"{_INDENT}return self._call(self._inner.{name}({passed}))",
        ]
        added += "\n" + "\n".join(lines) + "\n"
    return added


def add_methods(kind: type, methods: str) -> None:
    """Appends methods to a class in its source file."""
    path, (body, first) = Path(inspect.getfile(kind)), inspect.getsourcelines(kind)
    lines = path.read_text(encoding="utf-8").splitlines(keepends=True)
    lines.insert(first - 1 + len(body), methods)
    path.write_text("".join(lines), encoding="utf-8")


if __name__ == "__main__":
    for each in map(importlib.import_module, MODULES):
        Path(inspect.getfile(each)).write_text(updated(each), encoding="utf-8")
    add_methods(SyncDataCalls, forwarders(DHTClient, SyncDHTClient))
