"""Removes a store that a command created, if the command then fails without having stored a value."""

from __future__ import annotations

import contextlib
from pathlib import Path

from agi.core.dht.errors import DHTError
from agi.core.dht.local_mode.lock_files import LOCK, is_store_file, starting
from agi.core.dht.storage.dir_lock import in_use
from agi.core.dht.storage.directory_kinds import has_store
from agi.core.dht.storage.host_lease import has_foreign_lease


class NewStore:
    """A context manager that removes a newly created store if its block raises. It never removes a store that already
    existed, contains a value, or is open."""

    def __init__(self, directory: str | Path) -> None:
        self._path = path = Path(directory).absolute()
        try:
            self._created = [each for each in (path, *path.parents) if not each.exists()]
            self._keep = not self._created and any(is_store_file(each.name) for each in path.iterdir())
        except OSError:  # Opening the store reports it.
            self._keep = True

    def keep(self) -> None:
        """Keeps the store even if the block raises, because other nodes may now rely on it."""
        self._keep = True

    def __enter__(self) -> NewStore:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if isinstance(error, Exception) and not self._keep:
            with contextlib.suppress(OSError, DHTError):  # The command's own error matters more.
                self._remove()

    def _remove(self) -> None:
        path = self._path
        with starting(str(path), 0) as locked:  # No node can start meanwhile.
            if not locked or has_foreign_lease(path) or in_use(path):
                return
            if has_store(path) and _has_values(path):
                return
            for file in list(path.iterdir()):
                if is_store_file(file.name) and file.name != LOCK:
                    file.unlink()
        (path / LOCK).unlink(missing_ok=True)
        for directory in self._created:
            directory.rmdir()


def _has_values(directory: Path) -> bool:
    from agi.core.dht.storage.rocksdb.meta import has_values  # Clients do not load RocksDB.

    return has_values(directory)
