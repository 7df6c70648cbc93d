"""RocksDB checkpoints: copies of a data directory that share its immutable files through hard links.

Named checkpoints are in the subdirectory `snapshots`, because across file systems RocksDB would copy every table while
writes are paused.
"""

from __future__ import annotations

import asyncio
import contextlib
import shutil
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from functools import lru_cache, partial
from pathlib import Path
from typing import TypeVar

from agi.core.dht import system
from agi.core.dht.errors import StorageError
from agi.core.dht.runtime.tasks import in_thread
from agi.core.dht.storage.checkpoints import Checkpoints
from agi.core.dht.storage.files import file_checksum, open_shared
from agi.core.dht.storage.retire import SNAPSHOTS
from agi.core.dht.storage.rocksdb.engine import Engine, as_storage_error
from agi.core.dht.storage.rocksdb.library import Checkpoint
from agi.core.dht.storage.rocksdb.value_files import ValueFiles

T = TypeVar("T")
Barrier = AbstractAsyncContextManager[None]

CHECKPOINT_TIMEOUT_S = 300.0
LABEL = "SNAPSHOT"
TEMPORARY = ".unfinished"
_STAGING = f"{TEMPORARY}.tmp"  # RocksDB's name for a checkpoint that it is still creating.
CHECKSUMS_CACHED = 1 << 14


async def create_checkpoint(
    path: Path,
    barrier: Barrier | None,
    lock: asyncio.Lock,
    opened: Callable[[], tuple[Engine, ValueFiles]],
    synced: Callable[[], Awaitable[None]],
) -> None:
    """Copies an open store into a new directory. `lock` keeps the store from closing and from deleting value files.

    The event loop keeps running while memtables are flushed. rocksdict then holds the GIL for a few milliseconds while
    it links the files.
    """
    try:
        async with asyncio.timeout(CHECKPOINT_TIMEOUT_S), lock:
            engine, files = opened()
            await in_thread(engine.flush)  # This leaves little to flush inside the barrier.
            async with barrier or contextlib.nullcontext():
                await in_thread(lambda: Checkpoint(engine.db).create_checkpoint(str(path)))
                end = files.finish()  # Otherwise the link to the active file would keep growing.
            await synced()
            await in_thread(partial(files.copy_to, path, end))
    except Exception as error:
        raise as_storage_error(error, f"cannot copy the store to {path}") from error


class CheckpointDirectory(Checkpoints):
    """The named checkpoints of a data directory. `copy` creates a checkpoint at a path."""

    def __init__(self, folder: Path, copy: Callable[[Path, Barrier], Awaitable[None]]) -> None:
        self._root = folder.absolute() / SNAPSHOTS
        self._copy = copy

    def _path(self, name: str) -> Path:
        kept = self._root / name
        return kept if kept.exists() else self._root / f"{name}{TEMPORARY}"

    async def _run(self, work: Callable[[], T]) -> T:
        try:
            return await in_thread(work)
        except OSError as error:
            raise as_storage_error(error, "cannot access a snapshot") from error

    async def create(self, name: str, barrier: Barrier) -> None:
        await self._run(partial(self._root.mkdir, exist_ok=True))
        if self._path(name).exists():
            raise StorageError(f"snapshot {name} already exists")
        await self._copy(self._path(name), barrier)

    async def keep(self, name: str, label: bytes) -> str:
        def keep() -> str:
            path = self._path(name)
            (path / LABEL).write_bytes(label)
            system.sync_path(path / LABEL)
            system.sync_path(path)
            kept = system.despite_conflicts(lambda: path.rename(self._root / name))
            system.sync_path(self._root)
            system.sync_path(self._root.parent)
            return str(kept)

        return await self._run(keep)

    async def delete(self, name: str) -> None:
        def delete() -> None:
            with contextlib.suppress(FileNotFoundError):  # A partly deleted checkpoint must not look complete.
                system.despite_conflicts(lambda: (self._root / name).rename(self._root / f"{name}{TEMPORARY}"))
            for suffix in (TEMPORARY, _STAGING):
                with contextlib.suppress(FileNotFoundError):
                    system.despite_conflicts(partial(shutil.rmtree, self._root / f"{name}{suffix}"))

        await self._run(delete)

    async def labels(self) -> dict[str, bytes | None]:
        def labels() -> dict[str, bytes | None]:
            found: dict[str, bytes | None] = {}
            for path in self._root.iterdir():
                if path.name.endswith((TEMPORARY, _STAGING)):
                    found.setdefault(path.name.partition(".")[0], None)
                elif (path / LABEL).exists():
                    found[path.name] = (path / LABEL).read_bytes()
            return found

        return await self._run(labels) if self._root.is_dir() else {}

    async def files(self, name: str) -> dict[str, int]:
        return await self._run(
            lambda: {path.name: path.stat().st_size for path in self._path(name).iterdir() if path.name != LABEL}
        )

    async def checksum(self, name: str, file: str) -> str:
        return await self._run(lambda: _cached_checksum(_FileVersion(self._path(name) / file)))

    async def read(self, name: str, file: str, offset: int, size: int) -> bytes:
        def read() -> bytes:
            with open_shared(self._path(name) / file) as opened:
                opened.seek(offset)
                return opened.read(size)

        return await self._run(read)


class _FileVersion:
    """A path that equals the other hard links to its file, so that later snapshots need not read the file again."""

    def __init__(self, path: Path) -> None:
        self.path, status = path, path.stat()
        self._identity = path.name, status.st_dev, status.st_ino, status.st_size, status.st_mtime_ns

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _FileVersion) and self._identity == other._identity

    def __hash__(self) -> int:
        return hash(self._identity)


@lru_cache(maxsize=CHECKSUMS_CACHED)
def _cached_checksum(file: _FileVersion) -> str:
    return file_checksum(file.path)
