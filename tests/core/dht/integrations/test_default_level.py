"""Steps that need a quorum ignore a default level of ONE."""

from __future__ import annotations

import pytest
from cluster import Cluster

from agi.core.dht import BatchError, Unavailable
from agi.core.dht.integrations.cache_base import CachesValues
from agi.core.dht.integrations.journal import Journal
from agi.core.dht.integrations.keyspace import OwnKeys

ONE = {"read_consistency": "ONE", "write_consistency": "ONE"}


@pytest.mark.parametrize("level", ["ONE", "QUORUM"])
@pytest.mark.parametrize("stale", range(3))
@pytest.mark.parametrize("step", ["read", "pop", "prefix"])
async def test_a_stale_replica_hides_nothing(step: str, stale: int, level: str) -> None:
    async with Cluster(3) as cluster:
        writer = await cluster.client()
        reader = await cluster.client(read_consistency=level)
        with cluster.missing_writes(stale):
            await Journal(writer, "j", small_bytes=0).append([b"a"])
            await writer.put("prod:a", b"legacy")
        if step == "prefix":
            assert await OwnKeys(lambda: reader, "prod").start() == "prod"
        elif step == "pop":
            assert await Journal(reader, "j").pop() == b"a"
        else:
            assert await Journal(reader, "j").newest() == [b"a"]


async def test_only_plain_values_are_acknowledged_by_one_replica() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client(**ONE)
        await cluster.down(1)
        await cluster.down(2)
        cache = CachesValues(client, prefix="cache:")._keys
        await cache.put_many({"a": b"1"})
        assert await cache.get("a") == b"1"
        with pytest.raises((BatchError, Unavailable)):
            await Journal(OwnKeys(lambda: client, None, 0), "j")._store([b"a"])
