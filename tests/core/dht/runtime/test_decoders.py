"""Two threads may make the first decode of a type at once, which crashes msgspec unless its decoders take turns."""

from __future__ import annotations

import ast
import builtins
import importlib
import re
import subprocess
import sys
from functools import cache
from pathlib import Path

import msgspec
import pytest
from msgspec.inspect import type_info

import agi.core.dht
from agi.core.dht.ring.topology import Member

PACKAGE = Path(agi.core.dht.__file__).parent
RACE = """
from __future__ import annotations
import threading, time, msgspec
from agi.core.dht.runtime.decoders import convert, json_decoder, msgpack_decoder

def slowly(kind):
    resolving.set()
    time.sleep(0.05)
    return kind

packed = msgspec.msgpack.encode({"inner": {"n": 1}})
for decode in (
    lambda: msgpack_decoder(Outer)(packed),
    lambda: json_decoder(list[Outer])(b'[{"inner": {"n": 1}}]')[0],
    lambda: convert({"inner": {"n": 1}}, Outer),
):
    class Inner(msgspec.Struct):
        n: slowly(int)

    class Outer(msgspec.Struct):
        inner: Inner

    resolving = threading.Event()
    first = threading.Thread(target=lambda: msgpack_decoder(Outer)(packed))
    first.start()
    resolving.wait()
    print(decode().inner.n)
    first.join()
"""
BUILT_IN = {*dir(builtins), "Any", "Annotated", "msgspec"} - {"type"}


@pytest.mark.real_time
def test_first_decode_in_two_threads() -> None:
    ended = subprocess.run([sys.executable, "-c", RACE], capture_output=True, text=True, timeout=60, check=False)
    assert (ended.returncode, ended.stdout.split()) == (0, ["1", "1", "1"]), ended.stderr


def decoded_types(call: ast.Call) -> list[ast.expr]:
    """Returns the type argument of a call that makes msgspec resolve a type."""
    name = ast.unparse(call.func)
    named = [keyword.value for keyword in call.keywords if keyword.arg == "type"]
    if name.endswith(".Decoder"):
        return [*call.args[:1], *named]
    if name == "msgspec.convert":
        return [*call.args[1:2], *named]
    return named if name.endswith("decode") else []


@cache
def typed_decodes() -> list[tuple[str, ast.expr, bool]]:
    """Returns each direct use of msgspec with a named type: the module, the type, and whether it runs on import."""
    found = []
    for path in PACKAGE.rglob("*.py"):
        text = path.read_text("utf-8")
        if path.name == "decoders.py" or not re.search(r"Decoder\(|decode\([^=]*type=|msgspec\.convert", text):
            continue
        module = ".".join(("agi.core.dht", *path.relative_to(PACKAGE).with_suffix("").parts))
        for statement in ast.parse(text).body:
            for kind in (
                kind for call in ast.walk(statement) if isinstance(call, ast.Call) for kind in decoded_types(call)
            ):
                if any(isinstance(name, ast.Name) and name.id not in BUILT_IN for name in ast.walk(kind)):
                    found.append((module, kind, isinstance(statement, ast.Assign | ast.AnnAssign | ast.Expr)))
    return found


def classes_in(part: object, found: set[type]) -> set[type]:
    """Collects the classes in a result of `type_info` whose field types msgspec caches."""
    if isinstance(part, msgspec.inspect.Type) and hasattr(part, "fields"):
        if part.cls in found:
            return found
        found.add(part.cls)
    parts = msgspec.structs.astuple(part) if isinstance(part, msgspec.Struct) else part
    for each in parts if isinstance(parts, tuple) else ():
        classes_in(each, found)
    return found


def test_only_imports_bypass_the_lock() -> None:
    late = [f"{module}:{kind.lineno}" for module, kind, on_import in typed_decodes() if not on_import]
    assert not late, "decode these with runtime/decoders.py"


def test_a_class_that_bypasses_the_lock_is_resolved_by_its_own_module() -> None:
    """Two modules that share an unresolved class could be imported by two threads."""
    reached = {
        (module, cls)
        for module, kind, on_import in typed_decodes()
        if on_import
        for cls in classes_in(type_info(eval(ast.unparse(kind), vars(importlib.import_module(module)))), set())
    }
    assert ("agi.core.dht.ring.topology", Member) in reached
    assert not {(module, cls) for module, cls in reached if (cls.__module__, cls) not in reached}
