"""A key that a call names twice counts once."""

from __future__ import annotations

from cluster import Cluster


async def test_delete_many_reports_a_repeated_key_as_deleted() -> None:
    async with Cluster(1) as cluster:
        client = await cluster.client()
        await client.put("plain", b"1")
        await client.incr("counter")
        found = await client.delete_many(["plain", "counter", "absent"] * 2)
        assert found == {"plain": True, "counter": True, "absent": False}
