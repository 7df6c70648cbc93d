"""A node's time after machines were suspended or clocks were set."""

from __future__ import annotations

import asyncio

import pytest
from cluster import Cluster

from agi.core.dht.protocol.formats.record import expires_ms_of
from agi.core.dht.protocol.hlc import clock_bounds, physical_ms
from agi.core.dht.protocol.registers.consensus import ADD
from agi.core.dht.protocol.wire.messages import Op, Put, Update
from agi.core.dht.runtime.clock import SET_S, BoundedClock
from agi.core.dht.testing.clock import SimClock
from agi.core.dht.testing.trace import Trace
from agi.core.dht.types import Consistency

HOUR_MS = 3_600_000


class Told:
    """A system clock, and the node's clock after two peers have reported theirs."""

    def __init__(self) -> None:
        self.trace = Trace()
        self.own = SimClock(self.trace)
        self.held = BoundedClock(self.own)
        self.right = SimClock(self.trace)
        self.hear()

    def hear(self) -> None:
        others = [self.held.lead_ms(self.right.wall_ms())] * 2
        self.held.hold(*clock_bounds(others, 500), float("-inf"))
        self.held.wall_ms()


def test_the_time_is_right_immediately_after_suspend() -> None:
    told = Told()
    told.own.sleep(3600)
    told.right.jump(HOUR_MS)
    assert abs(told.held.wall_ms() - told.right.wall_ms()) <= 1
    assert told.held.uncertainty_ms() == 0


def test_a_lone_clock_jump_is_clamped_and_only_briefly_uncertain() -> None:
    told = Told()
    told.own.jump(HOUR_MS)
    assert abs(told.held.wall_ms() - told.right.wall_ms()) <= 251
    assert abs(told.held.uncertainty_ms() - HOUR_MS) <= 251
    told.trace.now += SET_S + 1
    told.hear()
    assert abs(told.held.wall_ms() - told.right.wall_ms()) <= 251
    assert told.held.uncertainty_ms() == 0


def test_a_backward_clock_jump_adds_no_uncertainty() -> None:
    told = Told()
    told.own.jump(-HOUR_MS)
    assert abs(told.held.wall_ms() - told.right.wall_ms()) <= 251
    assert told.held.uncertainty_ms() == 0


def test_time_slews_after_all_clocks_are_set_back() -> None:
    trace = Trace()
    clocks = [SimClock(trace) for _ in range(3)]
    nodes = [BoundedClock(clock) for clock in clocks]

    def pass_time(seconds: int) -> int:
        """Returns how far the nodes' time has advanced."""
        before = nodes[0].wall_ms()
        for _ in range(0, seconds, 2):
            trace.now += 2
            for node in nodes:
                others = [other for other in nodes if other is not node]
                node.hold(*clock_bounds([node.lead_ms(other.own.wall_ms()) for other in others], 500), float("-inf"))
                node.keep(*clock_bounds([node.lead_ms(other.wall_ms()) for other in others], 500))
        assert max(node.wall_ms() for node in nodes) - min(node.wall_ms() for node in nodes) <= 251
        return nodes[0].wall_ms() - before

    assert abs(pass_time(20) - 20_000) <= 1
    for clock in clocks:
        clock.jump(-60_000)
    assert 19_700 <= pass_time(20) <= 19_900  # A time to live of 20 s takes 20.2 s.
    pass_time(7000)
    assert all(abs(node.wall_ms() - clocks[0].wall_ms()) <= 251 for node in nodes)
    assert abs(pass_time(20) - 20_000) <= 1
    for clock in clocks:
        clock.jump(-30 * 24 * HOUR_MS)  # Slewing this would take years.
    pass_time(10)
    assert all(abs(node.wall_ms() - clocks[0].wall_ms()) <= 251 for node in nodes)


def test_a_new_process_resumes_from_the_persisted_time() -> None:
    own = SimClock(Trace())
    stored = own.wall_ms()
    own.jump(-HOUR_MS)
    held = BoundedClock(own)
    held.resume(stored)
    assert abs(held.wall_ms() - stored) <= 1
    held.resume(0)  # A new node has stored nothing.
    assert abs(held.wall_ms() - stored) <= 1


@pytest.mark.parametrize("restarts", [False, True])
async def test_ttls_stay_correct_after_all_clocks_are_set_back(restarts: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agi.core.dht.replica.identity.TIME_KEPT_S", 0.01)
    async with Cluster(3, settings={"dht.reclaim.interval_ms": 0}) as cluster:
        client = await cluster.client()
        await client.put("before", b"v", ttl_seconds=60)
        if restarts:
            await asyncio.sleep(0.1)
            for i in range(3):
                await cluster.down(i)
        for clock in cluster.clocks:
            clock.ahead_ms -= HOUR_MS
        if restarts:
            for i in range(3):
                await cluster.up(i)
            client = await cluster.client()
        for node in cluster.living():  # Each node receives the others' clocks.
            for number, other in enumerate(cluster.living()):
                node.peers.clocks.record(f"n{number}", other.clock.own.wall_ms(), other.clock.wall_ms())
        await client.put("after", b"v", ttl_seconds=60)
        await client.put("under consensus", b"v", ttl_seconds=60, if_absent=True)
        ends = [entry.expires_ms async for entry in client.iterate_entries()]
        assert len(ends) == 3
        for node in cluster.living():
            assert all(50_000 < end - node.clock.wall_ms() <= 63_000 for end in ends if end is not None)


@pytest.mark.parametrize("way", ["client", "coordinator", "consensus"])
async def test_ttl_set_right_after_all_clocks_jumped_is_honoured(way: str) -> None:
    """As after all machines were suspended together: no node knows yet that the other clocks jumped too."""
    async with Cluster(3, settings={"dht.reclaim.interval_ms": 0}) as cluster:
        client = await cluster.client()
        await client.put("warm", b"v", ttl_seconds=60)
        wire = await cluster.wire(0)
        for clock in cluster.clocks:
            clock.ahead_ms += HOUR_MS
        if way == "client":
            await client.put("fresh", b"v", ttl_seconds=60, consistency=Consistency.QUORUM)
        elif way == "coordinator":
            reply = await wire.ask(Put(0, Consistency.ALL, 5000, [b"fresh"], [b"v"], 60_000))
            assert reply.errors is None
        else:
            update = Update(0, 5000, [Op(bytes(15) + b"1", b"fresh", ADD, delta=1, ttl_ms=60_000)])
            assert (await wire.ask(update)).results[0].error is None
        for node in cluster.living():
            for number, clock in enumerate(cluster.clocks):
                node.peers.clocks.record(f"n{number}", clock.wall_ms())
            assert abs(node.clock.wall_ms() - cluster.clocks[0].wall_ms()) < 1000
        assert await client.get("fresh", consistency=Consistency.ALL) is not None
        if way != "consensus":
            for record in filter(None, cluster.held("fresh")):
                assert 50_000 < expires_ms_of(record) - cluster.clocks[0].wall_ms() <= 61_000


async def test_put_after_a_node_wakes_is_newer_than_writes_made_during_its_sleep() -> None:
    async with Cluster(3, settings={"dht.reclaim.interval_ms": 0}) as cluster:
        wires = [await cluster.wire(i) for i in range(3)]
        slept = cluster.clocks[0]
        others = cluster.clocks[1:]
        for clock in others:
            clock.ahead_ms += HOUR_MS  # The first node does not know of this time yet.
        for node in cluster.living()[1:]:
            for number in (1, 2):
                node.peers.clocks.record(f"n{number}", others[0].wall_ms())
        during = await wires[1].ask(Put(0, Consistency.QUORUM, 5000, [b"k"], [b"during"]))
        after = await wires[0].ask(Put(0, Consistency.QUORUM, 5000, [b"k"], [b"after"]))
        assert during.errors is after.errors is None
        assert after.versions[0] > during.versions[0]
        assert physical_ms(after.versions[0]) > slept.wall_ms() + HOUR_MS // 2
        assert await (await cluster.client()).get("k", consistency=Consistency.ALL) == b"after"


@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.parametrize("wrong_hours", [0, 30])
async def test_a_restart_does_not_return_to_a_time_that_was_corrected(nodes: int, wrong_hours: int) -> None:
    async with Cluster(nodes, settings={"dht.reclaim.interval_ms": 0}) as cluster:

        async def restart_at(hours: int) -> None:
            for i in range(nodes):
                await cluster.node(i).ledger.advance_time(cluster.node(i).clock)
                await cluster.down(i)
                cluster.clocks[i].ahead_ms = hours * HOUR_MS
            for i in range(nodes):
                await cluster.up(i)

        await restart_at(wrong_hours)
        await restart_at(0)
        await (await cluster.client()).put("k", b"v", ttl_seconds=24 * 3600)
        await restart_at(7)  # The wrong time is now less than a day ahead.
        assert await (await cluster.client()).get("k") == b"v"
