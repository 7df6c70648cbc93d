"""The effects of the settings of shared memory."""

from __future__ import annotations

from pathlib import Path

import pytest
from cluster import Cluster
from effects import effect_of

from agi.core.dht.node import shm_table

pytestmark = pytest.mark.linux


async def _table(folder: Path, monkeypatch: pytest.MonkeyPatch, **settings: object) -> Path | None:
    """Returns the table that a node with these settings makes."""
    monkeypatch.setattr(shm_table, "FOLDER", folder)
    async with Cluster(1, settings={f"dht.shared.{name}": value for name, value in settings.items()}) as cluster:
        made = list(folder.iterdir())
        assert cluster.node(0).host_table == (str(made[0]) if made else "")
        return made[0].rename(folder.with_suffix(f".{len(str(settings))}")) if made else None


@effect_of("shared.prefixes")
async def test_prefixes_enable_the_shared_memory_table(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert await _table(tmp_path, monkeypatch) is None
    made = await _table(tmp_path, monkeypatch, prefixes="plan:")
    assert made is not None
    assert b"plan:" in made.read_bytes()[:4096]


@effect_of("shared.size_mb")
async def test_size_mb_sets_the_table_size(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for size_mb in (1, 3):
        made = await _table(tmp_path, monkeypatch, prefixes="plan:", size_mb=size_mb)
        assert made is not None
        assert size_mb << 20 < made.stat().st_size < (size_mb << 20) * 1.1


@effect_of("shared.readers")
async def test_readers_sets_the_file_permissions(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for readers, mode in (("owner", 0o600), ("group", 0o640), ("all", 0o644)):
        made = await _table(tmp_path, monkeypatch, prefixes="plan:", readers=readers)
        assert made is not None
        assert made.stat().st_mode & 0o777 == mode
