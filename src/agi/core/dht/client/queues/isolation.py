"""Isolates suspects, the jobs that have been in several worker crashes, so that the next one shows the culprit (Q13).

A crash ends the whole process, so isolation covers all of its `work` calls. These may be in different threads: each
changes only its own state, and the shared lists change only through atomic operations.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import Any

from agi.core.dht import system
from agi.core.dht.queues.leases import SPARED_CRASHES

SUSPECT_CRASHES = 2
"""A job is a suspect after this many crashes. Most first crashes are not a job's fault, and isolating all jobs of a
lost host would make the survivors run them one at a time."""
ISOLATION_MAX_S = 5.0
"""A suspect does not wait for a job that has run this long. After this long, it also stops holding up other jobs."""
MARK_SHARED_TIMEOUT_S = 1.0
"""How long a new `work` call waits for an earlier one to mark its running jobs as shared."""


@dataclass(eq=False)
class WorkCall:
    """One call of `work`.

    Attributes:
        owner: identifies its `Queue` object, whose calls share a worker.
        interrupt: wakes its tasks that are waiting for a job.
        share: marks its running jobs as sharing their process.
        active_tasks: the number of its tasks that have a job or are asking for one.
        started: when each of its running jobs started.
    """

    owner: object
    interrupt: Callable[[], None]
    share: Callable[[], Coroutine[Any, Any, None]]
    loop: asyncio.AbstractEventLoop = field(default_factory=asyncio.get_running_loop)
    active_tasks: int = 0
    started: dict[Any, float] = field(default_factory=dict)


@dataclass(eq=False)
class CrashSuspect:
    """A job that has been in several crashes, and that a `work` call has now taken. `since` is when it was taken,
    and later when it started."""

    call: WorkCall
    crashes: int
    since: float
    ended: bool = False

    @property
    def is_exclusive(self) -> bool:
        """Whether the job has crashed so often that its next crash counts against it. Two such jobs must not run in one
        process at the same time."""
        return self.crashes >= SPARED_CRASHES and not self.ended


class CrashIsolation:
    """Tracks the `work` calls of one process, and makes their suspects run alone. Times are monotonic."""

    def __init__(self) -> None:
        self._calls: list[WorkCall] = []
        self._suspects: list[CrashSuspect] = []
        self._strays: set[Future[object]] = set()

    def reset(self) -> None:
        self._calls = []
        self._suspects = []
        self._strays = set()

    def _live_calls(self) -> list[WorkCall]:
        return [call for call in self._calls.copy() if call.loop.is_running()]  # An event loop may be abandoned.

    def _live_suspects(self) -> list[CrashSuspect]:
        return [suspect for suspect in self._suspects.copy() if suspect.call.loop.is_running()]

    async def join(self, call: WorkCall) -> None:
        """Registers a call. If the process had only one worker so far, that worker marks its jobs as shared first."""
        self._calls.append(call)
        others = {other.owner: other for other in self._live_calls() if other.owner is not call.owner}
        if len(others) == 1:
            [other] = others.values()
            with contextlib.suppress(RuntimeError):  # Its event loop has just closed.
                marked = asyncio.run_coroutine_threadsafe(other.share(), other.loop)
                await asyncio.wait([asyncio.wrap_future(marked)], timeout=MARK_SHARED_TIMEOUT_S)

    def leave(self, call: WorkCall) -> None:
        with contextlib.suppress(ValueError):  # This is a forked process.
            self._calls.remove(call)

    def add_stray_thread(self, done: Future[object]) -> None:
        """Registers a stray thread: one that is still running a job whose attempt has ended, and may crash the
        process."""
        self._strays.add(done)
        done.add_done_callback(self._strays.discard)

    def is_shared(self, owner: object) -> bool:
        """Returns whether another `Queue` object, or a stray thread, is running jobs in this process."""
        for call in self._calls[:]:  # This runs for every job, and a generator is slower.
            if call.owner is not owner and call.loop.is_running():
                return True
        return bool(self._strays)

    def crash_limit(self) -> int:
        """Returns a crash count, or 0 for no limit. This process must leave jobs with at least that many crashes to
        other workers."""
        return SPARED_CRASHES if self._suspects and any(each.is_exclusive for each in self._live_suspects()) else 0

    def claim(self, call: WorkCall, crashes: int, now: float) -> CrashSuspect | None:
        """Registers a job with `crashes` earlier crashes as a suspect, which the caller must later `release`. Returns
        None if it must not run beside a suspect that was registered earlier."""
        suspect = CrashSuspect(call, crashes, now)
        self._suspects.append(suspect)
        suspects = self._live_suspects()
        earlier = suspects[: suspects.index(suspect)]
        if self._must_run_alone(earlier, now) or (suspect.is_exclusive and any(each.is_exclusive for each in earlier)):
            self.release(suspect)
            return None
        for other in self._live_calls():
            with contextlib.suppress(RuntimeError):  # Its event loop has just closed.
                other.loop.call_soon_threadsafe(other.interrupt)
        return suspect

    def release(self, suspect: CrashSuspect | None) -> None:
        if suspect is not None and suspect in self._suspects:
            self._suspects.remove(suspect)

    def blocks_new_jobs(self, now: float) -> bool:
        """Returns whether a suspect is being isolated, so that no other job may start."""
        return bool(self._suspects) and self._must_run_alone(self._live_suspects(), now)

    def must_wait(self, suspect: CrashSuspect, now: float) -> bool:
        """Returns whether a suspect must wait before it starts, because it must run alone and other jobs are running.
        Jobs that have already run for ISOLATION_MAX_S are not waited for."""
        if not self._must_run_alone([suspect], now):
            return False
        calls = self._live_calls()
        long = sum(now - started >= ISOLATION_MAX_S for call in calls for started in call.started.copy().values())
        return sum(call.active_tasks for call in calls) - long > 1

    def _must_run_alone(self, suspects: list[CrashSuspect], now: float) -> bool:
        """Whether one of these suspects must run alone now."""
        return any(now - each.since < ISOLATION_MAX_S for each in suspects)


PROCESS_ISOLATION = CrashIsolation()
"""The isolation state that all clients of this process share."""
system.at_fork(after_in_child=PROCESS_ISOLATION.reset)
