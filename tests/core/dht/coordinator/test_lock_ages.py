"""The age of a lock's version (L2): what it outlives, and what must never count towards it."""

from __future__ import annotations

import pytest
from cluster import Cluster
from coordinator.locks_support import NodeClock, age, aging, die
from msgspec.structs import replace

from agi.core.dht.coordinator import chosen_cache
from agi.core.dht.coordinator.lock_ages import OBSERVATIONS_MAX, LockAges
from agi.core.dht.protocol.registers.consensus import State, ballot, register_of, state_of
from agi.core.dht.protocol.registers.locks import LockRecord, pack_lock
from agi.core.dht.protocol.wire.messages import LockWait

HELD = State(7, pack_lock(LockRecord("holder", 1000)))


async def crashed_holder(cluster: Cluster, name: str = "l") -> int:
    lock = await (await cluster.client()).try_lock(name, ttl=600)
    assert lock is not None
    die(lock)
    return lock.token


async def cron_job_runs(cluster: Cluster) -> bool:
    """Restarts the only node, as local mode does for each script, and tries the lock once."""
    await cluster.down(0)
    await cluster.up(0)
    return await (await cluster.client()).try_lock("l") is not None


async def test_lock_of_a_dead_holder_expires_across_restarts() -> None:
    async with aging(1) as cluster:
        await crashed_holder(cluster)
        age(cluster, 590)
        assert not await cron_job_runs(cluster)
        age(cluster, 11)
        assert await cron_job_runs(cluster)


async def test_a_wall_clock_that_jumps_between_restarts_frees_no_lock() -> None:
    async with aging(1) as cluster:
        await crashed_holder(cluster)
        cluster.pass_time(3 * 86_400_000)
        assert not await cron_job_runs(cluster)


@pytest.mark.parametrize(("origin", "step_s"), [("another boot", 10_000), (None, -10_000)])
async def test_lock_age_restarts_at_the_first_attempt_after_a_reboot(origin: str | None, step_s: int) -> None:
    async with aging(1) as cluster:
        age(cluster, 20_000)
        await crashed_holder(cluster)
        age(cluster, step_s)
        if origin is not None:
            cluster.clocks[0].origin = lambda: origin
        assert not await cron_job_runs(cluster)
        age(cluster, 590)
        assert not await cron_job_runs(cluster)
        age(cluster, 11)
        assert await cron_job_runs(cluster)


async def test_other_locks_do_not_displace_a_locks_age(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chosen_cache, "KEYS_MAX", 2)
    async with aging() as cluster:
        for name in "labcdefghijk":
            await crashed_holder(cluster, name)
        assert not any(node.ready_coordinator().proposer.chosen.get(b"lock:l") for node in cluster.living())
        age(cluster, 601)
        assert await (await cluster.client()).try_lock("l") is not None


async def test_only_the_current_version_has_an_age() -> None:
    async with aging(1) as cluster:
        version = await crashed_holder(cluster)
        wire = await cluster.wire(0)
        age(cluster, 100)
        ages = [(await wire.ask(LockWait(0, 0, b"lock:l", version + step, "w"))).known_ms for step in (-1, 1, 0)]
        assert ages[:2] == [0, 0]
        assert 99_900 < ages[2] < 101_000
        assert cluster.node(0).ready_coordinator().proposer.lock_queues.places == 0  # A query does not join the queue.
        assert (await wire.ask(LockWait(0, 0, b"k", 7, "w"))).known_ms == 0
        assert cluster.held("k") == [None]


async def test_register_keeps_a_bounded_number_of_age_observations_per_version() -> None:
    clock = NodeClock()
    nodes = [LockAges(clock, name) for name in range(OBSERVATIONS_MAX + 1)]
    state = HELD
    for node in nodes:
        state = state_of(register_of(b"lock:l", ballot(1, 1), node.with_observation(node.with_observation(state))))
        clock.slept_s += 10
    ages = [node.age_ms(state) for node in nodes]
    assert ages[0] is None
    assert [round(each / 1000) for each in ages[1:]] == [40, 30, 20, 10]
    assert nodes[1].age_ms(replace(state, version=8)) is None
    assert not nodes[1].with_observation(State(8, pack_lock(LockRecord("", 0, 7)))).lock_observations
