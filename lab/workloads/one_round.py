"""Simulates transactions that mostly commit in one round, and loses their messages (X19 to X24).

It extends the transaction workload (lab/workloads/transactions.py), whose conflicts make most transactions lock their
keys and commit in two phases. Here a transaction picks keys with the same replicas, and gives up after a conflict.
Clients sometimes choose the wrong coordinator, so that proposers compete. Accepts of linked records are often lost or
late, and an operator audits snapshots meanwhile.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial

from agi.core.dht.client import DHTClient
from agi.core.dht.client.cluster.remote_node import Remote
from agi.core.dht.errors import DHTError, VersionConflict
from agi.core.dht.protocol.registers.transaction_terms import NewValue
from agi.core.dht.protocol.wire.messages import Message, RegisterAccept
from agi.core.dht.testing.checks import Finding
from agi.core.dht.testing.faults import Fault, FaultKind
from agi.core.dht.testing.host import Host
from agi.core.dht.testing.scenario import Profile, Scenario, Turn
from agi.core.dht.testing.simulation import Simulation
from agi.core.dht.transactions.steps import Conflict
from lab.report import Report
from lab.workloads.snapshots import PATIENCE_S, Policy, checkpoints_of, merged_values
from lab.workloads.transactions import MONEY, TransactionRun, parsed, shown

Change = Callable[[dict[str, bytes | None]], dict[str, bytes | None]]
FAULTS_S = 2.5
CHURN_S = 5.0
"""How long the faults last. Membership changes need more time."""
RESTART_SHARE = 0.15
"""In this share of the seeds, a node restarts while another is down, and so commits without having seen that member."""
TRIES = 6
"""How many sets of keys a transaction draws to find one with the same replicas."""


class OneRoundRun(TransactionRun):
    about = "commits"

    def __init__(self, sim: Simulation, scenario: Scenario, report: Report) -> None:
        super().__init__(sim, scenario, report)
        rng = sim.stream("one round")
        self.lists = [f"list:{number}" for number in range(rng.choice((3, 6, 12)))]
        self.callers = 2
        self.think_s = 0.03
        self.timeout_s = 0.5
        self.pairs = rng.random() < 0.15
        self.fenced = False
        self.stray_share = rng.choice((0.0, 0.1, 0.5))
        self.loss_share = rng.choice((0.05, 0.2, 0.5))
        self.crash_share = 0.0
        self.programs[self.cluster.client_host("operator")] = self._audit_snapshots
        self.cluster.network.policy = partial(self._disturb, self.cluster.network.policy, rng)

    @classmethod
    def draw(cls, seed: int, profile: Profile, turn: Turn | None) -> Scenario:
        """Prefers small clusters, where more keys have the same replicas, and keeps the run short."""
        scenarios = (Scenario.draw(seed + number * 1_000_000, profile, turn) for number in range(4))
        scenario = min(scenarios, key=lambda scenario: len(scenario.nodes))
        faults_s = FAULTS_S if scenario.churn is None else CHURN_S
        faults = tuple(
            replace(fault, for_s=min(fault.for_s, faults_s - fault.at_s))
            for fault in scenario.plan.faults
            if fault.at_s < faults_s
        )
        rng = random.Random(f"{seed}/restart beside a member that is down")
        if len(scenario.nodes) >= 3 and scenario.churn is None and rng.random() < RESTART_SHARE:
            down, restarted = rng.sample(scenario.nodes, 2)
            faults = (
                Fault(0.3, faults_s - 0.3, FaultKind.CRASH, (down,)),
                Fault(0.5, 0.05, FaultKind.CRASH, (restarted,), rng.randrange(2)),
            )
        plan = replace(scenario.plan, safety_s=faults_s, faults=faults)
        settings = {**scenario.settings, "ring.virtual_nodes": 1}
        return replace(scenario, seed=seed, plan=plan, settings=settings, faults_from_start=False)

    def _disturb(self, policy: Policy, rng: random.Random, src: str, dst: str, message: Message) -> Sequence[float]:
        delays = policy(src, dst, message)
        if self.stop or type(message) is not RegisterAccept or not message.groups or rng.random() > self.loss_share:
            return delays
        self.counts["commits disturbed"] += 1
        late_s = rng.choice((None, 0.02, 0.2, 1.5))
        return [] if late_s is None else [delay + rng.uniform(0.0, late_s) for delay in delays]

    async def trouble(self) -> None:
        """Leaves the clients alone, because they have no part in a commit once they have sent it."""

    async def _work(self, host: Host, client: DHTClient, rng: random.Random) -> None:
        self._stray(client, rng)
        await self._move(host, client, rng)  # This opens the accounts.
        steps = [self._append_once, self._move_once, self._get, self._append, self._move, self._sum, self._update]
        while not self.stop:
            await asyncio.sleep(rng.expovariate(1.0 / self.think_s))
            await rng.choices(steps, (24, 10, 10, 1, 1, 1, 2))[0](host, client, rng)

    def _stray(self, client: DHTClient, rng: random.Random) -> None:
        """Sends some consensus operations to a random node, as gRPC callers do."""
        view = client._core.live().cluster
        shares = view.shares

        def strayed(keys: Sequence[bytes], nodes: Sequence[Remote], *, decided: bool) -> dict[Remote, Sequence[int]]:
            if decided and rng.random() < self.stray_share / self.callers:
                return {rng.choice(nodes): range(len(keys))}
            return shares(keys, nodes, decided=decided)

        view.shares = strayed  # type: ignore[method-assign]  # a client has no hook for it

    def _neighbours(self, client: DHTClient, draws: Sequence[list[str]]) -> list[str]:
        """Returns the first of these sets of keys that has the same replicas, or else the last."""
        shared = (names for names in draws if client._steps.one_round_replica_count([name.encode() for name in names]))
        return next(shared, draws[-1])

    async def _append_once(self, host: Host, client: DHTClient, rng: random.Random) -> None:
        draws = [self._names(rng, 3) for _ in range(2 * TRIES)]
        names = self._neighbours(client, [names for names in draws if len(names) > 1] or draws)
        txn = self._begin(host, "transact")
        for name in names[: rng.choice((1, 2, 3, 3))]:
            self.element += 1
            txn.appends[name] = self.element

        def change(found: dict[str, bytes | None]) -> dict[str, bytes | None]:
            txn.reads = {name: parsed(value) for name, value in found.items()}
            return {name: shown((*txn.reads[name], element)) for name, element in txn.appends.items()}

        await self._record(txn, partial(self._attempt, client, names, change))

    async def _move_once(self, host: Host, client: DHTClient, rng: random.Random) -> None:
        """Moves all money of one account to another, and deletes the first."""
        source, target = self._neighbours(client, [rng.sample(self.accounts, 2) for _ in range(TRIES)])

        def change(found: dict[str, bytes | None]) -> dict[str, bytes | None]:
            total = int(found[source] or 0) + int(found[target] or 0)
            return {source: None, target: b"%d" % total} if total else {}

        await self._record(self._begin(host, "move"), partial(self._attempt, client, [source, target], change))

    async def _attempt(self, client: DHTClient, names: list[str], change: Change) -> None:
        """Runs a transaction's first attempt. Raises VersionConflict instead of trying again."""
        attempt = client._steps.new_attempt(0, client._steps.monotonic() + self.timeout_s)
        try:
            await attempt.load([name.encode() for name in names])
            found = {key.decode(): read for key, read in attempt.seen.items()}
            for name, read in found.items():
                if read.value is not None and name.startswith("list:"):
                    self._check_version(name, read.value, read.version)
            written = change({name: read.value for name, read in found.items()})
            await attempt.finish({name.encode(): NewValue(value) for name, value in written.items()})
        except Conflict:
            raise VersionConflict("the attempt lost a conflict") from None

    async def _audit_snapshots(self, host: Host) -> None:
        client = await self.connected(host)
        if client is None:
            return
        rng = self.sim.stream("snapshots")
        while not self.stop:
            await asyncio.sleep(rng.uniform(0.0, 1.5))
            with contextlib.suppress(DHTError, TimeoutError):
                async with asyncio.timeout(PATIENCE_S):
                    taken = await client.snapshot(max_pause=0.1)
                self.counts["snapshots"] += 1
                for text in self._halves(merged_values(*checkpoints_of(self.cluster, taken))):
                    self.report.findings.append(Finding("snapshot", f"{taken['name']}: {text}"))
        await client.close()

    def _halves(self, values: dict[str, bytes]) -> Iterator[str]:
        """Describes the transactions of which a snapshot has only a part."""
        money = sum(int(values.get(account, 0)) for account in self.accounts)
        if money != (MONEY * len(self.accounts) if "bank" in values else 0):
            yield f"the total is {money}"
        lists = {name: set(parsed(value)) for name, value in values.items() if name.startswith("list:")}
        for txn in self.txns:
            if len({element in lists.get(name, ()) for name, element in txn.appends.items()}) > 1:
                yield f"it has half of {txn}"


run_commits = OneRoundRun.of_seed
