"""Starts operating system threads, even if gevent has replaced threads with greenlets."""

from __future__ import annotations

import _thread
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")


def start_native_thread(run: Callable[[], object]) -> None:
    """Starts a thread that the interpreter does not wait for on exit. Raises RuntimeError."""
    _unpatched("start_new_thread")(run, ())


def sleep_forever() -> None:
    """Blocks the calling thread for good. A patched lock would raise instead, because nothing can release it."""
    lock = _unpatched("allocate_lock")()
    lock.acquire()
    lock.acquire()


def are_threads_greenlets() -> bool:
    """Whether gevent has made `threading` start greenlets."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))


def _unpatched(name: str) -> Any:
    monkey = sys.modules.get("gevent.monkey")
    return getattr(_thread, name) if monkey is None else monkey.get_original("_thread", name)


class NativeExecutor(ThreadPoolExecutor):
    """Runs each call in a new native thread. asyncio's default executor refuses work once the main thread has
    returned, and under gevent it starts greenlets to which the event loop never switches."""

    def submit(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        future: Future[T] = Future()

        def run() -> None:
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(function(*args, **kwargs))
                except BaseException as error:  # noqa: BLE001  # Delivered through the future.
                    future.set_exception(error)

        try:
            self._start(run)
        except RuntimeError:  # Newer Python versions cannot start threads during shutdown.
            run()
        return future

    def _start(self, run: Callable[[], object]) -> None:
        start_native_thread(run)


class ApplicationExecutor(NativeExecutor):
    """Runs the application's functions, in threads that `threading` knows. In some releases of Python 3.11 and 3.12, a
    `multiprocessing` child that any other thread has forked exits with 1."""

    def _start(self, run: Callable[[], object]) -> None:
        if are_threads_greenlets():
            start_native_thread(run)
        else:
            threading.Thread(target=run, daemon=True).start()
