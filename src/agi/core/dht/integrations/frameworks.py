"""Reports a missing or outdated framework, and adapts one that has no hook for what an integration needs."""

from __future__ import annotations

import contextlib
import logging
import re
from collections.abc import Callable, Iterator
from importlib import import_module, metadata
from typing import Any

_log = logging.getLogger("agi.core.dht.integrations")

_MINIMUM_VERSION = re.compile(r"(?P<name>[\w.-]+)[^;]*?>=(?P<version>[\d.]+)[^;]*;.*extra == ['\"](?P<extra>[^'\"]+)")
_UNKNOWN_VERSION = "this version of the framework is unknown and has no `%s`, so %s"
_warned: set[str] = set()
_installed: set[object] = set()
_originals: dict[object, Any] = {}


@contextlib.contextmanager
def needs(extra: str) -> Iterator[None]:
    """Wraps an integration's framework imports. Raises ImportError with the pip command that installs them. A version
    that is older than the tested ones only causes a warning, because it may well work."""
    advice = f"pip install 'agi-hpc[{extra}]'"
    old = [each for each in _minimum_versions(extra) if _is_older(*each)]
    found = ", ".join(f"{name} {version} or newer, not {metadata.version(name)}" for name, version in old)
    try:
        yield
    except ImportError as error:
        reason = f"this integration needs {found}" if old else error
        raise ImportError(f"{reason}: {advice}", name=error.name, path=error.path) from error
    if old and found not in _warned:
        _warned.add(found)
        _log.warning("this integration is tested with %s: %s", found, advice)


def private(module: str, name: str, otherwise: str) -> Any:
    """Returns a base class that a framework does not export. If this version has none, warns of the consequence,
    `otherwise`, and returns an empty class."""
    try:
        return getattr(import_module(module), name)
    except (ImportError, AttributeError):
        _log.warning(_UNKNOWN_VERSION, name, otherwise)
        return type(name, (), {})


def wrap_once(owner: object, name: str, wrapper: Callable[..., Any], otherwise: str) -> None:
    """Replaces a framework's function with `wrapper(original, ...)`. Call it when the integration is used, not when it
    is imported. If this version has no such function, it warns of the consequence, `otherwise`."""
    if wrapper in _installed:
        return
    if (original := _originals.setdefault(wrapper, getattr(owner, name, None))) is None:
        _log.warning(_UNKNOWN_VERSION, name, otherwise)
    else:  # Threads that race here all wrap the same original.
        setattr(owner, name, lambda *args, **kwargs: wrapper(original, *args, **kwargs))
    _installed.add(wrapper)


def _minimum_versions(extra: str) -> list[tuple[str, str]]:
    """Returns the packages of an extra with their minimum versions."""
    try:
        stated = metadata.requires("agi-hpc") or []
    except metadata.PackageNotFoundError:  # Running from a source checkout.
        return []
    found = [_MINIMUM_VERSION.match(each) for each in stated]
    return [(each["name"], each["version"]) for each in found if each and each["extra"] == extra]


def _is_older(name: str, lowest: str) -> bool:
    try:
        present = metadata.version(name)
    except metadata.PackageNotFoundError:
        return False  # The import itself reports the missing package.
    return _numbers(present) < _numbers(lowest)


def _numbers(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version.partition("+")[0])]
