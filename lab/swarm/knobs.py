"""Changes the package's constants for one seed, so that a small workload crosses the thresholds of a large one."""

from __future__ import annotations

import ast
import functools
import importlib
import random
import sys
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from types import FunctionType, ModuleType
from unittest.mock import patch

from lab.swarm.constants import LIMITS, SETTINGS, SIZES, TIMES

PACKAGE = "agi.core.dht."
SHARED_INT_MAX = 256
"""CPython has one object for each integer up to this, so identity cannot show that a default came from a constant."""


def draw(seed: int) -> dict[str, float]:
    """Returns the constants that a seed changes. Their share is drawn too, because one small value can hide another.
    Those of a module mostly change together, because its rare paths often need several."""
    rng = random.Random(f"{seed}/constants")
    share = rng.choice((0.1, 0.3, 0.6))
    limits_share = rng.choice((0.0, 0.0, 0.3))
    return {
        name: rng.choice(values)
        for table, chance in ((SIZES, share), (TIMES, share), (LIMITS, limits_share))
        for name, values in table.items()
        if random.Random(f"{seed}/{_place(name)[0]}").random() < chance and rng.random() < 0.9
    }


def draw_settings(seed: int) -> dict[str, float]:
    rng = random.Random(f"{seed}/settings")
    return {name: rng.choice(values) for name, values in SETTINGS.items() if rng.random() < 0.15}


def lowers_limits(constants: Mapping[str, float]) -> bool:
    return not LIMITS.keys().isdisjoint(constants)


@contextmanager
def applied(constants: Mapping[str, float]) -> Iterator[None]:
    """Sets the constants, and the copies that imports and keyword defaults have made of them. Raises AttributeError for
    a constant that no longer exists."""
    for name in (*SIZES, *TIMES, *LIMITS):  # A module first imported during the seed would keep the changed value.
        importlib.import_module(_place(name)[0])
    places = {_place(name): value for name, value in _with_derived(constants).items()}
    for module in [name for name in sys.modules if name.startswith(PACKAGE)]:
        for source, name, alias in _imports_of(module):
            if (source, name) in places:
                places[module, alias] = places[source, name]
    with ExitStack() as undo:
        for (module, name), value in places.items():
            old = getattr(sys.modules[module], name)
            for function in _functions_with_defaults(sys.modules[module]):
                defaults = function.__kwdefaults__ or {}
                copies = [key for key, default in defaults.items() if default is old and old > SHARED_INT_MAX]
                undo.enter_context(patch.dict(defaults, dict.fromkeys(copies, value)))
            undo.enter_context(patch.object(sys.modules[module], name, value))
        yield


def _place(name: str) -> tuple[str, str]:
    module, _, constant = name.rpartition(".")
    return PACKAGE + module, constant


def _with_derived(constants: Mapping[str, float]) -> dict[str, float]:
    """Adds the constants that the package computes from these at import time."""
    derived = dict(constants)
    if size := constants.get("types.BATCH_BYTES_MAX"):
        derived["client.batching.flow_control.PACED_BYTES"] = size // 4
        derived["client.batching.flow_control.PART_BYTES"] = size - size // 64
        derived["client.batching.flow_control.WINDOW_BYTES"] = 4 * size
    return derived


@functools.cache
def _imports_of(module: str) -> list[tuple[str, str, str]]:
    """Returns (source module, name, alias) for each `from ... import` of a loaded module."""
    tree = ast.parse(Path(sys.modules[module].__file__ or "").read_text(encoding="utf-8"))
    imports = [node for node in tree.body if isinstance(node, ast.ImportFrom)]
    return [(node.module or "", each.name, each.asname or each.name) for node in imports for each in node.names]


@functools.cache
def _functions_with_defaults(module: ModuleType) -> list[FunctionType]:
    classes = [each for each in vars(module).values() if isinstance(each, type) and each.__module__ == module.__name__]
    members = [each for owner in (module, *classes) for each in vars(owner).values()]
    members += [each.__func__ for each in members if isinstance(each, classmethod | staticmethod)]
    return [each for each in members if isinstance(each, FunctionType) and each.__kwdefaults__]
