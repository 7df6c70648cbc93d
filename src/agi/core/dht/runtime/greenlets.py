"""Support for applications that gevent has monkey-patched, so that their threads are greenlets.

An event loop running in a greenlet would block all other greenlets of its thread. The client's loop therefore gets a
native thread, and only the calling greenlet waits for a result.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import Any

from agi.core.dht.errors import InvalidRequest
from agi.core.dht.runtime.native_threads import are_threads_greenlets
from agi.core.dht.runtime.signal_handlers import WAKE_S

LOCK_POLL_S = 0.005


def are_threads() -> bool:
    """Returns whether gevent has replaced threads with greenlets. Raises InvalidRequest if eventlet has."""
    patcher = sys.modules.get("eventlet.patcher")
    if patcher is not None and patcher.is_monkey_patched("thread"):
        raise InvalidRequest("eventlet has replaced threads, which the client needs: patch with thread=False")
    return are_threads_greenlets()


def spawner() -> Callable[..., object]:
    """Returns a function with which any thread can call `function(*args)` in a new greenlet of the current thread."""
    gevent = sys.modules["gevent"]
    return partial(gevent.get_hub().loop.run_callback_threadsafe, gevent.spawn)


class Wakeup:
    """Lets a greenlet wait for another thread, as `signal_handlers.Wakeup` lets a thread."""

    def __init__(self) -> None:
        self._ended: Future[None] = Future()

    def notify(self) -> None:
        self._ended.set_result(None)

    def wait(self) -> None:
        wait(self._ended)


def once_free(lock: threading.Lock) -> threading.Lock:
    """Returns a lock for a `with` block that may switch greenlets. A lock that was made before gevent's patches, as
    under `gunicorn --preload`, would block the whole thread, and so the greenlet that has to release it."""
    while are_threads() and lock.locked():
        sys.modules["gevent"].sleep(LOCK_POLL_S)
    return lock


def wait(future: Future[Any], timeout_s: float | None = None) -> None:
    """Yields to other greenlets until another thread completes the future, or until the timeout."""
    gevent = sys.modules["gevent"]
    ended = gevent.event.Event()
    with gevent.get_hub().loop.async_() as signal:
        signal.start(ended.set)  # A signal sent before this would be lost.
        future.add_done_callback(lambda _: signal.active and signal.send())  # With libuv, a closed one would raise.
        while not ended.wait(WAKE_S if timeout_s is None else timeout_s) and timeout_s is None:
            pass  # The hub has woken up, which lets Python run the handlers of pending signals.
