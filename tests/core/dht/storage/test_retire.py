"""Retiring a data directory that cannot be renamed: its files move to a subdirectory, all or nothing."""

from __future__ import annotations

import errno
import re
from pathlib import Path

import pytest
from contract.storage_harness import all_by_key, inserts, many, rec, token_of

from agi.core.dht.errors import StorageError
from agi.core.dht.storage import retire
from agi.core.dht.storage.rocksdb.store import RocksStore

pytestmark = pytest.mark.real_time


class Mounted:
    """Refuses to rename directories, and also files after `moves_left` moves."""

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.moves_left = 1000
        rename = Path.rename

        def limited(path: Path, target: Path) -> Path:
            if path == folder:
                raise OSError(errno.EBUSY, "Device or resource busy")
            if not self.moves_left:
                raise OSError(errno.EIO, "Input/output error")
            self.moves_left -= 1
            return rename(path, target)

        monkeypatch.setattr(Path, "rename", limited)


async def filled(folder: Path) -> RocksStore:
    """A closed store with records."""
    store = RocksStore(folder, token_of)
    await store.open()
    await store.apply(inserts(many(100)))
    await store.close()
    return store


async def test_mount_point_is_retired_into_a_subdirectory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = tmp_path / "mount"
    (folder / "lost+found").mkdir(parents=True)
    Mounted(folder, monkeypatch)
    for number in (1, 2):
        store = await filled(folder)
        assert await store.set_aside() == str(folder / f"removed-{number}")
    assert sorted(path.name for path in folder.iterdir()) == ["lost+found", "removed-1", "removed-2"]
    old = RocksStore(folder / "removed-1", token_of)
    await old.open()
    assert await all_by_key(old, 1000) == sorted(many(100).items())
    await old.close()
    store = await filled(folder)
    await store.set_aside(str(folder / "removed-2"))
    assert sorted(path.name for path in folder.iterdir()) == ["lost+found", "removed-1", "removed-3"]


@pytest.mark.parametrize("name", ["backups/keys.jsonl", "node.key", "dht.yaml"])
async def test_other_files_are_neither_moved_nor_deleted(tmp_path: Path, name: str) -> None:
    other = tmp_path / "data" / name
    other.parent.mkdir(parents=True)
    other.write_text("the only copy")
    first = await (await filled(tmp_path / "data")).set_aside()
    await (await filled(tmp_path / "data")).set_aside(first)
    assert other.read_text() == "the only copy"
    assert {path.name for path in (tmp_path / "data").iterdir()} == {name.partition("/")[0], "removed-2"}


@pytest.mark.posix
async def test_a_symlink_keeps_leading_to_its_disk(tmp_path: Path) -> None:
    disk = tmp_path / "disk"
    disk.mkdir()
    link = tmp_path / "data"
    link.symlink_to(disk)
    await (await filled(link)).set_aside()
    assert link.is_symlink()
    assert [path.name for path in disk.iterdir()] == ["removed-1"]


@pytest.mark.parametrize("moves", [0, 1, 3, 6])
async def test_interrupted_move_is_completed_before_the_store_opens(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, moves: int
) -> None:
    folder = tmp_path / "mount"
    store = await filled(folder)
    mounted = Mounted(folder, monkeypatch)
    mounted.moves_left = moves
    with pytest.raises(StorageError, match=f"cannot retire {re.escape(str(folder))}"):
        await store.set_aside()
    mounted.moves_left = 1000
    await store.open()
    assert await all_by_key(store, 1000) == []
    await store.apply(inserts({b"new": rec(b"new")}))
    await store.close()
    old = RocksStore(folder / "removed-1", token_of)
    await old.open()
    assert await all_by_key(old, 1000) == sorted(many(100).items())
    await old.close()


def test_number_of_retired_directories_is_limited(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retire, "SET_ASIDE_MAX", 3)
    for _ in range(2):
        (tmp_path / "data").mkdir()
        retire.set_aside(tmp_path / "data")
    (tmp_path / "data").mkdir()
    with pytest.raises(StorageError, match="2 retired data directories already exist"):
        retire.set_aside(tmp_path / "data")
    assert (tmp_path / "data").is_dir()
