"""A short request cannot make the port allocate without bound."""

from __future__ import annotations

import asyncio
from collections import deque
from unittest.mock import Mock

import pytest
from cluster import Cluster
from redis_callers import Caller, pairs, words_of
from waiting import until

from agi.core.dht.redis import pipelines
from agi.core.dht.redis.commands import transactions
from agi.core.dht.redis.connection import Connection
from agi.core.dht.redis.engine.pubsub import push_to
from agi.core.dht.redis.model import keyset
from agi.core.dht.redis.resp.replies import PIECE_BYTES, RedisError, encode, memory_of

VALUE = "v" * 10_000
LIMIT = 100_000


async def filled(cluster: Cluster) -> Caller:
    ask = Caller(await cluster.client())
    for command in (
        f"SET string {VALUE}",
        f"HSET hash field {VALUE}",
        f"SADD set {VALUE}",
        f"RPUSH list {VALUE}",
        f"XADD stream 1 field {VALUE}",
        "XGROUP CREATE stream group 0",
        "XREADGROUP GROUP group ann STREAMS stream >",
        "RPUSH names" + " string" * 20,
    ):
        await ask(command)
    return ask


async def test_a_huge_reply_is_encoded_only_as_fast_as_it_is_read() -> None:
    async with Cluster(1, factor=1) as cluster:
        ask = await filled(cluster)
        served = Connection(ask.session.port)
        heard = []

        def write(data: bytes) -> None:
            heard.append(data)
            served.pause_writing()

        served.connection_made(Mock(get_extra_info=lambda _: None, write=write, get_write_buffer_size=lambda: 0))
        served.data_received(b"HRANDFIELD hash -100 WITHVALUES\r\n")
        await until(lambda: heard)
        await asyncio.sleep(1)
        assert len(heard) == 1
        assert len(heard[0]) < 2 * PIECE_BYTES
        push_to(list(ask.session.port.sessions.values()), [b"message"])
        for _ in range(20):
            served.resume_writing()
            await asyncio.sleep(0.01)
        assert b"".join(heard) == encode([b"field", VALUE.encode()] * 100) + encode([b"message"])
        served.connection_lost(None)


@pytest.mark.parametrize(
    "command", ["GET string", "GETRANGE string 1 -1", "HRANDFIELD hash -1 WITHVALUES", "GETEX string"]
)
async def test_a_pipeline_is_answered_in_batches_of_bounded_size(monkeypatch: pytest.MonkeyPatch, command: str) -> None:
    monkeypatch.setattr(pipelines, "BATCH_REPLY_BYTES_MAX", LIMIT)
    monkeypatch.setattr(keyset, "MEMORY_BYTES_MAX", LIMIT)
    async with Cluster(1, factor=1) as cluster:
        ask = await filled(cluster)
        replies = await pipelines.run_pipelined(ask.session, deque([words_of(command)] * 100))
        assert 0 < memory_of(replies) < 3 * LIMIT
        assert await ask.together(*[command] * 100) == [await ask(command)] * 100


@pytest.mark.parametrize(
    "command",
    [
        "GET string",
        "LRANGE list 0 -1",
        "SRANDMEMBER set -3",
        "SETRANGE new{} 10000 x",
        "SETBIT new{} 80000 1",
        "BITFIELD new{} SET u8 80000 1",
        "COPY string new{}",
        "COPY list new{}",
        "COPY hash new{}",
        "BITOP NOT new{} string",
        "SUNIONSTORE new{} set",
        "SORT list ALPHA STORE new{}",
    ],
)
async def test_a_transaction_that_makes_too_much_is_refused(monkeypatch: pytest.MonkeyPatch, command: str) -> None:
    monkeypatch.setattr(keyset, "MEMORY_BYTES_MAX", LIMIT)
    async with Cluster(1, factor=1) as cluster:
        ask = await filled(cluster)
        for queued in ("MULTI", "SET new 1", *map(command.format, range(20))):
            await ask(queued)
        with pytest.raises(RedisError, match=r"^EXECABORT nothing was written: .* bytes of replies and copies"):
            await ask("EXEC")
        assert await ask("KEYS new*") == []


@pytest.mark.parametrize(
    "command",
    [
        "SORT names ALPHA GET * GET *",
        "SORT names ALPHA GET * STORE new",
        "XREAD STREAMS" + " stream" * 20 + " 0" * 20,
        "XREADGROUP GROUP group ann STREAMS" + " stream" * 20 + " 0" * 20,
    ],
    ids=lambda command: command[:30],
)
async def test_a_command_that_multiplies_a_value_is_refused(monkeypatch: pytest.MonkeyPatch, command: str) -> None:
    monkeypatch.setattr(keyset, "MEMORY_BYTES_MAX", LIMIT)
    async with Cluster(1, factor=1) as cluster:
        ask = await filled(cluster)
        with pytest.raises(RedisError, match=r"bytes of replies and copies .* nothing was written"):
            await ask(command)


@pytest.mark.parametrize(
    "command", ["SRANDMEMBER set -100", "ZRANDMEMBER zset -100", "HRANDFIELD hash -100 WITHVALUES"]
)
async def test_a_member_that_is_drawn_often_is_copied_once(command: str) -> None:
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        large = VALUE * 10
        for write in (f"SADD set {large}", f"ZADD zset 1 {large}", f"HSET hash {large} {large}"):
            await ask(write)
        drawn = [word for each in await ask(command) for word in ([each] if isinstance(each, bytes) else each)]
        assert len(drawn) >= 100
        assert len(set(map(id, drawn))) <= 2


async def test_a_single_value_may_exceed_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keyset, "MEMORY_BYTES_MAX", 100)
    async with Cluster(1, factor=1) as cluster:
        ask = await filled(cluster)
        for command in ("COPY list new", "SUNIONSTORE new set", "SORT list ALPHA STORE new", "XREAD STREAMS stream 0"):
            assert await ask(command)


async def test_the_queue_of_a_transaction_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transactions, "QUEUED_BYTES_MAX", LIMIT)
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        await ask("MULTI")
        with pytest.raises(RedisError, match="bytes of commands"):
            await ask(f"MSET {pairs(range(1000))}")
        with pytest.raises(RedisError, match="EXECABORT"):
            await ask("EXEC")
        assert [await ask(command) for command in ("MULTI", "INCR n", "EXEC")][-1] == [1]
