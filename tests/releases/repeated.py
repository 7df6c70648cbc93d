"""A pytest plugin for a release's tests. It leaves out the pages whose code another version's tests have run."""

from __future__ import annotations

import os

import pytest


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    repeated = tuple(f"[{parameter}]" for parameter in os.environ["REPEATED_PAGES"].split())
    items[:] = [
        item for item in items if item.path.name != "test_documented_blocks.py" or not item.name.endswith(repeated)
    ]
