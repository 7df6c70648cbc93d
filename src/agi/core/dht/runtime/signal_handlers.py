"""Keeps an application's signal handlers running during the client's waits, and out of its transactions and jobs.

Python runs a handler only in the main thread, between two bytecodes, and in the context of whatever code it interrupts.
"""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]  # The C module behind `signal`.
import contextlib
import signal
import threading
import traceback
from collections.abc import Callable
from concurrent.futures import Future
from contextvars import ContextVar
from types import FrameType
from typing import Any, TypeVar

from agi.core.dht import system

T = TypeVar("T")

WAKE_S = 0.1
"""How often a waiting main thread wakes up to run the handlers of pending signals."""
_set_raw_handler = _signal.signal
_get_raw_handler = _signal.getsignal
_SIGNALS = sorted(signal.valid_signals())
_this_thread = threading.local()
system.at_fork(after_in_child=lambda: vars(_this_thread).clear())  # The thread that forks becomes the main one.
_hidden_variables: list[ContextVar[Any]] = []


class Wakeup:
    """Lets a thread wait for another without delaying or swallowing the exceptions of signal handlers.

    It is a bare lock, because a handler that raises inside the Python code of an `Event` or a `Future` can leave it
    locked, and their timeouts look like a handler's TimeoutError.
    """

    __slots__ = ("_lock",)

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._lock.acquire()

    def notify(self) -> None:
        """Ends the wait. Call it once, from any thread."""
        self._lock.release()

    def wait(self) -> None:
        # A plain wait would sleep through a signal that the kernel has delivered to another thread, and on Windows
        # through any signal.
        step_s = WAKE_S if threading.current_thread() is threading.main_thread() else -1
        while not self._lock.acquire(timeout=step_s):
            pass


def result_of(future: Future[T]) -> T:
    """Waits for a future without delaying signal handlers, and cancels it if one of them raises."""
    ended = Wakeup()
    try:
        future.add_done_callback(lambda _: ended.notify())
        ended.wait()
    except BaseException:
        future.cancel()
        raise
    return future.result()


def is_from_handler(error: BaseException) -> bool:
    """Returns whether a signal handler raised the error, either during a wait or after `wrap_handlers`."""
    codes = Wakeup.wait.__code__, _WrappedHandler.__call__.__code__
    return any(frame.f_code in codes for frame, _ in traceback.walk_tb(error.__traceback__))


def hide_from_handlers(variable: ContextVar[T | None]) -> None:
    """Makes a context variable read as None in signal handlers. Call `wrap_handlers` before giving it a value."""
    _hidden_variables.append(variable)


def wrap_handlers() -> None:
    """Wraps the process's present and future signal handlers, so that `hide_from_handlers` applies to them.

    Python has no hook for the installation of a handler, and nothing else distinguishes a handler from the code that it
    interrupts. So this replaces the two C functions behind `signal.signal` and `signal.getsignal`, which go on taking
    and returning the application's own handlers. Only the main thread can wrap the installed handlers, and only a
    thread's first call does anything.
    """
    if hasattr(_this_thread, "has_wrapped"):
        return
    _signal.signal = _set_handler
    _signal.getsignal = _get_handler
    with contextlib.suppress(ValueError):  # This is not the main thread of the main interpreter.
        for number in _SIGNALS:
            handler = _get_raw_handler(number)
            if _needs_wrapper(handler):
                with system.keep_signal_action(number):
                    _set_handler(number, handler)
    _this_thread.has_wrapped = True


class _WrappedHandler:
    def __init__(self, handler: Callable[[int, FrameType | None], object]) -> None:
        self.handler = handler

    def __call__(self, number: int, frame: FrameType | None) -> None:
        tokens = [variable.set(None) for variable in _hidden_variables]
        try:
            self.handler(number, frame)
        finally:
            for token in tokens:
                token.var.reset(token)


def _set_handler(number: int, handler: Any) -> object:
    return _unwrap(_set_raw_handler(number, _WrappedHandler(handler) if _needs_wrapper(handler) else handler))


def _get_handler(number: int) -> object:
    return _unwrap(_get_raw_handler(number))


def _needs_wrapper(handler: object) -> bool:
    return callable(handler) and handler is not signal.default_int_handler and not isinstance(handler, _WrappedHandler)


def _unwrap(handler: object) -> object:
    return handler.handler if isinstance(handler, _WrappedHandler) else handler
