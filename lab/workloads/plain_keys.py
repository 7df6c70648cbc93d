"""The clients of a simulated cluster: real `DHTClient`s whose calls are all recorded.

A client host runs a few workers, each with one call in flight at a time. Values are unique in a history, so a read's
result identifies the write that it saw.
"""

from __future__ import annotations

import abc
import asyncio
import random
from collections.abc import Callable, Iterable, Mapping, Sequence

from agi.core.dht.client import DHTClient
from agi.core.dht.errors import BatchError, ClockSkew, DHTError, InvalidRequest, Unavailable
from agi.core.dht.protocol.formats.omitted_values import LARGE_RECORD_BYTES
from agi.core.dht.protocol.timers import TICK_S
from agi.core.dht.testing.checks import Action, Call, History, Outcome
from agi.core.dht.testing.history import OperationHistory as Decisions
from agi.core.dht.testing.host import Host
from agi.core.dht.testing.simulation import Simulation
from agi.core.dht.testing.workload import PREFIX, TIMED, Operation, Workload
from agi.core.dht.types import Consistency
from lab.workloads.conditional import ConditionalWork

DEADLINE_SLACK_S = 2 * TICK_S
"""How far a call may overrun its deadline. The timer wheel rounds deadlines up to a tick, and checks once per tick."""
CONNECT_TIMEOUT_S = 3.0
WIDE_MIN = 8
"""A batch with at least this many keys counts as wide."""


class Recorder:
    """Writes the history: `begin` before a call, and `ok` or `failed` after it."""

    def __init__(self, sim: Simulation, history: History) -> None:
        self._sim = sim
        self.history = history
        self.wide = 0
        """Number of wide batches that succeeded."""

    def begin(
        self, client: str, action: Action, key: str, value: bytes | None, level: Consistency, limit_s: float
    ) -> Call:
        number = len(self.history.calls)
        call = Call(number, client, action, key, value, level, self._sim.now, limit_s)
        self.history.calls.append(call)
        self._sim.trace.record("call", f"{number} {client} {action} {key} {level.name}")
        return call

    def ok(self, call: Call, value: bytes | None, version: int = 0) -> None:
        if call.action is Action.READ:
            call.value = value
        call.version = version
        self._end(call, Outcome.OK)

    def failed(self, call: Call, error: DHTError) -> None:
        self._end(
            call, Outcome.UNKNOWN if _may_be_written(error) and call.action is not Action.READ else Outcome.FAILED
        )

    def _end(self, call: Call, outcome: Outcome) -> None:
        call.outcome = outcome
        call.returned = self._sim.now
        self._sim.trace.record("return", f"{call.number} {outcome} {call.version}")


def _may_be_written(error: DHTError) -> bool:
    """Whether the write may have taken effect. Only the errors listed here guarantee that it did not (D3)."""
    return not isinstance(error, Unavailable | InvalidRequest | ClockSkew)


async def connected(
    make: Callable[[], DHTClient], addresses: Sequence[str], stopped: Callable[[], bool]
) -> DHTClient | None:
    """Returns a connected client as soon as the cluster responds, or None if `stopped` becomes true first."""
    while not stopped():
        client = make()
        try:
            await client.connect(addresses, timeout=CONNECT_TIMEOUT_S)
        except DHTError as error:
            if not error.retryable:
                raise
            await asyncio.sleep(0.1)
        else:
            return client
    return None


class HostProgram(abc.ABC):
    """The program on one client host. After `stop` is set, `main` exits as soon as every call has returned."""

    def __init__(self, host: Host, make: Callable[[], DHTClient], addresses: Sequence[str], rng: random.Random) -> None:
        self.host = host
        self.stop = False
        self._make = make
        self._addresses = list(addresses)
        self._rng = rng

    async def main(self) -> None:
        client = await self.connected()
        if client is not None:
            await self._run(client)
            await client.close()

    async def connected(self) -> DHTClient | None:
        """Returns a connected client as soon as the cluster responds, or None if `stop` is set first."""
        return await connected(self._make, self._addresses, lambda: self.stop)

    @abc.abstractmethod
    async def _run(self, client: DHTClient) -> None: ...


class Client(HostProgram):
    """Makes the calls of a workload.

    Args:
        value_of: returns a new unique value.
    """

    def __init__(
        self,
        host: Host,
        make: Callable[[], DHTClient],
        addresses: Sequence[str],
        workload: Workload,
        recorder: Recorder,
        rng: random.Random,
        value_of: Callable[[], bytes],
        decisions: Decisions,
        decider: random.Random,
    ) -> None:
        super().__init__(host, make, addresses, rng)
        self._workload = workload
        self._recorder = recorder
        self._value_of = value_of
        self.decisions = ConditionalWork(
            host.name,
            decisions,
            workload.register_names,
            workload.counter_names,
            decider,
            value_of,
            workload.fresh_s,
            lambda: asyncio.get_running_loop().time(),
            workload.set_names,
        )

    async def _run(self, client: DHTClient) -> None:
        async with asyncio.TaskGroup() as group:
            for _ in range(self._workload.workers):
                group.create_task(self._work(client))
            if self._workload.decides:
                for _ in range(self._workload.deciders):
                    group.create_task(self._decide(client))

    async def _work(self, client: DHTClient) -> None:
        rng = self._rng
        workload = self._workload
        names = list(workload.weights)
        weights = list(workload.weights.values())
        while True:
            await asyncio.sleep(rng.expovariate(1.0 / workload.think_s))
            if self.stop:
                return
            level = Consistency.ALL if rng.uniform(0.0, 1.0) < workload.all_share else Consistency.QUORUM
            await self.perform(client, rng.choices(names, weights)[0], level)

    async def _decide(self, client: DHTClient) -> None:
        while True:
            await asyncio.sleep(self.decisions.rng.expovariate(1.0 / self._workload.think_s))
            if self.stop:
                return
            await self.decisions.perform(client, self._workload.timeout_s)

    async def perform(self, client: DHTClient, operation: Operation, level: Consistency) -> None:
        """Makes and records one call with random keys."""
        rng = self._rng
        workload = self._workload
        key = rng.choice(workload.names)
        timeout = workload.timeout_s
        match operation:
            case Operation.GET:
                await self.get(client, key, level, timeout)
            case Operation.GET_ENTRY:
                await self.get_entry(client, key, level, timeout)
            case Operation.GET_ONE:
                await self.get(client, key, Consistency.ONE, timeout)
            case Operation.PUT:
                timed = rng.getrandbits(1) == 0
                call = self._begin(Action.PUT, key, (TIMED if timed else b"") + self._value_of(), level, timeout)
                ttl_s = workload.ttl_s if timed else None
                try:
                    version = await client.put(
                        key, call.value or b"", ttl_seconds=ttl_s, consistency=level, timeout=timeout
                    )
                except DHTError as error:
                    self._recorder.failed(call, error)
                else:
                    self._recorder.ok(call, call.value, version)
            case Operation.DELETE:
                call = self._begin(Action.DELETE, key, None, level, timeout)
                try:
                    await client.delete(key, consistency=level, timeout=timeout)
                except DHTError as error:
                    self._recorder.failed(call, error)
                else:
                    self._recorder.ok(call, None)
            case Operation.SCAN:
                await self.scan(client, level, timeout)
            case _:
                await self._batch(client, operation, level, timeout)

    async def get(self, client: DHTClient, key: str, level: Consistency, timeout: float) -> Call:
        call = self._begin(Action.READ, key, None, level, timeout)
        try:
            value = await client.get(key, consistency=level, timeout=timeout)
        except DHTError as error:
            self._recorder.failed(call, error)
        else:
            self._recorder.ok(call, value)
        return call

    async def get_entry(self, client: DHTClient, key: str, level: Consistency, timeout: float) -> Call:
        call = self._begin(Action.READ, key, None, level, timeout)
        try:
            entry = await client.get_entry(key, consistency=level, timeout=timeout)
        except DHTError as error:
            self._recorder.failed(call, error)
        else:
            self._recorder.ok(call, *((None, 0) if entry is None else (entry.value, entry.version)))
        return call

    async def _batch(self, client: DHTClient, operation: Operation, level: Consistency, timeout: float) -> None:
        rng = self._rng
        workload = self._workload
        keys = rng.sample(workload.names, rng.randint(1, min(workload.batch_max, workload.keys)))
        results: Mapping[str, object]
        if operation is Operation.PUT_MANY:
            values = {key: self._value_of() for key in keys}
            calls = [self._begin(Action.PUT, key, values[key], level, timeout) for key in keys]
        else:
            action = Action.READ if operation is Operation.GET_MANY else Action.DELETE
            calls = [self._begin(action, key, None, level, timeout) for key in keys]
        try:
            if operation is Operation.PUT_MANY:
                results = await client.put_many(values, consistency=level, timeout=timeout)
            elif operation is Operation.GET_MANY:
                results = await client.get_many(keys, consistency=level, timeout=timeout)
            else:
                results = await client.delete_many(keys, consistency=level, timeout=timeout)
        except BatchError as error:
            self._partly(calls, error.failed)
            return
        self._recorder.wide += len(keys) >= WIDE_MIN
        for call in calls:
            result = results[call.key]
            if call.action is Action.READ:
                self._recorder.ok(call, result if isinstance(result, bytes) else None)
            else:
                version = result if call.action is Action.PUT and isinstance(result, int) else 0
                self._recorder.ok(call, call.value, version)

    def _partly(self, calls: Iterable[Call], failed: Mapping[str, DHTError]) -> None:
        """Records a partially failed batch. For the keys that succeeded, the client reports only success, with no
        result."""
        for call in calls:
            error = failed.get(call.key)
            if error is not None:
                self._recorder.failed(call, error)
            elif call.action is Action.READ:
                self._recorder.failed(call, DHTError("another key of its batch failed"))
            else:
                self._recorder.ok(call, call.value)

    async def scan(self, client: DHTClient, level: Consistency, timeout: float) -> list[tuple[str, bytes]] | None:
        """Scans all keys, and records a read of each. Returns None if the scan failed."""
        workload = self._workload
        pages = 1 + workload.keys // workload.page_size
        calls = [self._begin(Action.READ, key, None, level, timeout * pages) for key in workload.names]
        found: list[tuple[str, bytes]] = []
        try:
            async for pair in client.iterate(PREFIX, page_size=workload.page_size, consistency=level, timeout=timeout):
                found.append(pair)
        except DHTError as error:
            for call in calls:
                self._recorder.failed(call, error)
            return None
        values = dict(found)
        for call in calls:
            self._recorder.ok(call, values.get(call.key))
        return found

    def _begin(self, action: Action, key: str, value: bytes | None, level: Consistency, timeout: float) -> Call:
        return self._recorder.begin(self.host.name, action, key, value, level, timeout + DEADLINE_SLACK_S)


def fresh_values(large: bool = False) -> Callable[[], bytes]:
    """Returns a generator function for unique values of varying size. See Workload for `large`."""
    count = 0

    def make() -> bytes:
        nonlocal count
        count += 1
        padding = LARGE_RECORD_BYTES if large and count % 8 == 0 else count % 5 * 7
        return f"v{count}".encode() + b"." * padding

    return make


def unfinished(calls: Iterable[Call]) -> list[Call]:
    """Calls that have not returned."""
    return [call for call in calls if call.outcome is Outcome.PENDING]
