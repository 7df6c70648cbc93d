"""Simulates transactions under a seed's faults, including client crashes and pauses.

Some transactions append to lists, whose history is checked for strict serializability (lab/models/serializability.py).
Others transfer money between accounts, whose total must stay constant; an empty account is deleted. Single-key calls
use the same lists: `get`, `update` and conditional puts. In some runs, transactions also write the same value to a pair
of keys, sometimes with a short TTL, or run under a lock's fence (lab/workloads/fences.py).
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Awaitable, Callable
from typing import TypeVar

from agi.core.dht.client import DHTClient
from agi.core.dht.client.api.transactions import Transaction, read_committed
from agi.core.dht.client.api.transactions.adapter import AdapterTransaction
from agi.core.dht.errors import ClockSkew, DHTError, InvalidRequest, Unavailable, VersionConflict
from agi.core.dht.protocol.formats.record import FLAGS, HELD
from agi.core.dht.protocol.registers.transaction_terms import BULK_WINDOW, UNCOMMITTED
from agi.core.dht.protocol.wire.messages import Op, OpResult
from agi.core.dht.testing.checks import Finding, Outcome
from agi.core.dht.testing.host import Host
from agi.core.dht.testing.process import context_of
from agi.core.dht.testing.scenario import Profile, Scenario
from agi.core.dht.testing.simulation import Simulation
from lab.harness import ProgramsRun
from lab.models.serializability import Txn, check
from lab.report import Report
from lab.workloads.fences import FencedHolders

T = TypeVar("T")

MONEY = 20
TURNS = ("turn:0", "turn:1", "turn:2")
PAIR = ("pair:0", "pair:1")
BRIEF = b"brief "
TIDY_S = 20.0
"""How long nodes may take to resolve the intents of crashed clients."""
PROFILES = {
    Profile.CALM: 1,
    Profile.NETWORK: 2,
    Profile.POWER: 2,
    Profile.CLOCKS: 2,
    Profile.CHAOS: 3,
    Profile.CONSENSUS: 4,
    Profile.CHURN: 4,
}
"""The fault profiles and their relative frequencies."""


class Stop(Exception):
    """Raised by a transaction's function to abort it."""


class TransactionRun(ProgramsRun):
    about = "transactions"
    profiles = PROFILES

    def __init__(self, sim: Simulation, scenario: Scenario, report: Report) -> None:
        super().__init__(sim, scenario, report)
        rng = self.rng = sim.stream("transactions")
        self.lists = [f"list:{number}" for number in range(rng.choice((2, 3, 5)))]
        self.fresh_s = rng.choice((0.0, 0.5, 2.0))
        self.accounts = [f"account:{number}" for number in range(rng.choice((2, 3, 4)))]
        self.timeout_s = rng.choice((0.5, 1.0, 2.0))
        self.think_s = rng.choice((0.005, 0.02))
        self.txns: list[Txn] = []
        self.versions: dict[tuple[str, bytes], int] = {}
        self.element = 0
        self.hosts = [self.cluster.client_host(f"c{number}") for number in range(rng.choice((2, 3)))]
        self.programs = dict.fromkeys(self.hosts, self._program)
        if rng.random() < 0.4:
            self.programs[self.cluster.client_host("watcher")] = self._watch
        self.longest_s = 0.0
        self.crash_share = 0.05
        self.callers = sim.stream("callers").choice((2, 2, 6))
        self.pairs = sim.stream("pairs").random() < 0.4
        self.bulk = sim.stream("bulk")
        self.bulk_share = self.bulk.choice((0, 0, 0, 0.3))
        self.fenced = sim.stream("fences").random() < 0.3
        self.holders = FencedHolders(
            lambda text: report.findings.append(Finding("fence", text)), self.counts, lambda: self.stop
        )

    # --- programs

    async def _program(self, host: Host) -> None:
        client = await self.connected(host)
        if client is None:
            return
        rng = self.sim.stream(f"work/{host.name}/{host.incarnation}")
        self._pause_while_locking(host, client, rng)
        async with asyncio.TaskGroup() as group:
            for _ in range(self.callers):
                group.create_task(self._work(host, client, rng))
            if self.pairs:
                pairs = self.sim.stream(f"pairs/{host.name}/{host.incarnation}")
                group.create_task(self._write_pairs(host, client, pairs))
            if self.fenced:
                fences = self.sim.stream(f"fences/{host.name}/{host.incarnation}")
                group.create_task(self.holders.compete(client, fences))
        await client.close()

    def _pause_while_locking(self, host: Host, client: DHTClient, rng: random.Random) -> None:
        """Sometimes pauses the client while it has locks, so that its next heartbeat arrives
        after its transaction was aborted (X8)."""
        operate = client._steps.operate

        async def faltering(op: Op, seconds: float) -> OpResult:
            if op.tx is not None and op.tx.beat and rng.random() < 0.2:
                self.counts["clients paused in line"] += 1
                host.pause()
                self.sim.loop.call_later(rng.uniform(0.1, 0.7), host.resume, context=context_of(None))
            return await operate(op, seconds)

        client._steps.operate = faltering  # type: ignore[method-assign]  # a client has no hook for it

    async def _work(self, host: Host, client: DHTClient, rng: random.Random) -> None:
        steps: list[Callable[[Host, DHTClient, random.Random], Awaitable[None]]] = [
            self._append, self._append, self._append, self._move, self._move,
            self._sum, self._get, self._update, self._swap,
        ]  # fmt: skip
        while not self.stop:
            await asyncio.sleep(rng.expovariate(1.0 / self.think_s))
            await rng.choice(steps)(host, client, rng)

    async def _watch(self, host: Host) -> None:
        """Maintains a live copy of the lists, which must contain every write acknowledged before it catches up."""
        client = await self.connected(host)
        if client is None:
            return
        while not self.stop:
            with contextlib.suppress(DHTError):
                await self._compare(client)
            await asyncio.sleep(0.1)
        await client.close()

    async def _compare(self, client: DHTClient) -> None:
        async with client.copy("list:") as copy:
            while not self.stop:
                await asyncio.sleep(0.1)
                began = self.sim.now
                try:
                    await copy.catch_up(2.0)
                except DHTError:
                    continue
                self.counts["caught up"] += 1
                for txn in self.txns:
                    if txn.outcome is Outcome.OK and txn.returned < began:
                        for name, element in txn.appends.items():
                            if element not in parsed(copy.get(name)):
                                text = f"a copy that has caught up at {began:.4f} has {copy.get(name)!r}, not {txn}"
                                self.report.findings.append(Finding("watch missed", text))
                                return

    def _names(self, rng: random.Random, most: int) -> list[str]:
        names = rng.sample(self.lists, rng.randint(1, min(most, len(self.lists))))
        era = f".{int(self.sim.now / self.fresh_s)}" if self.fresh_s else ""
        return [name + era for name in names]

    def _begin(self, host: Host, what: str) -> Txn:
        txn = Txn(len(self.txns), host.name, what, self.sim.now)
        self.txns.append(txn)
        return txn

    async def _record(self, txn: Txn, call: Callable[[], Awaitable[T]]) -> T | None:
        """Makes a call and records its outcome."""
        try:
            result = await call()
        except (Unavailable, InvalidRequest, ClockSkew, VersionConflict) as error:
            txn.outcome = Outcome.FAILED
            self.counts[f"{txn.what} {type(error).__name__}"] += 1
        except DHTError as error:
            txn.outcome = Outcome.UNKNOWN
            self.counts[f"{txn.what} {type(error).__name__}"] += 1
            return None  # It may still take effect, so it gets no return time.
        else:
            txn.outcome = Outcome.OK
            self.counts[txn.what] += 1
            txn.returned = self.sim.now
            if len(txn.appends) > 1 and self.rng.random() < self.crash_share:  # Leave the intents unresolved.
                self.counts["clients dead after a commit"] += 1
                self.sim.hosts[txn.client].kill(power_loss=False)
            self.longest_s = max(self.longest_s, txn.returned - txn.invoked)
            return result
        txn.returned = self.sim.now
        return None

    async def _append(self, host: Host, client: DHTClient, rng: random.Random) -> None:
        """Reads some lists, and appends to some of them, or to none."""
        names = self._names(rng, 4)
        written = [name for name in names if rng.random() < 0.6]
        blind = [name for name in self._names(rng, 1) if name not in names and rng.random() < 0.3]
        txn = self._begin(host, "transact")
        for name in written + blind:
            self.element += 1
            txn.appends[name] = self.element
        is_bulk = self.bulk.random() < self.bulk_share
        locked = self.bulk.sample(names, self.bulk.randint(0, len(names)))
        padding = self.bulk.choice((0, 0, BULK_WINDOW))
        self.counts["bulk"] += is_bulk

        async def change(tx: Transaction) -> None:
            txn.reads = {}
            if is_bulk:  # As at the Redis port. The padding spreads the lists over two windows of requests.
                await AdapterTransaction(tx).begin_bulk(locked)
            for name in names + blind:
                found = await read_committed(tx, name)
                txn.reads[name] = (
                    () if found.value is None else parsed(self._check_version(name, found.value, found.version))
                )
            for name, element in txn.appends.items():
                tx.put(name, shown((*txn.reads[name], element)))
                for number in range(padding if is_bulk else 0):
                    tx.put(f"padding:{number}", b"")

        await self._record(txn, lambda: client.transact(change, timeout=self.timeout_s))

    async def _get(self, host: Host, client: DHTClient, rng: random.Random) -> None:
        name = self._names(rng, 1)[0]
        txn = self._begin(host, "get")

        async def call() -> None:
            txn.reads = {name: parsed(await self._value(client, name, self.timeout_s))}

        await self._record(txn, call)

    async def _value(self, client: DHTClient, name: str, timeout_s: float) -> bytes | None:
        entry = await client.get_entry(name, timeout=timeout_s)
        return None if entry is None else self._check_version(name, entry.value, entry.version)

    def _check_version(self, name: str, value: bytes, version: int) -> bytes:
        """Checks a list's version. Each value was written once, so it must have only one version (X9)."""
        if version == UNCOMMITTED:
            return value
        known = self.versions.setdefault((name, value), version)
        if version != known:
            text = f"{name} has had {value!r} at the versions {known} and {version}"
            self.report.findings.append(Finding("version", text))
        return value

    async def _update(self, host: Host, client: DHTClient, rng: random.Random) -> None:
        name = self._names(rng, 1)[0]
        txn = self._begin(host, "update")
        self.element += 1
        element = txn.appends[name] = self.element

        def change(value: bytes | None) -> bytes:
            txn.reads = {name: parsed(value)}
            return shown((*txn.reads[name], element))

        await self._record(txn, lambda: client.update(name, change, timeout=self.timeout_s))

    async def _swap(self, host: Host, client: DHTClient, rng: random.Random) -> None:
        """Appends to a list, conditional on a version that was read a while ago."""
        name = self._names(rng, 1)[0]
        txn = self._begin(host, "swap")

        async def call() -> None:
            value = await self._value(client, name, self.timeout_s)
            txn.reads = {name: parsed(value)}
            if value is None:
                return
            version = self.versions[name, value]
            await asyncio.sleep(rng.uniform(0.0, 0.1))
            self.element += 1
            txn.appends[name] = self.element
            after = shown((*txn.reads[name], self.element))
            try:
                await client.put(name, after, if_version=version, timeout=self.timeout_s)
            except VersionConflict:
                await self._value(client, name, self.timeout_s)
                raise

        await self._record(txn, call)

    async def _move(self, host: Host, client: DHTClient, rng: random.Random) -> None:
        source, target = rng.sample(self.accounts, 2)
        amount = rng.randint(1, MONEY)

        async def change(tx: Transaction) -> None:
            if await tx.get("bank") is None:
                for name in self.accounts:
                    tx.put(name, b"%d" % MONEY)
                tx.put("bank", b"open")
                return
            has = int(await tx.get(source) or 0)
            other = int(await tx.get(target) or 0)
            if has < 0 or other < 0:
                raise Stop
            moved = min(has, amount)
            for name, left in ((source, has - moved), (target, other + moved)):
                if left:
                    tx.put(name, b"%d" % left)
                else:
                    tx.delete(name)

        await self._record(self._begin(host, "move"), lambda: client.transact(change, timeout=self.timeout_s))

    async def _sum(self, host: Host, client: DHTClient, rng: random.Random) -> None:
        txn = self._begin(host, "sum")
        found = await self._record(txn, lambda: client.transact(self._look, timeout=self.timeout_s))
        if found is not None:
            self._judge_sum(found, str(txn))

    async def _look(self, tx: Transaction) -> dict[str, bytes | None]:
        return await tx.get_many(["bank", *self.accounts])

    def _judge_sum(self, found: dict[str, bytes | None], who: str) -> None:
        bank = found.pop("bank")
        money = sum(int(value or 0) for value in found.values())
        if money != (MONEY * len(self.accounts) if bank else 0):
            self.report.findings.append(Finding("sum", f"{money} in {found}: {who}"))

    async def _write_pairs(self, host: Host, client: DHTClient, rng: random.Random) -> None:
        while not self.stop:
            await asyncio.sleep(rng.uniform(0.0, 0.08))
            await self._write_pair(host, client, rng.choice((None, 0.02)))

    async def _write_pair(self, host: Host, client: DHTClient, ttl_s: float | None) -> None:
        """Writes the same value to both keys. Only values with a TTL may expire, and never under an intent (X9)."""
        self.element += 1
        value = (BRIEF if ttl_s else b"") + b"%d" % self.element

        async def change(tx: Transaction) -> set[bytes | None]:
            found = await tx.get_many(PAIR)
            for name in PAIR:
                tx.put(name, value, ttl_s)
            return set(found.values())

        txn = self._begin(host, "pair")
        found = await self._record(txn, lambda: client.transact(change, timeout=self.timeout_s))
        if found is not None and len(found) > 1 and not any(each and each.startswith(BRIEF) for each in found):
            self.report.findings.append(Finding("half", f"{txn} found {found}"))

    async def trouble(self) -> None:
        """Kills and pauses clients, including in the middle of a transaction."""
        rng = self.sim.stream("clients' faults")
        while True:
            await asyncio.sleep(rng.expovariate(1.5))
            for host in self.hosts:
                if not host.alive:
                    self.boot(host)
            host = rng.choice(self.hosts)
            if rng.random() < 0.6:
                host.kill(power_loss=False)
                self.counts["clients killed"] += 1
                await asyncio.sleep(rng.uniform(0.0, 0.3))
                if not host.alive:
                    self.boot(host)
            else:
                host.pause()
                self.counts["clients paused"] += 1
                await asyncio.sleep(rng.choice((0.05, 0.2, 1.0)))
                host.resume()

    async def last(self) -> None:
        """Reads everything, writes all lists in one transaction, and checks for leftover transaction state."""
        await asyncio.sleep(self.timeout_s + 1.0)
        if self.scenario.churn is not None:
            self.cluster.operators.repair_all_the_time()
        findings = self.report.findings
        client = await self.connected(self.judge)
        assert client is not None  # This client is never told to stop.
        final: dict[str, tuple[int, ...]] = {}
        names = sorted({name for txn in self.txns for name in (*txn.reads, *txn.appends)})
        for name in names:
            for _ in range(5):
                try:
                    final[name] = parsed(await self._value(client, name, 2.0))
                except DHTError as error:
                    last: DHTError = error
                else:
                    break
            else:
                findings.append(Finding("healed", f"{name} cannot be read: {last}"))
                return
        try:
            found = await client.transact(self._look, timeout=5.0)
            self._judge_sum(found, "the judge")

            async def last_write(tx: Transaction) -> None:
                for name in names[:8]:
                    tx.put(name, shown((*parsed(await tx.get(name)), 0)))

            await client.transact(last_write, timeout=5.0)
            for name in names[:8]:
                if parsed(await client.get(name, timeout=2.0)) != (*final[name], 0):
                    findings.append(Finding("healed", f"the last transaction did not write {name}"))
            await asyncio.gather(*(self._take_turns(client) for _ in range(4)))
            turns = await client.transact(lambda tx: tx.get_many(TURNS), timeout=5.0)
            if {*turns.values()} != {b"8"}:
                findings.append(Finding("lost", f"4 clients updated the keys twice each, but the result is {turns}"))
        except DHTError as error:
            findings.append(Finding("healed", f"no transaction is possible: {type(error).__name__} {error}"))
        await client.close()
        findings += check(self.txns, final)
        deadline = self.sim.now + TIDY_S
        keys = [*names, *self.accounts, "bank"]
        while left := self._held(keys):
            if self.sim.now > deadline:
                findings.append(Finding("left", f"after {TIDY_S:g} s transaction state remains on {left[:6]}"))
                return
            await asyncio.sleep(0.1)

    @staticmethod
    async def _take_turns(client: DHTClient) -> None:
        """Updates the same keys as other concurrent clients, none of which may starve."""

        async def change(tx: Transaction) -> None:
            for name in TURNS:
                tx.put(name, b"%d" % (int(await tx.get(name) or 0) + 1))

        for _ in range(2):
            await client.transact(change, timeout=5.0)

    def _held(self, keys: list[str]) -> list[tuple[str, str]]:
        found = []
        for name, node in self.cluster.running.items():
            assert node.ring is not None
            for key in keys:
                record = self.cluster.disks[name].durable(key.encode())
                if record is not None and record[FLAGS] & HELD and name in node.ring.replicas(key.encode()):
                    found.append((key, name))
        return found

    def count(self) -> None:
        self.counts["acknowledged"] = sum(txn.outcome is Outcome.OK for txn in self.txns)
        coordinators = [node.coordinator for node in self.cluster.running.values() if node.coordinator is not None]
        self.counts["ended by nodes"] = sum(coordinator.proposer.intents.ended for coordinator in coordinators)
        self.counts["one round"] = sum(coordinator.commits.committed for coordinator in coordinators)
        self.counts["doubts"] = sum(coordinator.proposer.links.doubts for coordinator in coordinators)
        self.counts["longest, ms"] = int(self.longest_s * 1000)


def parsed(value: bytes | None) -> tuple[int, ...]:
    return tuple(map(int, value.split(b","))) if value else ()


def shown(elements: tuple[int, ...]) -> bytes:
    return b",".join(b"%d" % element for element in elements)


run_transactions = TransactionRun.of_seed
