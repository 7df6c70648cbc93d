"""Clusters of processes for demos and tests."""

from __future__ import annotations

import contextlib
import sys
from pathlib import Path

import pytest

from agi.core.dht.errors import ConfigError
from agi.core.dht.local import LocalCluster

SILENT = [sys.executable, "-c", "import sys; sys.stdin.read()"]


class _Cluster(LocalCluster):
    """Its first node has a wrong setting, and the others never announce themselves."""

    def command(self, i: int) -> list[str]:
        return SILENT if i else [*super().command(i), "--set", "no.such=1"]


def _children() -> set[str]:
    """Starts again if a thread ends during the scan, because its children then move to another thread. asyncio has a
    thread for each child, which ends just after it has reported the child's exit."""
    while True:
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            return {child for file in Path("/proc/self/task").glob("*/children") for child in file.read_text().split()}


async def test_the_directory_may_be_a_string(tmp_path: Path) -> None:
    async with LocalCluster(1, str(tmp_path), settings={"replication.factor": "1"}):
        assert (tmp_path / "n0").is_dir()


async def test_failed_node_start_stops_the_whole_local_cluster(tmp_path: Path) -> None:
    before = _children()
    with pytest.raises(ConfigError, match=r"no\.such"):
        async with _Cluster(3, tmp_path, storage="memory"):
            pytest.fail("it has started")
    assert _children() <= before
