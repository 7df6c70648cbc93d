"""Function fingerprints distinguish applications, and are stable across runs."""

from __future__ import annotations

import importlib
import subprocess
import sys
import textwrap
import types
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from agi.core.dht.errors import InvalidRequest
from agi.core.dht.integrations.fingerprint import cache_version, fingerprint, fingerprint_of_helpers

PROGRAM = """
import functools, json, threading
FACTOR, LOCK, WORDS = 2, threading.Lock(), {"a", "b", "c", "d", "e"}

class Scale:
    steps = [1, 2]
    def by(self, number): return number * FACTOR

SCALE = Scale()

@functools.cache
def helper(number): return number in {"f", "g", "h"} or SCALE.by(number)

def recursive(number): return number and recursive(number - 1)

def made(extra):
    def process(number, more=(1, 2), *, text="x"):
        with LOCK:
            return [json.dumps(helper(each) + extra) for each in range(number) if each not in WORDS], recursive(3)
    return process

process = made(5)
"""


def name_of(source: str) -> str:
    """Returns the fingerprint of `process` in a program with this source."""
    module = types.ModuleType("__main__")
    exec(source, module.__dict__)
    return fingerprint(module.__dict__["process"])


def test_fingerprints_are_stable_across_runs() -> None:
    """Python orders sets of strings differently in each run."""
    program = (
        f"{PROGRAM}\nfrom agi.core.dht.integrations.fingerprint import fingerprint\nprint(fingerprint(process, WORDS))"
    )
    runs = [
        subprocess.run(
            [sys.executable, "-c", program], env={"PYTHONHASHSEED": seed}, capture_output=True, text=True, check=True
        )
        for seed in "123"
    ]
    assert len({run.stdout for run in runs}) == 1


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("range(number)", "range(number + 1)"),
        ("more=(1, 2)", "more=(1, 3)"),
        ('text="x"', 'text="y"'),
        ("made(5)", "made(6)"),
        ("FACTOR, LOCK, WORDS = 2", "FACTOR, LOCK, WORDS = 3"),
        ('{"a", "b"', '{"b"'),
        ('{"f", "g"', '{"g"'),
        ("steps = [1, 2]", "steps = [1, 3]"),
        ("number * FACTOR", "number + FACTOR"),
        ("recursive(number - 1)", "recursive(number - 2)"),
        ("json.dumps", "json.loads"),
    ],
)
def test_a_change_of_behaviour_changes_the_fingerprint(old: str, new: str) -> None:
    assert old in PROGRAM
    assert name_of(PROGRAM.replace(old, new)) != name_of(PROGRAM)


@pytest.mark.parametrize("hashed", [fingerprint, fingerprint_of_helpers])
@pytest.mark.parametrize("marked", ["process", "helper", "installed"])
def test_a_cache_version_counts_for_a_function_and_its_callers(marked: str, hashed: Callable[[object], str]) -> None:
    def with_version(version: str | int) -> str:
        scope = vars(types.ModuleType("__main__"))
        exec("import functools\n@functools.cache\ndef helper(): pass", scope)
        scope["dedent"] = scope["installed"] = types.FunctionType(textwrap.dedent.__code__, vars(textwrap))
        exec(f"def process(): return {'dedent' if marked == 'installed' else marked}()", scope)
        assert cache_version(version)(scope[marked]) is scope[marked]
        return hashed(scope["process"])

    assert with_version(1) == with_version("1") != with_version(2)


def test_stacked_cache_versions_all_count() -> None:
    def with_versions(outer: int, inner: int) -> str:
        return fingerprint(cache_version(outer)(cache_version(inner)(lambda: None)))

    assert with_versions(1, 2) == with_versions(1, 2) not in (with_versions(1, 3), with_versions(3, 2))


def test_a_cache_version_that_would_have_no_effect_is_refused() -> None:
    with pytest.raises(InvalidRequest, match="requires a str or an int; got function"):
        cache_version(name_of)  # A decorator without its argument.
    with pytest.raises(InvalidRequest, match="must decorate a Python function; got builtin"):
        cache_version(1)(len)


def test_source_position_does_not_affect_the_fingerprint() -> None:
    assert name_of(f"# A comment.\nother = 7\n{PROGRAM}") == name_of(PROGRAM)


HOLDERS = {
    "private attribute": "class A:\n _n = VALUE\nheld = A",
    "private cached method": "class A:\n @functools.cache\n def _f(self): return VALUE\nheld = A",
    "setter": "class A:\n def _s(self, n): return VALUE\n p = property(None, lambda *_: VALUE)\nheld = A.p",
    "object with a lock": "class A: pass\nheld = A(); held.lock, held.n = threading.Lock(), VALUE",
    "object with a function": "class A: pass\nheld = A(); held.func, held.n = lambda: 0, VALUE",
    "function in a library's object": "def f(): return VALUE\nheld = collections.OrderedDict(f=f)",
    "beside a lambda": "held = collections.defaultdict(lambda: 0, n=VALUE)",
    "nested object": "class A:\n def f(self): return VALUE\nheld = types.SimpleNamespace(a=A())",
    "beside a lock": "held = collections.OrderedDict(lock=threading.Lock(), n=VALUE)",
    "function attribute": "def held(): pass\nheld.n = VALUE",
    "overload": "@functools.singledispatch\ndef held(n): pass\nheld.register(int, lambda n: VALUE)",
    "set of functions": "def f(): return held, VALUE\nheld = {f}",
    "namespace with a function": "held = types.SimpleNamespace(func=lambda: 0, n=VALUE)",
    "mutable": "held = [VALUE]",
}


@pytest.mark.parametrize("holder", HOLDERS)
def test_fingerprint_covers_values_in_any_kind_of_container(holder: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def name_with(value: str) -> str:
        module = types.ModuleType("__main__")
        monkeypatch.setitem(sys.modules, "__main__", module)
        source = f"import collections, functools, threading, types\n{HOLDERS[holder]}\ndef process(): return held"
        exec(source.replace("VALUE", value), vars(module))
        return fingerprint(vars(module)["process"])

    assert name_with("1") == name_with("1") != name_with("2")


def test_append_only_list_does_not_affect_the_fingerprint() -> None:
    logs, reads = (f"LOG = []\ndef process(): LOG.append(1); return {result}" for result in ("0", "len(LOG)"))
    assert name_of(logs) == name_of(logs.replace("[]", "[1]"))
    assert name_of(reads) != name_of(reads.replace("[]", "[1]"))


@pytest.fixture
def install(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., None]]:
    """Writes the package `physics`, whose `energy` depends on two other modules."""

    def forget() -> None:
        for name in [name for name in sys.modules if name.partition(".")[0] == "physics"]:
            del sys.modules[name]

    def write(factor: int = 2, formula: str = "n * n", *, restart: bool = True) -> None:
        (tmp_path / "physics/laws").mkdir(parents=True, exist_ok=True)
        (tmp_path / "physics/__init__.py").write_text("")
        (tmp_path / "physics/units.py").write_text(f"FACTOR = {factor}\nKNOWN = {{}}\nKNOWN[1] = 1")
        (tmp_path / "physics/laws/motion.py").write_text(
            f"from .. import units\ndef energy(n): return units.FACTOR * {formula}"
        )
        importlib.invalidate_caches()
        if restart:
            forget()

    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    yield write
    forget()


IN_BODY = "def process():\n from physics.laws.motion import energy\n return energy(1)"


@pytest.mark.parametrize(
    "program",
    [
        IN_BODY,
        "def process():\n import physics.laws.motion as m, not_installed\n return m.energy(1)",
        "import physics.laws.motion\ndef process(): return physics.laws.motion.energy(1)",
        "from physics.laws import motion\ndef process(): return getattr(motion, 'energy')(1)",
        "from physics.laws import motion\ndef process(module=motion): return module.energy(1)",
        "def made():\n from physics.laws import motion\n return lambda: motion.energy(1)\nprocess = made()",
    ],
)
def test_fingerprint_covers_helpers_however_they_are_imported(program: str, install: Callable[..., None]) -> None:
    names = []
    for version in ((), (), (3,), (2, "n + n"), (2, "n * n  # A comment.")):
        install(*version)
        names.append(name_of(program))
    assert names[0] == names[1] == names[4]
    assert len({*names}) == 3


def test_fingerprint_imports_no_module_but_tracks_its_state_once_imported(install: Callable[..., None]) -> None:
    install(formula="n + n")
    edited = name_of(IN_BODY)
    install()
    original = name_of(IN_BODY)
    assert "physics" not in sys.modules
    units = importlib.import_module("physics.laws.motion").units
    assert name_of(IN_BODY) == original
    units.FACTOR = 5
    assert name_of(IN_BODY) != original
    units.FACTOR = 2
    install(formula="n + n", restart=False)
    assert name_of(IN_BODY) not in (original, edited)


def test_the_fingerprint_of_helpers_ignores_libraries_and_state() -> None:
    def helpers(source: str) -> str:
        scope = {"__name__": "__main__"}
        exec(source, scope)
        return fingerprint_of_helpers(scope["process"])

    assert helpers("import json\nfrom math import sin\nA = {}\ndef process(): return json, sin, A, process") == ""
    assert helpers("N = 0\ndef process():\n global N\n N += 1") == ""
    method = "import re\nfindall = re.compile('%s').findall\ndef process(): return findall"
    assert helpers(method % "a") == helpers(method % "a") != helpers(method % "b")
    for held in ("random.Random(%d).random", "[%d].append"):
        source = f"import random\nA = {held}\ndef process(): return A"
        assert helpers(source % 1) == helpers(source % 2)
    assert helpers("process = lambda: 1") != helpers("process = lambda: 2")
    for held in ("%d", "(1, %d)", "{'f': lambda: %d}", "pathlib.Path('%d')"):
        source = f"import pathlib\nA = {held}\ndef process(): return A"
        assert helpers(source % 1) == helpers(source % 1) != helpers(source % 2)


EDITS = {
    "library's class": ("import datetime\nheld = datetime.{}", "date", "time"),
    "library's function": ("held = statistics.{}", "mean", "median"),
    "built-in function": ("held = math.{}", "sin", "cos"),
    "ufunc": ("import numpy\nheld = numpy.{}", "sin", "cos"),
    "getter": ("held = operator.itemgetter({})", "0", "1"),
    "slice": ("held = (slice(None), slice(0, {}))", "1", "2"),
    "time zone": ("import zoneinfo\nheld = zoneinfo.ZoneInfo('{}')", "UTC", "Asia/Tokyo"),
    "binary format": ("import struct\nheld = struct.Struct('{}h').pack", "<", ">"),
    "method of a string": ("held = '{{:.{}f}}'.format", "1", "3"),
    "method of a class": ("import datetime\nheld = datetime.{}.fromisoformat", "date", "datetime"),
    "vectorized": ("import numpy\nheld = numpy.vectorize(lambda n: n, otypes=[{}])", "int", "float"),
    "frozen object": (
        "import dataclasses\n@dataclasses.dataclass(eq=False, frozen=True)\nclass A:\n n: int\nheld = A({})",
        "1",
        "2",
    ),
    "enum": ("class held(enum.Enum):\n A = {}", "1", "2"),
    "struct": ("class held(msgspec.Struct):\n n: int = {}", "1", "2"),
    "struct's factory": ("class held(msgspec.Struct):\n n: int = msgspec.field(default_factory=lambda: {})", "1", "2"),
    "stacked decorators": ("@functools.cache\n@functools.lru_cache\ndef held(): return {}", *"12"),
    "own decorator": ("held = functools.wraps(statistics.mean)(lambda n: {})", *"12"),
    "ordered table": ("import collections\nheld = collections.OrderedDict(f=lambda: {})", *"12"),
    "table of pairs": ("held = [('step', lambda: {})]", *"12"),
    "docstring": ("class held:\n '{}'", *"ab"),
    "annotation": ("class held(msgspec.Struct):\n n: list[{}] | None", "int", "str"),
    "quoted annotation": ("class held(msgspec.Struct):\n n: list['A']\nclass A:\n n = {}", *"12"),
    "constraint": ("class held(msgspec.Struct):\n n: typing.Annotated[int, msgspec.Meta(gt={})]", *"12"),
    "renamed fields": ("class held(msgspec.Struct, rename='{}'):\n a_b: int", "camel", "kebab"),
    "struct's option": ("class held(msgspec.Struct, omit_defaults={}):\n n: int", "True", "False"),
    "generic": ("T = typing.TypeVar('T')\nclass held(typing.Generic[T]):\n n: dict[T, {}]", "int", "str"),
    "typed dict": ("class held(typing.TypedDict):\n {}: int", *"ab"),
    "optional keys": ("class held(typing.TypedDict, total={}):\n n: int", "True", "False"),
    "special attribute": ("class held:\n __tablename__ = '{}'", *"ab"),
    "field's metadata": (
        "import dataclasses as d\n@d.dataclass\nclass held:\n n: int = d.field(default=object(), metadata={{0: {}}})",
        *"12",
    ),
    "parameter names": ("def held({0[0]}, {0[1]}): return {0[0]} - {0[1]}", "ab", "ba"),
    "partial method": ("class held:\n m = functools.partialmethod(lambda self, n: n, n={})", "1", "2"),
    "overloaded method": (
        "class held:\n m = functools.singledispatchmethod(lambda self, n: 0)\n m.register(int, lambda self, n: {})",
        *"12",
    ),
}


@pytest.mark.parametrize("edit", EDITS)
@pytest.mark.parametrize("hashed", [fingerprint, fingerprint_of_helpers])
def test_both_fingerprints_see_an_edit(edit: str, hashed: Callable[..., str], monkeypatch: pytest.MonkeyPatch) -> None:
    source, old, new = EDITS[edit]

    def name_with(value: str) -> str:
        module = types.ModuleType("__main__")
        monkeypatch.setitem(sys.modules, "__main__", module)
        imports = "import enum, fractions, functools, math, msgspec, operator, statistics, typing"
        exec(f"{imports}\n{source.format(value)}\ndef process(): return held", vars(module))
        return hashed(vars(module)["process"])

    assert name_with(old) == name_with(old) != name_with(new)


@pytest.mark.parametrize(
    "argument",
    ["cached", "A().method", "functools.partial(plain)", "{'steps': [plain]}", "types.SimpleNamespace(a=A())"],
)
def test_code_anywhere_in_an_argument_counts(argument: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def name_with(value: int) -> str:
        module = types.ModuleType("__main__")
        monkeypatch.setitem(sys.modules, "__main__", module)
        source = f"import functools, types\ndef plain(): return {value}\ncached = functools.cache(plain)\n"
        exec(f"{source}class A:\n def method(self): return {value}\ndef process(f): return f()", vars(module))
        return fingerprint_of_helpers(vars(module)["process"], [eval(argument, vars(module))])

    assert name_with(1) == name_with(1) != name_with(2)


LIBRARY = """
import functools

class Curried:  # Like `toolz.curry`, it is hashable and is pickled by name.
    def __init__(self, function): self._partial, self.__module__ = functools.partial(function), function.__module__
    def __call__(self): return self._partial()
    def __hash__(self): return hash(self._partial.func)
    def __reduce__(self): return "helper"

class Delayed:
    __slots__ = ("_functions",)
    def __init__(self, *functions): self._functions = functions
    def __call__(self): return self._functions[0]()

class dtype:  # Like that of PyTorch, it has the default hash.
    def __reduce__(self): return "float32" if self is float32 else "float64"

class layout:
    def __reduce__(self): raise TypeError("cannot be pickled")

float32, float64, strided, sparse = dtype(), dtype(), layout(), layout()
layout.ROWS, layout.COLUMNS = layout(), layout()
"""
DECORATED = """
import click, functools, library, numpy, types

class Counted:
    def __init__(self, function): self.function, self.calls, self.again = function, 0, self
    def __call__(self): self.calls += 1

class Memoized(dict):
    def __init__(self, function): self.function = function
    def __call__(self): return self.setdefault((), self.function())

class Lazy:
    def __init__(self, function): self.function = function
    def __get__(self, instance, owner): return self.function()

{}
def helper(): return {}
holder = types.SimpleNamespace(helper=helper)
def process(): return helper
def indirect(): return holder
def apply(function): return function()
"""


@pytest.fixture
def run(monkeypatch: pytest.MonkeyPatch) -> Callable[[str], types.ModuleType]:
    """Runs a program that can import LIBRARY as an installed package."""

    def load(source: str, name: str = "__main__") -> types.ModuleType:
        module = types.ModuleType(name)
        monkeypatch.setitem(sys.modules, name, module)
        exec(source, vars(module))
        return module

    load(LIBRARY, "library").__file__ = "site-packages/library.py"
    return load


@pytest.mark.parametrize(
    "decorators",
    [
        "@library.Curried",
        "@library.Delayed",
        "@click.command()",
        "@numpy.vectorize",
        "@Counted",
        "@Memoized",
        "@Lazy",
        "@functools.cache\n@library.Delayed\n@library.Delayed",
    ],
)
def test_a_helper_is_followed_through_a_decorator_that_is_an_object(
    decorators: str, run: Callable[[str], types.ModuleType]
) -> None:
    def names_with(value: int) -> tuple[str, ...]:
        program = run(DECORATED.format(decorators, value))
        passed = fingerprint_of_helpers(program.apply, [program.helper])
        return fingerprint(program.process), fingerprint_of_helpers(program.process), passed

    for first, again, edited in zip(*map(names_with, (1, 1, 2)), strict=True):
        assert first == again != edited


@pytest.mark.parametrize("decorator", ["@library.Curried", "@functools.cache"])
def test_a_helper_counts_although_a_pickle_only_names_it(
    decorator: str, run: Callable[[str], types.ModuleType]
) -> None:
    first, again, edited = (fingerprint(run(DECORATED.format(decorator, value)).indirect) for value in (1, 1, 2))
    assert first == again != edited


def test_the_state_of_a_decorator_is_not_a_helper(run: Callable[[str], types.ModuleType]) -> None:
    program = run(DECORATED.format("@Counted", 1))
    before = fingerprint_of_helpers(program.process)
    program.helper()
    assert fingerprint_of_helpers(program.process) == before


@pytest.mark.parametrize("hashed", [fingerprint, fingerprint_of_helpers])
@pytest.mark.parametrize("held", ["{}", "(1, {})", "functools.partial(print, {})"])
def test_a_library_s_named_constants_differ_despite_the_default_hash(
    held: str, hashed: Callable[..., str], run: Callable[[str], types.ModuleType]
) -> None:
    source = f"import functools\nfrom library import *\nheld = {held}\ndef process(): return held"
    constants = "float32", "float64", "strided", "sparse", "layout.ROWS", "layout.COLUMNS"
    first, again = ([hashed(run(source.format(each)).process) for each in constants] for _ in range(2))
    assert first == again
    assert len({*first}) == len(constants)
