"""The client's internals are reached only through the interface that client/api/base.py describes."""

from __future__ import annotations

import ast
from pathlib import Path

import agi.core.dht
from agi.core.dht import DHTClient
from agi.core.dht.client.api.base import CallGroup

PACKAGE = Path(agi.core.dht.__file__).parent
SHARED = {"lock._acquire"}
"""This has an underscore only because its class is public."""


def _private(name: str) -> bool:
    return name.startswith("_") and not name.endswith("__")


def _on_self(node: ast.Attribute) -> bool:
    return ast.unparse(node.value) in ("self", "cls", "super()")


def _defined(tree: ast.Module) -> set[str]:
    """Returns the private methods and attributes that a module's classes define."""
    names = set()
    for kind in (node for node in ast.walk(tree) if isinstance(node, ast.ClassDef)):
        for node in ast.walk(kind):
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
                names.add(node.name)
            elif isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store) and _on_self(node):
                names.add(node.attr)
            elif isinstance(node, ast.AnnAssign) and isinstance(node.target, ast.Name):
                names.add(node.target.id)
    return set(filter(_private, names))


def test_no_module_uses_the_private_members_of_another_client_module() -> None:
    packages = ("client", "cli", "cognitive", "integrations", "redis", "watch", "agi_hpc")
    trees = {
        path: ast.parse(path.read_text(encoding="utf-8"))
        for name in packages
        for path in (PACKAGE / name).rglob("*.py")
    }
    in_client = {path for path in trees if path.is_relative_to(PACKAGE / "client")}
    defined = {path: _defined(tree) for path, tree in trees.items()}
    by_package = {
        name: {each for path in trees if path.is_relative_to(PACKAGE / name) for each in defined[path]}
        for name in packages
    }
    # NamedTuple has a public `_replace`.
    private = by_package["client"] - {"_replace"}
    assert {"_core", "_inner", "_acquire"} <= private
    found = []
    for path, tree in trees.items():
        # Other packages have private members with the same names, which they may share among their own modules.
        own = defined[path] if path in in_client else by_package[path.relative_to(PACKAGE).parts[0]]
        for node in ast.walk(tree):
            if isinstance(node, ast.Attribute) and node.attr in private and not _on_self(node):
                owner = ast.unparse(node.value)
                on_client = owner.endswith(("client", "client()", "dht"))
                is_friend = node.attr in own and (path in in_client or not on_client)
                if not is_friend and ast.unparse(node) not in SHARED:
                    found.append((path.relative_to(PACKAGE).as_posix(), ast.unparse(node)))
    assert sorted(set(found)) == [], "use `core_of`, or add a function to the module that defines the member"


def test_call_groups_do_not_inherit_from_each_other() -> None:
    groups = [kind for kind in DHTClient.__mro__ if kind.__name__.endswith("Calls")]
    assert len(groups) > 10
    assert [kind for kind in groups if kind.__bases__ != (CallGroup,) or "__init__" in vars(kind)] == []
