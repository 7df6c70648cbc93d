"""Distinguishes an application's modules from installed packages, and reads them without importing them.

A Parsl app imports its helpers in its body, on the worker. Importing them on the submitting host could fail, take
minutes or start MPI.
"""

from __future__ import annotations

import ast
import contextlib
import functools
import hashlib
import importlib.util
import pkgutil
import sys
import sysconfig
import types
from collections import Counter
from collections.abc import Iterable, Iterator
from importlib.machinery import ModuleSpec
from pathlib import Path
from typing import NamedTuple

_LIBRARY_PATHS = sysconfig.get_path("stdlib"), str(Path(__file__).parents[1])


class Import(NamedTuple):
    """An import statement. `level` counts the leading dots, and `names` follow `import` in a `from` statement."""

    module: str
    level: int = 0
    names: tuple[str, ...] = ()

    def modules(self, package: str | None) -> Iterator[str]:
        """Yields every module that the statement may import. Relative imports are resolved against `package`."""
        with contextlib.suppress(ImportError):  # A relative import outside a package.
            parts = importlib.util.resolve_name("." * self.level + self.module, package).split(".")
            yield from (".".join(parts[: end + 1]) for end in range(len(parts)))
            yield from (".".join((*parts, name)) for name in self.names)


class Source(NamedTuple):
    """A module's parsed source file.

    Attributes:
        digest: a hash that ignores comments and layout.
        literals: the globals to which the file assigns a literal.
        functions: the code of its functions.
    """

    digest: str
    imports: tuple[Import, ...]
    literals: dict[str, object]
    functions: tuple[types.CodeType, ...]


def is_application_module(name: str | None) -> bool:
    """Returns whether an imported module is application code, not the standard library or an installed package."""
    found = getattr(sys.modules.get(name or ""), "__dict__", {})
    places = [found["__file__"]] if found.get("__file__") else found.get("__path__", ())
    return name == "__main__" or any(map(is_application_file, places))


def is_application_file(file: str) -> bool:
    return "site-packages" not in file and "dist-packages" not in file and not file.startswith(_LIBRARY_PATHS)


def describe_modules(names: Iterable[str]) -> Iterator[tuple[str, str, dict[str, object]]]:
    """Yields the application's modules among `names`, and those that they import. Each is a tuple of its name, the hash
    of its file, and the globals whose current values differ from the file."""
    left = [*names]
    seen = set()
    while left:
        if (name := left.pop(0)) in seen:
            continue
        seen.add(name)
        spec = find_module(name)
        if spec is None or not spec.has_location or not spec.origin or not is_application_file(spec.origin):
            continue
        with contextlib.suppress(OSError):  # The file is in an archive, or was deleted.
            source = _parse(Path(spec.origin).read_bytes())
            yield name, source.digest, dict(_differences_from_source(name, spec.origin, source))
            left += [module for each in source.imports for module in each.modules(spec.parent)]


def nested_code(code: types.CodeType) -> Iterator[types.CodeType]:
    """Yields a code object and all that are defined inside it."""
    yield code
    for each in code.co_consts:
        if isinstance(each, types.CodeType):
            yield from nested_code(each)


def find_module(name: str) -> ModuleSpec | None:
    """Like `importlib.util.find_spec`, but does not import a submodule's package."""
    package, _, _ = name.rpartition(".")
    if name in sys.modules or not package:
        with contextlib.suppress(ImportError, ValueError):
            return importlib.util.find_spec(name)
        return None
    parent = find_module(package)
    finders = map(pkgutil.get_importer, (parent and parent.submodule_search_locations) or ())
    for finder in filter(None, finders):
        if spec := finder.find_spec(name):
            return spec
    return None


@functools.lru_cache(maxsize=1024)
def _parse(content: bytes) -> Source:
    try:
        tree = ast.parse(content)
        code = compile(tree, "", "exec", dont_inherit=True)
    except (SyntaxError, ValueError):  # For example an extension module.
        return Source(hashlib.sha256(content).hexdigest(), (), {}, ())
    imports: list[Import] = []
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            imports += [Import(each.name) for each in node.names]
        elif isinstance(node, ast.ImportFrom):
            imports.append(Import(node.module or "", node.level, tuple(each.name for each in node.names)))
    literals = {}
    for statement in tree.body:
        match statement:
            case ast.Assign([ast.Name(name)], value) | ast.AnnAssign(ast.Name(name), _, ast.expr() as value):
                with contextlib.suppress(ValueError, TypeError):
                    literals[name] = ast.literal_eval(value)
    # Skip globals that are assigned twice or start as an empty container, because the module itself changes them.
    stores = Counter(node.id for node in ast.walk(tree) if isinstance(node, ast.Name) and type(node.ctx) is ast.Store)
    literals = {name: each for name, each in literals.items() if stores[name] == 1 and each not in ([], {}, set())}
    functions = tuple(nested_code(code))
    return Source(hashlib.sha256(ast.dump(tree).encode()).hexdigest(), tuple(imports), literals, functions)


def _differences_from_source(name: str, file: str, source: Source) -> Iterator[tuple[str, object]]:
    """Yields the literals and functions of an imported module that differ from those in its file, because the program
    has replaced them or the file was edited after the import."""
    defined = {code.co_qualname for code in source.functions}
    for key, value in [*getattr(sys.modules.get(name), "__dict__", {}).items()]:
        if key in source.literals:
            if type(value) is not type(source.literals[key]) or not _is_equal(value, source.literals[key]):
                yield key, value
        elif isinstance(value, types.FunctionType) and not hasattr(value, "__wrapped__"):
            is_own = key in defined or value.__code__.co_filename == file
            if is_own and value.__code__ not in source.functions:
                yield key, value


def _is_equal(value: object, literal: object) -> bool:
    try:
        return value == literal
    except Exception:  # noqa: BLE001  # A container may now hold arrays, which refuse the comparison.
        return False
