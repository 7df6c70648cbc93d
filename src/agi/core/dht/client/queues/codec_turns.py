"""Lets threads take turns with a codec, which may keep a buffer or a compressor, and may serve several queues."""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")
STRIPES = 251
CHECK_S = 0.1


class Turn:
    """A reentrant lock that does not deadlock with the import system.

    A codec such as pickle may import a module while it has the turn. If the thread that is importing that module needs
    the codec, it goes ahead: the other call cannot continue until the import has ended, so this is like a nested call.
    """

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._holder = 0
        """The thread that last took the lock."""

    def call(self, function: Callable[[], T]) -> T:
        """Calls a function during this thread's turn. Ctrl-C could interrupt a context manager that has the lock."""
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


_turns: dict[tuple[int, int], Turn] = {}


def turn_with(codec: object) -> Turn:
    """Returns a codec's lock. They are striped, as a codec need not allow weak references. A fork gets new ones."""
    stripe = os.getpid(), id(codec) % STRIPES
    return _turns.get(stripe) or _turns.setdefault(stripe, Turn())
