"""Keys under consensus in the simulation: the records of sets and locks, and the check for two holders of one lock."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, cast

import pytest

from agi.core.dht.client.api.locks import Lock
from agi.core.dht.errors import DHTError, OutcomeUnknown, Unavailable, VersionConflict
from agi.core.dht.testing import Profile, Scenario, SimCluster, Simulation, quiet_logs, run_simulation
from agi.core.dht.testing.history import Completion, Function, OperationHistory
from agi.core.dht.types import Consistency
from lab.seed import run_seed
from lab.workloads.conditional import MEMBERS_MAX, ConditionalWork
from lab.workloads.locks import Exclusion
from lab.workloads.plain_keys import fresh_values


class _Held:
    """The attributes of a lock that `Exclusion` reads."""

    def __init__(self, name: str, token: int) -> None:
        self.name = name
        self.token = token
        self.held = True


def test_two_simultaneous_lock_holders_are_detected() -> None:
    found: list[str] = []
    exclusion = Exclusion(found.append)
    first = _Held("a", 1)
    other = _Held("b", 2)
    second = _Held("a", 3)
    exclusion.enter(cast(Lock, first))
    exclusion.enter(cast(Lock, other))
    first.held = False
    exclusion.enter(cast(Lock, second))
    assert found == []
    assert exclusion.entered == 3
    first.held = True  # Its lease was over, and must not begin again.
    exclusion.check("b")
    assert found == []
    exclusion.check("a")
    assert found == ["a is held simultaneously with tokens 1, 3"]


class _Sets:
    """A client whose `update` conflicts once for each value, and may then fail."""

    def __init__(self, values: list[bytes | None], error: DHTError | None) -> None:
        self.values = values
        self.error = error

    async def update(self, key: str, change: Callable[[bytes | None], bytes | None], timeout: float) -> bytes | None:
        after = None
        for value in self.values:
            after = change(value)
        if self.error is not None:
            raise self.error
        return after


@pytest.mark.parametrize(
    ("error", "outcome"),
    [
        (None, Completion.OK),
        (Unavailable("x"), Completion.FAIL),
        (OutcomeUnknown("x"), Completion.INFO),
        (VersionConflict("x"), Completion.FAIL),
    ],
)
def test_each_update_attempt_is_a_compare_and_set(error: DHTError | None, outcome: Completion) -> None:
    ticks = iter(range(1000))
    history = OperationHistory(lambda: next(ticks))
    work = ConditionalWork("c", history, [], [], random.Random(1), fresh_values(), 0.0, lambda: 0.0, ["s"])
    client = cast(Any, _Sets([None, b"x,y"], error))
    asyncio.run(work._update(client, "s", 1.0))
    swaps = history.operations
    assert {op.f for op in swaps} == {Function.CAS}
    assert [op.outcome for op in swaps] == [Completion.FAIL, outcome]
    assert swaps[0].value == [None, "v1"]
    assert isinstance(swaps[1].value, list)
    assert swaps[1].value[0] == "x,y"


@pytest.mark.parametrize(("level", "outcome"), [("QUORUM", Completion.FAIL), ("LINEARIZABLE", Completion.OK)])
def test_a_version_conflict_implies_another_value_unless_that_was_written_twice(
    level: str, outcome: Completion
) -> None:
    class Client:
        """A client on which no key has the version that it returned."""

        value = b""

        async def put(self, key: str, value: bytes, if_version: int = 0, **_: object) -> int:
            if if_version:
                raise VersionConflict("x")
            self.value = value
            return 1

        async def get_entry(self, key: str, timeout: float) -> SimpleNamespace:
            return SimpleNamespace(value=self.value, version=1)

    ticks = iter(range(1000))
    history = OperationHistory(lambda: next(ticks))
    work = ConditionalWork("c", history, ["r"], [], random.Random(1), fresh_values(), 0.0, lambda: 0.0)
    client = cast(Any, Client())
    asyncio.run(work._write(client, "r", Consistency[level], 1.0))
    asyncio.run(work._versioned(client, "r", 1.0))
    writes = [op.outcome for op in history.operations if op.f == Function.WRITE]
    assert writes == ([Completion.OK, Completion.INFO] if level == "QUORUM" else [Completion.OK])
    swap = history.operations[-1]
    assert (swap.f, swap.outcome) == (Function.CAS, outcome)
    assert swap.result in (None, False)


def test_a_set_changes_by_one_member_and_stays_small() -> None:
    work = ConditionalWork(
        "c", OperationHistory(lambda: 0), [], [], random.Random(1), fresh_values(), 0.0, lambda: 0.0, ["s"]
    )
    value: bytes | None = None
    sizes: Counter[int] = Counter()
    for _ in range(300):
        before = set() if value is None else set(value.split(b","))
        value = work._other(value)
        after = set() if value is None else set(value.split(b","))
        assert len(before ^ after) == 1
        assert value is None or value == b",".join(sorted(after))
        sizes[len(after)] += 1
    assert set(sizes) == set(range(MEMBERS_MAX + 1))


def test_consensus_seeds_include_sets_locks_and_paused_holders() -> None:
    drawn = [Scenario.draw(seed, Profile.CONSENSUS) for seed in range(1, 41)]
    assert {scenario.workload.sets for scenario in drawn} == {0, 1}
    with_locks = [scenario for scenario in drawn if scenario.workload.locking is not None]
    assert 10 < len(with_locks) < 30
    for scenario in with_locks:
        assert scenario.workload.locking is not None
        hosts = set(scenario.workload.locking.hosts)
        assert hosts & {name for fault in scenario.plan.faults for name in fault.hosts}
        assert not hosts & set(scenario.plan.hosts)


@pytest.mark.long
@pytest.mark.heavy
def test_locks_are_acquired_lost_and_eventually_reacquired() -> None:
    counts: Counter[str] = Counter()
    seeds = [seed for seed in range(1, 30) if Scenario.draw(seed, Profile.CONSENSUS).workload.locking][:5]
    for seed in seeds:
        report = run_seed(seed, profile=Profile.CONSENSUS)
        assert not report.findings, f"{report}\n{report.plan}"
        counts.update(report.counts)
    assert counts["locks taken"] > 20, counts
    assert counts["locks lost"], counts
    assert counts["late fenced writes"] > 5, counts


def test_an_abandoned_lock_is_free_a_lease_later_but_not_without_a_cluster() -> None:
    async def body(sim: Simulation) -> None:
        scenario = next(
            each
            for each in (Scenario.draw(seed, Profile.CONSENSUS) for seed in range(1, 99))
            if each.workload.locking is not None and not each.joiners
        )
        cluster = SimCluster(sim, scenario)
        assert await cluster.wait_converged() is None
        host = cluster.client_host("app")
        found = list[str]()

        async def app() -> None:
            async with cluster.client(host, sim.stream("app")) as client:
                await client.connect([f"{name}:7000" for name in scenario.nodes])
                exclusion = Exclusion(found.append)
                lock = await client.try_lock("a", ttl=0.5)
                assert lock is not None
                assert await client.try_lock("a", ttl=0.5) is None
                exclusion.enter(lock)
                assert lock._renewals is not None
                lock._renewals.cancel()  # The lease is not renewed any more, as if the holder had been stopped.
                async with client.lock("a", ttl=0.5, timeout=5.0) as next_lock:
                    exclusion.enter(next_lock)
                    assert next_lock.token > lock.token

        host.boot(app)
        await host.wait_end()
        assert found == []

    with quiet_logs():
        run_simulation(body, seed=1)
