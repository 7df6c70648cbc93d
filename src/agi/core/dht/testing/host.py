"""A simulated host: a name, a clock, and at most one process, which can be booted, killed and paused."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from contextvars import copy_context
from typing import Any, TypeVar

from agi.core.dht.testing.clock import SimClock
from agi.core.dht.testing.cpu import Cpu, CpuCosts
from agi.core.dht.testing.loop import SimLoop, SimulationError
from agi.core.dht.testing.process import Process, ProcessState, context_of, current_process

T = TypeVar("T")
Main = Callable[[], Coroutine[Any, Any, object]]
EndHook = Callable[[bool], None]


class Host:
    """A simulated machine. `boot(main)` starts a process, which owns everything that `main` starts.

    The process exits when `main` returns or is cancelled, or when `kill` is called, and its other tasks die with it. If
    `main` raises, the simulation fails, so `main` must catch every error that a node may legitimately exit with.

    Attributes:
        name: its stable name, as shown in traces.
        clock: the host's clock, which keeps its skew across restarts.
        cpu: the process's core, or None if its work takes no time.
        incarnation: number of processes started on this host.
        on_end: callbacks that tell the simulated network and disk that the process has exited. They are called in
            order, with whether it was a power loss. They run outside any host's context, and no code of the process
            runs after them.
    """

    __slots__ = ("_costs", "_ended", "_loop", "_process", "_root", "clock", "cpu", "incarnation", "name", "on_end")

    def __init__(self, loop: SimLoop, name: str, clock: SimClock) -> None:
        self._loop = loop
        self.name = name
        self.clock = clock
        self.cpu: Cpu | None = None
        self._costs: CpuCosts | None = None
        self.incarnation = 0
        self.on_end: list[EndHook] = []
        self._process: Process | None = None
        self._root: asyncio.Task[object] | None = None
        self._ended: asyncio.Future[None] | None = None

    @property
    def alive(self) -> bool:
        """Whether there is a process, running or paused."""
        return self._process is not None

    @property
    def paused(self) -> bool:
        return self._process is not None and self._process.state is ProcessState.PAUSED

    def limit_cpu(self, costs: CpuCosts) -> None:
        """Makes the messages and handshakes of this and later processes take time."""
        if self._costs is not None:
            raise SimulationError(f"the CPU of {self.name} is already limited")
        self._costs = costs
        if self._process is not None:
            self.cpu = Cpu(self._loop, self._process, costs)

    def boot(self, main: Main) -> None:
        """Starts a process. Raises SimulationError if one is already running."""
        if self._process is not None:
            raise SimulationError(f"{self.name} already has a running process")
        self.incarnation += 1
        process = self._loop.start(self.name, self.clock)
        self._process = process
        self.cpu = None if self._costs is None else Cpu(self._loop, process, self._costs)
        self._ended = self._loop.create_future()
        self._loop.trace.record("boot", f"{self.name} {self.incarnation}")
        name = f"{self.name}.{self.incarnation}"
        self._root = self._loop.create_task(main(), name=name, context=context_of(process))
        self._root.add_done_callback(lambda task: self._main_done(process, task), context=context_of(None))

    def spawn(self, coro: Coroutine[Any, Any, T], name: str | None = None) -> asyncio.Task[T]:
        """Starts another task in the running process. The caller must keep a reference to the task.

        The task never finishes if the process is killed, so await it only with a deadline. Raises SimulationError if
        there is no process.
        """
        if self._process is None:
            coro.close()
            raise SimulationError(f"{self.name} is not running")
        return self._loop.create_task(coro, name=name, context=context_of(self._process))

    def run(self, callback: Callable[..., T], *args: object) -> T:
        """Calls a function synchronously in the process's context, even if the process is paused. Raises
        SimulationError if there is no process."""
        if self._process is None:
            raise SimulationError(f"{self.name} is not running")
        return context_of(self._process).run(callback, *args)

    def kill(self, *, power_loss: bool = True) -> None:
        """Kills the process like kill -9, or with `power_loss` like a power cut, which also loses unsynced disk writes.

        If the process kills itself, it dies right after the current callback. Does nothing if there is no process.
        """
        process = self._process
        if process is None:
            return
        if current_process() is process:
            self._loop.run_next(lambda: self._end(process, "kill", power_loss), context_of(None))
        else:
            context_of(None).run(self._end, process, "kill", power_loss)

    def pause(self) -> None:
        """Pauses the process like SIGSTOP until `resume`, while other hosts keep running. Does nothing without a
        process."""
        if self._process is not None and not self.paused:
            self._loop.trace.record("pause", self.name)
            self._loop.pause(self._process)

    def resume(self) -> None:
        """Resumes the process, like SIGCONT. Does nothing unless it is paused."""
        if self._process is not None and self._process.state is ProcessState.PAUSED:
            self._loop.trace.record("resume", self.name)
            self._loop.resume(self._process)

    async def wait_end(self) -> None:
        """Waits until the current process, if any, has exited. Only code outside the hosts may call this."""
        if self._ended is not None:
            await asyncio.shield(self._ended)

    def _main_done(self, process: Process, task: asyncio.Task[object]) -> None:
        error = None if task.cancelled() else task.exception()
        if error is not None:
            failure = SimulationError(f"the main coroutine of {self.name} raised {error!r}")
            failure.__cause__ = error
            self._loop.fail(failure)
        self._end(process, "exit", False)

    def _end(self, process: Process, how: str, power_loss: bool) -> None:
        if self._process is not process:
            return
        self._loop.trace.record(how, f"{self.name} {self.incarnation} power_loss={power_loss}")
        self._loop.end(process)
        self._process = self.cpu = None
        self._root = None
        for hook in self.on_end:
            context = copy_context()
            context.run(hook, power_loss)
        if self._ended is not None:
            self._ended.set_result(None)
            self._ended = None
