"""Waits for a cluster to notice its lost nodes."""

from __future__ import annotations

from cluster import Cluster
from waiting import until

from agi.core.dht.types import MemberStatus


async def noticed(cluster: Cluster, *dead: int) -> None:
    """Waits until all running nodes see these as dead."""
    names = [f"n{i}" for i in dead]
    await until(
        lambda: all(
            node.detector.status(name) is MemberStatus.DEAD and name not in node.peers.usable
            for node in cluster.living()
            for name in names
        )
    )
