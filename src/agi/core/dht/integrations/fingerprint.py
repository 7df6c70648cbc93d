"""Hashes the code of functions, for use in cache keys.

Frameworks identify a function by its module and name. That is not enough in a shared cluster: two applications may both
define `process` in `__main__`, and would get each other's results.
"""

from __future__ import annotations

import functools
import hashlib
import pickle
import sys
import sysconfig
import types
from collections.abc import Iterator
from typing import Any

PLAIN = (type(None), bool, int, float, complex, str, bytes, type(...))
_LIBRARY = sysconfig.get_path("stdlib")


def fingerprint(*values: object) -> str:
    """Hashes functions and other values by everything that determines their behaviour: code, constants, defaults, and
    the application objects that they reference. The hash is stable across runs, and across hosts with the same Python
    version.

    The traversal stops at installed packages. An object that cannot be pickled contributes only its type.
    """
    return hashlib.sha256(repr(_Describer(values).describe(values)).encode()).hexdigest()


class _Describer:
    """Converts values to tuples whose `repr` is stable across runs. The root functions are always inspected, even if
    they belong to an installed package."""

    def __init__(self, roots: tuple[object, ...]) -> None:
        self._roots = [*map(id, roots)]
        self._seen: dict[int, tuple[int, object]] = {}
        """The visited values and their sequence numbers. Holding a reference prevents reuse of their ids."""

    def describe(self, value: Any) -> object:
        if type(value) in PLAIN:
            return value
        if id(value) in self._seen:
            return "seen", self._seen[id(value)][0]
        self._seen[id(value)] = len(self._seen), value
        match value:
            case types.FunctionType():
                return self._function(value)
            case types.CodeType():
                return self._code(value)
            case types.MethodType():
                return self.describe(value.__func__), self.describe(value.__self__)
            case functools.partial():
                return self.describe(value.func), self.describe(value.args), self.describe(value.keywords)
            case staticmethod() | classmethod():
                return self.describe(value.__func__)
            case property():
                return self.describe(value.fget)
            case types.ModuleType():
                return value.__name__
            case type():
                return (
                    value.__module__,
                    value.__qualname__,
                    self._members(value) if _is_application_module(value.__module__) else (),
                )
        if type(value) in (list, tuple):
            return type(value).__name__, *map(self.describe, value)
        if type(value) is dict:
            return "dict", *((self.describe(key), self.describe(each)) for key, each in value.items())
        if type(value) in (set, frozenset):  # Iteration order varies between runs.
            return "set", *sorted(map(fingerprint, value))
        inner = getattr(value, "__wrapped__", None) or getattr(value, "func", None)
        if isinstance(inner, types.FunctionType):  # Decorators such as `functools.cache` store the function there.
            return self.describe(type(value)), self.describe(inner)
        try:
            state = hashlib.sha256(pickle.dumps(value)).hexdigest()
        except Exception:  # noqa: BLE001  # For example a lock or a connection.
            state = ""
        return self.describe(type(value)), state

    def _function(self, function: types.FunctionType) -> object:
        if id(function) not in self._roots and not _is_application_module(function.__module__):
            return function.__module__, function.__qualname__
        cells = [cell.cell_contents for cell in function.__closure__ or () if cell != types.CellType()]
        used = dict(_referenced_globals(function))
        return tuple(
            map(self.describe, (function.__code__, function.__defaults__, function.__kwdefaults__, cells, used))
        )

    def _code(self, code: types.CodeType) -> object:
        counts = code.co_argcount, code.co_posonlyargcount, code.co_kwonlyargcount, code.co_flags
        table = getattr(code, "co_exceptiontable", b"")
        return counts, code.co_code, table, code.co_names, tuple(map(self.describe, code.co_consts))

    def _members(self, kind: type) -> object:
        held = vars(kind).items()
        functions = types.FunctionType, staticmethod, classmethod, property
        wanted = {name: each for name, each in held if isinstance(each, functions) or not name.startswith("_")}
        return self.describe(wanted), self.describe(kind.__bases__)


def _referenced_globals(function: types.FunctionType) -> Iterator[tuple[str, object]]:
    """Yields the name and value of each global that a function references."""
    names = [*_names(function.__code__)]
    for name in dict.fromkeys(names):
        if name in function.__globals__:
            value = function.__globals__[name]
            yield name, value
            if isinstance(value, types.ModuleType) and _is_application_module(value.__name__):
                yield from ((f"{name}.{each}", vars(value)[each]) for each in names if each in vars(value))


def _names(code: types.CodeType) -> Iterator[str]:
    yield from code.co_names
    for each in code.co_consts:
        if isinstance(each, types.CodeType):
            yield from _names(each)


def _is_application_module(module: str | None) -> bool:
    """Returns whether a module is application code, as opposed to the standard library or an installed package."""
    file = getattr(sys.modules.get(module or ""), "__file__", None) or ""
    return module == "__main__" or (bool(file) and "-packages" not in file and not file.startswith(_LIBRARY))
