"""Waits for Merkle trees, and compares replicas."""

from __future__ import annotations

from cluster import CLOCK, Cluster
from waiting import until

NEVER = {"dht.hints.bytes_max_mb": 0}
"""Only the test begins exchanges."""
OLD_MS = 60_000
"""Records this old are no longer in flight."""


def wall_ms() -> int:
    return CLOCK.wall_ms()


async def built(cluster: Cluster, *, rebuild: bool = False) -> None:
    """Waits until every node has built its Merkle trees. `rebuild` rebuilds them, after the test has injected
    records."""
    if rebuild:
        for node in cluster.living():
            node.antientropy.merkle.forget()
    await until(lambda: all(node.antientropy.merkle.unknown == 0 for node in cluster.living()))


def contents(cluster: Cluster, keys: list[str]) -> list[list[bytes | None]]:
    """Returns the records of each key at all its replicas, without a read through the cluster."""
    return [[cluster.stores[i].read([key.encode()])[0] for i in cluster.holders(key)] for key in keys]


def all_equal(cluster: Cluster, keys: list[str]) -> bool:
    return all(None not in held and len(set(held)) == 1 for held in contents(cluster, keys))
