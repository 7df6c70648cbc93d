"""Runs one cell of the matrix. Each caller makes its next call when the last has ended. CPUs are infinitely fast."""

from __future__ import annotations

import asyncio
import gc
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial

from agi.core.dht.client import DHTClient, Transaction
from agi.core.dht.errors import BatchError, DHTError, OutcomeUnknown, TimedOut
from agi.core.dht.protocol.wire.messages import Message, Ping, Pong
from agi.core.dht.testing import SimCluster, quiet_logs, run_simulation
from agi.core.dht.testing.bandwidth import LinkSpeeds
from agi.core.dht.testing.simulation import Simulation
from agi.core.dht.transport.base import IDLE_TIMEOUT_S, PING_INTERVAL_S
from agi.core.dht.transport.codec import encode
from lab.healthy import FORM_S, healthy_scenario, in_new_process
from lab.links.cells import BATCH_KEYS, BROADCASTS, CALLERS, CALLS, SITES, SIZES, Cell, Site

GIVE_UP_S = 30.0
LIMIT_S = 3000.0
TIMEOUT_ERRORS = (TimedOut.__name__, OutcomeUnknown.__name__)
Policy = Callable[[str, str, Message], Sequence[float]]


@dataclass(frozen=True)
class Measurement:
    """A cell's failed calls, and its time and bytes as multiples of the least. That is three copies of a value for a
    write, and one for a read."""

    cell: Cell
    calls: int
    errors: Counter[str]
    time_ratio: float
    bytes_ratio: float

    @property
    def has_unexpected_errors(self) -> bool:
        expected = TIMEOUT_ERRORS if self.cell.outlasts_default_timeout else ()
        return any(not error.startswith(expected) for error in self.errors)

    def __str__(self) -> str:
        costs = f"time x {self.time_ratio:<5.1f} bytes x {self.bytes_ratio:<5.2f}"
        errors = "".join(f"\n    {count} x {error}" for error, count in self.errors.most_common(3))
        return f"{self.cell!s:34} {self.errors.total():2} of {self.calls:2} failed  {costs}{errors}"


class _UncheckedCluster(SimCluster):
    def _with_checks(self, policy: Policy) -> Policy:
        return policy  # The checks would keep every large value.


async def cluster_at(sim: Simulation, site: Site, nodes: int) -> SimCluster:
    """Starts a healthy cluster with the links and disks of a site."""
    scenario = healthy_scenario(sim.seed, nodes, {"ring.virtual_nodes": 32})
    racks = {name: f"r{number % 3}" for number, name in enumerate(scenario.nodes) if site.region_rate}
    speeds = LinkSpeeds(
        default_rate=site.client_rate,
        host_rates=dict.fromkeys(scenario.nodes, site.node_rate),
        default_delay_s=site.client_trip_s / 2,
        host_delays_s=dict.fromkeys(scenario.nodes, 0.0),
        regions={name: rack for name, rack in racks.items() if rack != "r0"},
        region_rate=site.region_rate,
        region_delay_s=site.region_trip_s / 2,
    )
    cluster = _UncheckedCluster(sim, replace(scenario, racks=racks))
    cluster.ping_interval_s = PING_INTERVAL_S
    cluster.idle_timeout_s = IDLE_TIMEOUT_S
    cluster.network.limit_bandwidth(speeds)
    stuck = await cluster.wait_converged(FORM_S)
    assert stuck is None, stuck
    for disk in cluster.disks.values():
        disk.faults.sync_s = (0.9 * site.sync_s, 1.1 * site.sync_s)
    return cluster


class _Run:
    def __init__(self, cluster: SimCluster, cell: Cell) -> None:
        self._cluster = cluster
        self._sim = cluster.sim
        self._cell = cell
        self._limits = cell.limits()
        self._callers = CALLERS[cell.callers]
        self._value = b"v" * SIZES[cell.size]
        self._patience_s = max(GIVE_UP_S, 10 * self._limits.floor_s)
        self._is_fed = cell.call in ("watch", "wait_for")
        self._rounds = self._count_rounds()
        self._versions: dict[str, int] = {}
        self._errors = Counter[str]()
        self._jobs_done = 0
        self._began = self._ended = 0.0

    def _count_rounds(self) -> int:
        if self._is_fed:
            return 1
        if self._callers == 1:
            return 4
        return 1 if self._limits.written_bytes + self._limits.read_bytes > 200e6 else 2

    async def run(self, trace: bool) -> Measurement:
        sim = self._sim
        bandwidth = self._cluster.network.bandwidth
        assert bandwidth is not None
        await in_new_process(self._cluster, "prepare", self._prepare)
        await asyncio.sleep(3)

        self._began = sim.now + 2
        start = partial(in_new_process, self._cluster, timeout=self._limits.timeout_s)
        finished = [asyncio.Event() for _ in range(self._cell.clients)]
        programs = [start(f"c{number}", partial(self._client, number, each)) for number, each in enumerate(finished)]
        programs.append(start("partner", self._partner))
        await asyncio.sleep(self._began - sim.now - 1e-6)
        bandwidth.sent.clear()
        if trace:
            self._cluster.network.policy = partial(self._print, self._cluster.network.policy)

        while not all(each.is_set() for each in finished) or self._awaits_jobs():
            await asyncio.sleep(0.05)
            for program in programs:
                if program.done():
                    program.result()
        if lost_jobs := self._missing_jobs():
            self._errors["the job did not reach the worker"] = lost_jobs
        await asyncio.sleep(0.1)
        while not bandwidth.is_idle and sim.now < self._ended + GIVE_UP_S:  # noqa: ASYNC110  # Unused copies count too.
            await asyncio.sleep(0.1)

        time_ratio = (self._ended - self._began) / self._rounds / self._limits.floor_s
        bytes_ratio = bandwidth.sent.total() / self._rounds / self._limits.total_bytes
        return Measurement(self._cell, self._callers * self._rounds, self._errors, time_ratio, bytes_ratio)

    def _missing_jobs(self) -> int:
        added = self._callers * self._rounds - self._errors.total()
        return max(0, added - self._jobs_done) if self._cell.call == "queue" else 0

    def _awaits_jobs(self) -> bool:
        return self._missing_jobs() > 0 and self._sim.now < self._ended + self._patience_s

    def _print(self, policy: Policy, src: str, dst: str, message: Message) -> Sequence[float]:
        if not isinstance(message, Ping | Pong):
            error = getattr(message, "error", None) or getattr(message, "errors", None) or ""
            about = f"{type(message).__name__} {getattr(message, 'id', '')} {len(encode(message))} bytes"
            print(f"{self._sim.now - self._began:8.3f} {src}>{dst} {about} {error}")
        return policy(src, dst, message)

    def _keys_of(self, caller: int) -> list[str]:
        least = CALLS[self._cell.call]
        owner = 0 if self._cell.callers == "hot32" else caller
        return [f"k{owner}:{number}" for number in range(max(least.writes, least.reads))]

    async def _prepare(self, client: DHTClient) -> None:
        call = self._cell.call
        if call == "put_if" or (CALLS[call].reads and call not in (*BROADCASTS, "queue")):
            value = b"" if call == "put_if" else self._value
            for key in dict.fromkeys(key for caller in range(self._callers) for key in self._keys_of(caller)):
                self._versions[key] = await client.put(key, value, timeout=30)

    async def _client(self, number: int, finished: asyncio.Event, client: DHTClient) -> None:
        async def make_calls(caller: int) -> None:
            for step in range(self._rounds):
                await self._count_errors(self._call(client, caller, step))

        head_start_s = 0.5 if self._is_fed else 0.0  # Waiters are in place before the value comes.
        await asyncio.sleep(self._began - self._sim.now - head_start_s)
        await asyncio.gather(*map(make_calls, range(self._callers) if self._cell.clients == 1 else [number]))
        finished.set()
        await asyncio.sleep(LIMIT_S)

    async def _partner(self, client: DHTClient) -> None:
        """Writes the value that the callers wait for, or runs their jobs."""

        async def run_job(body: bytes) -> None:
            self._jobs_done += 1
            self._ended = self._sim.now

        if self._is_fed:
            await asyncio.sleep(self._began - self._sim.now)
            await self._count_errors(client.put("news", self._value))
        elif self._cell.call == "queue":
            await client.queue("jobs").work(run_job, concurrency=self._callers)
        await asyncio.sleep(LIMIT_S)

    async def _count_errors(self, call: Awaitable[object]) -> None:
        try:
            await asyncio.wait_for(call, self._patience_s + 5)
        except (DHTError, TimeoutError) as error:
            cause = next(iter(error.failed.values())) if isinstance(error, BatchError) else error
            self._errors[f"{type(cause).__name__}: {cause}"[:100]] += 1
        self._ended = self._sim.now

    async def _call(self, client: DHTClient, caller: int, step: int) -> None:
        keys = self._keys_of(caller)
        key = keys[0]
        value = self._value

        def changed(old: bytes | None) -> bytes:
            assert old is not None
            assert len(old) == len(value)
            return b"%4d%4d" % (caller, step) + old[8:]

        async def change_two_keys(tx: Transaction) -> None:
            tx.put(key, changed(await tx.get(key)))
            tx.put(key + "+", b"%d" % step)

        match self._cell.call:
            case "put":
                await client.put(key, value)
            case "put_ttl":
                await client.put(key, value, 3600)
            case "put_if":
                self._versions[key] = await client.put(key, value, if_version=self._versions[key])
            case "get":
                assert await client.get(key) == value
            case "update":
                await client.update(key, changed)
            case "put_many":
                await client.put_many(dict.fromkeys(keys, value))
            case "get_many":
                assert await client.get_many(keys) == dict.fromkeys(keys, value)
            case "scan":
                assert [entry.value async for entry in client.iterate(key[:-1])] == [value] * BATCH_KEYS
            case "transact":
                await client.transact(change_two_keys)
            case "queue":
                await client.queue("jobs").add(value)
            case "wait_for":
                assert await client.wait_for("news", timeout=self._patience_s) == value
            case "watch":
                async with client.watch("news") as events:
                    while (await events.next()).value != value:
                        pass
            case "all_gather":  # The whole list has the cell's size.
                share = value[: len(value) // self._callers]
                await client.all_gather(f"step{step}", share, rank=caller, size=self._callers, timeout=self._patience_s)


def measure(cell: Cell, seed: int = 1, trace: bool = False) -> Measurement:
    """Runs a cell. With `trace`, prints every message."""

    async def main(sim: Simulation) -> Measurement:
        return await _Run(await cluster_at(sim, SITES[cell.site], cell.nodes), cell).run(trace)

    with quiet_logs():
        measured = run_simulation(main, seed=seed, limit_s=LIMIT_S).value
    gc.collect()  # A cell leaves up to gigabytes in reference cycles.
    return measured
