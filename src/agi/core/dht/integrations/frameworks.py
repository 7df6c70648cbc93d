"""Reports a missing or outdated framework with a uniform ImportError."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator
from importlib import metadata

_MINIMUM_VERSION = re.compile(r"(?P<name>[\w.-]+)[^;]*?>=(?P<version>[\d.]+)[^;]*;.*extra == ['\"](?P<extra>[^'\"]+)")


@contextlib.contextmanager
def needs(extra: str) -> Iterator[None]:
    """Wraps an integration's framework imports. Raises ImportError with the pip command that installs them."""
    advice = f"pip install 'agi-hpc[{extra}]'"
    if old := [each for each in _minimum_versions(extra) if _is_older(*each)]:
        found = ", ".join(f"{name} {version} or newer, not {metadata.version(name)}" for name, version in old)
        raise ImportError(f"this integration needs {found}: {advice}")
    try:
        yield
    except ImportError as error:
        raise ImportError(f"{error}: {advice}", name=error.name, path=error.path) from error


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
