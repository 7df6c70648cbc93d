"""Keeps a process that only reads free of RocksDB's background threads, so that it can fork.

Every open starts the process-wide pools for flushes and compactions, even a read-only one. A forked child inherits
the handles of those threads but not the threads, and crashes on exit when RocksDB joins them.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Iterator

from agi.core.dht import system
from agi.core.dht.storage.rocksdb.library import Env

EXIT_S = 1.0
_opening = threading.Lock()
_needed = threading.Event()
"""Set once this process has opened a database for writing."""
system.at_fork(before=_opening.acquire, after_in_parent=_opening.release, after_in_child=_opening.release)


@contextlib.contextmanager
def opening(*, read_only: bool) -> Iterator[None]:
    """Surrounds the opening of a database. Stops the pools again if a read-only open has started them."""
    with _opening:
        if not read_only:
            _needed.set()
        are_running = None if _needed.is_set() else system.watch_threads("rocksdb:")
        try:
            yield
        finally:
            if are_running is not None and are_running():
                environment = Env()
                environment.set_low_priority_background_threads(0)
                environment.set_high_priority_background_threads(0)
                until = time.monotonic() + EXIT_S
                while are_running() and time.monotonic() < until:
                    threading.Event().wait(0.001)
