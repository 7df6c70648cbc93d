"""Consensus operations on values so large that only a few fit one frame."""

from __future__ import annotations

import asyncio

from cluster import LOST, WAIT_S, Cluster
from waiting import until

from agi.core.dht.errors import Overloaded, Truncated, from_wire
from agi.core.dht.protocol.registers.consensus import IF_EQUALS, IF_VERSION, PUT, READ_VALUE
from agi.core.dht.protocol.wire.messages import Message, Op, RegisterPrepare, RegisterPromises, Update, UpdateReply
from agi.core.dht.types import BATCH_BYTES_MAX, Fence

MIB = 1 << 20


async def test_concurrent_linearizable_reads_of_large_values_all_succeed() -> None:
    async with Cluster(1) as cluster:
        client = await cluster.client(timeout=WAIT_S)
        values = {f"k{n}": bytes([n]) * (5 * MIB) for n in range(4)}
        await client.put_many(values)
        assert await asyncio.gather(*(client.get(key, fence=Fence("l", 5)) for key in values)) == [*values.values()]
        lengths = await asyncio.gather(*(client.update(key, lambda value: b"%d" % len(value or b"")) for key in values))
        assert lengths == [b"%d" % (5 * MIB)] * 4


async def test_reply_to_linearizable_reads_is_bounded_and_not_cached() -> None:
    async with Cluster(1) as cluster:
        client = await cluster.client()
        wire = await cluster.wire(0)
        await client.put_many({f"k{n}": bytes(MIB) for n in range(8)})
        looks = [Op(bytes([n]) * 16, b"k%d" % n, READ_VALUE) for n in range(8)]
        replies: list[UpdateReply] = [await wire.ask(Update(7, 5000, looks)) for _ in range(2)]
        first, again = ([result.record for result in reply.results] for reply in replies)
        assert MIB < sum(map(len, filter(None, first))) <= BATCH_BYTES_MAX
        assert not any(again)
        for reply in replies:
            for result in reply.results:
                assert result.record or (result.error and isinstance(from_wire(*result.error), Truncated))


async def test_large_compare_and_sets_fail_neither_each_other_nor_concurrent_calls() -> None:
    async with Cluster(1) as cluster:
        client = await cluster.client(timeout=WAIT_S)
        large = bytes(3 * MIB)
        await client.put_many({f"k{n}": large for n in range(6)})
        swaps = (client.compare_and_set(f"k{n}", large, b"small") for n in range(6))
        assert (await asyncio.gather(client.incr("n"), *swaps))[0] == 1
        assert await client.get_many([f"k{n}" for n in range(6)]) == {f"k{n}": b"small" for n in range(6)}


async def test_expected_values_count_towards_in_flight_bytes() -> None:
    async with Cluster(3, settings={"dht.requests.pending_bytes_max_mb": 16}) as cluster:
        wire = await cluster.wire(0)
        cluster.rule(lambda src, dst, message: LOST if isinstance(message, RegisterPromises) else None)
        swaps = [Op(bytes([n]) * 16, b"k%d" % n, PUT, IF_EQUALS, b"v", expected=bytes(9 * MIB)) for n in range(2)]
        wire.link.send(Update(1, 5000, swaps[:1]))
        reply = await wire.ask(Update(2, 5000, swaps[1:]))
        assert isinstance(from_wire(*reply.error), Overloaded)


async def test_promises_with_large_values_are_split_into_replies_that_fit() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client(timeout=WAIT_S)
        wire = await cluster.wire(0)
        versions = await client.put_many({f"k{n}": bytes(2 * MIB) for n in range(10)}, consistency="ALL")
        asked = set[tuple[str, str, int]]()
        answered = set[tuple[str, str, int]]()

        def look(src: str, dst: str, message: Message) -> None:
            if isinstance(message, RegisterPrepare):
                asked.add((src, dst, message.id))
            elif isinstance(message, RegisterPromises):
                answered.add((dst, src, message.id))

        cluster.rule(look)
        writes = [
            Op(bytes([n]) * 16, key.encode(), PUT, IF_VERSION, b"small", version)
            for n, (key, version) in enumerate(versions.items())
        ]
        reply = await wire.ask(Update(0, 10_000, writes))
        assert not any(result.error for result in reply.results)
        await until(lambda: asked == answered)
        assert len(asked) > 2  # Each of the two peers was queried again.
        assert await client.get_many(versions) == dict.fromkeys(versions, b"small")
