"""Keeps an application's signal handlers working while its main thread is inside the client.

Python runs a handler only in the main thread, between two bytecodes, and in the context of whatever code it interrupts.
"""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]  # Unlike `signal` in Python 3.11, it calls no `repr` of a handler.
import asyncio
import contextlib
import signal
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextvars import ContextVar
from types import BuiltinFunctionType, FrameType
from typing import Any, TypeVar

from agi.core.dht import system

T = TypeVar("T")

WAKE_S = 0.1
"""How often a waiting main thread wakes up to run the handlers of pending signals."""
_SIGNALS = sorted(signal.valid_signals())
_hidden: list[ContextVar[Any]] = []
_blocks = 0
"""The number of `separate_handlers` blocks that the main thread is in."""


def result_of(future: Future[T]) -> T:
    """Waits for a future without delaying signal handlers.

    A plain wait would sleep through a signal that the kernel has delivered to another thread, and on Windows through
    any signal.
    """
    if threading.current_thread() is threading.main_thread():
        while not future.done():
            with contextlib.suppress(TimeoutError):
                future.exception(WAKE_S)
    return future.result()


def hide_from_handlers(variable: ContextVar[T | None]) -> None:
    """Makes a context variable read as None in the signal handlers of a `separate_handlers` block."""
    _hidden.append(variable)


class _Separate:
    """Wraps a signal handler, so that the variables given to `hide_from_handlers` read as None in it.

    The wrapper compares equal to the handler.
    """

    def __init__(self, handler: Callable[[int, FrameType | None], object]) -> None:
        self.handler = handler

    def __eq__(self, other: object) -> bool:
        return other is self or other == self.handler

    def __hash__(self) -> int:
        return hash(self.handler)

    def __call__(self, number: int, frame: FrameType | None) -> None:
        with contextlib.ExitStack() as stack:
            for variable in _hidden:
                stack.callback(variable.reset, variable.set(None))
            self.handler(number, frame)


@contextlib.contextmanager
def separate_handlers() -> Iterator[None]:
    """Wraps the installed signal handlers for the duration of the block, so that a handler's client calls do not
    become part of the transaction or job that it interrupts. Does nothing outside the main thread."""
    global _blocks
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    for number in _SIGNALS:
        if _needs_wrapper(handler := _signal.getsignal(number)):
            _install(number, _Separate(handler))
    _blocks += 1
    try:
        yield
    finally:
        _blocks -= 1
        for number in () if _blocks else _SIGNALS:
            if isinstance(handler := _signal.getsignal(number), _Separate):
                _install(number, handler.handler)


def may_be_in_unwrapped_handler() -> bool:
    """Returns whether the caller may be a signal handler that `separate_handlers` has not wrapped, such as one that was
    installed inside the block. Nothing tells such a handler from the code that it interrupts."""
    is_main = threading.current_thread() is threading.main_thread()
    return is_main and any(map(_needs_wrapper, map(_signal.getsignal, _SIGNALS)))


def _needs_wrapper(handler: object) -> bool:
    return (
        callable(handler)
        and not isinstance(handler, BuiltinFunctionType | _Separate)
        and not _is_asyncio_run_handler(handler)
    )


def _is_asyncio_run_handler(handler: object) -> bool:
    """Whether this is the Ctrl-C handler of `asyncio.run`, which must not be wrapped: `asyncio.run` removes it only if
    it finds that very object. It needs no wrapper either, because it calls no application code."""
    return isinstance(getattr(getattr(handler, "func", None), "__self__", None), asyncio.Runner)


def _install(number: int, handler: Callable[[int, FrameType | None], object]) -> None:
    # ValueError means a subinterpreter, or a greenlet that poses as the main thread.
    with contextlib.suppress(ValueError), system.keep_signal_action(number):
        _signal.signal(number, handler)
