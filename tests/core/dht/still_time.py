"""An event loop with virtual time, so that timers are never late on a busy machine.

Each loop iteration takes a fixed time, however long its code runs. If nothing external can end a wait (no sockets are
open, and no other threads run), the clock jumps to the next timer, so an hour passes instantly. Work that the loop
hands to a thread takes no time either, unless it blocks, so results do not depend on when that thread is scheduled.
"""

from __future__ import annotations

import asyncio
import selectors
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import Executor, ThreadPoolExecutor
from typing import Any
from unittest import mock

import pytest

from agi.core.dht.runtime.clock import SystemClock

START_S = 1000.0
"""This is far from the value of `time.monotonic()`, so that code which compares the two fails."""
TURN_S = 5e-5
"""The duration of one loop iteration."""
BLOCKED_S = 0.5
"""The real time after which the loop assumes that a thread is waiting for it, and moves on."""


class _Waits(selectors.DefaultSelector):
    """Counts the seconds that passed."""

    def __init__(self) -> None:
        super().__init__()
        self.passed_s = 0.0
        self._known = set(threading.enumerate())

    def until_ready(self, seconds: float) -> None:
        """Blocks until a file is ready, without counting the time."""
        super().select(seconds)

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        self.passed_s += TURN_S
        # Check the threads first, because one may post its result and end right after the poll.
        alone = timeout == 0 or self._known.issuperset(threading.enumerate())
        if sys.platform == "win32" and timeout == 0 and len(self.get_map()) == 1:
            return []  # The loop's own socket only ends waits, and under Wine a poll is very slow.
        ready = super().select(0)
        if ready or timeout == 0:
            return ready
        if timeout is None or len(self.get_map()) > 1 or not alone:
            began = time.monotonic()  # One of the files is the loop's own.
            ready = super().select(timeout)
            self.passed_s += time.monotonic() - began
        else:
            self.passed_s += timeout
        return ready


class StillLoop(asyncio.SelectorEventLoop):
    """The loop. While it runs, SystemClock shows its time."""

    def __init__(self) -> None:
        self._waits = _Waits()
        self._start_ms = time.time_ns() // 1_000_000
        super().__init__(self._waits)

    def time(self) -> float:
        return START_S + self._waits.passed_s

    def take(self, seconds: float) -> None:
        """Advances the clock as if the running code took this long, or the process stalled."""
        self._waits.passed_s += seconds

    def run_in_executor(self, executor: Executor | None, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:
        """Starts a thread for each call, because the idle threads of a pool would keep the clock from jumping."""
        if executor is not None:
            return super().run_in_executor(executor, func, *args)
        pool = ThreadPoolExecutor(1)
        self._read_from_self()  # Only this thread's wakeup should end the wait below.
        work = pool.submit(func, *args)
        result = asyncio.wrap_future(work, loop=self)
        pool.shutdown(wait=False)
        result.add_done_callback(lambda _: pool.shutdown(wait=work.done()))
        if not work.done():
            self._waits.until_ready(BLOCKED_S)
        return result

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Lets a test's timeout end the loop. It mostly interrupts a callback, because this loop never waits."""
        if isinstance(error := context.get("exception"), pytest.fail.Exception):
            raise error
        super().call_exception_handler(context)

    def _wall_ms(self) -> int:
        return self._start_ms + int(self._waits.passed_s * 1000)

    def run_forever(self) -> None:
        clock: dict[str, Any] = {"monotonic": self.time, "boottime": self.time, "wall_ms": self._wall_ms}
        with mock.patch.multiple(SystemClock, **{name: staticmethod(read) for name, read in clock.items()}):
            super().run_forever()
