"""How queues end: the nodes remove finished ones, and `delete` removes any."""

from __future__ import annotations

import asyncio
import itertools
from pathlib import Path
from unittest import mock

import pytest
from certificates import Certificates
from cluster import Cluster
from queue_crashes import in_virtual_time
from queue_scenarios import fail_next, run_all
from queues.queue_lifecycle_support import poll

from agi.core.dht import AccessDenied, DHTClient, InvalidRequest
from agi.core.dht.node import queue_stats
from agi.core.dht.node.queue_store import NodeQueueStore
from agi.core.dht.protocol.formats.chunked_list import PIECE
from agi.core.dht.protocol.registers.queues import JobsDue
from agi.core.dht.protocol.roles import Role, RoleCommand, pack
from agi.core.dht.queues import admin
from agi.core.dht.queues.keys import QueueKeys


async def keys(client: DHTClient, prefix: str = "queue:") -> list[str]:
    return [key async for key in client.iterate_keys(prefix)]


@pytest.mark.parametrize("page_keys", [1, 3, queue_stats.PAGE_KEYS])
def test_finished_queues_cost_no_requests_and_are_then_removed(page_keys: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(queue_stats, "PAGE_KEYS", page_keys)

    @in_virtual_time(3)
    async def run(cluster: Cluster) -> None:
        client = await cluster.client()
        names = [f"run {number}" for number in range(6)]
        for name in names:
            await client.queue(name).add(b"job" * 300)
            await run_all(client.queue(name))
        await client.queue(names[0])._adding.change(JobsDue(1))  # Its delayed job has run already.
        await client.close()
        client = await cluster.client()
        await client.put(QueueKeys(names[1]).chunk_key(b"orphan"), b"left by a producer that crashed")
        await poll(cluster)
        await poll(cluster)
        await cluster.down(0)
        await cluster.up(0)
        await cluster.connected()
        with mock.patch.object(NodeQueueStore, "_retry") as request:
            assert await poll(cluster) == dict.fromkeys(names, (0, 0, 0))
        assert not request.called
        assert (await client.queue(names[2]).status()).done == 1
        await client.queue(names[3]).add(b"job")
        await client.queue(names[4]).add(b"job", delay=1000)
        dead = client.queue(names[5], tries=1)
        await dead.add(b"job")
        await fail_next(dead)
        with (
            mock.patch.object(admin, "OLD_S", 0),
            mock.patch.object(queue_stats.QueueStatsCollector, "_retention_ms", 0),
        ):
            await poll(cluster)
            assert await poll(cluster) == {names[3]: (1, 0, 0), names[4]: (0, 1, 0), names[5]: (0, 0, 1)}
        assert {key.split(":")[1] for key in await keys(client)} == set(names[3:])

    run()


@in_virtual_time()
async def test_nodes_delete_the_old_orphaned_chunks_of_a_queue_in_use(cluster: Cluster) -> None:
    client = await cluster.client()
    queue = client.queue("jobs")
    bodies = [b"%d" % number + b" " * 600 for number in range(60)]
    for body in bodies:  # Each gets its own chunk, and there are enough for an index chunk.
        await queue.add(body)
    old = queue._keys.chunk_key(b"old")
    await client.put(old, b"")
    await client.put(queue._keys.chunk_key(b"expanded index"), b"", ttl_seconds=3600)
    await asyncio.sleep(2)
    await client.put(queue._keys.chunk_key(b"about to be referenced"), b"")
    before = set(await keys(client))
    with mock.patch.object(admin, "OLD_S", 1):
        await cluster.node(0).chores.run_now("queue_chunks")
    assert set(await keys(client)) == before - {old}
    assert await run_all(queue) == bodies


@pytest.mark.parametrize("page_keys", [1, 3, queue_stats.PAGE_KEYS])
def test_nodes_delete_old_chunks_of_queues_without_a_head(page_keys: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(queue_stats, "PAGE_KEYS", page_keys)
    monkeypatch.setattr(admin, "OLD_S", 1)

    @in_virtual_time(5)
    async def run(cluster: Cluster) -> None:
        client = await cluster.client()
        queues = [QueueKeys(name) for name in ("a", "a:b", "b")]
        await client.put_many({each.chunk_key(bytes([number])): b"" for each in queues for number in range(4)})
        others = ["queue:", "queue:a:job-key:x:piece:1", "queue:a:notes", "queue:x:y:piece:1"]
        await client.put_many(dict.fromkeys(others, b""))
        await asyncio.sleep(2)
        young = queues[1].chunk_key(b"about to be referenced")
        await client.put(young, b"")
        for node in cluster.living():
            await node.chores.run_now("queue_chunks")
        assert await keys(client) == sorted([*others, young])

    run()


@in_virtual_time(5)
async def test_nodes_relay_outbox_entries_of_queues_that_are_finished_or_new(cluster: Cluster) -> None:
    client = await cluster.client()
    names = [f"queue {number}" for number in range(8)]
    for name in names[:4]:
        await client.queue(name)._adding.now_ms()
    await poll(cluster)
    for queue in map(client.queue, names):
        with mock.patch.object(queue._adding, "relay", mock.AsyncMock()):
            await client.transact(lambda _, queue=queue: queue.add(b"job"))
    await asyncio.sleep(6)
    await poll(cluster)
    assert await poll(cluster) == dict.fromkeys(names, (1, 0, 0))


@in_virtual_time(3)
async def test_the_poll_resumes_soon_after_an_outage(cluster: Cluster) -> None:
    client = await cluster.client()
    for number in range(12):
        await client.queue(f"queue {number}").add(b"job")
    await poll(cluster)
    for number in (1, 2):
        await cluster.down(number, noticed=False)
    await asyncio.sleep(20)
    assert cluster.node(0).queue_stats.found, "queues that cannot be polled keep their statistics"
    for number in (1, 2):
        await cluster.up(number)
    for number in range(12):
        await client.queue(f"queue {number}").add(b"job", timeout=20)
    await asyncio.sleep(queue_stats.PAUSE_MAX_S + 5)
    assert sum(row.waiting for node in cluster.living() for row in node.queue_stats.found) == 24


@in_virtual_time()
async def test_delete_removes_all_of_one_queue_and_leaves_its_workers_running(cluster: Cluster) -> None:
    client = await cluster.client()
    ran = asyncio.Queue[bytes]()
    queue = client.queue("jobs", tries=1)
    await client.queue("jobs:more").add(b"job")
    await client.put("queue:jobs:notes", b"an application's own key")
    before = await keys(client)
    await queue.add(b"dead", key="\u00e4 key")
    await fail_next(queue)
    await queue.add(b"delayed", delay=5)
    for _ in range(60):  # Each gets its own chunk, and there are enough for an index chunk.
        await queue.add(b"large" * 200)
    running = await queue.take()
    await queue.delete()
    assert [key for key in await keys(client) if ":worker:" not in key] == before
    assert running is not None
    await running.done()
    working = asyncio.create_task(queue.work(ran.put))
    await asyncio.sleep(0.1)
    await queue.delete()
    await asyncio.sleep(0.1)
    await queue.add(b"new", key="\u00e4 key")
    assert await asyncio.wait_for(ran.get(), 1) == b"new"
    queue.stop()
    assert await working == 1
    await client.put("queue:foreign:head", b"not a queue")
    with pytest.raises(InvalidRequest, match="not a queue"):
        await client.queue("foreign").delete()
    assert await client.get("queue:foreign:head")


@pytest.mark.parametrize("user", ["may only write", "names a key that is not a queue"])
@pytest.mark.real_time
async def test_a_refused_call_leaves_nothing_behind(user: str, tmp_path: Path) -> None:
    certificates = Certificates(tmp_path)
    certificates.make("ann", "worker")
    async with Cluster(1, factor=1, certificates=certificates) as cluster:
        client = await cluster.client()
        role = Role(() if "write" in user else ("queue:",), ("queue:",), ())
        await client._core.live().query("n0", "access", pack(RoleCommand("set", "worker", role)))
        await (client.queue("jobs").add(b"job") if "write" in user else client.put("queue:jobs:head", b"foreign"))
        async with DHTClient.open(cluster.addresses[0], identity=str(tmp_path / "ann.pem")) as ann:
            queue = ann.queue("jobs")
            for call in (
                lambda: queue.add(b"large" * 1000),
                lambda: queue.add(b"job", key="key"),
                lambda: queue.add(b"job", delay=1),
                lambda: queue.take(timeout=0),
                queue.delete,
            ):
                with pytest.raises(AccessDenied if "write" in user else InvalidRequest):
                    await call()
                assert await keys(client) == ["queue:jobs:head"]


def test_no_queue_has_a_key_of_another() -> None:
    parts = ("a", ":", "%3A", "%", ";", "head", "job-key:", "queue:", "\0", "\u00e4")
    names = {"".join(each) for count in (1, 2, 3) for each in itertools.product(parts, repeat=count)}
    prefixes = sorted(QueueKeys(name).prefix for name in names)
    assert not [pair for pair in itertools.pairwise(prefixes) if pair[1].startswith(pair[0])]
    for name in names:
        found, _ = QueueKeys.of(QueueKeys(name).key("b:head"))
        assert found is not None
        assert found.name == name


@pytest.mark.parametrize("dead_lettered", [False, True])
async def test_the_sweep_keeps_the_chunks_below_a_missing_index(dead_lettered: bool) -> None:
    async with Cluster(1) as cluster:
        client = await cluster.client()
        done = []
        queue = client.queue("q")
        for number in range(300):
            await queue.add(b"%04d" % number + bytes(600))
        index = next(run for run in (await queue._adding.head()).runs if run.level > PIECE)
        key = queue._keys.chunk_key(index.id)
        saved = await client.get(key)
        await client.delete(key)

        async def work(body: bytes) -> None:
            done.append(body)

        if dead_lettered:
            await queue.work(work, idle=0)
        await admin.delete_orphans(queue._adding, 2.0**46)
        await client.put(key, saved)
        await queue.retry_dead()
        await queue.work(work, idle=0)
        assert len(set(done)) == 300


@pytest.mark.parametrize("tries", [1, 3])
async def test_a_job_that_fails_after_its_queue_was_deleted_stays_deleted(tries: int) -> None:
    async with Cluster(1) as cluster:
        client = await cluster.client()
        queue = client.queue("q", tries=tries)
        await queue.add(b"job")
        job = await queue.take(timeout=10)
        await (await cluster.client()).queue("q").delete()
        await job.fail("broken")
        status = await queue.status()
        assert (status.waiting, status.delayed, status.dead) == (0, 0, 0)
