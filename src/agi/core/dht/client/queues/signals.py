"""Delays the default action of SIGTERM until this process's queue workers have shut down gracefully (Q15).

The process still dies of the signal, so code that follows `work` never mistakes an interrupted worker for a finished
one. A handler that the application has installed is left alone.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import sys
import threading
from collections.abc import AsyncIterator, Callable, Iterator

from agi.core.dht import system

POLL_S = 0.02
DIE_S = 5.0
"""How long the last worker waits for the main thread to act on the signal."""


class _Process:
    """Signal handlers are global, and so is this state."""

    def __init__(self) -> None:
        self.workers: dict[Callable[[], None], asyncio.AbstractEventLoop] = {}
        """The stop function and event loop of each running `work` call."""
        self.users = 0
        self.terminating = False


_process = _Process()


def is_terminating() -> bool:
    """Returns whether SIGTERM has arrived, so that the process will exit once its workers have stopped."""
    return _process.terminating


def _running() -> list[Callable[[], None]]:
    """Returns the stop functions of the workers, except those whose event loop was abandoned."""
    return [stop for stop, loop in _process.workers.copy().items() if loop.is_running()]


def _on_sigterm(*_: object) -> None:
    if stops := _running():
        _process.terminating = True
        for stop in stops:
            stop()
        return
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(AttributeError, OSError, RuntimeError, ValueError):  # Absent, closed or in use.
            stream.flush()
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.raise_signal(signal.SIGTERM)
    raise SystemExit(128 + signal.SIGTERM)  # A container's first process is immune to the default action.


def _uninstall() -> None:
    if signal.getsignal(signal.SIGTERM) == _on_sigterm:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)


def _after_fork() -> None:
    """A job's child processes have no workers, and must die at once, as `Pool.terminate` expects."""
    _process.workers = {}
    _process.terminating = False
    _uninstall()


system.at_fork(after_in_child=_after_fork)


@contextlib.contextmanager
def sigterm_handler() -> Iterator[None]:
    """Handles SIGTERM during the block, if this is the main thread and the signal has no other handler."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    if signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
        with contextlib.suppress(ValueError):  # A subinterpreter, or a greenlet that poses as the main thread.
            signal.signal(signal.SIGTERM, _on_sigterm)
    _process.users += 1
    try:
        yield
    finally:
        _process.users -= 1
        if not _process.users and not _process.terminating:
            _uninstall()


@contextlib.asynccontextmanager
async def stopped_by_sigterm(stop: Callable[[], None]) -> AsyncIterator[None]:
    """Calls `stop` on SIGTERM. The end of the block then waits for the other workers, and terminates the process."""
    with sigterm_handler():
        _process.workers[stop] = asyncio.get_running_loop()
        if _process.terminating:
            stop()
        try:
            yield
        finally:
            _process.workers.pop(stop, None)
            if _process.terminating and not _process.workers:
                os.kill(os.getpid(), signal.SIGTERM)
        if _process.terminating:
            while _running():  # noqa: ASYNC110  # The workers may be in other threads.
                await asyncio.sleep(POLL_S)
            os.kill(os.getpid(), signal.SIGTERM)
            await asyncio.sleep(DIE_S)
