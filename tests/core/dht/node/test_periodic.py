"""An idle node sleeps until something is due, and a request wakes it."""

from __future__ import annotations

import asyncio
import math

import pytest
from cluster import LOST, Cluster
from waiting import until

from agi.core.dht.errors import DHTError
from agi.core.dht.node import periodic
from agi.core.dht.node.isolation import IsolationWatch
from agi.core.dht.protocol.timers import TICK_S


async def test_timer_ticks_while_requests_or_rounds_are_pending() -> None:
    async with Cluster(1, settings={"dht.replication.factor": 1}) as cluster:
        node = cluster.node(0)
        client = await cluster.client()
        node.stats.due = math.inf
        beat = periodic.PeriodicTasks(node, node.stats, IsolationWatch(node, id))
        await client.put("k", b"v")
        assert beat._due(100.0) == 100.0 + TICK_S
        assert beat._due(100.0) == 100.0 + periodic.IDLE_S
        node.replica.promises[b"k"] = b"ballot"
        assert beat._due(100.0) == 100.0 + TICK_S


async def test_idle_node_times_out_a_request_at_its_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(periodic, "IDLE_S", 3600.0)
    async with Cluster(3) as cluster:
        client = await cluster.client()
        await client.put("k", b"v")
        for node in cluster.living():
            node.stats.due = math.inf
        await asyncio.sleep(5 * TICK_S)  # By now the nodes are idle.
        cluster.rule(lambda src, dst, message: LOST if src.startswith("n") and dst.startswith("n") else None)
        with pytest.raises(DHTError):
            await client.delete("k", consistency="all", timeout=0.2)  # This goes through a coordinator.
        async with asyncio.timeout(0.2):
            await until(lambda: not any(node.coordinator.pending for node in cluster.living() if node.coordinator))


async def test_periodic_task_never_runs_twice_at_one_instant(monkeypatch: pytest.MonkeyPatch) -> None:
    """Timers report the start of a slot, which may be in the past."""
    async with Cluster(1, settings={"dht.replication.factor": 1}) as cluster:
        beat = periodic.PeriodicTasks(cluster.node(0), cluster.node(0).stats, IsolationWatch(cluster.node(0), id))
        pauses: list[float] = []

        async def sleep(seconds: float) -> None:
            pauses.append(seconds)
            if len(pauses) == 3:
                raise asyncio.CancelledError

        monkeypatch.setattr(beat, "_due", lambda now: now - TICK_S)
        monkeypatch.setattr(beat, "_sleep", sleep)
        with pytest.raises(asyncio.CancelledError):
            await beat.run()
        assert min(pauses) > 0
