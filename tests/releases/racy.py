"""A pytest plugin for a release's tests. It skips those in `racy.toml`."""

from __future__ import annotations

import os
import tomllib
from pathlib import Path

import pytest


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    listed = tomllib.loads(Path(__file__).with_name("racy.toml").read_text("utf-8"))
    entries = {entry["test"]: entry for entry in listed.get(os.environ["RELEASE"], [])}
    for item in items:
        if entry := entries.get(item.nodeid.partition("[")[0]):
            item.add_marker(pytest.mark.skip(reason=f"{entry['race']}; see {entry['successor']}"))
