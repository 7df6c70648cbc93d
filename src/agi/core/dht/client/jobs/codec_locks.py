"""Lets one thread at a time use a codec, which may keep a buffer or a compressor, and may serve several queues."""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")
STRIPES = 251
CHECK_S = 0.1


class CodecLock:
    """A reentrant lock that does not deadlock with the import system.

    A codec such as pickle may import a module while it has the lock. If the thread that is importing that module needs
    the codec, it goes ahead: the other call cannot continue until the import has ended, so this is like a nested call.
    """

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._holder = 0
        """The thread that last took the lock."""

    def call(self, function: Callable[[], T]) -> T:
        """Calls a function under the lock. Ctrl-C could interrupt a context manager that has acquired it."""
        has_lock = False
        try:
            while not self._lock.acquire(timeout=CHECK_S):
                if _waits_for_this_threads_import(self._holder):
                    return function()
            has_lock = True
            self._holder = threading.get_ident()
            return function()
        finally:
            try:  # Always try, because Ctrl-C can arrive before `has_lock` is set.
                self._lock.release()
            except RuntimeError:
                if has_lock:
                    raise


def _waits_for_this_threads_import(thread: int) -> bool:
    frame = sys._current_frames().get(thread)
    if frame is None or frame.f_code.co_qualname != "_ModuleLock.acquire":
        return False
    return getattr(frame.f_locals.get("self"), "owner", None) == threading.get_ident()


_locks: dict[tuple[int, int], CodecLock] = {}


def lock_of(codec: object) -> CodecLock:
    """Returns a codec's lock. They are striped, as a codec need not allow weak references. A fork gets new ones."""
    stripe = os.getpid(), id(codec) % STRIPES
    return _locks.get(stripe) or _locks.setdefault(stripe, CodecLock())
