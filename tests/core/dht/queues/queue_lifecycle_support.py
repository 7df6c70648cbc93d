"""Polls for a queue's state."""

from __future__ import annotations

import asyncio

from cluster import Cluster


async def poll(cluster: Cluster) -> dict[str, tuple[int, int, int]]:
    """Returns the reported numbers of waiting, delayed and dead-lettered jobs."""
    await asyncio.sleep(0.05)  # Every replica gets the latest writes.
    for node in cluster.living():
        await node.queue_stats.poll()
    rows = [row for node in cluster.living() for row in node.queue_stats.found]
    return {row.name: (row.waiting, row.delayed, row.dead) for row in rows}
