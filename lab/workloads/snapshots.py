"""Simulates snapshots under a seed's faults, and audits each one (B1 to B6).

While an operator takes snapshots, clients transfer money in transactions and extend chains of plain puts, in which each
link is written after the previous one was acknowledged. A merged snapshot must have the right total, and of each chain
a prefix that ends during the call. The operator crashes and stalls, and some of its messages are late. Reads
go on during the pause, so the clients also check that a counter never goes back.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import random
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import msgspec

from agi.core.dht.backup.merge import SnapshotMerge
from agi.core.dht.client import DHTClient, Transaction
from agi.core.dht.errors import DHTError
from agi.core.dht.protocol.formats.record import FLAGS, HELD
from agi.core.dht.protocol.registers.consensus import state_of
from agi.core.dht.protocol.wire.messages import Message, Query
from agi.core.dht.protocol.wire.snapshots import SNAPSHOT, SnapshotInfo
from agi.core.dht.ring import token_bytes
from agi.core.dht.ring.topology import Topology, unpack
from agi.core.dht.testing.checks import Finding
from agi.core.dht.testing.cluster import SimCluster
from agi.core.dht.testing.host import Host
from agi.core.dht.testing.scenario import Scenario
from agi.core.dht.testing.simulation import Simulation
from lab.harness import ProgramsRun
from lab.report import Report
from lab.workloads.transactions import PROFILES

ACCOUNTS = [f"account:{number}" for number in range(5)]
MONEY = 20
TIMEOUT_S = 1.0
PATIENCE_S = 3.0
LATE_SHARE = 0.1
Policy = Callable[[str, str, Message], Sequence[float]]


class RecordsInMemory:
    """A simulated checkpoint, as a `CheckpointSource`."""

    def __init__(self, records: Mapping[bytes, bytes], hash_algorithm: str) -> None:
        self._records = records
        self._token_of = token_bytes(hash_algorithm)

    def entries(self) -> Iterator[tuple[bytes, bytes]]:
        return iter(sorted((self._token_of(key) + key, record) for key, record in self._records.items()))

    def decode(self, key: bytes, stored: bytes) -> bytes:
        return stored

    def get(self, key: bytes) -> bytes | None:
        return self._records.get(key)

    def unverified_header(self, key: bytes) -> bytes:
        return self._records.get(key, b"")


def merged_values(topology: Topology, checkpoints: Mapping[str, Mapping[bytes, bytes]]) -> dict[str, bytes]:
    """Returns the live keys of a snapshot, given each node's records."""
    sources = {node: RecordsInMemory(records, topology.hash_algorithm) for node, records in checkpoints.items()}
    values = {key: state_of(record).value for key, record in SnapshotMerge(topology, sources).records()}
    return {key.decode("latin-1"): value for key, value in values.items() if value is not None}


def checkpoints_of(cluster: SimCluster, taken: Mapping[str, Any]) -> tuple[Topology, dict[str, Mapping[bytes, bytes]]]:
    """Returns the topology and each node's records of a snapshot, given the result of the call that took it."""
    name = taken["name"]
    nodes = taken["nodes"]
    disks = {d.name: d for d in (*cluster.wiped, *cluster.disks.values()) if name in d.labels}
    topology = unpack(msgspec.json.decode(disks[nodes[0]].labels[name], type=SnapshotInfo).topology)
    return topology, {node: disks[node].checkpoints[name] for node in nodes}


@dataclass(slots=True)
class ChainLink:
    """A write of a chain, which puts the key or, once it is old, deletes it."""

    key: str
    present: bool
    invoked: float
    returned: float = math.inf


class SnapshotRun(ProgramsRun):
    about = "snapshots"
    profiles = PROFILES

    def __init__(self, sim: Simulation, scenario: Scenario, report: Report) -> None:
        super().__init__(sim, scenario, report)
        self.operator = self.cluster.client_host("operator")
        self.chains: dict[str, list[ChainLink]] = {"c0": [], "c1": []}
        self.highest = 0
        """The highest value of the counter that any client has seen."""
        self.programs = {self.cluster.client_host(name): self._write for name in self.chains}
        self.programs[self.operator] = self._operate
        self.cluster.network.policy = partial(self._delay, self.cluster.network.policy, sim.stream("late orders"))

    @staticmethod
    def _delay(policy: Policy, rng: random.Random, src: str, dst: str, message: Message) -> Sequence[float]:
        late = type(message) is Query and message.what == SNAPSHOT and rng.random() < LATE_SHARE
        extra_s = rng.uniform(0.0, 0.25) if late else 0.0
        return [delay + extra_s for delay in policy(src, dst, message)]

    # --- programs

    async def _write(self, host: Host) -> None:
        client = await self.connected(host)
        if client is None:
            return
        rng = self.sim.stream(f"work/{host.name}")
        async with asyncio.TaskGroup() as group:
            group.create_task(self._extend(client, host.name, rng))
            group.create_task(self._transfer(client, rng))
            for increments in (True, False):
                group.create_task(self._count(client, rng, increments=increments))
        await client.close()

    async def _extend(self, client: DHTClient, name: str, rng: random.Random) -> None:
        chain = self.chains[name]
        deletable = list[str]()
        while not self.stop:
            deletes = len(deletable) > 5 and rng.random() < 0.3
            link = ChainLink(deletable.pop(0) if deletes else f"{name}:{len(chain)}", not deletes, self.sim.now)
            chain.append(link)
            failures = 0
            while not self.stop and link.returned == math.inf:
                write = client.delete if deletes else partial(client.put, value=b"link")
                try:
                    await write(link.key, consistency="QUORUM", timeout=TIMEOUT_S)
                    link.returned = self.sim.now
                except DHTError:
                    failures += 1
                    await asyncio.sleep(0.05)
            if not deletes and not failures:  # A failed put might still arrive after the delete.
                deletable.append(link.key)
            await asyncio.sleep(rng.uniform(0.0, 0.02))

    async def _count(self, client: DHTClient, rng: random.Random, *, increments: bool) -> None:
        while not self.stop:
            before = self.highest
            with contextlib.suppress(DHTError):
                if increments:
                    count = await client.incr("count", timeout=TIMEOUT_S)
                else:
                    count = int(await client.get("count", consistency="QUORUM", timeout=TIMEOUT_S) or 0)
                if count < before:
                    self.report.findings.append(Finding("stale read", f"the counter was {before}, and then {count}"))
                self.highest = max(self.highest, count)
            await asyncio.sleep(rng.uniform(0.0, 0.2 if increments else 0.05))

    async def _transfer(self, client: DHTClient, rng: random.Random) -> None:
        async def move(tx: Transaction) -> None:
            if await tx.get("bank") is None:
                tx.put("bank", b"open")
                for account in ACCOUNTS:
                    tx.put(account, b"%d" % MONEY)
                return
            source, target = rng.sample(ACCOUNTS, 2)
            has = int(await tx.get(source) or 0)
            other = int(await tx.get(target) or 0)
            moved = min(has, rng.randint(1, MONEY))
            tx.put(target, b"%d" % (other + moved))
            if has > moved:
                tx.put(source, b"%d" % (has - moved))
            else:
                tx.delete(source)

        while not self.stop:
            with contextlib.suppress(DHTError):
                await client.transact(move, timeout=TIMEOUT_S)
            await asyncio.sleep(rng.uniform(0.0, 0.02))

    async def _operate(self, host: Host) -> None:
        client = await self.connected(host)
        if client is None:
            return
        rng = self.sim.stream(f"operator/{host.incarnation}")
        while not self.stop:
            try:
                async with asyncio.timeout(PATIENCE_S):
                    await self._snapshot(client, rng.choice((0.03, 0.3)))
            except (DHTError, TimeoutError):
                self.counts["snapshots refused"] += 1
            await asyncio.sleep(rng.uniform(0.0, 0.2))
        await client.close()

    async def trouble(self) -> None:
        """Kills and pauses the operator, also while the nodes wait for its next step."""
        rng = self.sim.stream("operator's faults")
        while True:
            await asyncio.sleep(rng.expovariate(1.0))
            if rng.random() < 0.03:
                self.operator.kill(power_loss=False)
                self.boot(self.operator)
            else:
                self.operator.pause()
                await asyncio.sleep(rng.choice((0.05, 0.4)))
                self.operator.resume()

    # --- the audit

    async def _snapshot(self, client: DHTClient, max_pause: float) -> None:
        began = self.sim.now
        taken = await client.snapshot(max_pause=max_pause)
        name = taken["name"]
        nodes = taken["nodes"]
        topology, checkpoints = checkpoints_of(self.cluster, taken)
        self.counts["snapshots"] += 1
        self.counts["snapshots without a member"] += bool(taken["absent"])
        self.counts["snapshots with open transactions"] += any(
            record[FLAGS] & HELD for records in checkpoints.values() for record in records.values()
        )
        for text in self._audit(merged_values(topology, checkpoints), began):
            self.report.findings.append(Finding("snapshot", f"{name} of {began:.4f} on {nodes}: {text}"))

    def _audit(self, values: dict[str, bytes], began: float) -> Iterator[str]:
        money = sum(int(values.get(account, 0)) for account in ACCOUNTS)
        if money != (MONEY * len(ACCOUNTS) if "bank" in values else 0):
            yield f"the total is {money}"
        # The instant is after the call began and after every write in the snapshot was invoked, and before every
        # missing write was acknowledged.
        after = ChainLink("the call", True, began)
        before = ChainLink("the call", True, began, self.sim.now)
        for chain in self.chains.values():
            deleted = {link.key for link in chain if not link.present}
            puts = {link.key: link for link in chain if link.present}
            newest = max((link.invoked for key, link in puts.items() if key in values), default=-math.inf)
            for link in chain:
                if link.present and link.key not in values and link.key in deleted:
                    continue  # It was either not written yet, or already deleted.
                if not link.present and link.key not in values and puts[link.key].invoked > newest:
                    continue
                if (link.key in values) == link.present:
                    after = max(after, link, key=lambda each: each.invoked)
                else:
                    before = min(before, link, key=lambda each: each.returned)
        if before.returned < after.invoked:
            yield f"it has {after} but lacks {before}"

    async def last(self) -> None:
        """Checks that a cluster at rest can take a snapshot, once abandoned ones have expired."""
        client = await self.connected(self.judge)
        assert client is not None  # This client is never told to stop.
        for _ in range(10):
            try:
                await self._snapshot(client, 1.0)
                break
            except DHTError as error:
                failure = error
                await asyncio.sleep(3.0)
        else:
            self.report.findings.append(Finding("healed", f"no snapshot is possible: {failure}"))
        await client.close()


run_snapshots = SnapshotRun.of_seed
