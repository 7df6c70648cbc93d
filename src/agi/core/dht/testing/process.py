"""Processes on the simulated loop, and the handles and tasks that belong to them (testing/loop.py explains how)."""

from __future__ import annotations

import asyncio
import enum
import weakref
from collections.abc import Callable, Iterator
from contextvars import Context, ContextVar, copy_context
from typing import Any, Protocol

from agi.core.dht.testing.clock import SimClock


class ProcessState(enum.IntEnum):
    RUNNING = 0
    PAUSED = 1
    DEAD = 2
    BUSY = 3
    """Its callbacks wait until its core has handled some messages (testing/cpu.py)."""


class Process:
    """One run of a program on a host, from boot to exit or kill. Created by `SimLoop.start`."""

    __slots__ = ("clock", "grave", "name", "parked", "state", "tasks")

    def __init__(self, name: str, clock: SimClock) -> None:
        self.name = name
        self.clock = clock
        self.state = ProcessState.RUNNING
        self.tasks = Tasks()
        self.parked: list[SimHandle] = []
        """The callbacks that became ready while the process was paused, in the order in which they run when it
        resumes."""
        self.grave: list[object] = []
        """The dead process's tasks and handles, kept alive so that none of their finalizers runs."""


owner_var: ContextVar[Process | None] = ContextVar("simulated process", default=None)


def current_process() -> Process | None:
    """Returns the process whose code is running, or None for code outside the hosts, such as the test itself."""
    return owner_var.get()


def context_of(process: Process | None) -> Context:
    """A new context whose code belongs to this process, or to no host for None."""
    context = copy_context()
    context.run(owner_var.set, process)
    return context


class Tasks:
    """Weak references to an owner's tasks, oldest first, so that an unreferenced task is collected as in a real
    loop."""

    __slots__ = ("_limit", "_refs")

    def __init__(self) -> None:
        self._refs: list[weakref.ref[asyncio.Task[Any]]] = []
        self._limit = 64

    def add(self, task: asyncio.Task[Any]) -> None:
        refs = self._refs
        refs.append(weakref.ref(task))
        if len(refs) > self._limit:
            self._refs = [ref for ref in refs if _is_worth_keeping(ref())]
            self._limit = 64 + 2 * len(self._refs)

    def pending(self) -> list[asyncio.Task[Any]]:
        return [task for task in self._alive() if not task.done()]

    def failed(self) -> list[asyncio.Task[Any]]:
        """Returns the tasks that raised an exception that was never retrieved."""
        return [task for task in self._alive() if task.done() and _has_unretrieved_error(task)]

    def _alive(self) -> Iterator[asyncio.Task[Any]]:
        return (task for ref in self._refs if (task := ref()) is not None)


def _is_worth_keeping(task: asyncio.Task[Any] | None) -> bool:
    return task is not None and (not task.done() or _has_unretrieved_error(task))


def _has_unretrieved_error(task: asyncio.Task[Any]) -> bool:
    return bool(task._log_traceback)  # This is asyncio's own mark for an exception that was never retrieved.


class SimHandle:
    """An asyncio.Handle without the parts that a simulation does not need."""

    __slots__ = ("_args", "_callback", "_cancelled", "_context", "_owner")

    def __init__(
        self, callback: Callable[..., object], args: tuple[Any, ...], context: Context, owner: Process | None
    ) -> None:
        self._callback: Callable[..., object] | None = callback
        self._args = args
        self._context = context
        self._owner = owner
        self._cancelled = False

    def cancel(self) -> None:
        self._cancelled = True
        self._callback = None
        self._args = ()

    def cancelled(self) -> bool:
        return self._cancelled


class TimerQueue(Protocol):
    """The event loop as a simulated timer sees it: a timer notifies the loop when it is cancelled."""

    def _timer_cancelled(self) -> None: ...


class Timer(SimHandle):
    __slots__ = ("_loop", "_queued", "_when")

    def __init__(
        self,
        callback: Callable[..., object],
        args: tuple[Any, ...],
        context: Context,
        owner: Process | None,
        when: float,
        loop: TimerQueue,
    ) -> None:
        self._callback = callback
        self._args = args
        self._context = context
        self._owner = owner
        self._cancelled = False
        self._when = when
        self._loop = loop
        self._queued = True

    def cancel(self) -> None:
        if not self._cancelled:
            super().cancel()
            if self._queued:
                self._loop._timer_cancelled()

    def when(self) -> float:
        return self._when
