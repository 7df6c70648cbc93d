"""Dumps of runs and campaigns that change after each of the dump's keys in turn, in virtual time."""

from __future__ import annotations

import itertools
from unittest import mock

import pytest
from cluster import Cluster
from job_graphs_support import LARGE, joining, leftovers
from job_interface_support import echo, working
from queue_crashes import in_virtual_time

from agi.core.dht.client.api import parts
from agi.core.dht.client.api.scan import ScanCursor


def small_pages(*arguments, **options):
    cursor = ScanCursor.start(*arguments, **options)
    cursor.size = 1
    return cursor


async def dump_during(client, count, change):
    """Returns a dump of the queues, and whether `change` was called, which happens after `count` keys."""
    dump = {}
    with mock.patch.object(parts, "ScanCursor", mock.Mock(start=small_pages)):
        async for whole in client.iterate_whole("queue:"):
            assert not whole.lacks
            dump.setdefault(whole.entry.key, whole.entry.value)
            if len(dump) == count and change:
                await change()
                change = None
    await client.close()
    return dump, change is None


@pytest.mark.parametrize("name", ["a", "runs", "z"])
@pytest.mark.parametrize("is_second_step", [False, True])
def test_a_dump_has_the_children_of_a_job_that_postpones_itself(name, is_second_step) -> None:
    """The children's queue is dumped before, with or after the parent's."""
    found = {}

    async def source(cluster: Cluster, count: int) -> None:
        client = await cluster.client()
        runs, children = client.queue("runs"), client.queue(name)
        await children.add(b"", delay=3600)
        await runs.submit(b"", key="root")
        if is_second_step:
            first = await children.submit(b"")
            await (await runs.take()).postpone(after=[first])
            await first.resolve(b"")
        job = await runs.take()

        async def change():
            after = await children.submit_many([b"waiting ", b"", b""])
            await after[1].resolve(b"done ")
            await after[2].resolve(LARGE)
            found["due"] = client._core.clock.wall_ms() + 30_000
            grandchild = await children.submit(b"delayed", delay=30)
            await job.postpone(after=[*after, await children.submit(b"blocked ", after=[grandchild])])

        found["dump"], found["changed"] = await dump_during(client, count, change)

    async def copy(cluster: Cluster) -> None:
        client = await cluster.client()
        await client.put_many(found["dump"])
        runs, children = client.queue("runs"), client.queue(name)
        async with working(runs, joining(runs)), working(children, joining(children)):
            result = await runs.handle(key="root").result(120)
        if result:
            assert result == b"waiting done " + LARGE + b"blocked delayed"
            assert client._core.clock.wall_ms() >= found["due"]
        found["has children"] = found.get("has children") or bool(result)

    for count in itertools.count(1):
        in_virtual_time()(source)(count)
        if not found["changed"]:
            break
        in_virtual_time()(copy)()
    assert found["has children"]


def test_a_dump_has_no_record_without_its_large_result() -> None:
    found = {}

    async def source(cluster: Cluster, count: int) -> None:
        client = await cluster.client()
        queue = client.queue("jobs")
        await queue.submit_many([LARGE] * 3, keys=[*"abc"])
        await queue.work(echo, idle=0)

        async def change():
            await queue.submit_many([LARGE + b"new"] * 3, keys=[*"abc"], if_changed="rerun")
            await (job := await queue.take()).done(job.body)

        found["dump"], found["changed"] = await dump_during(client, count, change)

    async def copy(cluster: Cluster) -> None:
        client = await cluster.client()
        await client.put_many(found["dump"])
        queue = client.queue("jobs")
        await queue.work(echo, idle=0)
        async for job in queue.jobs():
            assert (await queue.handle(job.id).result(0)).startswith(LARGE)
        assert await leftovers(client) == []

    for count in itertools.count(1):
        in_virtual_time()(source)(count)
        if not found["changed"]:
            break
        in_virtual_time()(copy)()
    assert count > 5
