"""RocksDB checkpoints: copies of a data directory that share its immutable files (storage/rocksdb/image.py).

Named checkpoints are in the subdirectory `snapshots`, because hard links cannot cross file systems. A temporary one
copies nothing: it pins the store's files by hard-linking them or, failing that, by keeping them open. A backup
therefore needs no free space on the node's disk.
"""

from __future__ import annotations

import asyncio
import contextlib
import shutil
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple, TypeVar

import xxhash

from agi.core.dht import system
from agi.core.dht.errors import StorageError
from agi.core.dht.runtime.tasks import in_thread
from agi.core.dht.storage import data_keys
from agi.core.dht.storage.checkpoints import Checkpoints
from agi.core.dht.storage.files import BLOCK_BYTES, share
from agi.core.dht.storage.retire import SNAPSHOTS
from agi.core.dht.storage.retire import kept as retired_directories
from agi.core.dht.storage.rocksdb.engine import Engine, get
from agi.core.dht.storage.rocksdb.failures import as_storage_error, is_disk_full
from agi.core.dht.storage.rocksdb.image import StoreImage, read_part
from agi.core.dht.storage.rocksdb.meta import stored_name, unpack_meta
from agi.core.dht.storage.rocksdb.options import MIB
from agi.core.dht.storage.rocksdb.supervisor import CHECKPOINT_TIMEOUT_S, EngineSupervisor
from agi.core.dht.storage.rocksdb.value_files import ValueFiles, number_of

if TYPE_CHECKING:
    from agi.core.dht.storage.encryption import RecordCipher

T = TypeVar("T")
Barrier = AbstractAsyncContextManager[None]

LABEL = "SNAPSHOT"
TEMPORARY = ".unfinished"
_STAGING = f"{TEMPORARY}.tmp"  # Version 0.8.0 may have left one behind.
CHECKSUMS_CACHED = 1 << 14


class _PinnedFiles(NamedTuple):
    image: StoreImage
    files: ValueFiles
    unsynced: list[str]
    """The value files that the store had not synced."""
    may_have_plaintext: bool

    def close(self) -> None:
        self.image.close()
        self.files.pins.pop(self.image, None)


class CheckpointDirectory(Checkpoints):
    """The checkpoints of a data directory.

    Args:
        writable: whether this process may change the directory. If not, another process may be changing it.
    """

    def __init__(self, supervisor: EngineSupervisor, cipher: RecordCipher | None, *, writable: bool = True) -> None:
        self._supervisor = supervisor
        self._cipher = cipher
        self._directory = supervisor.directory.absolute()
        self._root = self._directory / SNAPSHOTS
        self._writable = writable
        self._temporary: dict[str, _PinnedFiles] = {}
        self._checksums: dict[tuple[object, ...], str] = {}
        self._plaintext: set[str] = set()
        self._retired_plaintext: list[Path] = []

    def _path(self, name: str) -> Path:
        kept = self._root / name
        return kept if kept.exists() else self._root / f"{name}{TEMPORARY}"

    async def _run(self, work: Callable[[], T], doing: str = "cannot access a snapshot") -> T:
        try:
            return await in_thread(work)
        except OSError as error:
            raise as_storage_error(error, doing) from error

    @contextlib.asynccontextmanager
    async def _hold(self) -> AsyncIterator[Engine]:
        """Keeps the store from closing and from deleting value files. Its directory must stay in place throughout."""
        async with self._supervisor.keep_open:
            yield self._supervisor.checked_engine()
            self._supervisor.checked_engine()

    @contextlib.asynccontextmanager
    async def _pin(self, image: StoreImage, barrier: Barrier | None) -> AsyncIterator[_PinnedFiles]:
        """Pins the store's files, and releases them after an error. Nothing here blocks the event loop, and nothing
        inside the barrier waits for a sync."""
        with contextlib.ExitStack() as on_error:
            try:
                async with asyncio.timeout(CHECKPOINT_TIMEOUT_S), self._hold() as engine:
                    files = self._supervisor.value_files
                    has_room = self._supervisor.is_writable and not self._supervisor.lacks_space
                    may_have_plaintext = self._cipher is not None and not self._cipher.whole
                    pinned = _PinnedFiles(image, files, [], may_have_plaintext)
                    on_error.callback(pinned.close)

                    if self._writable and image.target.parent == self._root:
                        with contextlib.suppress(OSError):  # The disk may be full. Only `keep` needs the directory.
                            await in_thread(partial(self._make_directory, image.target))
                    if has_room:  # Later backups share the tables, but not the log.
                        await in_thread(partial(_flush, engine))

                    await in_thread(image.pin_values)
                    await in_thread(image.pin_database)  # This leaves little to pin inside the barrier.
                    async with barrier or contextlib.nullcontext():
                        await in_thread(image.pin_database)
                        end = files.finish()  # Otherwise a linked file would keep growing.
                        files.pins[image] = end

                    first = end if files.are_synced else number_of(files.synced)
                    pinned.unsynced.extend(files.path(number).name for number in range(first, end))
                    await in_thread(partial(image.pin_values, end if self._writable else None))
                yield pinned
            except Exception as error:
                raise as_storage_error(error, f"cannot copy the store to {image.target}") from error
            on_error.pop_all()

    async def copy_to(self, path: Path) -> None:
        """Copies the store into a new directory. Raises StorageError."""
        await self._run(partial(path.mkdir, 0o700, parents=True), f"cannot copy the store to {path}")
        async with self._pin(StoreImage(self._directory, path), None) as pinned:
            await in_thread(partial(pinned.image.save, pinned.unsynced))
        pinned.close()

    def _make_directory(self, path: Path) -> None:
        for each in (self._root, path):
            each.mkdir(0o700, exist_ok=True)
            share(self._directory, each)

    async def create(self, name: str, barrier: Barrier) -> None:
        path = self._path(name)
        if name in self._temporary or path.exists():
            raise StorageError(f"snapshot {name} already exists")
        async with self._pin(StoreImage(self._directory, path), barrier) as pinned:
            self._temporary[name] = pinned
            if pinned.may_have_plaintext:
                self._plaintext.add(name)

    async def keep(self, name: str, label: bytes) -> str:
        def keep() -> str:
            path = self._path(name)
            if pinned is not None:
                self._make_directory(path)
                pinned.image.save(pinned.unsynced)
            elif path.name != name:
                raise StorageError(f"snapshot {name} has expired")
            (path / LABEL).write_bytes(label)
            system.sync_path(path / LABEL)
            system.sync_path(path)
            kept = system.despite_conflicts(lambda: path.rename(self._root / name))
            system.sync_path(self._root)
            system.sync_path(self._root.parent)
            return str(kept)

        if not self._writable:
            raise StorageError("the store is open read-only")
        pinned = self._temporary.get(name)
        location = await self._run(keep, f"cannot keep a snapshot in {self._root}")
        await self._unpin(name)
        return location

    async def _unpin(self, name: str) -> None:
        if (pinned := self._temporary.pop(name, None)) is not None:
            try:
                await in_thread(pinned.image.close)  # It waits for a read that is in progress.
            finally:
                pinned.close()

    def close(self) -> None:
        """Releases the files of the temporary checkpoints."""
        while self._temporary:
            _, pinned = self._temporary.popitem()
            pinned.close()

    async def delete(self, name: str) -> None:
        def delete() -> None:
            if (self._root / name).exists():  # A partly deleted checkpoint must not look complete.
                system.despite_conflicts(lambda: (self._root / name).rename(self._root / f"{name}{TEMPORARY}"))
            for suffix in (TEMPORARY, _STAGING):
                with contextlib.suppress(FileNotFoundError):
                    system.despite_conflicts(partial(shutil.rmtree, self._root / f"{name}{suffix}"))

        if not self._writable and name not in self._temporary and (self._root / name).exists():
            raise StorageError("the store is open read-only")
        await self._unpin(name)
        if self._writable:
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

    # --- plaintext in an encrypted store

    async def find_plaintext(self) -> None:
        """Finds the checkpoints and retired data directories from before all data was encrypted. Opening each holds the
        GIL briefly."""
        names = list(await self.labels())
        self._plaintext = await in_thread(lambda: {name for name in names if not _is_encrypted(self._path(name))})
        self._retired_plaintext = await in_thread(
            lambda: [path for path in retired_directories(self._directory) if not _is_all_encrypted(path)]
        )

    def plaintext_retired_directories(self) -> list[str]:
        self._retired_plaintext = [path for path in self._retired_plaintext if path.exists()]
        return sorted(map(str, self._retired_plaintext))

    def plaintext_checkpoints(self) -> list[str]:
        self._plaintext = {name for name in self._plaintext if name in self._temporary or self._path(name).exists()}
        return sorted(self._plaintext)

    # --- reading

    def _image(self, name: str) -> StoreImage | None:
        """Returns a temporary checkpoint's image, or None for a permanent one. Raises StorageError if it is neither."""
        if name in self._temporary:
            return self._temporary[name].image
        if not (self._root / name).exists():
            raise StorageError(f"snapshot {name} has expired or was deleted")
        return None

    async def files(self, name: str) -> dict[str, int]:
        if (image := self._image(name)) is not None:
            return dict(image.sizes)
        return await self._run(
            lambda: {path.name: path.stat().st_size for path in (self._root / name).iterdir() if path.name != LABEL}
        )

    def _reader(self, name: str, file: str) -> Callable[[int, int], bytes]:
        image = self._image(name)
        return partial(read_part, self._root / name / file) if image is None else partial(image.read, file)

    async def read(self, name: str, file: str, offset: int, size: int) -> bytes:
        return await self._run(partial(self._reader(name, file), offset, size))

    async def checksum(self, name: str, file: str) -> str:
        image = self._image(name)
        read = self._reader(name, file)
        if not file.endswith((".sst", ".dat")):
            return await self._run(partial(_checksum, read))

        size: int | None
        if image is None:
            status = await self._run((self._root / name / file).stat)
            size = status.st_size
        else:
            status = await self._run(partial(image.status, file))
            size = image.sizes.get(file)

        # This identity is the same for all hard links to the file.
        identity = file, status.st_dev, status.st_ino, size, status.st_mtime_ns
        checksum = self._checksums.get(identity)
        if checksum is None:
            if len(self._checksums) >= CHECKSUMS_CACHED:
                oldest = next(iter(self._checksums))
                del self._checksums[oldest]
            checksum = await self._run(partial(_checksum, read))
            self._checksums[identity] = checksum
        return checksum

    def forget_checksums(self) -> None:
        self._checksums.clear()


def _flush(engine: Engine) -> None:
    try:
        engine.flush()
    except Exception as error:
        if not is_disk_full(error):  # The log still has all writes.
            raise


def _checksum(read: Callable[[int, int], bytes]) -> str:
    state = xxhash.xxh3_128()
    offset = 0
    while block := read(offset, BLOCK_BYTES):
        state.update(block)
        offset += len(block)
    return str(state.hexdigest())


def _is_all_encrypted(retired: Path) -> bool:
    """Whether a retired data directory and its snapshots are known to have no plaintext."""
    return _is_encrypted(retired, "CURRENT") and all(map(_is_encrypted, retired.glob(f"{SNAPSHOTS}/*")))


def _is_encrypted(checkpoint: Path, marker: str = LABEL) -> bool:
    """Whether a checkpoint is known to have no plaintext. It is complete only if it has the file `marker`."""
    try:
        if not (checkpoint / marker).exists():
            return False
        engine = Engine(checkpoint, MIB, read_only=True)
        try:
            stored = get(engine.meta, stored_name(data_keys.NAME))
            keys = data_keys.decode(unpack_meta(data_keys.NAME, stored))
        finally:
            engine.close_failed()
    except (StorageError, OSError):
        return False
    return keys is not None and keys.whole
