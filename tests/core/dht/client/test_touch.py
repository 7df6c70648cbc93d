"""`touch` resets a key's TTL and never changes its value, even during failures."""

from __future__ import annotations

import asyncio
from datetime import timedelta

import pytest
from cluster import LOST, Cluster

from agi.core.dht import DHTClient, Entry, InvalidKey, InvalidRequest, InvalidTTL, Unavailable
from agi.core.dht.protocol.wire.messages import Message, UpdateReply
from agi.core.dht.types import TTL_MS_MAX
from lab.chunked import put_chunked


async def entry(client: DHTClient, key: str) -> Entry:
    found = await client.get_entry(key)
    assert found is not None
    return found


@pytest.mark.parametrize("conditional", [False, True])
async def test_the_expiry_changes_and_the_value_stays(conditional: bool) -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        assert await client.touch("k", 60) is False
        assert await client.get("k") is None
        await client.put("k", b"1", ttl_seconds=0.3, if_absent=conditional)
        before = await entry(client, "k")
        assert await client.touch("k", 60) is True
        after = await entry(client, "k")
        assert after.value == b"1"
        assert after.created_ms == before.created_ms
        assert after.version > before.version
        assert after.expires_ms is not None
        assert before.expires_ms is not None
        assert 59_000 < after.expires_ms - before.expires_ms < 61_000
        await asyncio.sleep(0.35)
        for never in (None, 0):
            assert await client.touch("k", 60)
            assert await client.touch("k", never)
            assert (await entry(client, "k")).expires_ms is None
        assert await client.touch("k", 0.05)
        await asyncio.sleep(0.1)
        assert await client.get("k") is None
        assert await client.touch("k", 60) is False
        await client.put("k", b"2")
        await client.delete("k")
        assert await client.touch("k", 60) is False
        assert await client.get("k") is None


async def test_no_write_is_lost_between_touches() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        other = await cluster.client(host="other")
        await client.put("k", b"0")
        for i in range(1, 40):
            touched, _ = await asyncio.gather(other.touch("k", 60), client.put("k", b"%d" % i))
            assert touched
            assert await client.get("k") == b"%d" % i


async def test_bad_arguments_change_nothing() -> None:
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        await client.put("k", b"1")
        for ttl in (-1, float("nan"), "60", TTL_MS_MAX):
            with pytest.raises(InvalidTTL):
                await client.touch("k", ttl)  # type: ignore[arg-type]  # that is the test
        with pytest.raises(InvalidKey):
            await client.touch("", 60)
        assert (await entry(client, "k")).expires_ms is None


async def test_touch_survives_a_node_failure_and_is_applied_once() -> None:
    async with Cluster(3, hasty=True) as cluster:
        client = await cluster.client()
        await client.put("k", b"1", if_absent=True)
        answers: list[str] = []

        def rule(src: str, dst: str, message: Message) -> tuple[float, ...] | None:
            if not (dst == "client" and isinstance(message, UpdateReply)):
                return None
            answers.append(src)
            return LOST if src == answers[0] else None  # type: ignore[return-value]

        cluster.rule(rule)
        before = (await entry(client, "k")).version
        touching = asyncio.create_task(client.touch("k", 60))
        while not answers:  # noqa: ASYNC110  # there is no event to wait on
            await asyncio.sleep(0.002)
        written = (await entry(client, "k")).version
        await cluster.down(cluster.names.index(answers[0]))
        assert await touching is True
        after = await entry(client, "k")
        assert after.value == b"1"
        assert after.expires_ms is not None
        assert after.version == written > before


async def test_touch_without_a_majority_changes_nothing() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        await client.put("k", b"1")
        await cluster.down(1)
        await cluster.down(2)
        with pytest.raises(Unavailable):
            await client.touch("k", 60, timeout=0.5)


async def test_an_initial_ttl_applies_only_to_the_increment_that_creates_the_counter() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        counts = await asyncio.gather(*(client.incr("n", initial_ttl=60) for _ in range(20)))
        expires_at = (await entry(client, "n")).expires_ms
        assert sorted(counts) == [*range(1, 21)]
        assert expires_at is not None
        cluster.pass_time(30_000)
        assert await client.incr("n", initial_ttl=60) == 21
        assert (await entry(client, "n")).expires_ms == expires_at
        cluster.pass_time(31_000)
        assert await client.incr("n", initial_ttl=60) == 1
        assert (await entry(client, "n")).expires_ms > expires_at
        await client.incr("lasting")
        assert await client.incr("lasting", initial_ttl=60) == 2
        assert (await entry(client, "lasting")).expires_ms is None
        with pytest.raises(InvalidRequest, match="cannot be combined"):
            await client.incr("n", ttl_seconds=1, initial_ttl=1)


async def test_every_ttl_may_be_a_timedelta() -> None:
    hour = timedelta(hours=1)

    async def in_transaction(tx) -> None:
        tx.put("transact", b"1", hour)

    async with Cluster(1) as cluster:
        client = await cluster.client()
        await client.put("put", b"1", hour)
        await client.put("if_absent", b"1", hour, if_absent=True)
        await client.put_many({"put_many": b"1"}, ttl_seconds=hour)
        await put_chunked(client, "in chunks", b"1", ttl_seconds=hour)
        await client.compare_and_set("compare_and_set", None, b"1", ttl_seconds=hour)
        await client.update("update", lambda old: b"1", ttl_seconds=hour)
        await client.incr("incr", ttl_seconds=hour)
        await client.incr("initial_ttl", initial_ttl=hour)
        await client.put("touch", b"1")
        await client.touch("touch", hour)
        await client.transact(in_transaction)
        entries = [each async for each in client.iterate_entries("")]
        assert len(entries) == 10
        assert all(abs(each.expires_ms - each.updated_ms - 3_600_000) < 60_000 for each in entries)
        async with client.lock("lock", ttl=timedelta(seconds=30)) as lock:
            assert lock.held
        with pytest.raises(InvalidTTL, match="must not be negative"):
            await client.put("put", b"1", -hour)
