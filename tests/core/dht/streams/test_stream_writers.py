"""A writer's events are stored once and in order, and its failures reach its caller."""

from __future__ import annotations

import asyncio
import contextlib
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest
from cluster import LOST, Cluster
from queues.test_queue_full_store import SmallDisk
from streams.streams_support import chores_done, cut_off, head_in, listed, lose_replies, stored_chunks, values_of
from waiting import HANG_S, until

from agi.core.dht import (
    ClientClosed,
    EventsDropped,
    FenceRejected,
    InvalidRequest,
    InvalidValue,
    OutcomeUnknown,
    StorageFull,
    StreamClosed,
    SyncDHTClient,
    Unavailable,
)
from agi.core.dht.client.streams import writer as writers
from agi.core.dht.protocol.registers import streams as commands
from agi.core.dht.protocol.wire.messages import Update
from agi.core.dht.ring import token_bytes


async def write(stream, name, *values):
    async with stream.writer(name) as writer:
        for value in values:
            await writer.write(value)


async def test_a_writer_batches_its_events_and_leaves(cluster, client):
    stream = client.stream("s")
    updates = []
    cluster.rule(lambda _, __, message: updates.append(message) if isinstance(message, Update) else None)
    async with stream.writer("w") as writer:
        for number in range(100):
            await writer.write(b"%d" % number)
            await asyncio.sleep(0.01)
        with pytest.raises(InvalidValue):
            await writer.write("text")
    await chores_done(client)
    events = await listed(stream.read())
    assert [event[1:] for event in events] == [(None, "w", True), *((b"%d" % n, "w", False) for n in range(100))]
    assert len(updates) <= 24
    assert (await head_in(client, "s")).writers == {}
    with pytest.raises(InvalidRequest, match="ended"):
        await writer.write(b"")


async def test_a_batch_whose_replies_are_lost_is_stored_once(cluster, client):
    """E2."""
    stream = (await cluster.client(host="writer")).stream("s")
    async with stream.writer("w") as writer:
        heal = lose_replies(cluster, "writer")
        await writer.write(b"1")
        await asyncio.sleep(30)
        await writer.write(b"2")
        assert await values_of(client.stream("s").read()) == [None, b"1"]
        heal()
    assert await values_of(stream.read()) == [None, b"1", b"2"]


async def test_a_long_outage_stops_a_writer_and_bounds_its_buffer(cluster, client):
    stream = (await cluster.client(host="writer")).stream("s")
    written = 0
    with pytest.raises((Unavailable, OutcomeUnknown)):
        async with stream.writer("w") as writer:
            await writer.write(b"stored")
            await writer.flush()
            heal = cut_off(cluster, "writer")
            began = asyncio.get_running_loop().time()
            with pytest.raises((Unavailable, OutcomeUnknown)):
                while True:
                    await writer.write(bytes(1000))
                    written += 1000
            assert asyncio.get_running_loop().time() - began == pytest.approx(writers.OUTAGE_S, abs=2)
            heal()
    assert written <= 2 * writers.BUFFER_BYTES
    await asyncio.sleep(20)
    assert await values_of(client.stream("s").read()) == [None, b"stored"]


@pytest.mark.parametrize("has_left", [False, True])
async def test_a_new_writer_fences_the_old_one_but_not_its_siblings(client, has_left):
    """E3, E4."""
    stream = client.stream("s")
    async with stream.writer("sibling") as sibling, contextlib.AsyncExitStack() as stack:
        old = await stream.writer("w").__aenter__()
        new = await stack.enter_async_context(stream.writer("w"))
        await new.write(b"new")
        await (stack.aclose() if has_left else new.flush())
        await chores_done(client)
        await old.write(b"old")
        with pytest.raises(FenceRejected, match="later writer"):
            await old.__aexit__(None)
        await sibling.write(b"sibling")
    assert await values_of(stream.read()) == [None, None, None, b"new", b"sibling"]


@pytest.mark.parametrize("has_left", [False, True])
async def test_a_delayed_writer_does_not_take_its_name_back(cluster, client, has_left):
    """E3, E4."""
    delayed = await cluster.client(host="delayed")
    heal = cluster.rule(lambda source, _, message: LOST if source == "delayed" and type(message) is Update else None)
    old = asyncio.create_task(write(delayed.stream("s"), "w", b"old"))
    await asyncio.sleep(1)
    async with contextlib.AsyncExitStack() as stack:
        new = await stack.enter_async_context(client.stream("s").writer("w"))
        await new.write(b"new")
        await (stack.aclose() if has_left else new.flush())
        heal()
        with pytest.raises(FenceRejected):
            await old
    assert await values_of(client.stream("s").read()) == [None, b"new"]


async def test_a_writer_begins_although_its_predecessor_writes_and_leaves_meanwhile(cluster, client):
    """E4: the predecessor's events are not the new writer's first batch."""
    delayed = await cluster.client(host="delayed")
    cluster.rule(lambda source, _, message: [0.3] if source == "delayed" and type(message) is Update else None)
    async with client.stream("s").writer("w") as old:
        new = asyncio.create_task(write(delayed.stream("s"), "w", b"new"))
        await asyncio.sleep(0.1)
        await old.write(b"old")
    await new
    assert await values_of(client.stream("s").read()) == [None, b"old", None, b"new"]


async def test_any_number_of_short_writers_share_a_stream(client):
    stream = client.stream("s")

    async def write_in_turn(number):
        await asyncio.sleep(number / 1000)
        for turn in range(10):
            await write(stream, f"{number}/{turn}", b"a", b"b")

    await asyncio.gather(*map(write_in_turn, range(30)))
    by_writer = {}
    async for event in stream.read():
        by_writer.setdefault(event.writer, []).append(event.value)
    assert list(by_writer.values()) == [[None, b"a", b"b"]] * 300


async def test_idle_writers_are_forgotten_and_can_continue(cluster, client):
    """E4."""
    stream = client.stream("s")
    idle = [await stream.writer(str(number)).__aenter__() for number in range(commands.WRITERS_MAX)]
    with pytest.raises(InvalidRequest, match="at most 256 active writers"):
        await write(stream, "one more")
    cluster.pass_time(commands.WRITER_ACTIVE_MS + 1)
    await write(stream, "one more")
    await chores_done(client)
    assert (await head_in(client, "s")).writers == {}
    await idle[0].write(b"awake")
    await idle[0].flush()
    assert (await listed(stream.read()))[-1][1:] == (b"awake", "0", False)


async def test_slow_writers_are_remembered_and_crashed_ones_are_not(cluster, client):
    """E4: the stream drops each writer's last event before its next one."""
    stream = client.stream("s", max_length=1)
    actors = []
    for number in range(commands.IDLE_WRITERS_KEPT + 2):
        actors.append(await stream.writer(str(number)).__aenter__())
        cluster.pass_time(commands.WRITER_ACTIVE_MS + 1)
    for actor in actors:
        await actor.write(b"rollout")
        await actor.flush()
    cluster.pass_time(commands.WRITER_IDLE_MS + 1)
    await write(stream, "one more")
    await chores_done(client)
    assert (await head_in(client, "s")).writers == {}


async def test_a_forgotten_writer_finds_its_unacknowledged_batch(cluster, client, monkeypatch):
    """E4."""
    monkeypatch.setattr(commands, "IDLE_WRITERS_KEPT", 0)
    monkeypatch.setattr(commands, "WRITER_IDLE_MS", 1000)
    async with (await cluster.client(host="writer")).stream("s").writer("w") as writer:
        heal = lose_replies(cluster, "writer")
        await writer.write(b"1")
        await asyncio.sleep(10)
        await write(client.stream("s"), "other")
        heal()
        await writer.write(b"2")
    assert await values_of(client.stream("s").read()) == [None, b"1", None, b"2"]


@pytest.mark.parametrize(("end", "error"), [("close", StreamClosed), ("delete", EventsDropped)])
async def test_the_last_write_reports_its_failure(client, end, error):
    stream = client.stream("s")
    with pytest.raises(error):
        async with stream.writer("w") as writer:
            await getattr(stream, end)()
            await writer.write(b"lost")
    await chores_done(client)
    assert await values_of(stream.read()) == ([None] if end == "close" else [])


async def test_closing_the_client_fails_its_writer(client):
    with pytest.raises(ClientClosed):
        async with client.stream("s").writer("w") as writer:
            await client.close()
            await writer.write(b"")


@pytest.mark.parametrize("error", [KeyError, SystemExit, GeneratorExit])
async def test_a_block_that_raises_stores_its_events(client, error):
    stream = client.stream("s")
    with pytest.raises(error):
        async with stream.writer("w") as writer:
            for value in (b"1", b"2"):
                await writer.write(value)
            raise error
    assert await values_of(stream.read()) == [None, b"1", b"2"]


async def test_a_cancelled_block_does_not_wait(cluster, client):
    stream = client.stream("s")

    async def write_forever():
        async with stream.writer("w") as writer:
            cut_off(cluster, "client")
            while True:
                await writer.write(bytes(1000))

    task = asyncio.create_task(write_forever())
    await asyncio.sleep(1)
    task.cancel()
    await until(task.done, timeout_s=0.1)


@pytest.mark.parametrize("size", [5, 500, 50_000])
async def test_a_full_store_stops_a_writer_and_lets_its_stream_be_deleted(size):
    async with Cluster(1, factor=1) as cluster:
        cluster.stores[0]._bytes_max = 200_000
        client = await cluster.client()
        stream = client.stream("s")
        with pytest.raises(StorageFull):
            async with stream.writer("w") as writer:
                for number in range(100_000):
                    await writer.write(b"%*d" % (size, number))
                    await (writer.flush() if number % 20 == 0 else asyncio.sleep(0))
        stored = (await values_of(stream.read()))[1:]
        assert list(map(int, stored)) == list(range(len(stored)))
        await stream.close()
        assert await stream.delete()
        await chores_done(client)
        assert await client.count_keys() == 0


@pytest.mark.parametrize("limit", [{"max_length": 3}, {"max_bytes": 7000}], ids=str)
@pytest.mark.parametrize("chunks", [3, 32, 65, 100])
async def test_a_lower_limit_trims_a_stream_in_a_full_store(chunks, limit):
    async with Cluster(1, factor=1, store=lambda _: SmallDisk(token_bytes("xxh3"), max_mb=1)) as cluster:
        client = await cluster.client()
        values = [b"%3000d" % number for number in range(chunks)] + [b"the last event, which sets the limit"]
        for value in values[:-1]:
            await client.stream("s").append(value)
        await chores_done(client)
        cluster.stores[0].shortage = StorageFull("no room")
        with pytest.raises(StorageFull):
            await client.stream("s", max_length=1000).append(values[-1])
        await client.stream("s", **limit).append(values[-1])
        await chores_done(client)
        assert await values_of(client.stream("s").read()) == values[-3:]
        assert len(await stored_chunks(client)) == 2


@pytest.mark.real_time
def test_blocking_writes_keep_their_order_and_seldom_wait_for_the_event_loop(tmp_path):
    with SyncDHTClient.open(tmp_path / "state", timeout=HANG_S) as client:
        stream = client.stream("log")
        wanted = [[b"%d %d" % (thread, n) + bytes(5000 * (n % 500 == 7)) for n in range(3000)] for thread in range(3)]

        def write_all(values):
            for value in values:
                writer.write(value)

        with stream.writer("w") as writer, mock.patch.object(writer, "_call", wraps=writer._call) as call:
            with ThreadPoolExecutor(3) as threads:
                list(threads.map(write_all, wanted))
            writer.flush()
            stored = [event.value for event in stream.read() if not event.begins]
        assert sorted(stored, key=lambda value: value[0]) == [value for values in wanted for value in values]
        assert call.call_count < 3000
        with pytest.raises(InvalidRequest, match="block has ended"):
            writer.write(b"late")


@pytest.mark.real_time
def test_blocking_writes_are_sent_without_a_flush_and_report_a_failure(tmp_path):
    with SyncDHTClient.open(tmp_path / "state", timeout=HANG_S) as client:
        stream = client.stream("log")
        with contextlib.closing(stream.follow()) as events, pytest.raises(ClientClosed), stream.writer("w") as writer:
            for value in (b"a", b"b", b"c"):
                writer.write(value)
            assert [next(events).value for _ in range(4)] == [None, b"a", b"b", b"c"]
            writer.write(b"d")
            client.close()
            with pytest.raises(ClientClosed):
                writer.write(b"e")
