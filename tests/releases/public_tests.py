"""Finds the tests of a release that use only the public interface, and removes the others from their files.

A top-level statement is internal if it imports an internal name, reads a private attribute, patches an object, or
uses a name that an internal statement defines. A test's fixtures count as names that it uses.
"""

from __future__ import annotations

import ast
import functools
import hashlib
import re
from collections.abc import Collection, Iterator
from pathlib import Path

import agi.core.dht

PACKAGE = "agi.core.dht"
PRIVATE_OR_PATCH = r"_[a-zA-Z]\w*|patch|setattr"
HOW_IT_RUNS = "real_time|fresh_interpreter"
HANG_LIMITS = {"DEADLINE_S", "HANG_S", "LONGEST_S", "PATIENT_S", "SOON_S", "START_S", "WAIT_S"}
HANG_LIMIT = (
    r"((?:asyncio\.timeout|\.wait|\.join)\((?:timeout=)?"
    r"|(?:\.wait_for|\.communicate|subprocess\.\w+)\(.*?(?:, |timeout=))"
    rf"(?:\d+|{'|'.join(sorted(HANG_LIMITS))})\)"
)
"""The last argument of a wait. If only that differs, a release's test adds nothing but a way to fail under load."""
NODE_INTERNALS = {"node", "nodes", "living", "stores", "network", "rule", "wire", "plant", "held", "upgrade"}
"""The attributes through which the in-process cluster of `cluster.py` shows the inside of its nodes."""

Import = ast.Import | ast.ImportFrom


def public_modules(root: Path) -> set[str]:
    """Returns the modules that the API reference of this checkout lists as public."""
    section = (root / "docs/api.md").read_text("utf-8").partition("## Public import paths")[2]
    rows = [line.split("|")[1] for line in section.splitlines() if line.startswith("| `")]
    return {name for row in rows for name in re.findall(r"`([\w.]+)`", row)}


def bound_name(alias: ast.alias) -> str:
    return (alias.asname or alias.name).partition(".")[0]


class Statement:
    """A top-level statement of a test file."""

    def __init__(self, node: ast.stmt) -> None:
        self.node = node
        self.name: str = getattr(node, "name", "")
        self.decorators: list[ast.expr] = getattr(node, "decorator_list", [])
        self.parts = list(ast.walk(node))
        names = [part for part in self.parts if isinstance(part, ast.Name)]
        self.uses = {part.id for part in names if isinstance(part.ctx, ast.Load)}
        self.uses |= {part.arg for part in self.parts if isinstance(part, ast.arg)}
        self.defines = {self.name} if self.name else {part.id for part in names if isinstance(part.ctx, ast.Store)}

    @functools.cached_property
    def code(self) -> str:
        """The statement without its docstrings, comments, layout, limits against hangs, and the markers that only say
        how it runs."""
        if self.defines and self.defines <= HANG_LIMITS:
            return ""
        code = re.sub(rf"(?m)^@pytest\.mark\.(?:{HOW_IT_RUNS})\n", "", ast.unparse(self.node))
        code = re.sub(HANG_LIMIT, r"\1...)", code).replace("WAIT_S", "HANG_S")
        return re.sub(r'(?ms)^ *""".*?"""$', "", code)


class Module:
    """One test file."""

    def __init__(self, path: Path, suite: Suite) -> None:
        self._suite = suite
        self._source = path.read_text("utf-8")
        body = ast.parse(self._source).body
        self._imports = [node for node in body if isinstance(node, Import)]
        self._statements = [Statement(node) for node in body if not isinstance(node, Import)]
        self.tests = [each for each in self._statements if each.name.startswith(("test_", "Test"))]

    @functools.cached_property
    def internal(self) -> tuple[set[Statement], set[str]]:
        """The internal statements, and the names that they and the internal imports define."""
        names = {name for node in self._imports for name in self._internal_imports(node)}
        found = {each for each in self._statements if self._reaches_inside(each) or each.uses & names}
        statements: set[Statement] = set()
        while found:
            statements |= found
            names.update(*(each.defines for each in found))
            found = {each for each in self._statements if each.uses & names} - statements
        if any(each in statements for each in self._autouse_fixtures):
            statements.update(self.tests)
        return statements, names

    def fingerprint(self, test: Statement) -> str:
        """Returns a hash of the code of a test, without its name, and of everything in this file that it uses."""
        parts = self._used_by(test)
        code = "\n".join(part.code for part in parts if part.code).replace(test.name, "", 1)
        return hashlib.sha256(code.encode()).hexdigest()[:12]

    def uses_support(self, test: Statement) -> bool:
        """Whether a test uses a `*_support` module, whose changes its fingerprint does not show."""
        imports = [node for node in self._imports if (getattr(node, "module", "") or "").endswith("_support")]
        names = {bound_name(alias) for node in imports for alias in node.names}
        return any(part.uses & names for part in self._used_by(test))

    def _used_by(self, test: Statement) -> list[Statement]:
        parts = [test, *self._autouse_fixtures]
        for part in parts:
            parts += [each for each in self._statements if each.defines & part.uses and each not in parts]
        return parts

    def source_with_only(self, tests: Collection[Statement]) -> str:
        """Returns the source without the other tests and the internal statements. Lines keep their numbers."""
        lines = self._source.split("\n")

        def replace(first: int, node: ast.stmt, text: str = "") -> None:
            lines[first - 1 : node.end_lineno] = [text] + [""] * (node.end_lineno - first)

        for node in self._imports:
            if internal := set(self._internal_imports(node)):
                node.names = [alias for alias in node.names if bound_name(alias) not in internal]
                replace(node.lineno, node, ast.unparse(node) if node.names else "")
        for each in self.internal[0] | set(self.tests).difference(tests):
            replace(min(part.lineno for part in (each.node, *each.decorators)), each.node)
        return "\n".join(lines)

    @functools.cached_property
    def _autouse_fixtures(self) -> list[Statement]:
        return [each for each in self._statements if "autouse=True" in ast.unparse(each.decorators)]

    def _reaches_inside(self, statement: Statement) -> bool:
        in_process = "Cluster" in self._source.replace("LocalCluster", "").replace("SimCluster", "")
        for part in statement.parts:
            if isinstance(part, ast.Attribute) and getattr(part.value, "id", None) != "self":
                if re.fullmatch(PRIVATE_OR_PATCH, part.attr) or (in_process and part.attr in NODE_INTERNALS):
                    return True
            elif isinstance(part, ast.Constant) and isinstance(part.value, str):
                if any(map(self._suite.is_internal_path, re.findall(rf"{PACKAGE}[\w.]+", part.value))):
                    return True
            elif isinstance(part, Import) and any(self._internal_imports(part)):
                return True
        return False

    def _internal_imports(self, node: Import) -> Iterator[str]:
        for alias in node.names:
            module, name = (alias.name, "") if isinstance(node, ast.Import) else (node.module or "", alias.name)
            if self._suite.is_internal_import(module, name):
                yield bound_name(alias)


class Suite:
    """The test files of a checkout."""

    def __init__(self, root: Path, public: set[str]) -> None:
        self._root = root
        self._public = public
        self.modules = {path: Module(path, self) for path in sorted((root / "tests").rglob("test_*.py"))}
        self._by_name = {path.stem: module for path, module in self.modules.items()}

    def is_internal_import(self, module: str, name: str) -> bool:
        if imported := self._by_name.get(module.rpartition(".")[2]):
            return not name or name in imported.internal[1]
        if module.partition(".")[0] in ("lab", "bench"):
            return True
        return module.startswith(PACKAGE) and self.is_internal_path(f"{module}.{name}")

    def is_internal_path(self, path: str) -> bool:
        """Returns whether a dotted path is neither a public module nor a name that one exports."""
        path = path.rstrip(".")
        module, _, name = path.rpartition(".")
        if path in self._public or f"{path}.".startswith(f"{PACKAGE}.proto."):
            return False
        if module == f"{PACKAGE}.types":  # Tests import many of the package's names from where they are defined.
            return name not in agi.core.dht.__all__
        if module not in self._public or name.startswith("_"):
            return True
        source = self._root.joinpath("src", *path.split("."))
        return source.is_dir() or source.with_suffix(".py").exists()
