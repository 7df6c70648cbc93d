"""Watches of real nodes that keep their records on a Redis server, while one of the nodes is killed."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from contract.storage_harness import redis_server
from grpc import StatusCode
from grpc.aio import AioRpcError, insecure_channel

from agi.core.dht import DHTClient
from agi.core.dht.local import LocalCluster
from agi.core.dht.proto.dht_pb2 import WatchRequest
from agi.core.dht.proto.dht_pb2_grpc import DHTStub

pytestmark = pytest.mark.heavy
KEYS = 500
ROUNDS = 6


async def test_native_and_grpc_watchers_see_all_changes_in_the_redis_store(tmp_path: Path) -> None:
    with redis_server(tmp_path) as server:
        settings = {"storage.redis_url": server.url}
        async with LocalCluster(3, tmp_path, storage="redis", settings=settings) as cluster, DHTClient() as client:
            await client.connect(cluster.addresses)
            await client.put("job:000", b"before")
            async with client.copy("job:") as jobs, insecure_channel(cluster.addresses[0]) as channel:
                assert dict(jobs) == {"job:000": b"before"}
                stream = DHTStub(channel).Watch(WatchRequest(prefix="job:"))
                assert (await stream.read()).value == b"before"
                for round_ in range(ROUNDS):  # The caller reads nothing meanwhile.
                    if round_ == 2:
                        await cluster.kill(2)
                    if round_ == 4:
                        await cluster.start_node(2)
                    await client.put_many({f"job:{i:03d}": b"%d" % round_ for i in range(KEYS)}, timeout=30)
                await client.delete("job:001")
                await jobs.catch_up(30)
                expected = await client.get_many(jobs)
                assert dict(jobs) == expected
                assert len(jobs) == KEYS - 1
                seen: dict[str, bytes | None] = {}
                async with asyncio.timeout(60):
                    while seen != {**expected, "job:001": None}:
                        event = await stream.read()
                        if not event.complete:
                            seen[event.key] = None if event.gone else event.value
                await cluster.kill(0)
                with pytest.raises(AioRpcError) as ended:
                    await stream.read()
                assert ended.value.code() is StatusCode.UNAVAILABLE
            async with insecure_channel(cluster.addresses[1]) as channel:
                stream = DHTStub(channel).Watch(WatchRequest(prefix="job:"))
                async with asyncio.timeout(60):
                    again = [await stream.read() for _ in range(KEYS)]
                assert again.pop().complete
                assert {event.key: event.value for event in again} == expected
                stream.cancel()
