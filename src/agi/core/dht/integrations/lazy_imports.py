"""Resolves the lazy imports of Python 3.15 for a fingerprint, which must not change when a name is first used.

An import that fails here may work on the host that runs the function. Its modules are then added to `unresolved`, to be
read instead.
"""

from __future__ import annotations

import sys
import types
from collections.abc import Iterable
from typing import Any

from agi.core.dht.integrations.application_modules import Import, find_module, is_application_file

_LAZY_IMPORT = getattr(types, "LazyImportType", None)
_stand_ins: dict[str, types.ModuleType] = {}
"""Empty modules in place of lazily imported libraries. Only their names count, and an import may take seconds."""
_failed: set[str] = set()


def resolved(namespace: dict[str, Any], variable: str, unresolved: list[str]) -> object:
    """Returns a module's variable, after resolving it as its first use would."""
    value = namespace[variable]
    if type(value) is not _LAZY_IMPORT:
        return value
    name = repr(value).partition("'")[2].rpartition("'")[0]  # No attribute has it.
    if _is_unloaded_library(name):
        return _stand_ins.setdefault(name, types.ModuleType(name))

    if name not in _failed:
        try:
            return eval(variable, namespace)  # Unlike `resolve`, this also rebinds the variable.
        except (Exception, SystemExit):  # noqa: BLE001  # A module may raise anything.
            _failed.add(name)
    unresolved += Import(name).modules(None)
    return name


def load_lazy_submodules(package: types.ModuleType, attributes: Iterable[str], unresolved: list[str]) -> None:
    """After `lazy import package.module`, the package lacks that attribute until it is read."""
    if _LAZY_IMPORT is None:
        return
    for attribute in sorted(filter(None, attributes)):
        name = f"{package.__name__}.{attribute}"
        if attribute in vars(package) or find_module(name) is None:
            continue
        try:
            getattr(package, attribute)
        except (Exception, SystemExit):  # noqa: BLE001  # A module may raise anything.
            unresolved.append(name)


def _is_unloaded_library(name: str) -> bool:
    if "." in name or name in sys.modules:
        return False
    spec = find_module(name)
    return spec is not None and spec.origin is not None and not is_application_file(spec.origin)
