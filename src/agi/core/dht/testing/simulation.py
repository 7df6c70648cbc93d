"""Runs a coroutine in a simulation: one seed has one schedule and one trace hash.

    async def main(sim: Simulation) -> None:
        host = sim.host("a")
        host.boot(node_main)
        await asyncio.sleep(3600)       # takes as long as the node's callbacks do
        host.kill()

    run = run_simulation(main, seed=7, limit_s=7200)
    assert run.hash == run_simulation(main, seed=7, limit_s=7200).hash

A seed replays exactly if the program keeps three rules. It draws random numbers only from `Simulation.stream`. It reads
the time only from its host's clock or the loop. And it does not depend on the order of a set of strings.

As a safeguard, other sources of chance depend on the seed too while a simulation runs: `os.urandom`, and so `uuid4` and
`secrets`, and the functions of `random`. The host's name and the process id are fixed.
"""

from __future__ import annotations

import gc
import logging
import os
import random
import socket
import warnings
from collections.abc import Callable, Coroutine, Iterator, Mapping, MutableMapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Generic, TypeVar

import structlog

from agi.core.dht.protocol.invariants import observe_violations
from agi.core.dht.testing.clock import SimClock
from agi.core.dht.testing.host import Host
from agi.core.dht.testing.loop import STEPS_MAX, SimLoop, SimulationError
from agi.core.dht.testing.trace import Trace

T = TypeVar("T")
LIMIT_S = 3600.0


@dataclass(frozen=True, slots=True)
class Run(Generic[T]):
    """The result of a simulation.

    Attributes:
        value: the result of the main coroutine.
        hash: a hash of the run's schedule. Two runs with the same seed must have the same hash.
        time_s: virtual seconds that passed.
        steps: number of callbacks that ran.
    """

    value: T
    hash: str
    time_s: float
    steps: int


class Simulation:
    """The handle that a simulation's main coroutine receives.

    Attributes:
        seed, loop, trace: this run's seed, event loop and trace.
        hosts: every host by name, in creation order.
    """

    def __init__(self, seed: int, loop: SimLoop, trace: Trace) -> None:
        self.seed = seed
        self.loop = loop
        self.trace = trace
        self.hosts: dict[str, Host] = {}

    @property
    def now(self) -> float:
        """True virtual seconds since the start."""
        return self.loop.now

    def stream(self, name: str) -> random.Random:
        """Returns a random generator that depends only on the seed and this name, so that one component can draw more
        numbers without affecting the others."""
        return random.Random(f"{self.seed}/{name}")

    def host(self, name: str, *, skew_ms: int = 0, rate: float = 1.0, offset_s: float = 0.0) -> Host:
        """Creates an idle host. See SimClock for the clock arguments. Raises SimulationError if the name is taken."""
        if name in self.hosts:
            raise SimulationError(f"a host named {name} already exists")
        host = Host(self.loop, name, SimClock(self.trace, skew_ms=skew_ms, rate=rate, offset_s=offset_s))
        self.hosts[name] = host
        return host


def run_simulation(
    main: Callable[[Simulation], Coroutine[Any, Any, T]],
    *,
    seed: int,
    limit_s: float = LIMIT_S,
    steps_max: int = STEPS_MAX,
    trace_path: Path | None = None,
) -> Run[T]:
    """Runs `main(simulation)` to completion, and discards anything that is still running then.

    Args:
        limit_s: maximum virtual time in seconds.
        steps_max: maximum number of callbacks.
        trace_path: a file to write the text trace to.

    Raises:
        Deadlock: nothing is ready and no timer is set.
        LimitReached: a limit was exceeded.
        SimulationError: a callback, a host's main coroutine or an unawaited task raised an exception, or a node
            violated an invariant.

    Exceptions from `main` propagate. A note on the exception gives the seed, the virtual time, the trace hash and any
    other failures.
    """
    with _deterministic_gc(), _seeded_entropy(seed):
        return _run(seed, main, limit_s, steps_max, trace_path)


def _run(
    seed: int,
    main: Callable[[Simulation], Coroutine[Any, Any, T]],
    limit_s: float,
    steps_max: int,
    trace_path: Path | None,
) -> Run[T]:
    """Runs the simulation in its own stack frame, so that nothing references it afterwards and it can be freed."""
    trace = Trace(trace_path)
    loop = SimLoop(random.Random(f"{seed}/loop"), trace, limit_s=limit_s, steps_max=steps_max)
    simulation = Simulation(seed, loop, trace)
    try:
        with observe_violations(loop.fail):
            value = loop.run_until_complete(main(simulation))
        gc.collect()  # An unretrieved exception is only reported when its future is collected.
        failures = loop.failures()
        if failures:
            raise SimulationError(
                f"{len(failures)} failures were not handled; the first is {failures[0]!r}"
            ) from failures[0]
        return Run(value, trace.hash(), loop.now, loop.steps)
    except BaseException as error:
        error.add_note(f"simulation seed {seed}, at {loop.now:.6f} s, trace {trace.hash()}")
        for failure in loop.failures():
            error.add_note(f"also failed: {failure!r}, caused by {failure.__cause__!r}")
        raise
    finally:
        trace.close()
        loop.bury()


def free_clients() -> None:
    """Garbage-collects what is left of a simulation, without warnings about its unclosed clients."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", ResourceWarning)
        gc.collect()


@contextmanager
def _deterministic_gc() -> Iterator[None]:
    """Disables garbage collection, whose timing would depend on the interpreter's earlier work. Existing objects are
    frozen, so the final collection only scans the simulation's own."""
    enabled = gc.isenabled()
    gc.disable()
    gc.freeze()
    try:
        yield
    finally:
        free_clients()
        gc.unfreeze()
        if enabled:
            gc.enable()


@contextmanager
def _seeded_entropy(seed: int) -> Iterator[None]:
    source = random.Random(f"{seed}/entropy")
    urandom = os.urandom
    private = random._urandom  # type: ignore[attr-defined]  # as below
    state = random.getstate()
    os.urandom = random._urandom = source.randbytes  # type: ignore[attr-defined]  # `secrets` uses the latter
    name = socket.gethostname
    number = os.getpid
    socket.gethostname = lambda: "host"  # Lock holder names include both.
    os.getpid = lambda: 1
    random.seed(f"{seed}/module")
    try:
        yield
    finally:
        socket.gethostname = name
        os.getpid = number
        os.urandom = urandom
        random._urandom = private  # type: ignore[attr-defined]  # as above
        random.setstate(state)


def _drop(logger: object, name: str, event: MutableMapping[str, Any]) -> Mapping[str, Any]:
    raise structlog.DropEvent


@contextmanager
def quiet_logs() -> Iterator[None]:
    """Silences the nodes' logs, which would otherwise report thousands of simulated crashes."""
    before = structlog.get_config()
    structlog.configure(
        # The default processors would format the traceback of each death, which takes a seventh of a run's time.
        processors=[_drop],
        wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL),
        logger_factory=structlog.ReturnLoggerFactory(),
    )
    disabled = logging.root.manager.disable
    logging.disable(logging.CRITICAL)
    try:
        yield
    finally:
        logging.disable(disabled)
        structlog.configure(**before)
