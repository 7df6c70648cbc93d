"""Whatever a documented call returns can be imported from a public module."""

import ast
import functools
import importlib
import importlib.util
import inspect
import re
import sys
from importlib import metadata
from pathlib import Path
from typing import get_args, get_origin

import pytest

import agi.core.dht as dht
from agi.core.dht.cli.api_reference import is_internal

API = (Path(__file__).parents[3] / "docs/reference/api.md").read_text("utf-8")
MODULES = re.findall(r"^\| `(agi\.core\.dht[\w.]*)` \|", API, re.M)
"""The public modules."""
WITH_CLIENTS = ["agi.core.dht", "agi.core.dht.results", "agi.core.dht.cognitive"]


@functools.cache
def exported():
    modules = [importlib.import_module(name) for name in MODULES if not re.search("integrations|testing", name)]
    return [getattr(module, name) for module in modules for name in module.__all__]


def documented_annotations(kind):
    """Yields the name, the module and the annotation of each of a class's public results and fields."""
    for base in kind.__mro__:
        if not base.__module__.startswith("agi."):
            continue
        annotations = dict(inspect.get_annotations(base))
        for name, member in vars(base).items():
            function = getattr(member, "fget", None) or getattr(member, "func", None) or getattr(kind, name, None)
            if inspect.isroutine(function):
                annotations[name] = inspect.get_annotations(function).get("return")
        for name, annotation in annotations.items():
            if annotation and not is_internal(kind, name):
                yield name, sys.modules[base.__module__], getattr(annotation, "__forward_arg__", annotation)


@functools.cache
def names_of(module):
    """Returns a module's names, with those that it imports only for type checkers."""
    names = dict(vars(module))
    for node in ast.parse(inspect.getsource(module)).body:
        if isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING":
            ours = [line for line in map(ast.unparse, node.body) if line.startswith("from agi.")]
            exec("\n".join(ours), names)  # They are our own imports.
    return names


def classes_in(annotation):
    if isinstance(annotation, type) and annotation.__module__.startswith("agi."):
        yield annotation
    if get_origin(annotation) is not None:
        yield from classes_in(get_origin(annotation))
    for part in annotation if isinstance(annotation, list) else get_args(annotation):  # A Callable has a list.
        yield from classes_in(part)


def test_what_a_documented_call_returns_is_exported():
    modules = map(importlib.import_module, WITH_CLIENTS)
    kinds = {getattr(module, name) for module in modules for name in module.__all__}
    reached = {}
    for kind in filter(inspect.isclass, kinds):
        for name, module, annotation in documented_annotations(kind):
            hint = eval(annotation, names_of(module)) if isinstance(annotation, str) else annotation  # Ours.
            reached |= dict.fromkeys(classes_in(hint), f"{kind.__name__}.{name}")

    assert {dht.QueueStatus, dht.DeadJob, dht.EntryWithParts, dht.Definition} <= reached.keys()
    assert {kind: use for kind, use in reached.items() if not any(kind is each for each in exported())} == {}


@pytest.mark.parametrize("name", MODULES)
def test_a_public_module_lists_its_exports(name):
    """It reads the source, because the frameworks of the integrations are not installed here."""
    source = Path(importlib.util.find_spec(name).origin).read_text("utf-8")
    assert re.search(r"^__all__ = ", source, re.M)


def test_the_package_has_a_version():
    assert dht.__version__ == metadata.version("agi-hpc")
