"""Hashes the code of functions, for use in cache keys.

Frameworks identify a function by its module and name. That is not enough in a shared cluster: two applications may both
define `process` in `__main__`, and would get each other's results. `cache_version` lists what the hash cannot see.
That list is final: the decorator covers the rest, so add no further cases here.
"""

from __future__ import annotations

import argparse
import contextlib
import datetime
import dis
import enum
import functools
import gc
import hashlib
import itertools
import operator
import pickle
import re
import struct
import sys
import types
import typing
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple, TypeVar

from agi.core.dht.errors import InvalidRequest
from agi.core.dht.integrations.application_modules import (
    Import,
    describe_modules,
    is_application_file,
    is_application_module,
    nested_code,
)
from agi.core.dht.integrations.base import Integration, origin_of
from agi.core.dht.integrations.lazy_imports import load_lazy_submodules, resolved

__all__ = ["cache_version"]

F = TypeVar("F", bound=Callable[..., Any])

PLAIN = (type(None), bool, int, float, complex, str, bytes, type(...))
_APPEND_METHODS = frozenset(("append", "extend", "add"))
_CONTAINERS = list, tuple, set, frozenset, dict, deque
_SCHEMA_LIBRARIES = "annotated_types", "attr", "dataclasses", "msgspec", "pydantic", "typing", "typing_extensions"
"""The packages whose objects declare fields. In a class's declarations, all of their public attributes count."""
_BOOKKEEPING_ATTRIBUTES = re.compile(
    r"__(module|qualname|firstlineno|slotnames|signature|static_attributes|\w*cache|pydantic_"
    r"(core_schema|validator|serializer|parent_namespace|setattr_handlers|complete))__"
)
"""The special attributes of a class that differ between runs, or change when the class is used. All others count."""
_VECTORIZE_SETTINGS = "pyfunc", "otypes", "excluded", "signature"
_IMMUTABLE_TYPES = (
    operator.itemgetter,
    operator.attrgetter,
    operator.methodcaller,
    slice,
    struct.Struct,
    datetime.tzinfo,
)
"""Immutable classes that may not define `__hash__`."""
_DESCRIBED_TYPES = type, types.FunctionType, types.MethodType, types.BuiltinFunctionType, functools.partial
"""The callable types that are described explicitly, so their attributes need not be searched for code."""
_VERSION = "_dht_cache_version"
"""The attribute in which a function holds its `cache_version`."""
_USED_AS_VALUE = ""
"""A marker for any use of a variable other than reading one of its attributes."""


def cache_version(version: str | int) -> Callable[[F], F]:
    """Returns a decorator that adds a version to a function's fingerprint. Change the version when something changes
    that the fingerprint cannot see, such as a file or an installed package. Put it on the cached function, which
    then runs again.

        @memory.cache
        @cache_version(f"weights-3, torch {torch.__version__}")
        def embed(text): ...

    On every call, the joblib and Parsl caches fingerprint a function's bytecode and defaults, and the functions,
    classes and variables of your program that it uses, directly or through each other. Comments do not count, but
    docstrings and the Python version do.

    - A function is followed through decorators, partials and bound methods. A decorator that is an object, such as
      `dask.delayed`, must keep the function in an attribute, or in a tuple there.
    - A class counts with its bases, attributes, docstring and annotations, and with the field settings and options of
      dataclasses, Pydantic and msgspec.
    - Your functions and classes count anywhere inside an argument. Parsl accepts only functions, in lists, tuples and
      dicts.
    - A module of yours that is imported in a function's body counts as a whole, with the modules that it imports, and
      is read without being imported.
    - A lazy import that the function uses is resolved. If that fails, its module is read in the same way.

    The fingerprint cannot see:

    - Files, databases, environment variables, the time and other programs that the function consults while it runs.
    - The code, versions and settings of the standard library and of packages in `site-packages`, including your own
      unless they are installed with `pip install -e`.
    - Names that are computed at run time, as in `importlib.import_module(name)`, `globals()[name]` or `eval`.
    - Modules that are missing on the calling host, are in a zip file, or differ from the workers' copies.
    - For a module that is imported in a function's body and has already been loaded: later changes to its classes,
      decorated functions and computed or reassigned variables.
    - The contents of an object that cannot be pickled, such as a connection. The items of a list, tuple or dict and the
      `__dict__` of a namespace or of your own class still count.
    - The settings of a library's decorator, a function's own annotations, and whatever a library stores about your
      class outside that class.
    - With joblib, mutable state outside the arguments: variables that the function assigns to, and the contents of
      mutable objects, even a function inside a scikit-learn `Pipeline`. A list, set, deque or dict does count if each
      item is a callable, a tuple that contains one, or another such container. An object whose class has no `__hash__`
      of its own is taken to be mutable, except for a frozen dataclass or a library's named constant, such as
      `torch.float32`.
    - With joblib, anything but the source text of a function that uses nothing else of your program, as with joblib's
      own backend. That includes which library an imported name comes from. Restart the program after editing its file.
    """
    if not isinstance(version, str | int):
        raise InvalidRequest(f"cache_version requires a str or an int; got {type(version).__name__}")

    def mark(function: F) -> F:
        inner = _decorator_chain(function)[-1]
        if not isinstance(inner, types.FunctionType):
            raise InvalidRequest(f"cache_version must decorate a Python function; got {type(inner).__name__}")
        vars(inner)[_VERSION] = (*vars(inner).get(_VERSION, ()), str(version))
        return function

    return mark


def fingerprint(*values: object, with_state: bool = True, by_position: bool = False) -> str:
    """Hashes functions and other values by everything that determines their behaviour: code, constants, defaults, and
    the application's objects and modules that they reference. The hash is stable across runs, and across hosts with the
    same Python version.

    The traversal stops at installed packages. Their objects contribute only their type if they cannot be pickled.
    Without `with_state`, all mutable objects contribute only their type, and variables that the code assigns to are
    left out. A named constant of a class or library, such as `torch.float32`, also contributes its name.
    `by_position` says that the given functions get no keyword arguments, so the names of their parameters do not count.
    """
    describer = _Describer(values, with_state=with_state)
    describer.by_position = [getattr(each, "__code__", None) for each in values if by_position]
    return _hash(describer.describe(values))


def fingerprint_of_helpers(function: object, arguments: Iterable[object] = ()) -> str:
    """Like `fingerprint` without state, but returns "" if the function's source alone identifies it, because it uses no
    other code or constant of the application. The `arguments` contribute only the functions and classes that their
    pickle references."""
    describer = _Describer((function,), with_state=False)
    finder = _CodeFinder()
    finder.dump([*arguments])
    passed = sorted(filter(_is_helper, finder.code.values()), key=_qualified_name)
    description = describer.describe((function, *passed))
    # The source does not identify a method or a partial, nor a lambda, which may share its line with another.
    is_more = function.__name__ == "<lambda>" if isinstance(function, types.FunctionType) else _is_helper(function)
    return _hash(description) if describer.has_helpers or passed or is_more else ""


def _hash(description: object) -> str:
    return hashlib.sha256(repr(description).encode()).hexdigest()


class _Describer:
    """Converts values to tuples whose `repr` is stable across runs. The root functions are always inspected, even if
    they belong to an installed package.

    Attributes:
        has_helpers: whether a function has referenced code or a constant of the application, other than a root.
        by_position: the code whose parameter names are left out.
    """

    def __init__(self, roots: tuple[object, ...], *, with_state: bool) -> None:
        self.has_helpers = False
        self.by_position: list[object] = []
        self._roots = [*map(id, roots)]
        self._with_state = with_state
        self._seen: dict[int, tuple[int, object]] = {}
        """The visited values and their sequence numbers. Holding a reference prevents reuse of their ids."""

    def describe(self, value: Any, item: Callable[[object], object] | None = None) -> object:
        """Returns a description of a value that is the same in every run. If the value is a list, tuple or dict, the
        function `item` describes each element or dict value. It defaults to `_inner`."""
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
            case types.BuiltinFunctionType() if _is_bound(value):
                return value.__name__, self.describe(self._value_to_hash(value.__self__))
            case slice():
                return "slice", self.describe((value.start, value.stop, value.step))
            case struct.Struct() if type(value) is struct.Struct:  # It cannot be pickled.
                return "struct", value.format
            case functools.partial() | functools.partialmethod():
                return self.describe(value.func), self.describe(value.args), self.describe(value.keywords)
            case staticmethod() | classmethod():
                return self.describe(value.__func__)
            case property():
                return self.describe((value.fget, value.fset) if value.fset else value.fget)
            case types.ModuleType():
                return value.__name__
            case type():
                members = self._members(value) if is_application_module(value.__module__) else ()
                return value.__module__, value.__qualname__, members
        item = item or self._inner
        if type(value) in (list, tuple):
            return type(value).__name__, *map(item, value)
        if type(value) in (dict, types.MappingProxyType):
            return "dict", *((self.describe(key), item(each)) for key, each in [*value.items()])
        if type(value) in (set, frozenset):  # Iteration order varies between runs.
            return "set", *sorted(map(self._hash_separately, value))
        return self._object(value)

    def _hash_separately(self, value: object) -> str:
        """Hashes a set's element independently of the others."""
        describer = _Describer((value,), with_state=self._with_state)
        if type(value) not in PLAIN:  # It may refer back to the set.
            describer._seen = dict(self._seen)
        return _hash(describer.describe((value,)))

    def _inner(self, value: object) -> object:
        """Describes an element of a container. Unlike `describe`, it includes the contents of an application's module,
        because it is unknown which of its attributes will be used."""
        if isinstance(value, types.ModuleType) and is_application_module(value.__name__):
            return value.__name__, self._describe_modules([value.__name__])
        return self.describe(value)

    def _object(self, value: Any) -> object:
        kind = self.describe(type(value))
        is_own = is_application_module(type(value).__module__)
        attributes = getattr(value, "__dict__", {})
        if (type(value).__module__, type(value).__name__) == ("numpy", "vectorize"):
            return kind, self.describe([attributes.get(name) for name in _VECTORIZE_SETTINGS])
        inner = attributes.get("__wrapped__") or attributes.get("func")
        if callable(inner) and (
            callable(value) or isinstance(inner, types.FunctionType) or _decorator_chain(inner)[1:]
        ):
            # Decorators such as `functools.cache` store the function there.
            is_wrapper = "__wrapped__" in attributes and not is_own  # Its other attributes are a library's bookkeeping.
            return kind, self.describe(inner), *([] if is_wrapper else [self._describe_attributes(attributes)])
        if not self._with_state and not _is_constant(value):
            parts = [
                *filter(None, [_name_of(value) or _public_name(value)]),
                *map(self.describe, _stored_application_code(value)),
            ]
            return (kind, *parts) if parts else kind
        pickler = _Pickler()
        try:
            pickler.dump(value)
        except Exception:  # noqa: BLE001  # For example a lock or a connection, or an object that holds one.
            held = map(self.describe, _stored_application_code(value))
            if isinstance(value, dict | list | tuple):
                return kind, self.describe(dict(value) if isinstance(value, dict) else [*value]), *held
            is_open = is_own or isinstance(value, types.SimpleNamespace | argparse.Namespace)
            return kind, self._describe_attributes(attributes) if is_open else _public_name(value), *held
        named = {*map(id, pickler.code)}
        hidden = [each for each in pickler.held if id(each) not in named]
        code = [self.describe(each) for each in (*pickler.code, *hidden) if each is not type(value)]
        return kind, pickler.digest.hexdigest(), *code

    def _describe_attributes(self, attributes: dict[str, object]) -> object:
        return self.describe({name: self._value_to_hash(each) for name, each in attributes.items() if name[:2] != "__"})

    def _value_to_hash(self, value: Any, uses: frozenset[str] = frozenset((_USED_AS_VALUE,))) -> object:
        """Returns what to hash for a variable: its value, or only its type if the value must not affect the
        fingerprint.

        `uses` are the ways in which the function uses the variable (see `_CodeReferences`).
        """
        if type(value) in (list, set, deque) and uses <= _APPEND_METHODS:  # A log, which the function never reads.
            return type(value)
        if self._with_state or not isinstance(value, list | set | dict | deque) or callable(value):
            return value
        if type(value) in (list, set, dict):
            return value if _is_code(value) else type(value)
        if _is_code(value):
            return type(value), dict(value) if isinstance(value, dict) else [*value]
        return value

    def _function(self, function: types.FunctionType) -> object:
        code = function.__code__
        cells = {
            name: cell.cell_contents
            for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True)
            if _cell_has_value(cell) and name != "__classdict__"  # That has the class's bookkeeping too.
        }
        if id(function) not in self._roots and not _is_application_function(function):
            wrapped = [
                each for each in cells.values() if isinstance(each, types.FunctionType) or _runs_application_code(each)
            ]
            version = [vars(function)[_VERSION]] if _VERSION in vars(function) else []
            self.has_helpers |= bool(version)
            return function.__module__, function.__qualname__, *map(self.describe, wrapped), *version
        references = _references(code)
        scope = function.__globals__
        imported = [name for each in references.imports for name in each.modules(scope.get("__package__"))]
        variables = {name: resolved(scope, name, imported) for name in references.names if name in scope}
        closed, used = (dict(self._used_variables(each, references, imported)) for each in (cells, variables))
        more = self._describe_modules(imported)
        attributes = [self._value_to_hash(each) for name, each in vars(function).items() if name[:2] != "__"]
        helpers = [*filter(_is_helper, (*closed.values(), *used.values(), *attributes))]
        of_modules = [(name.rpartition(".")[2], each) for name, each in (closed | used).items() if "." in name]
        helpers += [each for name, each in (*cells.items(), *variables.items(), *of_modules) if _is_alias(name, each)]
        self.has_helpers |= bool(more) or any(
            {*map(id, _decorator_chain(each))}.isdisjoint(self._roots) for each in helpers
        )
        parts = [*map(self.describe, (code, function.__defaults__, function.__kwdefaults__))]
        parts += [self.describe(each, self.describe) for each in ([*closed.values()], used)]
        if attributes:
            parts.append(self._describe_attributes(vars(function)))
        return *parts, *more

    def _used_variables(
        self, variables: dict[str, object], references: _CodeReferences, imported: list[str]
    ) -> Iterator[tuple[str, object]]:
        """Yields a function's variables and, for those that are application modules, the attributes that it uses. Adds
        a module to `imported` if the function may use any of its attributes."""
        left = [*variables.items()]
        expanded = set()
        while left:
            name, value = left.pop(0)
            uses = references.uses.get(name.rpartition(".")[2], frozenset((_USED_AS_VALUE,)))
            if self._with_state or name not in references.assigned:
                yield name, self._value_to_hash(value, uses)
            if isinstance(value, types.ModuleType) and is_application_module(value.__name__) and value not in expanded:
                expanded.add(value)
                load_lazy_submodules(value, uses, imported)
                attributes = [each for each in references.names if each in vars(value)]
                left[:0] = [(f"{name}.{each}", resolved(vars(value), each, imported)) for each in attributes]
                imported += [value.__name__] if _USED_AS_VALUE in uses else []

    def _describe_modules(self, names: list[str]) -> list[object]:
        return [
            (name, digest, [(key, self.describe(self._value_to_hash(value))) for key, value in changed.items()])
            for name, digest, changed in describe_modules(names)
        ]

    def _code(self, code: types.CodeType) -> object:
        counts = code.co_argcount, code.co_posonlyargcount, code.co_kwonlyargcount, code.co_flags
        table = getattr(code, "co_exceptiontable", b"")
        parameters = code.co_varnames[code.co_posonlyargcount : code.co_argcount + code.co_kwonlyargcount]
        names = () if code in self.by_position else filter(str.isidentifier, parameters)  # A comprehension's is ".0".
        return counts, code.co_code, table, code.co_names, tuple(map(self.describe, code.co_consts)), *names

    def _members(self, kind: type) -> object:
        wanted = {
            name: self._value_to_hash(each)
            for name, each in [*vars(kind).items()]
            if _is_application_attribute(name, each)
        }
        return (
            self.describe(wanted),
            self._describe_declaration(_class_declarations(kind)),
            self.describe(kind.__bases__),
        )

    def _describe_declaration(self, value: object) -> object:
        """Describes something that a class declares, such as an annotation or a field's options. Containers and field
        objects in a declaration are never treated as mutable state."""
        if isinstance(value, typing.ForwardRef):
            return value.__forward_arg__
        if isinstance(value, types.ModuleType):
            return self._inner(value)
        origin = typing.get_origin(value)
        if origin is not None and origin is not value:
            return self.describe((origin, *typing.get_args(value)), self._describe_declaration)
        if not _is_of_schema_library(value):
            return self.describe(value, self._describe_declaration)
        if id(value) in self._seen:
            return self.describe(value)
        self._seen[id(value)] = len(self._seen), value
        return self.describe((type(value), _public_attributes(value)), self._describe_declaration)


class _Pickler(pickle.Pickler):
    """Hashes an object's pickle, and collects the application's functions and classes, because a pickle stores only
    their names."""

    def __init__(self) -> None:
        self.digest = hashlib.sha256()
        self.code: list[object] = []
        self.held: list[object] = []
        """The code inside decorators, which may be pickled by name too."""
        super().__init__(types.SimpleNamespace(write=self.digest.update), protocol=4)

    def reducer_override(self, value: Any) -> Any:
        self.held += _stored_application_code(value)
        if isinstance(value, type | types.FunctionType):
            is_local = "<" in value.__qualname__
            if is_local or is_application_module(value.__module__):
                self.code.append(value)
            if is_local:  # A lambda or local class would fail the whole pickle.
                return str, (value.__qualname__,)
        if isinstance(value, Integration) and (origin := origin_of(value)) is not None:  # Its pickle has a random id.
            return tuple, ([type(value), *origin],)
        return NotImplemented


class _CodeFinder(pickle.Pickler):
    """Collects the functions and classes anywhere in an object, because its pickle stores only their names."""

    def __init__(self) -> None:
        self.code: dict[int, object] = {}
        super().__init__(types.SimpleNamespace(write=id), protocol=4)

    def reducer_override(self, value: Any) -> Any:
        if value is not str and (isinstance(value, type | types.FunctionType) or _decorator_chain(value)[1:]):
            self.code[id(value)] = value
            return str, ()
        self.code[id(type(value))] = type(value)  # A `__reduce__` method may not name it.
        self.code |= {id(each): each for each in _stored_application_code(value)}
        if isinstance(value, types.MethodType):
            return tuple, ([value.__func__, value.__self__],)
        if type(value).__module__ == "numpy" and not getattr(getattr(value, "dtype", None), "hasobject", True):
            return str, ()  # Pickling an array would copy it.
        return NotImplemented


class _CodeReferences(NamedTuple):
    """What a function's code, including that of its nested functions, refers to.

    Attributes:
        names: its globals and attributes.
        uses: for each variable or attribute that it loads, the attributes that it reads from it, or _USED_AS_VALUE.
        assigned: the globals and closure variables that it assigns to.
    """

    names: tuple[str, ...]
    uses: dict[str, frozenset[str]]
    assigned: frozenset[str]
    imports: tuple[Import, ...]


@functools.lru_cache(maxsize=4096)
def _references(code: types.CodeType) -> _CodeReferences:
    names: list[str] = []
    imports = []
    assigned = set()
    uses: defaultdict[str, set[str]] = defaultdict(set)
    for each in nested_code(code):
        names += each.co_names
        steps = [step for step in dis.get_instructions(each) if step.opname != "EXTENDED_ARG"]
        for at, (step, following) in enumerate(itertools.pairwise(steps)):
            if step.opname == "IMPORT_NAME":
                imports.append(Import(step.argval, steps[at - 2].argval, steps[at - 1].argval or ()))
            elif step.opname in ("STORE_GLOBAL", "STORE_DEREF"):
                assigned.add(step.argval)
            elif step.opname.endswith(("_GLOBAL", "_GLOBALS", "LOAD_NAME", "DEREF", "LOAD_ATTR", "LOAD_METHOD")):
                uses[step.argval].add(
                    following.argval if following.opname in ("LOAD_ATTR", "LOAD_METHOD") else _USED_AS_VALUE
                )
    frozen = {name: frozenset(each) for name, each in uses.items()}
    return _CodeReferences(tuple(dict.fromkeys(names)), frozen, frozenset(assigned), tuple(imports))


def _decorator_chain(value: object) -> list[object]:
    """Returns a value, followed by what it wraps, through any number of decorators that set `__wrapped__`."""
    found = [value]
    while (inner := getattr(found[-1], "__dict__", {}).get("__wrapped__")) is not None:
        if any(inner is each for each in found):
            break
        found.append(inner)
    return found


def _stored_callables(value: object) -> list[object]:
    """Returns the callables that a callable object or a descriptor stores in its attributes, directly or in tuples. A
    decorator that is written as a class may keep its function under any name."""
    is_decorator = callable(value) or hasattr(type(value), "__get__")
    if not is_decorator or isinstance(value, _DESCRIBED_TYPES):
        return []
    # The garbage collector also sees slots and the fields of extension types, and runs no properties.
    stored = *getattr(value, "__dict__", {}).values(), *gc.get_referents(value)
    items = (item for each in stored for item in (each if type(each) is tuple else (each,)))
    return [*{id(each): each for each in items if callable(each) and each is not type(value)}.values()]


def _stored_application_code(value: object) -> list[object]:
    return [*filter(_runs_application_code, _stored_callables(value))]


def _runs_application_code(value: object) -> bool:
    """Whether calling a value runs the application's code, through any decorators, partials and bound methods."""
    left = [value]
    seen = {}
    while left:
        each = left.pop()
        if id(each) in seen:
            continue
        seen[id(each)] = each
        if _is_application_callable(each):
            return True
        left += *_decorator_chain(each)[1:], *_stored_callables(each)
        if isinstance(each, functools.partial):
            left += each.func, *each.args, *each.keywords.values()
        elif isinstance(each, types.MethodType):
            left.append(each.__func__)
    return False


def _is_application_callable(value: object) -> bool:
    """Whether a value is a function or class of the application, or a callable instance of such a class."""
    if isinstance(value, types.FunctionType):
        return _is_application_function(value)
    return callable(value) and is_application_module((value if isinstance(value, type) else type(value)).__module__)


def _is_code(value: object, outer: tuple[int, ...] = ()) -> bool:
    """Whether a value is a callable or a container of callables. A tuple may also hold other items, such as names and
    settings."""
    if callable(value) or not isinstance(value, _CONTAINERS) or id(value) in outer:
        return callable(value)
    items = [*(value.values() if isinstance(value, dict) else value)]
    found = (_is_code(each, (*outer, id(value))) for each in items)
    return any(found) if isinstance(value, tuple) else bool(items) and all(found)


def _is_helper(value: object) -> bool:
    """Whether a value is code or a constant of the application, as opposed to a module or a library's code."""
    if _runs_application_code(value):
        return True
    value = _decorator_chain(value)[-1]
    if isinstance(value, types.FunctionType):
        return value.__closure__ is not None
    if isinstance(value, types.BuiltinFunctionType) and _is_bound(value):
        return _is_constant(value.__self__)
    if callable(value):
        return isinstance(value, functools.partial | types.MethodType)
    return not isinstance(value, types.ModuleType)


def _is_bound(builtin: types.BuiltinFunctionType) -> bool:
    """Whether a built-in is a method of an object, such as `"{:.1f}".format`, as opposed to a module's function."""
    return not isinstance(builtin.__self__, types.ModuleType | None)


def _is_alias(variable: str, value: object) -> bool:
    """Whether a variable holds a callable under another name, as in `DTYPE = np.float32`. The source of a function that
    uses the variable then does not say which callable it is."""
    return callable(value) and _name_of(value) != variable


def _name_of(value: object) -> str:
    """Returns a callable's own name, or an empty string."""
    name = getattr(value, "__name__", "") if callable(value) else ""
    return name if isinstance(name, str) else ""


def _public_name(value: object) -> str:
    """Returns the name under which an object's class or library offers it, as in `torch.float32`, or an empty string.
    Such constants often have the default hash, like mutable objects. The application's variables are not searched,
    because they change while it runs."""
    kind = type(value)
    modules = itertools.accumulate(str(kind.__module__).split("."), "{}.{}".format)
    libraries = [sys.modules.get(name) for name in modules if not is_application_module(name)]
    for owner in (kind, *libraries):
        attributes = [*getattr(owner, "__dict__", {}).items()]
        if names := [name for name, each in attributes if each is value and name[:1] != "_"]:
            return str(min(names))
    return ""


def _qualified_name(value: object) -> str:
    return f"{getattr(value, '__module__', '')}.{getattr(value, '__qualname__', '')}"


def _class_declarations(kind: type) -> dict[str, object]:
    """Returns what a class declares besides its ordinary attributes: its docstring and annotations, and the fields and
    options that a metaclass or decorator has stored in special attributes."""
    of_struct = {name: getattr(kind, name) for name in dir(type(kind)) if name.startswith("__struct_")}
    found = {}
    for name, each in (vars(kind) | of_struct).items():
        is_special = name[:2] == name[-2:] == "__" and not _BOOKKEEPING_ATTRIBUTES.fullmatch(name)
        if not is_special and name != "model_config":
            continue
        if (isinstance(each, PLAIN + _CONTAINERS) and each) or _is_of_schema_library(each):
            found[name] = each
    if "__dataclass_fields__" in found and str(kind.__doc__).startswith(f"{kind.__name__}("):
        found.pop("__doc__", None)  # It was generated, and may contain memory addresses.
    if issubclass(kind, enum.Enum):
        found["__members__"] = {name: each._value_ for name, each in kind.__members__.items()}
    scope = getattr(sys.modules.get(kind.__module__), "__dict__", {})
    quoted = _quoted_names([*_annotations(kind).values()])
    return found | {"": {name: resolved(scope, name, []) for name in quoted if name in scope}}


def _annotations(kind: type) -> dict[str, object]:
    if sys.version_info >= (3, 14):
        import annotationlib

        with contextlib.suppress(Exception):  # An annotation may raise anything.
            return annotationlib.get_annotations(kind, format=annotationlib.Format.FORWARDREF)
    return dict(vars(kind).get("__annotations__", {}))


def _quoted_names(annotations: Iterable[object]) -> Iterator[str]:
    """Yields the names that occur in string annotations, including nested ones."""
    for each in annotations:
        text = getattr(each, "__forward_arg__", each)
        if isinstance(text, str):
            yield from re.findall(r"(?<![\w.])[^\W\d]\w*", re.sub(r"""(?<==)(['"]).*?\1""", "", text))
        elif (origin := typing.get_origin(each)) is not typing.Literal:
            yield from _quoted_names(typing.get_args(each)[: 1 if origin is typing.Annotated else None])


def _is_of_schema_library(value: object) -> bool:
    return not isinstance(value, type) and str(type(value).__module__).partition(".")[0] in _SCHEMA_LIBRARIES


def _public_attributes(value: object) -> dict[str, object]:
    """Returns an object's public data, whether it is in a `__dict__`, in slots or in a C struct. For a type alias, that
    includes its target. Pydantic's `cls_ref` is left out, because it contains a memory address."""
    stored = types.MemberDescriptorType, types.GetSetDescriptorType
    slots = [name for kind in type(value).__mro__ for name, each in vars(kind).items() if isinstance(each, stored)]
    names = [name for name in (*getattr(value, "__dict__", ()), *slots) if name[:1] != "_" and name != "cls_ref"]
    found = {}
    for name in (*sorted(names), "_name", "__value__", "__supertype__"):
        with contextlib.suppress(AttributeError, NameError):  # An alias may use names that only a type checker imports.
            found[name] = getattr(value, name)
    return found


def _cell_has_value(cell: types.CellType) -> bool:
    return cell != types.CellType()


def _is_application_function(function: types.FunctionType) -> bool:
    if function.__module__ in sys.modules:
        home = function.__globals__.get("__name__")  # `functools.wraps` overwrites `__module__`.
        is_own_wrapper = "__wrapped__" in vars(function) and home in sys.modules and is_application_module(str(home))
        return is_own_wrapper or is_application_module(function.__module__)
    return is_application_file(function.__code__.co_filename)  # It came from `exec`, `runpy` or a pickle.


def _is_application_attribute(name: str, value: object) -> bool:
    """Whether a class attribute was defined by the application, rather than added by Python."""
    is_function = isinstance(value, types.FunctionType | staticmethod | classmethod | property)
    return is_function or not (name.startswith("_") and name.endswith(("_", "_abc_impl")))


def _is_constant(value: object) -> bool:
    """Whether an object appears to be immutable: its class is frozen, known to be immutable, or defines `__hash__`."""
    if isinstance(value, _IMMUTABLE_TYPES) or getattr(
        getattr(type(value), "__dataclass_params__", None), "frozen", False
    ):
        return True
    return type(value).__hash__ not in (None, object.__hash__)
