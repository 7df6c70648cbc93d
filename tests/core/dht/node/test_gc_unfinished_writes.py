"""A manifest that only a crashed node has accepted never takes effect after its parts have been collected."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable
from typing import Any

import pytest
from cluster import Cluster
from queue_crashes import in_virtual_time
from waiting import until

from agi.core.dht import DHTClient
from agi.core.dht.client.api import large_values
from agi.core.dht.client.api.base import core_of
from agi.core.dht.client.api.large_values.chunk_store import ChunkStore
from agi.core.dht.integrations.journal import Journal
from agi.core.dht.node.garbage import chunk_gc
from agi.core.dht.node.garbage.orphan_gc import OrphanCollector
from agi.core.dht.node.queue_store import NodeQueueStore
from agi.core.dht.parts.large import LargeHead, new_id, packed
from agi.core.dht.protocol.wire.messages import RegisterAccept
from agi.core.dht.queues import admin
from agi.core.dht.queues.operations import QueueSteps
from lab.chunked import put_chunked

OUTAGE_MS = 2 * 3_600_000


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(large_values, "CHUNK_BYTES", 1000)
    monkeypatch.setattr(chunk_gc, "GRACE_S", 0)


async def crash_during(cluster: Cluster, key: str, write: Awaitable[Any]) -> tuple[int, DHTClient]:
    """Kills the writer and the only node that has accepted its write. Returns that node, and a client of the others."""
    await asyncio.sleep(0.1)
    before = cluster.held(key)
    undo = cluster.rule(lambda source, target, message: [] if isinstance(message, RegisterAccept) else None)
    writing = asyncio.ensure_future(write)
    await until(lambda: cluster.held(key) != before)
    [node] = [index for index, record in enumerate(cluster.held(key)) if record != before[index]]
    cluster.rule(lambda source, target, message: [] if source == "client" else None)
    writing.cancel()
    await cluster.down(node)
    undo()
    await asyncio.gather(writing, return_exceptions=True)
    await asyncio.sleep(5)
    cluster.pass_time(OUTAGE_MS)
    return node, await cluster.client(*{0, 1, 2} - {node}, host="other", fresh=True, coordinated=True)


async def parts(client: DHTClient) -> set[str]:
    return {key async for key in client.iterate_keys() if ":piece:" in key or key.startswith("journal:")}


async def sweep(cluster: Cluster) -> None:
    for collector in 4 * [OrphanCollector(node, random.Random(1), 0) for node in cluster.living()]:
        await collector.sweep()


async def restart(cluster: Cluster, node: int) -> DHTClient:
    await cluster.up(node)
    await asyncio.sleep(1)
    await until(lambda: all(len(each.peers.usable) == 2 for each in cluster.living()))
    return await cluster.client(host="reader")


@pytest.mark.parametrize("collector", ["nodes", "client"])
def test_unfinished_large_value_never_takes_effect_after_gc(collector: str) -> None:
    @in_virtual_time(3)
    async def run(cluster: Cluster) -> None:
        client = await cluster.client()
        await put_chunked(client, "k", b"old")
        node, other = await crash_during(cluster, "k", put_chunked(client, "k", bytes(3000)))
        chunks = await parts(other)
        await (sweep(cluster) if collector == "nodes" else ChunkStore(other).delete_orphans("k"))
        assert len(chunks) == 3
        assert not chunks & await parts(other)
        assert await (await restart(cluster, node)).get("k", consistency="ALL") == b"old"

    run()


def test_unfinished_large_value_without_a_work_record_never_takes_effect_after_gc() -> None:
    @in_virtual_time(3)
    async def run(cluster: Cluster) -> None:
        client = await cluster.client()
        head = LargeHead(3, 1, new_id("k", "0" * 16))
        await client.put_many(dict.fromkeys(head.chunk_names("k"), b"x"))
        await asyncio.sleep(0.1)
        version = await put_chunked(client, "k", b"old")
        node, other = await crash_during(cluster, "k", core_of(client).write("k", packed(head), None, version, None))
        for each in cluster.living():
            await each.chores.run_now(chunk_gc.NAME)
        assert not await parts(other)
        assert await (await restart(cluster, node)).get("k", consistency="ALL") == b"old"

    run()


def test_unfinished_journal_write_never_takes_effect_after_gc() -> None:
    @in_virtual_time(3)
    async def run(cluster: Cluster) -> None:
        journal = Journal(await cluster.client(), "k")
        await journal.append([b"old"])
        node, other = await crash_during(cluster, "k", journal.append([bytes(9000)]))
        assert await parts(other)
        await sweep(cluster)
        assert not await parts(other)
        reader = await restart(cluster, node)
        await reader.get_entry("k", consistency="ALL")
        assert await Journal(reader, "k").newest() == [b"old"]

    run()


@pytest.mark.parametrize("collector", ["nodes", "client"])
def test_unfinished_queue_write_never_takes_effect_after_gc(collector: str) -> None:
    @in_virtual_time(3)
    async def run(cluster: Cluster) -> None:
        queue = (await cluster.client()).queue("jobs")
        await queue.add(b"old")
        node, other = await crash_during(cluster, queue._keys.head, queue.add(bytes(9000)))
        assert await parts(other)
        by_node = QueueSteps(NodeQueueStore(cluster.living()[0], 10), queue._keys, 1)
        await admin.delete_orphans(by_node if collector == "nodes" else other.queue("jobs")._steps(10), float("inf"))
        assert not await parts(other)
        records = cluster.held(queue._keys.head)  # They sort by ballot.
        assert records[node] == min(records)
        assert records.count(records[node]) == 1

    run()
