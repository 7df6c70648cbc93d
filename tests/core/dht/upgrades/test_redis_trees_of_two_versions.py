"""Large Redis collections are safe in a cluster that still has a node of version 0.7.1."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
import redis
from redis.backoff import ConstantBackoff
from redis.retry import Retry
from upgrades.unpacked import package
from upgrades.upgrade_support import Mixed
from waiting import HANG_S, until

from agi.core.dht import DHTClient
from agi.core.dht.parts.redis_lists import chunk_prefix
from agi.core.dht.parts.redis_trees import NODE_PREFIX
from agi.core.dht.redis import read
from agi.core.dht.redis.engine.endpoints import PREFIX

pytestmark = [pytest.mark.heavy, pytest.mark.long]
FIELDS = {b"%d" % number: b"%0100d" % number for number in range(2000)}


async def test_large_collections_stay_safe_beside_a_released_node(tmp_path: Path) -> None:
    async def ask(node: int, *words: object) -> object:
        port = cluster.node(node).announced["redis_port"]
        with redis.Redis(port=port, socket_timeout=60, retry=Retry(ConstantBackoff(0.1), 100)) as caller:
            return await asyncio.to_thread(caller.execute_command, *words)

    async def keys(prefix: str) -> list[str]:
        return [key async for key in client.iterate_keys(prefix)]

    async def has_two_ports() -> bool:
        return len(await keys(PREFIX)) == 2

    async def becomes_a_tree() -> bool:
        await ask(1, "HSET", "h", b"0", FIELDS[b"0"])
        return bool(await keys(NODE_PREFIX))

    async def has_no_orphans() -> bool:
        return not await keys(chunk_prefix("gone"))

    old = package("0.7.1")
    cluster = Mixed(tmp_path, old, None)
    cluster._settings |= {"replication.factor": "2", "expiry.parts_interval_ms": "1000"}
    cluster._per_node = per_node = {node: {"redis.port": "0"} for node in range(2)}
    async with cluster, DHTClient(timeout=60) as client:
        await client.connect(cluster.addresses)
        await until(has_two_ports, timeout_s=2 * HANG_S, every_s=0.2)
        await ask(1, "HSET", "h", *(word for pair in FIELDS.items() for word in pair))
        assert await ask(0, "HLEN", "h") == len(FIELDS)
        assert not await keys(NODE_PREFIX)

        del per_node[0]
        await cluster.change(0, old)
        await client.wait_healthy(60)
        await client.delete(f"{PREFIX}n0")  # Saves waiting for the stopped port's address to expire.
        await until(becomes_a_tree, timeout_s=2 * HANG_S, every_s=0.2)
        await ask(1, "RENAME", "h", "renamed")
        for _ in range(2):  # Each node collects its share of these, so both have swept since the tree was written.
            await client.put_many({f"{chunk_prefix('gone')}{number:02x}": b"" for number in range(64)})
            await until(has_no_orphans, timeout_s=2 * HANG_S, every_s=0.2)
        assert read(await client.get("renamed")) == FIELDS
