"""The dumps of earlier versions load whole (`write_dump.py`)."""

from __future__ import annotations

import asyncio

import pytest
from cluster import Cluster
from upgrades.unpacked import unpack, versions_with
from upgrades.write_dump import JOBS, LARGE, PLAIN, TURNS

from agi.core.dht.cli.app import main
from agi.core.dht.cognitive import Sessions

pytestmark = pytest.mark.heavy


@pytest.mark.parametrize("version", versions_with("dump"))
async def test_a_dump_loads_whole(version, tmp_path):
    kinds = (unpack("dump", version, tmp_path) / "kinds.txt").read_text().split()
    async with Cluster(1, loopback=True) as cluster:
        command = ["load", str(tmp_path / "dump.jsonl"), "--connect", cluster.addresses[0], "--timeout", "30"]
        assert await asyncio.to_thread(main, command) == 0

        client = await cluster.client(timeout=30)
        assert await client.get_many(PLAIN) == PLAIN
        assert (await client.get_entry("expiring")).expires_ms
        assert await client.incr("counter") == 43
        if "parts" in kinds:
            assert await client.get("large") == LARGE
            assert [turn.turn_id for turn in await Sessions(client).turns("s")] == TURNS
        if "jobs" in kinds:
            bodies = []
            while len(bodies) < len(JOBS):
                job = await client.queue("jobs").take(timeout=30)
                bodies.append(job.body)
                await job.done()
            assert bodies == JOBS
