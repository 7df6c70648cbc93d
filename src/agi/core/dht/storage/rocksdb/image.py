"""Pins a store's files as a crash would leave them: its MANIFEST and logs up to their present sizes, and the tables and
value files that those name.

RocksDB's own checkpoints flush and sync while rocksdict holds the GIL, and need hard links and free space. An image
needs none of that. It hard-links the immutable files where it can, and otherwise keeps them open.
"""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Iterable
from pathlib import Path

from agi.core.dht import system
from agi.core.dht.errors import StorageError
from agi.core.dht.storage.files import BLOCK_BYTES, share
from agi.core.dht.storage.rocksdb.manifest import LiveTables, manifest_of
from agi.core.dht.storage.rocksdb.missing_files import MARKER
from agi.core.dht.storage.rocksdb.value_files import listed
from agi.core.dht.storage.rocksdb.wal_check import wal_files

PIN_ATTEMPTS = 100


class StoreImage:
    """Keeps the files of the store in `directory` readable until `close`, even if RocksDB deletes them. They are
    hard-linked into `target` if that directory exists.

    Attributes:
        sizes: the size of each file, by name.
    """

    def __init__(self, directory: Path, target: Path) -> None:
        self._directory = directory
        self.target = target
        self.sizes: dict[str, int] = {}
        self._tables: LiveTables | None = None
        self._held: dict[str, int] = {}
        self._texts: dict[str, bytes] = {}
        self._values: set[str] = set()
        self._lock = threading.RLock()

    def pin_database(self) -> None:
        """Pins the database as it is now. A further call has to pin only the files that are new. Raises StorageError.

        RocksDB deletes a table or log only after it has said so in the MANIFEST. So nothing is missing if the MANIFEST
        has not grown meanwhile.
        """
        for _ in range(PIN_ATTEMPTS):
            before = self._position()
            if before is None:
                continue
            manifest, _ = before
            try:
                self._pin_database(manifest)
            except FileNotFoundError:
                if self._position() == before:
                    raise
            if self._position() == before:
                return
        raise StorageError(f"the MANIFEST in {self._directory} is missing, or changes too quickly to be copied")

    def _position(self) -> tuple[Path, int] | None:
        manifest = manifest_of(self._directory)
        try:
            return manifest, manifest.stat().st_size
        except FileNotFoundError:  # RocksDB has just replaced it.
            return None

    def _pin_database(self, manifest: Path) -> None:
        if self._tables is None or self._tables.manifest != manifest:
            self._tables = LiveTables(manifest)
        tables = self._tables.update()
        for name in self.sizes.keys() - tables - self._values:
            self._release(name)
        for name in tables - self.sizes.keys():
            self._pin_immutable(name)
        self._hold(manifest.name)
        self.sizes[manifest.name] = self._tables.end
        for log in wal_files(self._directory):  # A log is complete once the next one exists.
            with contextlib.suppress(FileNotFoundError):  # It was obsolete.
                self._hold(log.name)
        self._texts["CURRENT"] = f"{manifest.name}\n".encode()
        with contextlib.suppress(FileNotFoundError):
            self._texts[MARKER] = (self._directory / MARKER).read_bytes()
        self.sizes |= {name: len(text) for name, text in self._texts.items()}

    def pin_values(self, end: int | None = None) -> None:
        """Pins the value files numbered below `end` as they are now. Raises StorageError."""
        for number, path in listed(self._directory).items():
            if path.name not in self._values and (end is None or number < end):
                with contextlib.suppress(FileNotFoundError):  # It was obsolete.
                    self._pin_immutable(path.name)
                    self._values.add(path.name)
        self.sizes |= {name: self.status(name).st_size for name in self._values}

    def _pin_immutable(self, name: str) -> None:
        try:
            if self.target.is_dir():
                # Access cannot be changed once the file has a second link.
                share(self._directory, self._directory / name)
            os.link(self._directory / name, self.target / name)
        except OSError:  # There are no hard links here, no space for one, or no right to link another user's file.
            self._hold(name)
        else:
            self.sizes[name] = self.status(name).st_size

    def _hold(self, name: str) -> None:
        needed = 2 * (len(self._held) + 1)  # The store and the connections need the other half.
        system.raise_file_limit(needed)
        allowed = system.file_limit()
        if allowed is not None and allowed < needed:
            raise StorageError(
                f"without hard links, a snapshot keeps the store's files open, which needs a limit of more than "
                f"{allowed} open files"
            )
        self._held[name] = system.open_file(self._directory / name, os.O_RDONLY)
        self.sizes[name] = self.status(name).st_size

    def _release(self, name: str) -> None:
        del self.sizes[name]
        if name in self._held:
            os.close(self._held.pop(name))
        elif name in self._texts:
            del self._texts[name]
        else:
            (self.target / name).unlink()

    def status(self, name: str) -> os.stat_result:
        with self._lock:
            if name in self._held:
                return os.fstat(self._held[name])
            directory = self._directory if name in self._texts else self.target
            return (directory / name).stat()

    def read(self, name: str, offset: int, size: int) -> bytes:
        """Returns part of a file, which is shorter at its end."""
        with self._lock:
            if name not in self.sizes:
                raise FileNotFoundError(f"the snapshot has no file {name}")
            size = max(0, min(size, self.sizes[name] - offset))
            if name in self._texts:
                return self._texts[name][offset : offset + size]
            if name in self._held:
                return system.read_at(self._held[name], size, offset)
            return read_part(self.target / name, offset, size)

    def save(self, unsynced: Iterable[str]) -> None:
        """Makes `target` a durable data directory. `unsynced` are the linked files that may not be on disk yet."""
        self.target.mkdir(exist_ok=True)
        copies = [*self._held, *sorted(self._texts, key=lambda name: name == "CURRENT")]  # No store opens without it.
        linked = self.sizes.keys() - set(copies)
        for name in set(unsynced) & linked:
            system.sync_path(self.target / name)
        for name in copies:
            with (self.target / name).open("wb") as copy:
                for offset in range(0, self.sizes[name], BLOCK_BYTES):
                    copy.write(self.read(name, offset, BLOCK_BYTES))
            system.sync_path(self.target / name)
        system.sync_path(self.target)

    def close(self) -> None:
        with self._lock:
            self.sizes = {}
            while self._held:
                _, handle = self._held.popitem()
                os.close(handle)


def read_part(path: Path, offset: int, size: int) -> bytes:
    handle = system.open_file(path, os.O_RDONLY)
    try:
        return system.read_at(handle, size, offset)
    finally:
        os.close(handle)
