"""Nodes notify waiting clients of a lock's release, in FIFO order."""

from __future__ import annotations

import asyncio
from unittest import mock

import pytest
from cluster import CLOCK, Cluster
from waiting import until

from agi.core.dht import DHTClient, InvalidRequest, Lock
from agi.core.dht.coordinator.locks import WAITERS_MAX, LockWaitQueues, _LockWaiter
from agi.core.dht.errors import from_wire
from agi.core.dht.protocol.wire.messages import LockWait


async def overtake(client: DHTClient) -> Lock | None:
    """Acquires the lock past its waiters, as through another coordinator."""
    with mock.patch.object(LockWaitQueues, "refusal_if_out_of_turn", return_value=None):
        return await client.try_lock("l", ttl=30)


async def test_each_release_wakes_one_waiter_in_order(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agi.core.dht.coordinator.locks.PLACE_S", 1.0)
    async with Cluster(3) as cluster:
        client = await cluster.client()
        lock = await client.try_lock("l", ttl=30)
        assert lock is not None
        (node,) = [n for n in cluster.living() if n.coordinator.proposer.chosen.get(b"lock:l")]  # type: ignore[union-attr]  # they run
        wire = await cluster.wire(cluster.names.index(node.node_id))
        assert node.coordinator is not None
        line = node.coordinator.proposer.lock_queues
        for number in range(1, 4):
            wire.link.send(LockWait(number, 20_000, b"lock:l", lock.token, f"w{number}"))
        await until(lambda: line.places == 3)
        old = await wire.ask(LockWait(9, 20_000, b"lock:l", lock.token - 1, "w9"))
        assert (old.version, old.free, old.error) == (lock.token, False, None)  # This waiter knew an older version.
        short = await wire.ask(LockWait(8, 50, b"lock:l", lock.token, "w8"))
        assert (short.version, short.free) == (0, False)
        wire.heard.clear()
        await lock.release()
        await until(lambda: wire.heard)
        assert [(reply.id, reply.free) for reply in wire.heard] == [(1, True)]
        lock = await overtake(client)
        assert lock is not None
        await asyncio.sleep(0.8)
        assert len(wire.heard) == 1  # The lock is taken again, so the next waiter waits for the next release.
        await lock.release()
        await until(lambda: len(wire.heard) == 2)
        assert wire.heard[1].id == 2
        await until(lambda: len(wire.heard) == 3)  # The first waiter did not react.
        assert wire.heard[2].id == 3
        for bad in (LockWait(20, 1, b"", 1, "w"), LockWait(21, 1, b"k", 1, ""), LockWait(22, 1, b"k", 1, "w" * 300)):
            assert isinstance(from_wire(*(await wire.ask(bad)).error), InvalidRequest)
        line._waiter_count += WAITERS_MAX
        assert (await wire.ask(LockWait(30, 1, b"k", 1, "w"))).error[0] == 32
        line._waiter_count -= WAITERS_MAX
        await until(lambda: line.places == 0)
        assert not line._queues
        assert _LockWaiter().reply is None


async def test_overtaken_waiter_keeps_its_position() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        lock = await client.try_lock("l", ttl=30)
        assert lock is not None
        wires = [await cluster.wire(i) for i in range(3)]
        (at,) = [i for i, n in enumerate(cluster.living()) if n.coordinator.proposer.chosen.get(b"lock:l")]  # type: ignore[union-attr]  # they run
        wire = wires[at]
        for number in (1, 2):
            wire.link.send(LockWait(number, 20_000, b"lock:l", lock.token, f"w{number}"))
        await asyncio.sleep(0.05)
        await lock.release()
        await until(lambda: [reply.id for reply in wire.heard] == [1])
        barger = await overtake(client)
        assert barger is not None
        wire.link.send(LockWait(3, 20_000, b"lock:l", barger.token, "w1"))
        await asyncio.sleep(0.05)
        await barger.release()
        await until(lambda: len(wire.heard) == 2)
        assert wire.heard[1].id == 3
        coordinator = cluster.node(at).coordinator
        assert coordinator is not None
        wire.link.send(LockWait(4, 20_000, b"lock:m", 0, "w"))
        await until(lambda: coordinator.proposer.lock_queues.places == 3)
        coordinator.proposer.adopt()  # In a new epoch, the key may have a different coordinator.
        await until(lambda: {reply.id for reply in wire.heard} >= {2, 4})
        assert not any(reply.free for reply in wire.heard if reply.id in (2, 4))
        assert coordinator.proposer.lock_queues.places == 0


async def test_stopping_node_releases_its_waiters() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        other = await cluster.client()
        lock = await client.try_lock("l", ttl=30)
        assert lock is not None
        waiter = asyncio.create_task(other.lock("l", ttl=30).__aenter__())

        def waited_for() -> list[int]:
            return [
                i
                for i, n in enumerate(cluster.nodes)
                if n and n.coordinator and n.coordinator.proposer.lock_queues.places
            ]

        await until(waited_for)
        (at,) = waited_for()
        node = cluster.node(at)
        started = CLOCK.monotonic()
        cluster.nodes[at] = None
        await node.stop(5.0)
        cluster._doors[at].node = None
        assert CLOCK.monotonic() - started < 1.5  # The node had no outstanding replies.
        await until(waited_for)
        await lock.release()
        async with asyncio.timeout(3):
            taken = await waiter
        await taken.release()
