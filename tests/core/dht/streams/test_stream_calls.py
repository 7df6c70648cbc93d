"""Appending, reading, closing and deleting, with retention and in transactions."""

from __future__ import annotations

import asyncio
import contextlib
from unittest import mock

import pytest
from cluster import LOST, Cluster
from streams.streams_support import (
    chores_done,
    collect_orphans,
    following,
    head_in,
    listed,
    referenced_chunks,
    stored_chunks,
    values_of,
)
from waiting import until

from agi.core.dht import (
    TEXT,
    EventsDropped,
    InvalidKey,
    InvalidRequest,
    InvalidTTL,
    InvalidValue,
    Json,
    OlderNode,
    StorageCorrupt,
    StreamClosed,
    StreamEvent,
    Unavailable,
)
from agi.core.dht.client.core.operations import new_op
from agi.core.dht.client.streams import store
from agi.core.dht.client.streams.events import APPEND_BYTES_MAX, EVENT_BYTES_MAX
from agi.core.dht.node.garbage import orphan_gc
from agi.core.dht.node.garbage.orphan_gc import OrphanCollector
from agi.core.dht.protocol.formats.chunked_list import PIECE, Segment
from agi.core.dht.protocol.formats.streams import chunk_segment
from agi.core.dht.protocol.registers import streams as commands
from agi.core.dht.protocol.registers.consensus import STREAM
from agi.core.dht.protocol.wire.messages import Get, Hello, ReplicaRead, Update


async def test_events_of_every_size_are_read_from_every_offset(client):
    stream = client.stream("a:b%")
    values = [bytes([number]) * size for number, size in enumerate([0, 5, 1500, 1500, 3000, 1, 300_000, 2, 2])]
    offsets = [await stream.append(value) for value in values[:5]]
    last = await stream.append_many(iter(values[5:]))
    expected = [StreamEvent(offsets[0] + number, value, "", False) for number, value in enumerate(values)]
    assert [*offsets, last] == [event.offset for event in (*expected[:5], expected[-1])]
    assert last < 1 << 53
    assert await stream.append_many([]) == last
    assert await listed(stream.read()) == await listed(stream.read(offsets[0] - 1)) == expected
    for number, event in enumerate(expected, 1):
        assert await listed(stream.read(event.offset)) == expected[number:]
    with pytest.raises(InvalidRequest, match=f"at most {last}"):
        await listed(stream.read(last + 1))


async def test_a_codec_converts_events_and_names_the_one_that_it_rejects(client):
    stream = client.stream("s", codec=Json())
    await stream.append_many([{"a": 1}, None])
    bad = await client.stream("s").append(b"{")
    await stream.append(7)
    events = stream.read()
    assert [(await anext(events)).value for _ in range(2)] == [{"a": 1}, None]
    with pytest.raises(InvalidValue, match=f"offset {bad}"):
        await anext(events)
    assert await values_of(stream.read(bad)) == [7]


async def test_invalid_arguments_write_nothing(client):
    stream = client.stream("s")
    for error, call in [
        (InvalidKey, lambda: client.stream("")),
        (InvalidKey, lambda: client.stream(b"s")),
        (InvalidKey, lambda: client.stream("\ud800")),
        (InvalidKey, lambda: client.stream("x" * 301)),
        (InvalidKey, lambda: stream.writer("")),
        (InvalidTTL, lambda: client.stream("s", ttl_seconds=-1)),
        (InvalidRequest, lambda: client.stream("s", max_length=-1)),
        (InvalidRequest, lambda: client.stream("s", max_bytes=1.5)),
        (InvalidRequest, lambda: client.stream("s", codec=Json)),
        (InvalidRequest, lambda: stream.writer("w", timeout=0)),
        (InvalidRequest, lambda: stream.read("7")),
        (InvalidRequest, lambda: stream.follow(until="job")),
        (InvalidValue, lambda: stream.append("text")),
        (InvalidValue, lambda: stream.append(bytes(EVENT_BYTES_MAX + 1))),
        (InvalidValue, lambda: stream.append_many([b"", None])),
        (InvalidRequest, lambda: client.stream("s", codec=TEXT).append_many("text")),
        (InvalidRequest, lambda: stream.append_many([bytes(1 << 20)] * (APPEND_BYTES_MAX >> 20))),
        (InvalidRequest, lambda: stream.append(b"", tx=object())),
        (InvalidRequest, lambda: stream.writer("w").write(b"")),
    ]:
        with pytest.raises(error):
            await call()
    assert await client.count_keys() == 0


async def test_the_largest_event_fits_under_the_longest_name(client):
    stream = client.stream(":" * 300)
    await stream.append(bytes(EVENT_BYTES_MAX))
    assert await values_of(stream.read()) == [bytes(EVENT_BYTES_MAX)]


@pytest.mark.parametrize(
    "command",
    [
        b"",
        b"\xc1",
        commands.Append([], [], 0, commands.Settings()),
        commands.Append([b"x"], [], 1, commands.Settings(max_length=-1)),
        commands.Append([], [Segment(1, PIECE, b"")], 1, commands.Settings()),
        commands.Append([], [chunk_segment(PIECE, 1 << 60, 1, bytes(8))], 1, commands.Settings()),
        commands.Compact([commands.Replacement([], [])]),
    ],
)
async def test_a_node_refuses_a_malformed_command(client, command):
    op = new_op("stream:s", STREAM, None)
    op.value = command if isinstance(command, bytes) else commands.pack(command)
    with pytest.raises(InvalidRequest, match="malformed"):
        await client._core.execute(op, None)
    assert await client.count_keys() == 0


async def test_a_closed_stream_refuses_events_and_keeps_its_own(client):
    stream = client.stream("s")
    await stream.append(b"a")
    await stream.close()
    await stream.close()
    for value in (b"b", bytes(5000)):
        with pytest.raises(StreamClosed):
            await stream.append(value)
    await chores_done(client)
    assert await values_of(stream.follow()) == [b"a"]
    assert await stored_chunks(client) == set()


async def test_deleting_frees_all_keys_and_no_offset_recurs(client):
    """E7: the batch has taken the offsets of the next 100 ms."""
    stream = client.stream("s")
    assert not await stream.delete()
    for _ in range(70):
        await stream.append(bytes(3000))
    last = await stream.append_many([b""] * 200_000)
    await chores_done(client)
    assert await stream.delete()
    assert await client.count_keys() == 0
    assert await listed(stream.read()) == []
    assert await stream.append(b"new") > last + 1
    with pytest.raises(EventsDropped, match="deleted"):
        await listed(stream.read(last))


async def test_the_ttl_counts_from_the_last_append_of_any_client(cluster, client):
    await client.stream("s", ttl_seconds=10).append(bytes(3000))
    stream = client.stream("s")
    await asyncio.sleep(8)
    await stream.append(b"")
    await asyncio.sleep(8)
    await stream.close()
    assert len(await listed(stream.read())) == 2
    await asyncio.sleep(3)
    assert await listed(stream.read()) == []
    await collect_orphans(cluster)
    assert await client.count_keys() == 0


async def test_a_limit_of_zero_removes_it(client):
    await client.stream("s", ttl_seconds=1, max_length=1, max_bytes=1).append_many([b"a", b"b"])
    await client.stream("s", ttl_seconds=0, max_length=0, max_bytes=0).append_many([b"c", b"d"])
    await asyncio.sleep(2)
    assert await values_of(client.stream("s").read()) == [b"b", b"c", b"d"]


@pytest.mark.parametrize("limit", [{"max_length": 50}, {"max_bytes": 50 * 1005}])
async def test_a_limit_is_exact_and_frees_the_chunks_of_a_long_stream(client, limit):
    """E6."""
    values = [b"%1000d" % number for number in range(700)]
    first = await client.stream("s").append(values[0])
    for start in range(1, 697, 3):
        await client.stream("s").append_many(values[start : start + 3])
    stream = client.stream("s", **limit)
    last = await stream.append_many(values[697:])
    assert await values_of(stream.read()) == await values_of(stream.read(last - 50)) == values[-50:]
    for after in (first, last - 51):
        with pytest.raises(EventsDropped, match=f"offset {after + 1}"):
            await listed(stream.read(after))
    await chores_done(client)
    chunks = await stored_chunks(client)
    assert chunks == await referenced_chunks(client, "s")
    assert len(chunks) == 17


async def test_a_reader_whose_chunks_are_deleted_meanwhile_gets_an_error(client):
    """E6."""
    stream = client.stream("s", max_length=20)
    for _ in range(20):
        await stream.append(bytes(3000))
    events = stream.read()
    offsets = [(await anext(events)).offset]
    await stream.append_many([b""] * 15)
    await chores_done(client)
    with pytest.raises(EventsDropped):
        async for event in events:
            offsets.append(event.offset)
    assert offsets == list(range(offsets[0], offsets[0] + len(offsets)))


@pytest.mark.parametrize("delay_s", [store.DELETE_DELAY_S, 0])
async def test_a_distant_reader_gets_ahead_of_a_busy_streams_limit_or_gives_up(cluster, client, monkeypatch, delay_s):
    monkeypatch.setattr(store, "DELETE_DELAY_S", delay_s)
    stream = client.stream("s", max_length=5)

    async def keep_appending():
        while not has_read:
            await stream.append(bytes(3000))
            await asyncio.sleep(0.02)

    reader = await cluster.client(host="reader")
    cluster.rule(lambda source, *_: [0.05] if source == "reader" else None)
    has_read = False
    appending = asyncio.create_task(keep_appending())
    await asyncio.sleep(0.2)
    with contextlib.nullcontext() if delay_s else pytest.raises(Unavailable, match="oldest chunk"):
        assert len(await asyncio.wait_for(listed(reader.stream("s").read()), 5)) == 5
    has_read = True
    await appending
    began = asyncio.get_running_loop().time()
    await client.close()
    assert asyncio.get_running_loop().time() - began < 0.1
    assert await stored_chunks(reader) == await referenced_chunks(reader, "s")


async def test_a_missing_chunk_is_reported(client):
    stream = client.stream("s")
    await stream.append(bytes(3000))
    await client.delete_many(await stored_chunks(client))
    with pytest.raises(StorageCorrupt, match="missing"):
        await listed(stream.read())


async def test_a_missing_index_does_not_keep_a_client_compacting(client):
    for _ in range(40):
        await client.stream("s").append(bytes(3000))
    await chores_done(client)
    await client.delete_prefix("stream+part:")
    await client.stream("s", max_length=30).append(b"")
    await asyncio.wait_for(chores_done(client), 0.1)
    assert await client.stream("s").delete()


async def test_a_burst_keeps_the_head_small(cluster, client):
    stream = client.stream("s")
    sizes = []
    cluster.rule(lambda *_: sizes.append(len(cluster.held("stream:s")[0] or b"")))
    offsets = await asyncio.gather(*(stream.append(b"%1000d" % number) for number in range(300)))
    assert {event.offset: int(event.value) async for event in stream.read()} == dict(
        zip(offsets, range(300), strict=True)
    )
    assert max(sizes) < 2 * commands.INLINE_BYTES_MAX


async def test_another_sender_compacts_after_a_crash(cluster, client, monkeypatch):
    crashing = await cluster.client(host="crashing")
    with monkeypatch.context() as patch:
        patch.setattr(store.StreamStore, "start_chores", lambda *_: None)
        for _ in range(3):
            await crashing.stream("s").append(bytes(1000))
    await asyncio.sleep(commands.COMPACTION_MS / 1000)
    await client.stream("s").append(b"")
    await chores_done(client)
    assert len(await client.get("stream:s")) < 200


async def test_an_overtaken_compaction_changes_nothing(client, monkeypatch):
    """E8."""
    stream = client.stream("s")
    values = [bytes([number]) * 1000 for number in range(4)]
    held = []
    with monkeypatch.context() as patch:
        patch.setattr(store.StreamStore, "start_chores", lambda _, chores: held.append(chores))
        for value in values:
            await asyncio.sleep(commands.COMPACTION_MS / 1000)
            last = await stream.append(value)
    assert len(held) == 2
    for chores in held:
        stream._store.start_chores(chores)
        await chores_done(client)
    for count in range(5):
        assert await values_of(stream.read(last - count)) == values[4 - count :]
    assert await stored_chunks(client) == await referenced_chunks(client, "s")


async def test_a_paused_client_does_not_reference_collected_chunks(cluster, client, monkeypatch):
    """E9."""
    monkeypatch.setattr(store, "CHUNK_LEASE_S", 0.2)
    cluster.rule(lambda source, _, message: [0.3] if isinstance(message, Update) and source == "client" else None)
    with pytest.raises(Unavailable):
        await client.stream("s").append(bytes(3000))
    assert await client.get("stream:s") is None


async def test_a_long_stream_costs_about_as_much_as_a_short_one(cluster, client):
    stream = client.stream("s")
    for _ in range(1100):
        last = await stream.append_many([b"1"] * 500)
    await chores_done(client)
    assert max(each.level for each in (await head_in(client, "s")).segments) == 3
    assert len(await client.get("stream:s")) < 1000
    keys = set()
    cluster.rule(lambda *sent: keys.update(sent[2].keys) if isinstance(sent[2], Get | ReplicaRead) else None)
    async with contextlib.aclosing(stream.read(last - 300_000)) as events:
        assert (await anext(events)).offset == last - 299_999
    assert len(keys) == 5  # The head, two indexes, the chunk and the next one.


async def test_the_orphan_collector_walks_a_long_stream_once(cluster, client, monkeypatch):
    stream = client.stream("s")
    for _ in range(100):
        await stream.append(bytes(3000))
    await chores_done(client)
    walks = mock.create_autospec(OrphanCollector._add_descendants, side_effect=OrphanCollector._add_descendants)
    monkeypatch.setattr(OrphanCollector, "_add_descendants", walks)
    monkeypatch.setattr(orphan_gc, "PAGE_KEYS", 10)
    await collect_orphans(cluster)
    assert walks.call_count == 2  # One node has the chunks, and sweeps twice.
    assert len(await listed(stream.read())) == 100


@pytest.mark.parametrize("size", [10, 3000])
async def test_an_append_happens_if_and_only_if_its_transaction_commits(cluster, client, size):
    other = await cluster.client(host="other")
    stream = client.stream("s", ttl_seconds=100)

    async def change(tx, fails=False):
        count = int(await tx.get("count") or 0)
        tx.put("count", b"%d" % (count + 1))
        value = b"%*d" % (size, count)
        offsets = await asyncio.gather(stream.append(value), other.stream("s").append(value, tx=tx))
        if fails:
            raise ValueError
        return dict.fromkeys(offsets, value)

    with pytest.raises(ValueError, match=r"^$"):
        await client.transact(lambda tx: change(tx, fails=True))
    assert await client.count_keys() == 0
    plain = asyncio.gather(*(other.stream("s").append(b"plain") for _ in range(20)))
    results = await asyncio.gather(*(client.transact(change) for _ in range(100)))
    expected = dict.fromkeys(await plain, b"plain") | {key: value for each in results for key, value in each.items()}
    assert len(expected) == 220
    assert {event.offset: event.value async for event in stream.read()} == expected
    await chores_done(client, other)
    assert await stored_chunks(client) == await referenced_chunks(client, "s")
    assert (await client.get_entry("stream:s")).expires_ms


async def test_another_clients_transaction_must_be_named(cluster, client):
    other = await cluster.client(host="other")
    with pytest.raises(InvalidRequest, match="tx=tx"):
        await client.transact(lambda tx: other.stream("s").append(b""))


async def test_an_append_survives_the_failure_of_any_node(cluster, client):
    """E1: the coordinator applies the append, and its reply is lost with it."""
    stream = client.stream("s")
    for number in range(3):
        heal = cluster.rule(lambda *sent, node=f"n{number}": LOST if sent[:2] == (node, "client") else None)
        appending = asyncio.create_task(stream.append(b"%d" % number))
        await asyncio.sleep(0.01)
        await cluster.down(number)
        await appending
        heal()
        await cluster.up(number)
        await asyncio.sleep(10)
    assert await values_of(stream.read()) == [b"0", b"1", b"2"]


async def test_applications_keep_their_own_keys(cluster, client):
    stream = client.stream("s")
    await stream.append(bytes(3000))
    (chunk,) = await stored_chunks(client)
    similar = chunk[:-1] + ("1" if chunk.endswith("0") else "0")
    own = dict.fromkeys(["stream:own", "stream+part:s:1", "stream+part:own", similar], await client.get(chunk))
    await client.put_many(own)
    taken = client.stream("own")
    for call in (taken.append(b""), taken.close(), taken.delete(), listed(taken.read()), listed(taken.follow())):
        with pytest.raises(InvalidValue, match="not a stream"):
            await call
    await collect_orphans(cluster)
    whole = {each.entry.key: [part.key for part in each.parts] async for each in client.iterate_whole()}
    assert whole == {**{key: [] for key in own}, "stream:s": [chunk]}
    await stream.delete()
    await chores_done(client)
    await collect_orphans(cluster)
    assert {entry.key: entry.value async for entry in client.iterate_entries()} == own


@pytest.mark.parametrize("prefix", ["stream:", "stream+part:"])
async def test_dropping_a_collection_deletes_the_applications_keys_but_no_stream(client, prefix):
    await client.stream("s").append(bytes(3000))
    keys = await listed(client.iterate_keys())
    await client.put(f"{prefix}own", b"own")
    await client.collection(prefix, dims=1)
    assert await client.drop_collection(prefix)
    assert await listed(client.iterate_keys()) == keys


async def test_streams_are_refused_until_all_nodes_are_upgraded():
    def as_older(source, _, message):
        if isinstance(message, Hello) and source == "n2":
            message.revision = 1

    async def write():
        async with stream.writer("w"):
            pytest.fail("it has begun")

    async with Cluster(3) as cluster:
        await cluster.down(2)
        upgrade = cluster.rule(as_older)
        await cluster.up(2)
        await cluster.down(2)  # The others remember its revision.
        client = await cluster.client(0)
        stream = client.stream("s")
        in_transaction = client.transact(lambda tx: stream.append(b""))
        writes = stream.append(b""), stream.append(bytes(3000)), stream.close(), stream.delete(), write()
        for call in (*writes, in_transaction, listed(stream.read()), listed(stream.follow())):
            with pytest.raises(OlderNode, match=r"streams need version 0\.19\.0 or later on every node"):
                await call
        assert await client.count_keys() == 0

        upgrade()
        await cluster.up(2)
        seen, follower = following(stream)
        await stream.append(b"")
        await until(lambda: seen)
        follower.cancel()
