"""An event loop with virtual time, so that timers are never late on a busy machine.

Each loop iteration takes a fixed time, however long its code runs. When nothing is ready, the clock jumps to the next
timer, so an hour passes instantly. Work that the loop hands to a thread takes no time either.

The clock cannot jump while a socket, a process or another thread may end the wait. A test that has one of these must be
marked `real_time`, or it fails. Its loop then waits on the real clock, but its code still takes no time.
"""

from __future__ import annotations

import asyncio
import contextlib
import selectors
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import Executor, ThreadPoolExecutor, wait
from dataclasses import dataclass, field
from typing import Any
from unittest import mock

import pytest
from waiting import HANG_S

from agi.core.dht.runtime.clock import SystemClock

START_S = 1000.0
"""This is far from the value of `time.monotonic()`, so that code which compares the two fails."""
TURN_S = 5e-5
"""The duration of one loop iteration."""
BLOCKED_S = 0.5
"""The real time after which the loop of a `real_time` test assumes that a thread is waiting for it, and moves on."""
WORKER = "still loop"
"""The start of the names of the threads that the loop hands work to."""
UNRELATED = (WORKER, "log writer")
"""The threads that a test in virtual time may start. Whichever test logs first starts the process's log writer."""


@dataclass
class RealTime:
    """Whether the running test may use the real clock. conftest.py sets and checks it."""

    is_allowed: bool = False
    unmarked_uses: list[str] = field(default_factory=list)


REAL_TIME = RealTime()


class _Waits(selectors.DefaultSelector):
    """Counts the seconds that passed."""

    def __init__(self) -> None:
        super().__init__()
        self.passed_s = 0.0
        self.is_virtual = not REAL_TIME.is_allowed
        self.earlier_threads = set(threading.enumerate())

    def leave_virtual_time(self, reason: str) -> None:
        """Lets the test finish on the real clock, so that it cleans up before it fails."""
        if self.is_virtual:
            self.is_virtual = False
            REAL_TIME.unmarked_uses.append(reason)

    def register(self, fileobj: Any, events: int, data: Any = None) -> selectors.SelectorKey:
        if self.get_map():  # The first file is the loop's own.
            self.leave_virtual_time("it uses a socket or a pipe")
        return super().register(fileobj, events, data)

    def until_ready(self, seconds: float) -> None:
        """Blocks until a file is ready, without counting the time."""
        super().select(seconds)

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        self.passed_s += TURN_S
        # Check the threads first, because one may post its result and end right after the poll.
        alone = timeout == 0 or self.is_virtual or self.earlier_threads.issuperset(threading.enumerate())
        if sys.platform == "win32" and timeout == 0 and len(self.get_map()) == 1:
            return []  # The loop's own socket only ends waits, and under Wine a poll is very slow.
        ready = super().select(0)
        if ready or timeout == 0:
            return ready
        if timeout is None and self.is_virtual:
            return super().select(None)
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
        self._patches = contextlib.ExitStack()
        super().__init__(self._waits)
        self._clock_resolution = 1e-9  # Timers may fire this much early, which would be 16 ms on Windows.
        if self._waits.is_virtual:
            self._watch_threads()

    def _watch_threads(self) -> None:
        """Notices each thread when it starts. Whether a short one is alive during a wait would be a matter of luck."""
        start = threading.Thread.start
        owner = threading.current_thread()
        waits = self._waits

        def watched(thread: threading.Thread) -> None:
            parent = threading.current_thread()
            is_ours = parent is owner or parent.name.startswith(WORKER)
            if is_ours and not thread.name.startswith(UNRELATED) and not self.is_closed():
                waits.leave_virtual_time(f"it starts the thread {thread.name!r}")
            start(thread)

        self._patches.enter_context(mock.patch.object(threading.Thread, "start", watched))

    def close(self) -> None:
        self._patches.close()
        super().close()

    @property
    def is_virtual(self) -> bool:
        """Whether the loop never waits on the real clock."""
        return self._waits.is_virtual

    def time(self) -> float:
        return START_S + self._waits.passed_s

    def take(self, seconds: float) -> None:
        """Advances the clock as if the running code took this long, or the process stalled."""
        self._waits.passed_s += seconds

    def run_in_executor(self, executor: Executor | None, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:
        """Starts a thread for each call, because the idle threads of a pool would keep the clock from jumping."""
        if executor is not None:
            return super().run_in_executor(executor, func, *args)
        pool = ThreadPoolExecutor(1, WORKER)
        self._read_from_self()  # Only this thread's wakeup should end the wait below.
        work = pool.submit(func, *args)
        if self._waits.is_virtual and not wait([work], HANG_S).done:
            self._waits.leave_virtual_time(f"a thread blocks in {func!r}")
        result = asyncio.wrap_future(work, loop=self)
        pool.shutdown(wait=False)
        result.add_done_callback(lambda _: pool.shutdown(wait=work.done()))
        if not work.done():
            self._waits.until_ready(BLOCKED_S)
        return result

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Lets a test's timeout end the loop. It mostly interrupts a callback, because this loop never waits."""
        error = context.get("exception")
        if isinstance(error, pytest.fail.Exception):
            raise error
        super().call_exception_handler(context)

    def _wall_ms(self) -> int:
        return self._start_ms + int(self._waits.passed_s * 1000)

    def run_forever(self) -> None:
        clock: dict[str, Any] = {"monotonic": self.time, "boottime": self.time, "wall_ms": self._wall_ms}
        with mock.patch.multiple(SystemClock, **{name: staticmethod(read) for name, read in clock.items()}):
            super().run_forever()
