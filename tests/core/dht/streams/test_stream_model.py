"""Streams against models: a list under random appends, limits and late compactions, and writers that compete for few
names while their commands and replies are delayed or lost."""

from __future__ import annotations

import asyncio
import contextlib
import math
import random

import pytest
from cluster import LOST, Cluster
from streams.streams_support import chores_done, collect_orphans, head_in, listed, referenced_chunks, stored_chunks

from agi.core.dht import EventsDropped, FenceRejected
from agi.core.dht.client.api.parts import entries_of
from agi.core.dht.client.streams import store
from agi.core.dht.protocol.formats.chunked_list import count_of
from agi.core.dht.protocol.formats.streams import as_loaded, encode, size_of
from agi.core.dht.protocol.wire.messages import Update, UpdateReply
from lab.swarm import knobs
from lab.swarm.stream_model import StreamModel

FOLD = 3
SMALL = {
    "protocol.formats.chunked_list.FOLD": FOLD,
    "protocol.registers.streams.INLINE_BYTES": 60,
    "protocol.registers.streams.INLINE_BYTES_MAX": 300,
    "protocol.registers.streams.COMPACTION_MS": 1,
    "client.streams.store.CHUNK_BYTES": 100,
}


class Model:
    """The values that a stream keeps, by offset."""

    def __init__(self):
        self.values = {}
        self.max_length = self.max_bytes = 0
        self.lost = []
        """The offsets of the events that restores have lost."""
        self.is_restored = False

    def append(self, values, last, max_length=None, max_bytes=None):
        assert not self.values or (last != max(self.values) + len(values)) == self.is_restored
        assert last - len(values) >= max(self.lost, default=0)
        self.is_restored = False
        self.values |= enumerate(values, last - len(values) + 1)
        self.max_length = self.max_length if max_length is None else max_length
        self.max_bytes = self.max_bytes if max_bytes is None else max_bytes
        while len(self.values) > 1 and (0 < self.max_length < len(self.values) or 0 < self.max_bytes < self.size()):
            del self.values[min(self.values)]

    def size(self):
        return sum(len(encode(("", value))) for value in self.values.values())


async def check_reads(stream, model, rng):
    first = min(model.values)
    after = rng.choice((0, first - 1, rng.choice([*model.values])))
    expected = {offset: value for offset, value in model.values.items() if offset > after}
    assert {event.offset: event.value async for event in stream.read(after)} == expected
    for gone in (first - rng.choice((2, 2, 9)), *model.lost):
        with pytest.raises(EventsDropped):
            await listed(stream.read(gone))


async def lose_an_event(client, model):
    """Does to the stream what `dump` and `load` do, with an append in between."""
    await chores_done(client)
    dump = {each.key: each.value async for whole in client.iterate_whole() for each in entries_of(whole)}
    model.lost.append(await client.stream("s").append(b"lost"))
    await chores_done(client)
    await client.put_many({key: as_loaded(key, value) for key, value in dump.items()})
    await asyncio.sleep(0.002)
    model.is_restored = True


async def run_model(seed, monkeypatch, steps=150):
    rng = random.Random(seed)
    model = Model()
    held = []
    start_chores = store.StreamStore.start_chores
    delay_chance = rng.choice((0.0, 0.3, 0.7))

    def maybe_delay(*arguments):
        if rng.random() < delay_chance:
            held.append(arguments)
        else:
            start_chores(*arguments)

    monkeypatch.setattr(store.StreamStore, "start_chores", maybe_delay)
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        for _ in range(steps):
            if seed % 2 and model.values and not held and rng.random() < 0.1:
                await lose_an_event(client, model)
            limits = {}
            if rng.random() < 0.04:
                limits = {"max_length": rng.choice((0, 0, 3, 40)), "max_bytes": rng.choice((0, 0, 70, 2000))}
            stream = client.stream("s", **limits)
            values = [rng.randbytes(rng.choice((0, 8, 8, 30, 120))) for _ in range(rng.choice((1, 1, 2, 7)))]
            model.append(values, await stream.append_many(values), **limits)
            if held and rng.random() < 0.4:
                start_chores(*held.pop(-rng.randint(1, min(3, len(held)))))
            await asyncio.sleep(0.002)
            if rng.random() < 0.3:
                await check_reads(stream, model, rng)
            head = await head_in(client, "s")
            assert (count_of(head.segments), sum(map(size_of, head.segments))) == (head.end - head.base, head.size)

        delay_chance = 0.0
        model.append([b""], await client.stream("s").append(b""))
        await chores_done(client)
        head = await head_in(client, "s")
        assert len(head.segments) <= 2 * FOLD * (1 + max(each.level for each in head.segments))
        assert head.size - model.size() <= (size_of(head.segments[0]) if head.segments[0].level < 2 else 0)
        if held or model.lost or rng.getrandbits(1):
            await collect_orphans(cluster)
        assert await stored_chunks(client) == await referenced_chunks(client, "s")
        await check_reads(stream, model, rng)


@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(each, marks=pytest.mark.heavy) for each in range(2, 12))])
async def test_a_stream_behaves_like_a_list(seed, monkeypatch):
    """E6, E8, and with odd seeds E11."""
    with knobs.applied(SMALL):
        await run_model(seed, monkeypatch)


async def run_writers(cluster, seed):
    rng = random.Random(seed)
    model = StreamModel(pytest.fail, keeps_all=True)
    now = asyncio.get_running_loop().time

    def disturb(source, destination, message):
        if isinstance(message, Update | UpdateReply):
            return rng.choices((None, [rng.uniform(0, 0.4)], LOST), (10, 10, 1))[0]
        return None

    async def write(stream):
        sender = model.new_sender()
        async with stream.writer(rng.choice("abc")) as writer:
            for number in range(rng.randint(0, 3)):
                await writer.write(value := model.send(sender, b"%d/%d" % (sender, number)))
                await writer.flush()
                model.acknowledge([value], now())
                await asyncio.sleep(rng.choice((0, 0.5)))

    async def write_repeatedly(client):
        for _ in range(12):
            with contextlib.suppress(FenceRejected):
                await write(client.stream("s"))

    clients = [await cluster.client(host=f"writer{number}") for number in range(4)]
    cluster.rule(disturb)
    await asyncio.gather(*map(write_repeatedly, clients))
    events = await listed(clients[0].stream("s").read())
    model.check_read(events, 0, math.inf)
    assert sum(not event.begins for event in events) > 10


@pytest.mark.parametrize("seed", [0, *(pytest.param(each, marks=pytest.mark.heavy) for each in range(2, 6))])
async def test_competing_writers_are_stored_once_and_in_order(cluster, seed):
    """E2, E3, E4. The head forgets each writer that pauses."""
    forgetful = {"protocol.registers.streams.IDLE_WRITERS_KEPT": 0, "protocol.registers.streams.WRITER_IDLE_MS": 200}
    with knobs.applied(forgetful):
        await run_writers(cluster, seed)
