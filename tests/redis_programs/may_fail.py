"""A pytest plugin for redis-py's test suite. The tests in `may_fail.toml` must fail, and all others must pass."""

from __future__ import annotations

import tomllib
from fnmatch import fnmatchcase
from pathlib import Path

import pytest


@pytest.hookimpl(tryfirst=True)  # Run before any test is deselected.
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    with Path(__file__).with_name("may_fail.toml").open("rb") as file:
        groups = tomllib.load(file)
    passing = _named(items, groups.pop("passes"))
    for reason, patterns in groups.items():
        for pattern in patterns:
            found = _named(items, [pattern])
            if not found:
                raise pytest.UsageError(f"no test is named {pattern}: take it out of may_fail.toml")
            for item in found:
                if item not in passing:
                    item.add_marker(pytest.mark.xfail(strict=True, reason=reason))


def _named(items: list[pytest.Item], patterns: list[str]) -> list[pytest.Item]:
    return [item for item in items if any(fnmatchcase(item.name.partition("[")[0], pattern) for pattern in patterns)]
