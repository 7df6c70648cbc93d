"""Other clients see a connection's commands in order and its transactions whole, whatever the network's delays."""

from __future__ import annotations

import asyncio
import random
from collections import deque
from typing import Any

import pytest
from cluster import Cluster
from redis_callers import Caller, empty_cache, pairs, quiet, words_of
from waiting import until

from agi.core.dht.client.api.base import core_of
from agi.core.dht.client.batching.state_machine import BatchKind
from agi.core.dht.errors import AccessDenied, OutcomeUnknown, TimedOut, VersionConflict
from agi.core.dht.redis import pipelines
from agi.core.dht.redis.commands import transactions
from agi.core.dht.redis.engine import atomic, trees
from agi.core.dht.redis.engine.large_strings import Uploads
from agi.core.dht.redis.model import tree
from agi.core.dht.redis.resp.replies import NO_LIST, OK, WRONG_TYPE, RedisError, encode
from agi.core.dht.types import Consistency


def delay_messages(cluster: Cluster) -> None:
    rng = random.Random(1)
    cluster.rule(lambda *_: [rng.choice((0, 0, 0.001, 0.01))])


async def transact(ask: Caller, *commands: str) -> Any:
    for command in ("MULTI", *commands):
        await ask(command)
    return await ask("EXEC")


@pytest.mark.parametrize(("count", "how"), [(3, "pipeline"), (13, "pipeline"), (13, "wide transaction")])
async def test_a_later_write_is_never_seen_before_an_earlier_one(
    monkeypatch: pytest.MonkeyPatch, count: int, how: str
) -> None:
    """The reader pipelines its reads in the opposite order, so the round that it sees must never decrease."""
    for module in (pipelines, atomic):
        monkeypatch.setattr(module, "KEYS_MAX", 6)
    async with Cluster(3) as cluster:
        writer, reader = [Caller(await cluster.client(host=host)) for host in ("writer", "reader")]
        delay_messages(cluster)
        rng = random.Random(2)
        cluster.rule(lambda source, *_: [rng.choice((0, 0, 0.1))] if source == "writer" else None)

        async def write() -> None:
            for turn in range(1, 4):
                commands = [f"SET k{n} {turn}" if n % 2 else f"HSET k{n} f {turn}" for n in range(count)]
                await (writer.together(*commands) if how == "pipeline" else transact(writer, *commands))

        writing = asyncio.create_task(write())
        seen = set()
        while not writing.done():
            replies = await reader.together(*(f"GET k{n}" if n % 2 else f"HGET k{n} f" for n in reversed(range(count))))
            turns = [int(reply or 0) for reply in replies]
            assert turns == sorted(turns)
            seen.update(turns)
        await writing
        assert len(seen) > 2


async def test_batches_reply_as_single_commands_do(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tree, "NODE_BYTES", 200)
    monkeypatch.setattr(trees, "BUFFER_BYTES", 200)
    reads = ["GET {}", "HLEN {}", "HGET {} 7", "LRANGE {} 0 2", "TYPE {}", "TTL {}"]
    others = ["SET {} 1", "INCR {}", f"HSET {{}} {pairs(range(40))}", "RPUSH {} a", "LPOP {}", "EXPIRE {} 0"]
    rng = random.Random(1)
    async with Cluster(1, factor=1) as cluster:
        batched = Caller(await cluster.client())
        single = Caller(await cluster.client())
        await single("SELECT 1")
        for forms in (reads + others, reads, [*reads, *others, "GET", "DEL {}"]) * 3:
            commands = [rng.choice(forms).format(rng.choice("abcde")) for _ in range(30)]
            empty_cache()
            replies = await batched.together(*commands)
            assert encode(replies) == encode([(await single.together(command))[0] for command in commands])


@pytest.mark.parametrize(
    ("error", "is_rerun"), [(AccessDenied("x"), True), (VersionConflict("x"), True), (OutcomeUnknown("x"), False)]
)
async def test_a_batch_is_rerun_singly_only_if_it_wrote_nothing(
    monkeypatch: pytest.MonkeyPatch, error: Exception, is_rerun: bool
) -> None:
    async def fail(*_: object) -> None:
        raise error

    monkeypatch.setattr(transactions, "run_atomically", fail)
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        replies = await pipelines.run_pipelined(ask.session, deque([words_of("INCR n")] * 8))
        if is_rerun:
            assert replies == [*range(1, 9)]
        else:
            assert [str(reply)[:11] for reply in replies] == ["ERR UNKNOWN"] * 8
            assert await ask("GET n") is None


async def test_a_transaction_across_databases_is_atomic() -> None:
    async with Cluster(3) as cluster:
        writer, reader = [Caller(await cluster.client(host=host)) for host in ("writer", "reader")]
        delay_messages(cluster)

        async def write() -> None:
            for _ in range(5):
                await transact(
                    writer, "SELECT 1", "DBSIZE", "FLUSHDB", "SET there 1", "SELECT 2", "INCR n", "SELECT 0", "INCR n"
                )

        await transact(writer, "SELECT 1", "SET there 1", "SET flushed 1")
        assert writer.session.database == 1
        writing = asyncio.create_task(write())
        while not writing.done():
            _, one, _, there, flushed, _, other = await transact(
                reader, "SELECT 0", "GET n", "SELECT 1", "GET there", "GET flushed", "SELECT 2", "GET n"
            )
            assert one == other
            assert there
            assert (flushed is None) == (one is not None)
        await writing
        assert await writer("GET n") == b"5"


async def test_keyless_commands_run_before_or_after_the_commit() -> None:
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        commands = ("GET a", "DBSIZE", "SET a 1", "CLIENT GETNAME", "SELECT 99", "SET b 1", "DBSIZE", "GET a")
        replies = await transact(ask, *commands)
        assert isinstance(replies.pop(4), RedisError)
        assert replies == [None, 0, OK, None, OK, 2, b"1"]
        for between in ("HELLO 3", "AUTH secret", "SCRIPT FLUSH"):
            with pytest.raises(RedisError, match=r"EXECABORT nothing was written: \w+ must not be between"):
                await transact(ask, "INCR b", "EVAL return 0", between, "EVAL return 0")
        hello, first, _, last, _ = await transact(ask, "HELLO 3", "INCR b", "SELECT 1", "INCR c", "SELECT 0")
        assert (first, hello[b"proto"], last) == (2, 3, 1)
        await ask("WATCH a")
        assert await ask("INCR a") == 2
        assert await transact(ask, "SELECT 1", "INCR b") is NO_LIST
        assert ask.session.database == 0
        await ask("WATCH a")
        with pytest.raises(RedisError, match="INFO is not supported in a transaction with WATCH"):
            await transact(ask, "INFO")


@pytest.mark.parametrize(
    "command",
    [
        *("DBSIZE", "KEYS [bc]", "SCAN 0", "SCAN 0 TYPE list", "SCAN 0 MATCH c", "RANDOMKEY"),
        *("MEMORY USAGE c", "MEMORY USAGE a", "OBJECT ENCODING c", "OBJECT IDLETIME c", "OBJECT REFCOUNT a"),
    ],
)
async def test_inspecting_commands_see_the_writes_of_their_transaction(command: str) -> None:
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        await ask("MSET a 1 b 2")
        *_, inside, _ = await transact(ask, "DEL a b", "RPUSH c x", command, "SET d 1")
        await ask("DEL d")
        assert inside == await ask(command)


@pytest.mark.parametrize("nodes", [1, 3])
async def test_transactions_that_count_keys_are_serializable(monkeypatch: pytest.MonkeyPatch, nodes: int) -> None:
    monkeypatch.setattr(atomic, "STEP_S", 30)
    async with Cluster(nodes, factor=nodes) as cluster:
        callers = [Caller(await cluster.client(host=f"port{number}")) for number in range(2)]
        callers += [Caller.beside(callers[0]) for _ in range(10)]
        for caller in callers[2:]:  # As at a real port, one user's connections share an executor.
            caller.session.keys = await callers[0].session.store()
        delay_messages(cluster)
        replies = await asyncio.gather(
            *(transact(ask, "DBSIZE", f"SET k{number} 1", "DBSIZE") for number, ask in enumerate(callers))
        )
        assert sorted(replies) == [[count, OK, count + 1] for count in range(12)]


@pytest.mark.real_time
async def test_a_script_that_creates_a_key_has_no_phantoms(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(atomic, "STEP_S", 30)
    script = "if(#redis.call('KEYS','holder:*')<2)then\nredis.call('SET',KEYS[1],1)return(1)end\nreturn(0)"
    async with Cluster(3) as cluster:
        callers = [Caller(await cluster.client())]
        callers += [Caller.beside(callers[0]) for _ in range(3)]
        try:
            await callers[0]("EVAL return(1) 0")
            won = await asyncio.gather(*(ask(f"EVAL {script} 1 holder:{number}") for number, ask in enumerate(callers)))
            assert sorted(encode(each, 2) for each in won) == [b":0\r\n"] * 2 + [b":1\r\n"] * 2
        finally:
            await callers[0].session.port.scripts.close()


@pytest.mark.real_time
async def test_only_the_last_script_to_delete_its_key_finds_none(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(atomic, "STEP_S", 30)
    script = "redis.call('DEL',KEYS[1])return#redis.call('KEYS','worker:*')"
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client(read_consistency="ONE"))
        try:
            await ask("MSET worker:0 1 worker:1 1 worker:2 1")
            await ask("EVAL return(1) 0")
            left = await asyncio.gather(*(Caller.beside(ask)(f"EVAL {script} 1 worker:{n}") for n in range(3)))
            assert sorted(encode(each, 2) for each in left) == [b":0\r\n", b":1\r\n", b":2\r\n"]
        finally:
            await ask.session.port.scripts.close()


async def test_the_port_uses_quorums_and_flushes_around_native_locks() -> None:
    async with Cluster(3) as cluster:
        ask = Caller(await cluster.client(read_consistency="ONE", write_consistency="ONE"), flush=True)
        async with (await cluster.client()).lock("native"):
            assert await transact(ask, "SET a 1", "FLUSHDB", "EXISTS a") == [OK, OK, 0]
        levels = {core_of(ask.client).level(kind, None) for kind in (BatchKind.GET, BatchKind.PUT)}
        assert levels == {Consistency.QUORUM}


@pytest.mark.parametrize(
    ("commands", "replies", "left"),
    [
        (("FLUSHDB", "SET old 1"), [OK, OK], None),
        (("FLUSHALL",), [OK], None),
        (("DBSIZE", "SET old 1"), [2, OK], b"1"),
        (("EXISTS old", "DBSIZE"), [1, 2], b"1"),
        (("KEYS new", "DBSIZE"), [[b"new"], 2], b"1"),
    ],
)
async def test_a_transaction_misses_no_key_that_is_created_before_its_commit(
    monkeypatch: pytest.MonkeyPatch, commands: tuple[str, ...], replies: list[Any], left: bytes | None
) -> None:
    async with Cluster(3) as cluster:
        ask = Caller(await cluster.client(), flush=True)
        other = Caller(await cluster.client())
        await ask("SET old 0")

        async def interfere(uploads: Uploads, changed: Any) -> None:
            monkeypatch.undo()
            await other("SET new 1")
            await uploads.prepare(changed)

        monkeypatch.setattr(Uploads, "prepare", interfere)
        assert await transact(ask, *commands) == replies
        assert await other("GET new") == left


@pytest.mark.parametrize(
    ("commands", "commits"),
    [
        (("FLUSHDB", "SET fresh 1"), True),
        (("KEYS *", "DBSIZE"), True),
        (("DBSIZE", "SET old 1"), True),
        (("DBSIZE", "SET fresh 1"), False),
    ],
)
async def test_constant_new_keys_stop_only_a_transaction_that_lists_and_creates_keys(
    monkeypatch: pytest.MonkeyPatch, commands: tuple[str, ...], commits: bool
) -> None:
    async with Cluster(3) as cluster:
        ask = Caller(await cluster.client(), flush=True)
        other = Caller(await cluster.client())
        await ask("SET old 0")

        async def interfere(uploads: Uploads, changed: Any, usual: Any = Uploads.prepare) -> None:
            await other(f"SET new{await other('DBSIZE')} 1")
            await usual(uploads, changed)

        monkeypatch.setattr(Uploads, "prepare", interfere)
        if commits:
            assert not any(isinstance(reply, RedisError) for reply in await transact(ask, *commands))
        else:
            with pytest.raises(TimedOut):
                await transact(ask, *commands)


@pytest.mark.parametrize(
    "write", [f"RPUSH k {pairs(range(150))}", f"XADD k * f {'x' * 40_000}"], ids=["list", "stream"]
)
async def test_moving_members_into_chunks_does_not_abort_a_watch(write: str) -> None:
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        other = Caller(await cluster.client())
        for writer, is_changed in ((ask, False), (other, False), (other, True)):
            await writer(write)
            await ask("WATCH k")
            if is_changed:
                await writer(write)
            await quiet(ask, other)
            assert await transact(ask, "EXISTS k") == (NO_LIST if is_changed else [1])
        assert await ask("MEMORY USAGE k") < 1000


@pytest.mark.parametrize("pop", ["BLPOP urgent normal 0", "BLMPOP 0 3 none urgent normal LEFT"])
async def test_a_blocking_pop_prefers_its_earlier_keys(pop: str) -> None:
    async with Cluster(3) as cluster:
        worker, producer = [Caller(await cluster.client(host=host)) for host in ("worker", "producer")]
        delay_messages(cluster)
        for turn in range(10):
            pushing = asyncio.create_task(transact(producer, "RPUSH normal job", "RPUSH urgent job"))
            await asyncio.sleep(turn % 5 * 0.005)  # The push commits at different steps of the pop.
            assert [(await worker(pop))[0] for _ in range(2)] == [b"urgent", b"normal"]
            await pushing


async def test_waiter_for_another_type_does_not_block_later_waiters() -> None:
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        waiting = []
        for pop in ("BZPOPMIN none k 0", "BLPOP other k 0"):
            waiting.append(asyncio.create_task(Caller.beside(ask)(pop)))
            await until(lambda: len(ask.session.port.waiters) == len(waiting))
        await ask("SET other text")
        await ask("RPUSH k a")
        assert await asyncio.wait_for(waiting[1], 1) == [b"k", b"a"]
        await ask("ZADD k 1 b")
        assert await waiting[0] == [b"k", b"b", 1.0]
        with pytest.raises(WRONG_TYPE):
            await ask("BLPOP none other 0")
