"""Notices writes to a directory that was opened read-only without being asked, whose reader expects to see them."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from pathlib import Path

from agi.core.dht.errors import DHTError, FolderUnusable
from agi.core.dht.storage.directory_kinds import LAUNCHED_NODE_PREFIX

CHECK_S = 0.05
"""Calls look at the files at most this often, because many ranks may share one metadata server."""
POLL_S = 1.0
"""How often the files are checked for the sake of watches, which make no calls."""
_CHANGING_FILES = "CURRENT", "MANIFEST-*", "[0-9]*.log", f"{LAUNCHED_NODE_PREFIX}*/CURRENT"
"""Every write changes one of RocksDB's current logs, and every opening for writes replaces CURRENT. The latter suffices
for a launch, which is read only while it is stopped."""


class Freshness:
    """The state of a store's files when its snapshot was taken."""

    def __init__(self, directory: str) -> None:
        self._directory = directory
        self._files = [path for pattern in _CHANGING_FILES for path in Path(directory).glob(pattern)]
        self._opened_with = [*map(_state_of, self._files)]
        self._fresh_until = time.monotonic() + CHECK_S
        self._timer: asyncio.TimerHandle | None = None

    def check(self) -> None:
        """Raises FolderUnusable if the store may have changed. Any thread may call it."""
        now = time.monotonic()
        if now < self._fresh_until:
            return
        if [*map(_state_of, self._files)] != self._opened_with:
            raise FolderUnusable(
                f"{self._directory} could only be opened read-only, and a writer has used it since: open it again, or "
                "pass read_only=True to keep a snapshot"
            )
        self._fresh_until = now + CHECK_S

    def guarded(self, read: Callable[[bytes], bytes | None]) -> Callable[[bytes], bytes | None]:
        """Returns a function that checks before it reads."""

        def checked_read(key: bytes) -> bytes | None:
            self.check()
            return read(key)

        return checked_read

    def poll(self, on_outdated: Callable[[DHTError], None]) -> None:
        """Keeps checking in the background until `stop`, and reports each failure."""
        self._timer = asyncio.get_running_loop().call_later(POLL_S, self.poll, on_outdated)
        try:
            self.check()
        except FolderUnusable as error:
            on_outdated(error)

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()


def _state_of(path: Path) -> tuple[int, int, int] | None:
    try:
        found = path.stat()
    except OSError as error:
        if error.errno is None:  # A signal handler has raised it.
            raise
        return None
    return found.st_ino, found.st_size, found.st_mtime_ns
