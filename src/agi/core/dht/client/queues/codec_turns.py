"""Lets threads take turns with a codec, which may keep a buffer or a compressor, and may serve several queues."""

from __future__ import annotations

import os
import sys
import threading

STRIPES = 251
CHECK_S = 0.1


class Turn:
    """A reentrant lock that does not deadlock with the import system.

    A codec such as pickle may import a module while it has the turn. If the thread that is importing that module needs
    the codec, it goes ahead: the other call cannot continue until the import has ended, so this is like a nested call.
    """

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._holders: list[int] = []
        """The thread of each call that is in progress, innermost last."""

    def __enter__(self) -> None:
        while not self._lock.acquire(timeout=CHECK_S):
            if any(map(_waits_for_this_threads_import, self._holders[:1])):
                break
        self._holders.append(threading.get_ident())

    def __exit__(self, *_: object) -> None:
        has_lock = self._holders[0] == threading.get_ident()
        self._holders.pop()
        if has_lock:
            self._lock.release()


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
