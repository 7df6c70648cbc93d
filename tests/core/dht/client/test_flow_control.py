"""Reads of large values: both the size of replies and the bytes in flight are limited."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

import pytest
from cluster import Cluster

from agi.core.dht.client.batching.batch import Batch
from agi.core.dht.client.batching.flow_control import PACED_BYTES, PART_BYTES, WINDOW_BYTES, Pacing
from agi.core.dht.client.batching.options import CallOptions
from agi.core.dht.client.batching.state_machine import BatchEvent, BatchKind
from agi.core.dht.errors import DHTError, Overloaded, Unavailable, from_wire
from agi.core.dht.protocol.formats.record import pack
from agi.core.dht.protocol.record_sizes import RecordSizes
from agi.core.dht.protocol.wire.messages import Get, GetReply, Message, ReplicaRead, ReplicaReadReply
from agi.core.dht.ring import token_bytes
from agi.core.dht.storage.base import RecordBatch as Stored
from agi.core.dht.storage.rocksdb.store import RocksStore
from agi.core.dht.transport.sessions import cut
from agi.core.dht.types import BATCH_BYTES_MAX, Consistency

MIB = 1 << 20
LARGE = {f"k{i}": bytes([i]) * MIB for i in range(16)}


class Heard:
    """A sink that records its calls."""

    def __init__(self) -> None:
        self.positions: list[int] = []
        self.failed: list[int] = []

    def ok(self, positions: Sequence[int] | None, results: Sequence[Any]) -> None:
        self.positions += range(len(results)) if positions is None else positions

    def fail(self, positions: Iterable[int], error: DHTError) -> None:
        self.failed += positions


def batch(keys: int, sink: Heard, deadline: float = 10.0) -> Batch:
    made = Batch(BatchKind.GET, CallOptions(Consistency.QUORUM), deadline, sink)
    made.keys = [b"k%d" % i for i in range(keys)]
    return made


def paced(record_bytes: int) -> tuple[Pacing, list[Batch]]:
    """Returns a pacing that has seen a record of that size, and the list of its sent batches."""
    sent: list[Batch] = []

    def send(part: Batch) -> None:
        part.take(BatchEvent.REPLICAS_ASKED)
        sent.append(part)

    pacing = Pacing(send, RecordSizes())
    pacing.sizes.learn([b"x" * record_bytes])
    return pacing, sent


# --- the client's parts


def test_small_reads_are_sent_unchanged() -> None:
    pacing, sent = paced(100)
    assert not pacing.queue_if_large(batch(1000, Heard()))
    assert not sent
    assert not Pacing(lambda part: None, RecordSizes()).queue_if_large(batch(10_000, Heard()))


def test_large_reads_go_in_parts_within_the_window() -> None:
    pacing, sent = paced(MIB)
    sink = Heard()
    assert pacing.queue_if_large(batch(64, sink))
    most = PART_BYTES // MIB
    assert [len(part.keys) for part in sent] == [most] * (WINDOW_BYTES // (most * MIB))
    seen = 0
    while seen < len(sent):  # Each part that ends makes room for the next.
        assert pacing.in_flight <= WINDOW_BYTES
        part = sent[seen]
        if seen % 3:
            part.ok([None] * len(part.keys))
        else:
            part.part([0]).ok([None])  # The answer comes in two parts.
            part.part(range(1, len(part.keys))).fail(Unavailable("late"))
        seen += 1
    assert sorted(sink.positions + sink.failed) == list(range(64))
    assert sink.failed
    assert pacing.in_flight == 0
    assert pacing.queue_if_large(batch(1, sink))
    assert len(sent) == seen + 1


def test_retried_rest_of_a_part_shares_its_window() -> None:
    pacing, sent = paced(MIB)
    assert pacing.queue_if_large(batch(3, Heard()))
    assert len(sent) == 1
    rest = sent[0].part([1, 2])
    assert not pacing.queue_if_large(rest)
    in_flight = pacing.in_flight
    sent[0].part([0]).ok([None])
    assert pacing.in_flight == in_flight
    rest.ok([None, None])
    assert pacing.in_flight == 0


def test_one_part_is_always_allowed_and_queued_parts_keep_their_deadline() -> None:
    pacing, sent = paced(8 * MIB)
    early = Heard()
    late = Heard()
    assert pacing.queue_if_large(batch(2, early, deadline=1.0))
    assert pacing.queue_if_large(batch(2, late, deadline=9.0))
    assert [len(part.keys) for part in sent] == [1, 1]
    assert pacing.withdraw_late(0.5) == []
    assert pacing.queue_if_large(batch(1, early, deadline=1.0))
    assert [part.deadline for part in pacing.withdraw_late(2.0)] == [1.0]
    assert [(part.deadline, len(part.keys)) for part in pacing.batches()] == [(9.0, 2)]
    pacing.forget_all()
    assert not pacing.batches()


def test_parts_that_finish_synchronously_do_not_recurse() -> None:
    sink = Heard()
    pacing = Pacing(lambda part: part.fail(Unavailable("no node is reachable")), RecordSizes())
    pacing.sizes.learn([b"x" * 4 * MIB])
    assert pacing.queue_if_large(batch(5000, sink))
    assert len(sink.failed) == 5000
    assert pacing.in_flight == 0


async def test_many_callers_of_large_values_share_no_frame_that_is_too_large() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        await client.put_many(LARGE, consistency="ALL")
        await client.get("k0")  # From now on the client knows the size of the values.
        asked: list[int] = []
        unanswered: dict[int, int] = {}
        most = 0

        def rule(src: str, dst: str, message: Message) -> Sequence[float] | None:
            nonlocal most
            if isinstance(message, ReplicaRead) and src == "client":
                asked.append(len(message.keys))
                unanswered[message.id] = len(message.keys)
                most = max(most, sum(unanswered.values()))
            elif isinstance(message, ReplicaReadReply):
                unanswered.pop(message.id, None)
            return None

        cluster.rule(rule)
        calls = [client.get(f"k{i % 16}") for i in range(64)]
        assert await asyncio.gather(*calls) == [LARGE[f"k{i % 16}"] for i in range(64)]
        assert max(asked) * MIB < PACED_BYTES * 4
        assert len(asked) >= 2 * 64 // 3
        assert most * MIB <= WINDOW_BYTES + PART_BYTES


# --- replies


@pytest.mark.parametrize("count", [3, 5])
async def test_client_rerequests_the_keys_that_did_not_fit_a_reply(count: int) -> None:
    async with Cluster(count) as cluster:
        client = await cluster.client()
        await client.put_many(LARGE, consistency="ALL")
        replies: list[int] = []
        coordinated: list[Message] = []

        def rule(src: str, dst: str, message: Message) -> Sequence[float] | None:
            if dst == "client" and isinstance(message, ReplicaReadReply):
                replies.append(sum(len(record or b"") for record in message.records))
            if isinstance(message, Get):
                coordinated.append(message)
            return None

        cluster.rule(rule)
        client._core.live().dispatcher.pacing.sizes.mean_bytes = (
            0.0  # A client that has read nothing yet has this value.
        )
        assert await client.get_many(LARGE) == LARGE
        assert not coordinated  # No records differed.
        assert all(size <= BATCH_BYTES_MAX for size in replies)
        # A value is sent again only if its header did not fit the other replica's reply.
        assert sum(replies) // MIB <= len(LARGE) + 4


async def test_coordinator_returns_what_fits_and_marks_the_rest_truncated() -> None:
    async with Cluster(5) as cluster:
        client = await cluster.client()
        await client.put_many(LARGE, consistency="ALL")
        wire = await cluster.wire(0)
        left = list(LARGE)
        rounds = 0
        while left:
            reply = await wire.ask(Get(0, Consistency.ALL, 5000, [name.encode() for name in left]))
            assert reply.error is None
            failed = {position for position, _ in reply.errors or ()}
            assert 0 not in failed  # The first key always comes.
            for position, name in enumerate(left):
                assert position in failed or reply.records[position].endswith(LARGE[name])
            left = [left[position] for position in sorted(failed)]
            rounds += 1
        assert 1 < rounds < len(LARGE)
        assert cluster.node(0).coordinator.pending == 0  # type: ignore[union-attr]
        assert await client.get_many(LARGE, consistency="ALL") == LARGE


def record(key: bytes, size: int) -> bytes:
    return pack(key, b"v" * size, 1 << 20, 7, 1, 0, 0)


def test_truncated_reply_has_at_least_one_record() -> None:
    small = b"s" * 10
    large = b"l" * 100
    assert cut([small, None, small], 20) == [small, None, small]
    assert cut([small, small, None, small], 20) == [small, small, None]
    assert cut([large, small], 20) == [large]
    assert cut([None, large], 20) == [None]


@pytest.mark.real_time
async def test_a_store_stops_reading_once_the_reply_is_full(tmp_path: Path) -> None:
    store = RocksStore(tmp_path, token_bytes("xxh3"))
    await store.open()
    try:
        records = {b"k%02d" % i: record(b"k%02d" % i, 1000) for i in range(40)}
        keys = list(records)
        store.write(Stored(records, keys))
        store._cache.clear()
        found = store.read_within(keys, 5000)
        assert found == list(records.values())[: len(found)]
        assert 1 <= len(found) <= 6
        assert store.read_within([b"absent", *keys[:2]], 5000)[0] is None
        assert store.read_within(keys[:1], 1) == [records[keys[0]]]
        assert store.read(keys) == list(records.values())
    finally:
        await store.close()


# --- admission


async def test_reads_are_admitted_by_their_expected_size() -> None:
    async with Cluster(3, settings={"dht.requests.pending_bytes_max_mb": 16}) as cluster:
        client = await cluster.client()
        await client.put_many(LARGE, consistency="ALL")
        wire = await cluster.wire(0)
        keys = [name.encode() for name in LARGE]
        # The node learns the size of the values from this.
        assert (await wire.ask(Get(0, Consistency.QUORUM, 5000, keys[:1]))).errors is None
        release = cluster.rule(lambda src, dst, m: () if isinstance(m, ReplicaReadReply) and dst == "n0" else None)
        calls = [asyncio.create_task(wire.ask(Get(0, Consistency.ALL, 1000, keys))) for _ in range(4)]
        replies: list[GetReply] = await asyncio.gather(*calls)
        refused = [reply for reply in replies if reply.error is not None]
        assert len(refused) == 3
        assert {type(from_wire(*r.error)) for r in refused if r.error} == {Overloaded}
        release()
        for _ in range(4):  # The whole budget was released. A read above the limit is admitted if it runs alone.
            reply = await wire.ask(Get(0, Consistency.ALL, 5000, keys))
            assert reply.error is None
            assert reply.records[0] is not None
