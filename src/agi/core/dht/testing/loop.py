"""An asyncio event loop in virtual time. It runs the processes of many hosts, and can kill or pause any of them without
their cooperation.

The clock is frozen while any callback is ready, and then jumps to the next timer, so a simulated hour costs only its
callbacks. There are no sockets and no threads: the program and its seed fully determine the schedule.

A context variable identifies the running process. Because asyncio copies the context into every handle, task and future
callback, each belongs to the process that created it, not the one that triggers it. When host B completes a future that
host A awaits, the wake-up still belongs to A. To kill a process, the loop just drops its handles and timers.

A killed process runs no further code. Its tasks are not cancelled, because that would run their `finally` blocks. They
stay suspended until the simulation is over and those blocks can have no visible effect (`bury`). The host's hooks
notify shared objects, such as the network and disks, of the death (testing/host.py).

An object shared by several hosts must not leak one host's context into another. To call into a host, for example to
deliver a message or close a connection, it uses either `Host.run` or the context in which that host registered its
handler (`contextvars.copy_context()` at registration, then `call_later(..., context=...)`).
"""

from __future__ import annotations

import asyncio
import inspect
import random
import threading
import warnings
from collections import deque
from collections.abc import Callable
from contextvars import Context, copy_context
from heapq import heapify, heappop, heappush
from typing import Any, NoReturn, TypeVar, TypeVarTuple

from agi.core.dht.testing.clock import SimClock
from agi.core.dht.testing.process import Process, ProcessState, SimHandle, Tasks, Timer, context_of, owner_var
from agi.core.dht.testing.trace import Trace

T = TypeVar("T")
Ts = TypeVarTuple("Ts")
STEPS_MAX = 50_000_000
"""Maximum number of callbacks in one simulation. Each takes about 2 us."""
STEPS_AT_ONE_TIME_MAX = 1_000_000
"""Maximum number of callbacks without the clock advancing. More indicate a busy loop."""
EXECUTOR_DELAY_S_MAX = 0.001
PENDING_SHOWN_MAX = 50
"""Maximum number of tasks listed in a Deadlock or LimitReached error."""
_CANCELLED_TIMERS_MIN = 200
_CLOSE_ATTEMPTS_MAX = 16


class SimulationError(Exception):
    """The simulation cannot continue, or had an unhandled error."""


class Deadlock(SimulationError):
    """Nothing is ready, no timer is set, and the main coroutine is not done."""


class LimitReached(SimulationError):
    """The simulation exceeded its limit on virtual time or callbacks."""


class SimLoop(asyncio.BaseEventLoop):
    """The event loop of a simulation. Use it through `run_simulation`, which also cleans up afterwards.

    Args:
        rng: the source of the virtual delays of `run_in_executor`.
        trace: records every clock jump, and holds the current time.
        limit_s: the simulation fails after this many virtual seconds.
        steps_max: the simulation fails after this many callbacks.
    """

    def __init__(self, rng: random.Random, trace: Trace, *, limit_s: float, steps_max: int = STEPS_MAX) -> None:
        super().__init__()
        self.trace = trace
        self.now = 0.0
        """Virtual seconds since the start. This is the true time, whatever the hosts' clocks show."""
        self.steps = 0
        """Number of callbacks run so far."""
        self.tasks = Tasks()
        """The asyncio tasks that belong to no simulated host, such as those of the test itself."""
        self.processes: list[Process] = []
        """Every process that was started, including dead ones."""
        self.slow_chance = 0.0
        self.slow_s = 0.0
        """The probability that an event loop iteration advances the virtual clock, and the maximum advance in seconds.
        If iterations take no time, no message arrives and no sync finishes while a task yields with `sleep(0)`."""
        self._rng = rng
        self._limit_s = limit_s
        self._steps_max = steps_max
        self._steps_before_jump = 0
        self._thread = threading.get_ident()
        self._soon: deque[SimHandle] = deque()
        self._timers: list[tuple[float, int, Timer]] = []
        self._timer_count = 0
        self._timers_cancelled = 0
        self._task_count = 0
        self._failures: list[BaseException] = []
        self._over = False
        self._late: list[asyncio.Task[Any]] = []
        self._world = context_of(None)

    # Scheduling.

    def time(self) -> float:
        """Seconds on the clock of the running host, or the true virtual time outside hosts."""
        owner = owner_var.get()
        return self.now if owner is None else owner.clock.monotonic()

    def call_soon(self, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None) -> Any:
        if context is None:
            handle = SimHandle(callback, args, copy_context(), owner_var.get())
        else:
            handle = SimHandle(callback, args, context, context.get(owner_var))
        if not self._over:
            self._soon.append(handle)
        return handle

    def call_later(
        self, delay: float, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None
    ) -> Any:
        return self.call_at(self.time() + delay, callback, *args, context=context)

    def call_at(
        self, when: float, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None
    ) -> Any:
        """Schedules a callback for time `when` on the caller's clock. It belongs to the owner of its context."""
        caller = owner_var.get()
        if context is None:
            timer = Timer(callback, args, copy_context(), caller, when, self)
        else:
            timer = Timer(callback, args, context, context.get(owner_var), when, self)
        if self._over:
            return timer
        self._timer_count += 1
        heappush(self._timers, (when if caller is None else caller.clock.true_time(when), self._timer_count, timer))
        return timer

    def at(self, when: float, action: Callable[[], object]) -> None:
        """Schedules an action at this true time, outside any host. Actions for the same time run in FIFO order."""
        self._timer_count += 1
        heappush(self._timers, (when, self._timer_count, Timer(action, (), self._world, None, when, self)))

    def call_into(self, process: Process, context: Context, callback: Callable[..., object], *args: object) -> None:
        """Calls into a process from outside: synchronously if it is running, on resume if it is paused, and never if it
        is dead.

        `context` comes from `context_of(process)` and must not be entered yet. An exception fails the simulation.
        """
        if process.state:
            handle = SimHandle(callback, args, context, process)
            (process.grave if process.state is ProcessState.DEAD else process.parked).append(handle)
            return
        try:
            context.run(callback, *args)
        except Exception as error:  # noqa: BLE001  # ends the simulation
            self.fail(error)

    def create_task(self, coro: Any, *, name: object = None, context: Context | None = None) -> asyncio.Task[Any]:
        """Creates a task like asyncio, but with a deterministic default name."""
        owner = owner_var.get() if context is None else context.get(owner_var)
        self._task_count += 1
        task = asyncio.Task(coro, loop=self, name=str(name or f"task-{self._task_count}"), context=context)
        (self if owner is None else owner).tasks.add(task)
        if self._over:
            self._late.append(task)
        return task

    def call_soon_threadsafe(
        self, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None
    ) -> Any:
        """Like `call_soon`. Raises SimulationError if called from another thread, because a simulation has none."""
        if threading.get_ident() != self._thread:
            raise SimulationError("a simulated program may not use threads: call_soon_threadsafe from another thread")
        return self.call_soon(callback, *args, context=context)

    def run_in_executor(self, executor: object, func: Callable[[*Ts], T], *args: *Ts) -> asyncio.Future[T]:
        """Runs `func` in the loop itself after a random delay of at most EXECUTOR_DELAY_S_MAX, never in a thread."""
        future: asyncio.Future[T] = self.create_future()

        def run() -> None:
            if future.cancelled():
                return
            try:
                result = func(*args)
            except Exception as error:  # noqa: BLE001  # The awaiting code gets it, as from an executor.
                future.set_exception(error)
            else:
                future.set_result(result)

        self.call_later(self._rng.uniform(0.0, EXECUTOR_DELAY_S_MAX), run)
        return future

    # Running.

    def _run_once(self) -> None:
        """Runs one iteration: jumps to the next timer if nothing is ready, then runs all ready callbacks. asyncio calls
        this until the loop is stopped."""
        soon = self._soon
        timers = self._timers
        if not soon:
            while timers and timers[0][2]._cancelled:
                heappop(timers)[2]._queued = False
                self._timers_cancelled -= 1
            if not timers:
                self._raise_deadlock()
            if timers[0][0] > self.now:
                self._jump(timers[0][0])
        elif self.slow_chance and self._rng.random() < self.slow_chance:
            self._jump(self.now + self._rng.uniform(0.0, self.slow_s))
        now = self.now
        while timers and timers[0][0] <= now:
            timer = heappop(timers)[2]
            timer._queued = False
            if timer._cancelled:
                self._timers_cancelled -= 1
            else:
                soon.append(timer)
        count = len(soon)
        self.steps += count
        if self.steps - self._steps_before_jump > STEPS_AT_ONE_TIME_MAX or self.steps > self._steps_max:
            self._raise_steps()
        popleft = soon.popleft
        for _ in range(count):
            handle = popleft()
            if handle._cancelled:
                continue
            owner = handle._owner
            if owner is not None and owner.state:
                (owner.grave if owner.state is ProcessState.DEAD else owner.parked).append(handle)
                continue
            try:
                handle._context.run(handle._callback, *handle._args)  # type: ignore[arg-type]  # set unless cancelled
            except (SystemExit, KeyboardInterrupt):
                raise
            except BaseException as error:  # noqa: BLE001  # raised again as the simulation's failure
                self._raise_from_callback(handle, error)
        if self._failures:
            failure = self._failures.pop(0)
            raise SimulationError(f"at {self.now:.6f} s: {failure}") from failure

    def _jump(self, when: float) -> None:
        if when > self._limit_s:
            raise LimitReached(f"the main coroutine is not done after {self._limit_s} s; {self._pending()}")
        self.now = when
        self._steps_before_jump = self.steps
        self.trace.advance(when, self.steps)

    def _timer_cancelled(self) -> None:
        self._timers_cancelled += 1
        if self._timers_cancelled > _CANCELLED_TIMERS_MIN and self._timers_cancelled * 2 > len(self._timers):
            self._drop_timers(lambda timer: timer._cancelled)
            self._timers_cancelled = 0

    def _drop_timers(self, unwanted: Callable[[Timer], bool]) -> list[Timer]:
        """Removes the matching timers in place, because `_run_once` holds a reference to the list."""
        dropped = [entry[2] for entry in self._timers if unwanted(entry[2])]
        self._timers[:] = [entry for entry in self._timers if not unwanted(entry[2])]
        heapify(self._timers)
        for timer in dropped:
            timer._queued = False
        return dropped

    # Failures.

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Fails the simulation where asyncio would only log: on an unretrieved exception or a destroyed pending
        task."""
        if not self._over:
            what = context.get("task") or context.get("future")
            name = what.get_name() if isinstance(what, asyncio.Task) else type(what).__name__
            failure = SimulationError(f"{context['message']} ({name})")
            failure.__cause__ = context.get("exception")
            self._failures.append(failure)

    def failures(self) -> list[BaseException]:
        """Returns the unhandled failures: reports to the exception handler, and unretrieved task exceptions."""
        errors = [task.exception() for task in self.tasks.failed()]
        for process in self.processes:
            # A dead process may have been about to handle an error, but not a failed assertion.
            kind = AssertionError if process.state is ProcessState.DEAD else BaseException
            raised = (task.exception() for task in process.tasks.failed())
            errors += [error for error in raised if isinstance(error, kind)]
        return self._failures + [error for error in errors if error is not None]

    def fail(self, error: BaseException) -> None:
        """Fails the simulation with this error after the current iteration."""
        self._failures.append(error)

    def _raise_from_callback(self, handle: SimHandle, error: BaseException) -> NoReturn:
        name = getattr(handle._callback, "__qualname__", type(handle._callback).__name__)
        host = "" if handle._owner is None else f" of {handle._owner.name}"
        raise SimulationError(f"at {self.now:.6f} s: callback {name}{host} raised {error!r}") from error

    def _raise_deadlock(self) -> NoReturn:
        raise Deadlock(f"at {self.now:.6f} s nothing is ready and no timer is set; {self._pending()}")

    def _raise_steps(self) -> NoReturn:
        handle = self._soon[0]
        name = getattr(handle._callback, "__qualname__", type(handle._callback).__name__)
        spent = f"{self.steps} callbacks, {self.steps - self._steps_before_jump} of them at {self.now:.6f} s"
        raise LimitReached(f"{spent}, next {name}; {self._pending()}")

    def _pending(self) -> str:
        lines = [f"{task.get_name()}: {_where(task)}" for task in self.tasks.pending()]
        for process in self.processes:
            if process.state is not ProcessState.DEAD:
                state = process.state.name.lower()
                lines += [f"{task.get_name()} ({state}): {_where(task)}" for task in process.tasks.pending()]
        more = [f"... and {len(lines) - PENDING_SHOWN_MAX} more"] if len(lines) > PENDING_SHOWN_MAX else []
        return f"{len(lines)} tasks pending" + "".join(f"\n  {line}" for line in lines[:PENDING_SHOWN_MAX] + more)

    # Processes.

    def start(self, name: str, clock: SimClock) -> Process:
        """Creates an empty process. Use `create_task(..., context=context_of(process))` to run code in it."""
        process = Process(name, clock)
        self.processes.append(process)
        return process

    def end(self, process: Process) -> None:
        """Kills a process like kill -9: none of its code runs again (see the module docstring)."""
        process.state = ProcessState.DEAD
        for task in process.tasks.pending():
            task._log_destroy_pending = False  # type: ignore[attr-defined]  # it is meant to vanish
            process.grave.append(task)
        process.grave += process.parked
        process.parked = []
        timers = self._drop_timers(lambda timer: timer._owner is process)
        self._timers_cancelled -= sum(timer._cancelled for timer in timers)
        process.grave += timers

    def pause(self, process: Process) -> None:
        """Pauses a simulated process like SIGSTOP. Its callbacks are held back until it resumes."""
        process.state = ProcessState.PAUSED

    def resume(self, process: Process) -> None:
        """Resumes a simulated process like SIGCONT. The callbacks that were held back while it was paused run in
        order."""
        process.state = ProcessState.RUNNING
        self._soon.extend(process.parked)
        process.parked = []

    def run_next(self, callback: Callable[[], object], context: Context) -> None:
        """Runs the callback right after the current one, ahead of all other ready callbacks."""
        self._soon.appendleft(SimHandle(callback, (), context, None))

    # Shutdown.

    def bury(self) -> None:
        """Closes all suspended coroutines, and then the loop.

        Their cleanup code runs now. Anything that it schedules or raises is ignored.
        """
        self._over = True
        tasks = sorted(asyncio.all_tasks(self), key=lambda task: task.get_name())
        asyncio._set_running_loop(self)  # Cleanup code may ask for the running loop.
        try:
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")  # Cleanup code may make coroutines that it never awaits.
                # Closing a task drops its async generators without closing what they await.
                generators = list(self._asyncgens)  # type: ignore[attr-defined]  # asyncio tracks them
                for task in tasks:
                    _dispose(task)
                for generator in generators:
                    _close(generator.ag_await)
                for task in self._late:
                    _dispose(task)
                for process in self.processes:
                    process.grave.clear()
                    process.parked.clear()
                self._soon.clear()
                self._timers.clear()
        finally:
            asyncio._set_running_loop(None)
            self.close()


_immortal: list[object] = []


def _dispose(task: asyncio.Task[Any]) -> None:
    task._log_destroy_pending = False  # type: ignore[attr-defined]  # it is meant to vanish
    _close(task.get_coro())


def _close(coro: object) -> None:
    if not inspect.iscoroutine(coro):
        return
    for _ in range(_CLOSE_ATTEMPTS_MAX):
        try:
            coro.close()
        except RuntimeError:  # It awaits again in its cleanup code, so it must be closed again there.
            continue
        except BaseException:  # noqa: BLE001  # The program is dead, so its last error does not matter.
            return
        return
    _immortal.append(coro)  # It will not close, and would warn if it were garbage-collected.


def _where(task: asyncio.Task[Any]) -> str:
    coro = task.get_coro()
    inner = getattr(coro, "cr_await", None)
    while inspect.iscoroutine(inner):
        coro = inner
        inner = getattr(coro, "cr_await", None)
    frame = getattr(coro, "cr_frame", None)
    return "?" if frame is None else f"{frame.f_code.co_qualname}, {frame.f_code.co_filename}:{frame.f_lineno}"


def _refuse(name: str) -> Callable[..., object]:
    def refuse(self: SimLoop, *args: object, **kwargs: object) -> NoReturn:
        raise SimulationError(f"{name} is not available in a simulation: use the simulated network, disk and clock")

    refuse.__name__ = name
    return refuse


for _name in (
    "add_reader",
    "add_signal_handler",
    "add_writer",
    "connect_accepted_socket",
    "connect_read_pipe",
    "connect_write_pipe",
    "create_connection",
    "create_datagram_endpoint",
    "create_server",
    "create_unix_connection",
    "create_unix_server",
    "getaddrinfo",
    "getnameinfo",
    "sendfile",
    "sock_accept",
    "sock_connect",
    "sock_recv",
    "sock_sendall",
    "start_tls",
    "subprocess_exec",
    "subprocess_shell",
):
    setattr(SimLoop, _name, _refuse(_name))
