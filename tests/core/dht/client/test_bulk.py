"""Multi-key calls of any size. They are sent in parts, a few at a time, and have one result or error."""

from __future__ import annotations

import asyncio

import pytest
from cluster import CLOCK, Cluster
from waiting import until

from agi.core.dht import BatchError, OutcomeUnknown, TimedOut, Unavailable
from agi.core.dht.client.batching.batch import BATCH_KEYS_MAX, Batch
from agi.core.dht.client.batching.bulk import PARTS_MAX, in_parts
from agi.core.dht.client.batching.options import CallOptions
from agi.core.dht.client.batching.state_machine import BatchEvent, BatchKind
from agi.core.dht.errors import DHTError
from agi.core.dht.protocol.wire.messages import Delete, Get, Message, Put, ReplicaPut, ReplicaRead
from agi.core.dht.types import Consistency

KEYS = [f"k{i}" for i in range(12 * BATCH_KEYS_MAX + 5)]


class Nodes:
    """Takes parts, and answers them when a test says so."""

    def __init__(self) -> None:
        self.parts: list[Batch] = []
        self.most = 0
        self.now = 0.0

    def submit(self, batch: Batch) -> None:
        batch.take(BatchEvent.REPLICAS_ASKED)
        self.parts.append(batch)
        self.most = max(self.most, len(self.parts))

    def ask(self, size: int) -> asyncio.Task[tuple[list[object], dict[int, DHTError]]]:
        keys = [b"%d" % i for i in range(size)]
        return asyncio.create_task(
            in_parts(
                BatchKind.GET,
                CallOptions(Consistency.QUORUM),
                keys,
                None,
                timeout_s=2.0,
                now=lambda: self.now,
                submit=self.submit,
                ended=lambda count, done: None,
            )
        )


async def test_few_parts_are_in_flight_and_each_has_the_full_timeout() -> None:
    nodes = Nodes()
    call = nodes.ask(20 * BATCH_KEYS_MAX)
    rounds = []
    while not call.done():
        await until(lambda: nodes.parts)
        await asyncio.sleep(0)
        rounds.append(len(nodes.parts))
        nodes.now += 0.4 if len(nodes.parts) == 1 else 1.5
        for part in [nodes.parts.pop() for _ in range(rounds[-1])]:  # They end in any order.
            assert part.deadline > nodes.now
            part.ok(part.keys)
        await asyncio.sleep(0)
        await asyncio.sleep(0)
    results, errors = await call
    assert results == [b"%d" % i for i in range(20 * BATCH_KEYS_MAX)]
    assert not errors
    assert rounds == [PARTS_MAX, 1] * 4  # Many parts at once would take the nodes long.


async def test_remaining_parts_are_not_sent_if_none_makes_progress() -> None:
    nodes = Nodes()
    late = Unavailable("no answer by the deadline")
    call = nodes.ask(20 * BATCH_KEYS_MAX)
    await until(lambda: len(nodes.parts) == PARTS_MAX)
    nodes.now = 2.0
    nodes.parts[0].part([0, 1]).ok([b"0", b"1"])
    nodes.parts[0].part(range(2, BATCH_KEYS_MAX)).fail(late)
    for part in nodes.parts[1:]:
        part.fail(late)
    await until(lambda: len(nodes.parts) == PARTS_MAX + 1)  # Two keys were answered, so sending more is worthwhile.
    nodes.now = 4.0
    nodes.parts[-1].fail(late)
    results, errors = await call
    assert results[:3] == [b"0", b"1", None]
    assert list(errors) == list(range(2, 20 * BATCH_KEYS_MAX))
    assert errors[5 * BATCH_KEYS_MAX - 1] is late
    assert "not sent" in str(errors[5 * BATCH_KEYS_MAX])


async def test_large_batches_return_every_key() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client(timeout=30)
        in_flight: list[int] = []

        def count(src: str, dst: str, message: Message) -> None:
            if src == "client" and isinstance(message, Get | Put | Delete | ReplicaPut | ReplicaRead):
                in_flight.append(client._core.admission.pending)

        cluster.rule(count)
        versions = await client.put_many(dict.fromkeys(KEYS, b"1"))
        assert list(versions) == KEYS
        assert len(set(versions.values())) == len(KEYS)
        assert await client.get_many(KEYS) == dict.fromkeys(KEYS, b"1")
        assert await client.delete_many(iter(KEYS)) == dict.fromkeys(KEYS, True)
        assert len(in_flight) >= 3 * 13
        assert max(in_flight) <= PARTS_MAX * BATCH_KEYS_MAX
        assert client._core.admission.pending == 0


async def test_unresponsive_cluster_fails_a_large_batch_as_soon_as_a_small_one() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        cluster.rule(lambda src, dst, m: [] if src == "client" and type(m).__name__ not in ("Ping", "Pong") else None)
        for call in (client.put_many(dict.fromkeys(KEYS, b"1"), timeout=0.5), client.get_many(KEYS, timeout=0.5)):
            began = CLOCK.monotonic()
            with pytest.raises(BatchError) as failed:
                await call
            assert CLOCK.monotonic() - began < 1.5
            errors = failed.value.failed
            assert list(errors) == KEYS
            assert {type(error) for error in errors.values()} <= {
                Unavailable,
                TimedOut,
                OutcomeUnknown,
            }
            assert "not sent" in str(errors[KEYS[-1]])
        assert client._core.admission.pending == 0


@pytest.mark.parametrize("last_read_bytes", [10, 200_000])
async def test_a_read_that_flow_control_splits_has_time_while_it_progresses(last_read_bytes: int) -> None:
    async with Cluster(1) as cluster:
        client = await cluster.client()
        keys = KEYS[: 4 * BATCH_KEYS_MAX]
        await client.put("last", bytes(last_read_bytes))
        await client.get("last")
        cluster.rule(lambda src, dst, message: (0.05,) if isinstance(message, ReplicaRead | Get) else None)
        assert await client.get_many(keys) == dict.fromkeys(keys)


@pytest.mark.parametrize("level", ["quorum", "all"])
@pytest.mark.parametrize("last_read_bytes", [10, 4000])
async def test_a_read_that_nodes_truncate_has_time_while_it_progresses(last_read_bytes: int, level: str) -> None:
    async with Cluster(1) as cluster:
        client = await cluster.client()
        keys = KEYS[:BATCH_KEYS_MAX]
        await client.put_many(dict.fromkeys(keys, bytes(30_000)) | {"last": bytes(last_read_bytes)})
        await client.get("last")
        cluster.rule(lambda src, dst, message: (0.04,) if isinstance(message, ReplicaRead | Get) else None)
        assert all((await client.get_many(keys, consistency=level, timeout=0.2)).values())


@pytest.mark.parametrize("count", [10, 300])
@pytest.mark.parametrize("call", ["get", "get_many"])
async def test_a_long_read_starves_no_other(call: str, count: int) -> None:
    async with Cluster(1) as cluster:
        client = await cluster.client()
        await client.put("last", bytes(3_000_000))
        await client.get("last")
        cluster.rule(lambda src, dst, message: (0.05,) if isinstance(message, ReplicaRead | Get) else None)
        long = asyncio.create_task(client.get_many(KEYS[:count]))
        await asyncio.sleep(0.2)
        await (client.get("other") if call == "get" else client.get_many(["other"]))
        assert len(await long) == count


@pytest.mark.parametrize("count", [10, 300])
async def test_a_multi_key_read_keeps_its_place_before_reads_with_more_time(count: int) -> None:
    async with Cluster(1) as cluster:
        client = await cluster.client()
        await client.put("last", bytes(3_000_000))
        await client.get("last")
        cluster.rule(lambda src, dst, message: (0.05,) if isinstance(message, ReplicaRead | Get) else None)
        first = asyncio.create_task(client.get_many(KEYS[:40]))
        await asyncio.sleep(0.01)
        await asyncio.gather(*(client.get(key, timeout=60) for key in KEYS[:count]))
        assert len(await first) == 40


@pytest.mark.parametrize(("sizes", "gets"), [([20, 20], 300), ([20, 1], 300), ([400], 1), ([400], 100)])
async def test_long_reads_and_other_reads_share_the_window(sizes: list[int], gets: int) -> None:
    async with Cluster(1) as cluster:
        client = await cluster.client()
        await client.put("last", bytes(3_000_000))
        await client.get("last")
        cluster.rule(lambda src, dst, message: (0.05,) if isinstance(message, ReplicaRead | Get) else None)
        long = asyncio.gather(*(client.get_many(KEYS[:size]) for size in sizes))
        await asyncio.sleep(0.01)
        async with asyncio.timeout(0.5 + gets * 0.02):  # Half of the window is 50 reads a second.
            await asyncio.gather(*(client.get(key, timeout=60) for key in KEYS[:gets]))
        async with asyncio.timeout(1.5):
            await client.get_many(KEYS[:30], timeout=60)
        assert [len(found) for found in await long] == sizes
