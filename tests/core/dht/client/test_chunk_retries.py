"""A chunk that has to be sent again does not let a value outlive its other chunks."""

from __future__ import annotations

from typing import Any

import pytest
from cluster import Cluster

from agi.core.dht.client.api import large_values
from agi.core.dht.errors import BatchError, Unavailable
from lab.chunked import put_chunked


async def test_writer_suspended_between_chunk_retries_stores_a_complete_value(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(large_values, "CHUNK_BYTES", 1000)
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client(coordinated=True)
        put_many = client.put_many
        failed = []

        async def fail_once(items: dict[str, bytes], **options: Any) -> dict[str, int]:
            if len(items) == 1 or failed:
                return await put_many(items, **options)
            failed.append(max(items))
            await put_many({key: items[key] for key in items if key not in failed}, **options)
            cluster.pass_time(1_200_000)
            raise BatchError({failed[0]: Unavailable("a node is restarting")})

        monkeypatch.setattr(client, "put_many", fail_once)
        await put_chunked(client, "k", bytes(3000), ttl_seconds=600)
        assert failed
        assert await client.get("k") == bytes(3000)
