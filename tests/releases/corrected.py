"""A pytest plugin for a release's tests. Those in `corrected.toml` must fail, and all others must pass."""

from __future__ import annotations

import os
import tomllib
from pathlib import Path

import pytest


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    listed = tomllib.loads(Path(__file__).with_name("corrected.toml").read_text("utf-8"))
    reasons = listed.get(os.environ["RELEASE"], {})
    for item in items:
        if reason := reasons.get(item.name) or reasons.get(item.name.partition("[")[0]):
            item.add_marker(pytest.mark.xfail(strict=True, reason=reason))
