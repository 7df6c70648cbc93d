"""Prints, as JSON, the names of the standard library that this Python has on Linux and lacks on macOS.

They come from typeshed, which mypy includes, so nobody has to maintain the list.
"""

from __future__ import annotations

import ast
import importlib.util
import json
import sys
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

MODULES = ("os", "socket", "select", "signal", "time", "resource", "fcntl", "mmap", "errno")
STUBS = Path(importlib.util.find_spec("mypy").origin).parent / "typeshed" / "stdlib"


def names(body: list[ast.stmt], platform: str) -> Iterator[str]:
    scope = {"sys": SimpleNamespace(platform=platform, version_info=sys.version_info)}
    for node in body:
        match node:
            case ast.If():
                holds = eval(compile(ast.Expression(node.test), "typeshed", "eval"), scope)
                yield from names(node.body if holds else node.orelse, platform)
            case ast.FunctionDef(name=name) | ast.ClassDef(name=name) | ast.AnnAssign(target=ast.Name(id=name)):
                yield name
            case ast.Assign(targets=[ast.Name(id=name)]):
                yield name
            case ast.ImportFrom():
                yield from (alias.asname for alias in node.names if alias.asname)


def only_on_linux(module: str) -> list[str]:
    stub = STUBS / f"{module}.pyi"
    body = ast.parse((stub if stub.exists() else STUBS / module / "__init__.pyi").read_text()).body
    return sorted({*names(body, "linux")} - {*names(body, "darwin")})


if __name__ == "__main__":
    print(json.dumps({module: only_on_linux(module) for module in MODULES}))
