"""The project's own style rules, which no linter knows."""

from __future__ import annotations

import ast
import functools
import re
import sys
import tomllib
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import grimp

from agi.core.dht import errors

ROOT = Path(__file__).parents[3]
SOURCES = sorted(path for top in ("src", "lab") for path in (ROOT / top).rglob("*.py") if "_pb2" not in path.name)
LEFT_FOR_LATER = re.compile(r"\b(TODO|FIXME|XXX|HACK)\b")
WAIVER = re.compile(r"#\s*(?:noqa|type: ignore)(?:\[[\w,-]+\]|:\s*[A-Z]+[0-9]+(?:\s*,\s*[A-Z]+[0-9]+)*)?\s*(#.*)?$")


def _name(path: Path) -> str:
    return path.relative_to(ROOT).as_posix()


@functools.cache
def _texts() -> dict[str, str]:
    return {_name(path): path.read_text("utf-8") for path in SOURCES}


def _nodes() -> Iterator[tuple[str, ast.AST]]:
    return ((name, node) for name, text in _texts().items() for node in ast.walk(ast.parse(text)))


def test_test_files_have_unique_names() -> None:
    """Without that pytest cannot load them together."""
    names = Counter(path.name for path in (ROOT / "tests").rglob("test_*.py"))
    assert [name for name, count in names.items() if count > 1] == []


def _classes() -> Iterator[ast.ClassDef]:
    return (node for _, node in _nodes() if isinstance(node, ast.ClassDef))


def test_architecture_doc_cites_existing_functions() -> None:
    known = {f"{node.name}.{getattr(part, 'name', '')}" for node in _classes() for part in node.body}
    pages = [
        ROOT / "ARCHITECTURE.md",
        *(ROOT / f"design/{name}.md" for name in ("adapters", "client", "node", "owners")),
    ]
    text = "".join(page.read_text(encoding="utf-8") for page in pages)
    named = set(re.findall(r"`([A-Z]\w+\.\w+)`", text))
    assert named
    assert named <= known


def _lines() -> Iterator[tuple[str, str]]:
    for name, text in _texts().items():
        for number, line in enumerate(text.splitlines(), 1):
            yield f"{name}:{number}", line


def test_every_module_has_a_docstring() -> None:
    bare = [name for name, text in _texts().items() if text and not re.match(r'(#.*\n)*r?""" ?\S', text)]
    assert bare == [], "a module opens with what it does"


def test_a_module_logs_under_its_own_name() -> None:
    """Loggers of `logging` may have the name of a package, so that its users can configure them together."""
    for name, text in _texts().items():
        module = name.removesuffix(".py").removeprefix("src/").replace("/", ".")
        # Applications import these modules from the parent package, and know their loggers by that name.
        module = module.replace(".agi_hpc.", ".")
        assert set(re.findall(r"structlog\.get_logger\((.*?)\)", text)) <= {f'"{module}"'}, name
        loggers = re.findall(r'logging\.getLogger\("(.*?)"\)', text)
        assert all(f"{module}.".startswith(f"{logger}.") for logger in loggers), name


def test_no_todo_comments() -> None:
    assert [place for place, line in _lines() if LEFT_FOR_LATER.search(line)] == []


def test_every_lint_waiver_has_a_reason() -> None:
    waivers = [(place, WAIVER.search(line)) for place, line in _lines()]
    assert [place for place, waiver in waivers if waiver and not waiver[1]] == []


def test_no_error_is_swallowed() -> None:
    silent = [
        f"{name}:{node.lineno}"
        for name, node in _nodes()
        if isinstance(node, ast.ExceptHandler) and all(isinstance(part, ast.Pass) for part in node.body)
    ]
    assert silent == []


def test_no_error_object_is_raised_twice() -> None:
    """It would keep the frames of each `raise`, with all the values in them."""
    text = "\n".join(_texts().values())
    kinds = [name for name, value in vars(errors).items() if isinstance(value, type) and issubclass(value, Exception)]
    made = re.findall(rf"^(\w+)(?:: \w+)? = (?:RedisError|{'|'.join(kinds)})\(", text, re.MULTILINE)
    assert [name for name in made if re.search(rf"raise {name}\b", text)] == []


def test_protocol_cores_do_not_await() -> None:
    for name, text in _texts().items():
        if name.startswith("src/agi/core/dht/protocol/"):
            assert not [n for n in ast.walk(ast.parse(text)) if isinstance(n, ast.AsyncFunctionDef | ast.Await)], name


def test_no_task_is_left_without_an_owner() -> None:
    """Finds `create_task` used as a statement, which leaves the task without an owner to notice its failure."""
    lost = [
        f"{name}:{node.lineno}"
        for name, node in _nodes()
        if isinstance(node, ast.Expr)
        and isinstance(node.value, ast.Call)
        and isinstance(node.value.func, ast.Attribute)
        and node.value.func.attr in ("create_task", "ensure_future")
        and not (isinstance(node.value.func.value, ast.Name) and node.value.func.value.id == "group")
    ]
    assert lost == [], "a TaskGroup named `group` owns its tasks; all else has to be held"


def _library_names(tree: ast.AST) -> Iterator[str]:
    """Yields the full names that a module imports, and those of the attributes that it reads from them."""
    imported = {}
    for node in ast.walk(tree):
        if isinstance(node, ast.Import | ast.ImportFrom):
            for each in node.names:
                full = f"{node.module}.{each.name}" if isinstance(node, ast.ImportFrom) else each.name
                bound = each.asname or each.name.partition(".")[0]
                imported[bound] = full if each.asname or isinstance(node, ast.ImportFrom) else bound
                yield full
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute) and node.attr.startswith("_"):
            first, _, rest = ast.unparse(node).partition(".")
            if first in imported:
                yield f"{imported[first]}.{rest}"


def test_private_names_come_only_from_libraries_with_an_upper_bound() -> None:
    """Any release may remove a private name, or one that hands out a private object, as click's `make_parser` does."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    required = [
        *project["dependencies"],
        *(each for extra in project["optional-dependencies"].values() for each in extra),
    ]
    bounded = {match[1] for each in required if (match := re.match(r"([\w-]+)>=[\d.]+,<", each))}
    allowed = {"agi", "lab", "_typeshed", *sys.stdlib_module_names, *bounded}
    distributions = {"agents": "openai-agents"}
    documented = "fsspec.asyn.AsyncFileSystem._"  # fsspec names the coroutine of each public method like this.
    private = [
        f"{file}: {name}"
        for file, text in _texts().items()
        for name in _library_names(ast.parse(text))
        if re.search(r"\._(?!_)|^click\.parser\b", name)
        if name not in (f"{documented}copy", f"{documented}get", f"{documented}put")
        if distributions.get(top := name.partition(".")[0], top) not in allowed
    ]
    assert private == []
    assert [place for place, line in _lines() if ".make_parser(" in line] == []


def test_no_import_cycles() -> None:
    """The layers in .importlinter order the sub-packages, but not the modules inside them."""
    graph = grimp.build_graph("agi.core.dht", cache_dir=None)
    upstream = {module: graph.find_upstream_modules(module) for module in graph.modules}
    cycles = set()
    for module, imported in upstream.items():
        others = {other for other in imported if module in upstream[other]}
        if others:
            cycles.add(frozenset(name.removeprefix("agi.core.dht.") for name in {module, *others}))
    assert cycles == set()
