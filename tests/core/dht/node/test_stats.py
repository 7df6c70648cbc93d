"""A node's load statistics for the last few seconds and the last hour."""

from __future__ import annotations

import asyncio
from typing import Any

from cluster import CLOCK, Cluster
from waiting import until

from agi.core.dht.node.stats import SLOT_S, SLOTS


async def test_stats_cover_recent_work_and_the_last_hour() -> None:
    async with Cluster(1, factor=1) as cluster:
        node = cluster.node(0)
        client = await cluster.client()
        stats = node.stats
        await until(lambda: stats._slots)  # The first slot begins with the node.
        await asyncio.gather(*(client.put(f"k{i}", b"v") for i in range(50)))
        await client.get_many([f"k{i}" for i in range(50)])
        await client.close()
        await until(lambda: "get_many" in node.client_calls.operations)
        recent = stats.now()["recent"]
        begun = CLOCK.monotonic()
        stats.tick(begun + SLOT_S)
        past = stats.past()["work"]
        for told in ([recent], past):

            def total(name: str, rows: list[Any] = told) -> Any:
                return sum(
                    map(sum, (row[name] for row in rows)) if "latencies" in name else (row[name] for row in rows)
                )

            assert [total(name) for name in ("writes", "write_keys", "reads", "read_keys")] == [50, 50, 1, 50]
            assert total("write_latencies") == 50, "that was one call of many keys"
            assert total("read_latencies") == 0, "that was one call of many keys"
            assert total("replica_operations") >= 100
            assert total("failed") == 0
        for i in range(2, SLOTS + 10):
            stats.tick(begun + i * 2 * SLOT_S)
        assert len(stats.past()["work"]) == SLOTS - 1, "an hour, and no more"
        assert stats.now()["recent"]["writes"] == 0
