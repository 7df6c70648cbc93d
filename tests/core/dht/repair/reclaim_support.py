"""Settings and rounds of garbage collection."""

from __future__ import annotations

import asyncio

from cluster import CLOCK, Cluster

from agi.core.dht.protocol.wire.messages import (
    ReplicaWrite,
    ReplicaWriteReply,
)

SETTINGS = {"dht.reclaim.interval_ms": 0, "dht.reclaim.lag_ms": 0, "dht.hints.bytes_max_mb": 0}
KEYS = [f"key:{number}" for number in range(40)]


def now_ms() -> int:
    return CLOCK.wall_ms()


async def round_(cluster: Cluster) -> int:
    """Lets node n0 lead one round. It leads every arc in a cluster whose nodes hold all keys."""
    await asyncio.sleep(0.003)  # The latest writes are then older than the round.
    version = await cluster.node(0).reclaimer.leader.round()
    for node in cluster.living():
        await node.reclaimer.scan.clear()
    return version


async def written(cluster: Cluster, i: int, mode: int, key: str, record: bytes) -> ReplicaWriteReply:
    """Returns a node's answer to another node that writes to its replica."""
    other = cluster.node((i + 1) % cluster.count)
    message = ReplicaWrite(0, other.epoch, "t", mode, [key.encode()], [record])
    reply = await other.calls.call(cluster.names[i], message)
    assert isinstance(reply, ReplicaWriteReply)
    return reply
