"""Clocks that tests can advance, and lock holders that die."""

from __future__ import annotations

from cluster import Cluster, HostClock

from agi.core.dht import (
    DHTClient,
    Lock,
)
from agi.core.dht.protocol.registers.locks import LockRecord, unpack_lock
from agi.core.dht.runtime.clock import SystemClock


class Clock(SystemClock):
    """A client's clock. Its wall time is wrong, and the test can make its boot time jump."""

    def __init__(self, wall_ahead_ms: int = 0) -> None:
        self.wall_ahead_ms = wall_ahead_ms
        self.slept_s = 0.0

    def wall_ms(self) -> int:
        return super().wall_ms() + self.wall_ahead_ms

    def boottime(self) -> float:
        return super().boottime() + self.slept_s


class NodeClock(HostClock):
    """A node's clock. The test can make its boot time jump."""

    slept_s = 0.0

    def boottime(self) -> float:
        return super().boottime() + self.slept_s


def aging(count: int = 3) -> Cluster:
    """Returns a cluster whose nodes have such clocks."""
    cluster = Cluster(count)
    cluster.clocks[:] = [NodeClock() for _ in range(count)]
    return cluster


def age(cluster: Cluster, seconds: float) -> None:
    for clock in cluster.clocks:
        assert isinstance(clock, NodeClock)
        clock.slept_s += seconds


def decides(cluster: Cluster) -> int:
    """Returns the node that coordinates the lock "l"."""
    (node,) = [n for n in cluster.living() if n.coordinator and n.coordinator.proposer.chosen.get(b"lock:l")]
    return cluster.names.index(node.node_id)


def die(lock: Lock) -> None:
    """Stops the holder's renewals, as if it had died."""
    assert lock._renewals is not None
    lock._renewals.cancel()


async def record(client: DHTClient, name: str) -> LockRecord:
    value = await client.get(f"lock:{name}")
    assert value is not None
    return unpack_lock(value)
