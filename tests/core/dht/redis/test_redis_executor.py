"""Commands on a cluster are atomic per key and preserve the expiry, even when several ports write concurrently."""

from __future__ import annotations

import asyncio

import pytest
from cluster import Cluster, HostClock
from redis_callers import Caller

from agi.core.dht.errors import (
    AccessDenied,
    BatchError,
    ConnectFailed,
    DHTError,
    NotReady,
    OutcomeUnknown,
    StorageCorrupt,
    StorageFull,
    VersionConflict,
)
from agi.core.dht.redis import read
from agi.core.dht.redis.commands import keyspace
from agi.core.dht.redis.commands.dispatch import run
from agi.core.dht.redis.engine.executor import TTL_MS_MAX, as_redis
from agi.core.dht.redis.resp.replies import NO_LIST, OK, PONG, QUEUED, WRONG_TYPE, RedisError, encode
from agi.core.dht.types import VALUE_BYTES_MAX


async def test_native_clients_share_strings_counters_and_collections() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        ask = Caller(client)
        await ask("SET grüße hallo")
        await client.put("native", b"1")
        assert await client.get("grüße") == b"hallo"
        assert await ask("INCR native") == 2 == await client.incr("native") - 1
        await ask("HSET h f v")
        assert read(await client.get("h")) == {b"f": b"v"}


async def test_a_transaction_sees_its_absolute_expiry_times() -> None:
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        for command in ("MULTI", "SET k 1 EXAT 5", "GET k", "INCR k", "EXPIREAT k 4000000000", "PEXPIRETIME k"):
            await ask(command)
        assert encode(await ask("EXEC")) == encode([OK, None, 1, 1, 4_000_000_000_000])


async def test_changes_keep_the_expiry() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        ask = Caller(client)
        await ask("HSET h f v")
        assert await ask("EXPIRE h 100") == 1
        before = await ask("PEXPIRETIME h")
        for command in ("HSET h g w", "HDEL h f", "HINCRBY h n 1"):
            await ask(command)
        assert await ask("PEXPIRETIME h") == before > 0
        assert await ask("PERSIST h") == 1
        assert await ask("TTL h") == -1
        await ask("SET s 1 PX 100000")
        before = await ask("PEXPIRETIME s")
        await ask("SET s 2 KEEPTTL")
        await ask("INCR s")
        assert (await ask("GET s"), await ask("PEXPIRETIME s")) == (b"3", before)


@pytest.mark.real_time
async def test_absolute_expiry_is_kept_to_the_millisecond() -> None:
    async with Cluster(3) as cluster:
        ask = Caller(await cluster.client())
        at = 4_000_000_000_123
        script = ["EVAL", "return redis.call('pexpireat', KEYS[1], ARGV[1])", "1", "k", str(at)]
        for commands in (
            [f"SET k v PXAT {at}"],
            ["SET k v", f"PEXPIREAT k {at}"],
            ["SET k v", f"GETEX k PXAT {at}"],
            [f"SET old v PXAT {at}", "COPY old k REPLACE"],
            ["SET k v PX 50000", "MULTI", "INCRBYFLOAT k 1", f"PEXPIREAT k {at}", "EXEC"],
        ):
            await ask("DEL k")
            for command in commands:
                await ask(command)
            assert await ask("PEXPIRETIME k") == at, commands
        await ask("PERSIST k")
        await run(ask.session, "EVAL", [word.encode() for word in script])
        assert await ask("PEXPIRETIME k") == at
        await ask.session.port.scripts.close()


async def test_a_machine_with_a_wrong_clock_deletes_nothing_early() -> None:
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        ask = Caller(client)
        await ask("HSET h f v")
        await ask("EXPIRE h 100")
        right = client._core.clock
        wrong = HostClock()
        wrong.ahead_ms = 3_600_000
        client._core.clock = wrong
        await ask("MULTI")
        for command in ("HSET h g w", "HSET h i x", "TTL h"):
            await ask(command)
        assert await ask("EXEC") == [1, 1, 100]
        client._core.clock = right
        assert await ask("HLEN h") == 3


async def test_versions_that_are_ahead_delete_nothing_early() -> None:
    async with Cluster(1, factor=1) as cluster:
        before = Caller(await cluster.client())
        await before("HSET h f v")
        await before("EXPIRE h 600")
        cluster.see_ahead(0, 7_200_000)
        ask = Caller(await cluster.client())
        await ask("HSET h g w")
        assert await ask("HLEN h") == 2
        assert 500 < await ask("TTL h") <= 600


async def test_no_change_is_lost_between_several_ports() -> None:
    async with Cluster(3) as cluster:
        ports = [Caller(await cluster.client(host=f"host{i}")) for i in range(3)]
        await asyncio.gather(*(ask(f"RPUSH l {i}-{n}") for i, ask in enumerate(ports) for n in range(20)))
        assert sorted(await ports[0]("LRANGE l 0 -1")) == sorted(b"%d-%d" % (i, n) for i in range(3) for n in range(20))
        popped = await asyncio.gather(*(ask("LPOP l") for ask in ports for _ in range(30)))
        assert len({word for word in popped if word}) == 60
        assert popped.count(None) == 30


async def test_single_key_transaction_is_atomic() -> None:
    async with Cluster(3) as cluster:
        ask = Caller(await cluster.client())
        other = Caller(await cluster.client(host="other"))

        async def add(caller: Caller) -> int:
            """Increments a key with a WATCH retry loop. Returns the number of attempts."""
            for tries in range(1, 200):
                await caller("WATCH n")
                number = int(await caller("GET n") or 0)
                await caller("MULTI")
                assert await caller(f"SET n {number + 1}") is QUEUED
                if await caller("EXEC") is not NO_LIST:
                    return tries
            raise AssertionError("nobody else writes that often")

        async def multi_key_command(caller: Caller) -> None:
            for _ in range(15):
                await add(caller)

        await asyncio.gather(multi_key_command(ask), multi_key_command(other))
        assert await ask("GET n") == b"30"
        await ask("MULTI")
        for command in ("HSET h f v", "EXPIRE h 100", "HGETALL h", "HSET h g w", "LPUSH h x"):
            await ask(command)
        *replies, wrong = await ask("EXEC")
        assert replies == [1, 1, {b"f": b"v"}, 1]
        assert isinstance(wrong, WRONG_TYPE)
        assert 0 < await ask("TTL h") <= 100


async def test_multi_key_commands_are_part_of_the_transaction() -> None:
    async with Cluster(3) as cluster:
        ask = Caller(await cluster.client())
        other = Caller(await cluster.client(host="other"))
        await ask("RPUSH l a b")
        seen = []

        async def replace() -> None:
            for _ in range(20):
                await ask("MULTI")
                for command in ("DEL l", "PUBLISH news replaced", "RPUSH l a b", "EXISTS l l"):
                    await ask(command)
                assert await ask("EXEC") == [1, 0, 2, 2]
            seen.append(None)

        replacing = asyncio.create_task(replace())
        while None not in seen:
            seen.append(await other("LLEN l"))
        await replacing
        assert set(seen) == {2, None}
        await ask("MULTI")
        for command in ("MSET a 1 b 2", "INCR a", "MGET a b l a none", "UNLINK b l", "TOUCH a b l", "MSET a 1 b"):
            await ask(command)
        *replies, wrong = await ask("EXEC")
        assert replies == [OK, 2, [b"2", b"2", None, b"2", None], 2, 1]
        assert "wrong number of arguments" in str(wrong)
        assert await ask("MGET a b l") == [b"2", None, None]


async def test_lock_is_released_only_by_its_holder() -> None:
    """Clients compare the token under WATCH, and delete the key in MULTI."""
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        for stolen in (False, True):
            await ask("SET lock me")
            await ask("WATCH lock")
            if stolen:
                await Caller(await cluster.client())("SET lock other")
            await ask("MULTI")
            await ask("DEL lock")
            await ask("PING")
            assert await ask("EXEC") == (NO_LIST if stolen else [1, PONG])
            assert await ask("GET lock") == (b"other" if stolen else None)


async def test_invalid_command_aborts_its_transaction() -> None:
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        await ask("MULTI")
        await ask("SET a 1")
        with pytest.raises(RedisError, match="unknown command"):
            await ask("NONSENSE a")
        with pytest.raises(RedisError, match="EXECABORT Transaction discarded"):
            await ask("EXEC")
        assert await ask("EXISTS a") == 0


async def test_pipeline_gives_the_same_replies_as_single_commands() -> None:
    async with Cluster(3) as cluster:
        ask = Caller(await cluster.client())
        commands = [
            "SET a 1",
            "SET b 2",
            "GET a",
            "INCR a",
            "GET a",
            "LPUSH l x",
            "GET l",
            "SET a 9",
            "GET a",
        ]
        replies = await ask.together(*commands)
        assert isinstance(replies.pop(6), WRONG_TYPE)
        assert replies == [OK, OK, b"1", 2, b"2", 1, OK, b"9"]
        (wrong,) = await ask.together("GET a b")
        assert "wrong number of arguments" in str(wrong)


async def test_scan_continues_at_any_port_and_misses_no_key() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        ports = [Caller(client), Caller(await cluster.client(host="other"))]
        await client.put_many({f"k{i}": b"v" for i in range(2500)} | {"other": b"v"})
        cursor = b"0"
        found = []
        pages = 0
        while pages == 0 or cursor != b"0":
            assert float(cursor) == int(cursor), "JavaScript clients can represent it exactly"
            cursor, keys = await ports[pages % 2](f"SCAN {cursor.decode()} MATCH k* COUNT 5")
            found += keys
            pages += 1
        assert sorted(found) == sorted(b"k%d" % i for i in range(2500))
        assert pages == 3
        assert await ports[0]("DBSIZE") == 2501, "saved cursors do not count as keys of database 0"


async def test_keys_are_listed_whatever_their_prefix() -> None:
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        for key in ("large:1", "large:piece:1", "resp:1", "resp:db1:1", "r"):
            assert await ask(f"SET {key} v") is OK
            assert await ask(f"GET {key}") == b"v"
        assert sorted(await ask("KEYS large:*")) == [b"large:1", b"large:piece:1"]
        assert sorted(await ask("KEYS r*")) == [b"r", b"resp:1", b"resp:db1:1"]
        assert await ask("KEYS resp:db1:*") == [b"resp:db1:1"]
        assert await ask("DBSIZE") == 5
        assert await ask.client.get("large:1") == b"v", "native clients see the same key"


async def test_a_flush_spares_the_keys_of_native_clients() -> None:
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        ask = Caller(client)
        free = Caller(client, flush=True)
        await client.put("native", b"v")
        await ask("SELECT 1")
        await ask("SET k v")
        assert await client.get("resp:db1:k") == b"v"
        assert await ask("KEYS *") == [b"k"]
        assert await ask("FLUSHDB") is OK
        assert await ask("DBSIZE") == 0
        await ask("SELECT 0")
        for command in ("FLUSHDB", "FLUSHALL"):
            with pytest.raises(RedisError, match="native clients"):
                await ask(command)
        assert await client.get("native") == b"v"
        assert await free("FLUSHDB") is OK
        assert await client.get("native") is None


@pytest.mark.parametrize("command", ["FLUSHDB", "FLUSHALL"])
async def test_a_flush_with_invalid_arguments_deletes_nothing(command: str) -> None:
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client(), flush=True)
        await ask("SET k v")
        for arguments in ("1", "SYNC ASYNC"):
            with pytest.raises(RedisError, match="syntax error"):
                await ask(f"{command} {arguments}")
        assert await ask("DBSIZE") == 1
        assert await ask(f"{command} async") is OK
        assert await ask("DBSIZE") == 0


async def test_flush_completes_despite_node_failures(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        await ask("SELECT 1")
        for key in "abc":
            await ask(f"SET {key} v")
        delete_many = ask.client.delete_many
        errors: list[DHTError] = [OutcomeUnknown("n0 died"), NotReady("n0 starts")]

        async def fail(names: set[str]) -> dict[str, bool]:
            if errors:
                raise BatchError(dict.fromkeys(names, errors.pop()))
            return await delete_many(names)

        monkeypatch.setattr(ask.client, "delete_many", fail)
        monkeypatch.setattr(keyspace, "PAUSE_S", 0)
        assert await ask("FLUSHDB") is OK
        assert await ask("DBSIZE") == 0
        assert not errors
        monkeypatch.setattr(keyspace, "FLUSH_S", -1)
        await ask("SET a v")
        errors.append(NotReady("n0 starts"))
        with pytest.raises(RedisError, match=r"^ERR some of the keys may have been deleted"):
            await ask("FLUSHDB")


@pytest.mark.parametrize(
    ("error", "reply"),
    [
        (NotReady("x"), "LOADING nothing was written, so try again: x"),
        (ConnectFailed("x"), "LOADING nothing was written, so try again: x"),
        (VersionConflict("x"), "LOADING nothing was written, so try again: x"),
        (StorageFull("x"), "OOM nothing was written: x. Delete keys, or add nodes"),
        (OutcomeUnknown("x"), "ERR UNKNOWN the write may have happened, so read the key before you write again: x"),
        (StorageCorrupt("x"), "ERR x"),
        (AccessDenied("x"), "NOPERM x"),
        (BatchError({"a": NotReady("x"), "b": AccessDenied("y"), "c": NotReady("x")}), "NOPERM y"),
    ],
)
def test_each_error_says_whether_to_retry(error: DHTError, reply: str) -> None:
    assert str(as_redis(error)) == reply


async def test_oversized_input_is_rejected_with_a_redis_error() -> None:
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        half = b"x" * (VALUE_BYTES_MAX // 2)
        await run(ask.session, "HSET", [b"HSET", b"h", b"f", half])
        with pytest.raises(RedisError, match="a member and its value must be under 8 MiB"):
            await run(ask.session, "HSET", [b"HSET", b"h", b"g", 2 * half])
        assert await ask("HLEN h") == 1
        with pytest.raises(RedisError, match="string exceeds maximum allowed size"):
            await run(ask.session, "APPEND", [b"APPEND", b"s", 2 * half + b"x"])


async def test_strings_above_the_value_limit_are_read_in_full() -> None:
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        ask = Caller(client)
        large = b"x" * 9_000_000
        assert await run(ask.session, "SET", [b"SET", b"k", large]) is OK
        assert await ask("GET k") == large
        assert await ask("STRLEN k") == len(large)
        assert await ask.together("GET k", "GET none") == [large, None]
        assert await ask("GETBIT k 70000001") == 1
        assert await ask("BITFIELD_RO k GET u8 70000000") == [ord("x")]
        assert await ask("EXPIRE k 2000000000") == 1
        assert await ask("TTL k") > 1_900_000_000
        assert await run(ask.session, "SET", [b"SET", b"k", large, b"PX", b"%d" % 10**18]) is OK
        assert await ask("PTTL k") == pytest.approx(TTL_MS_MAX, abs=60_000)
        with pytest.raises(RedisError, match="exceeds maximum"):
            await ask("APPEND k y")
        assert await ask("DEL k") == 1
        assert await ask("GET k") is None


@pytest.mark.parametrize("command", ["SWAPDB 0 1", "LCS a b", "FCALL x 0", "MONITOR", "GEOADD k 1 1 x"])
async def test_unsupported_command_gives_the_reason(command: str) -> None:
    async with Cluster(1, factor=1) as cluster:
        with pytest.raises(RedisError, match=r"unknown command '[A-Z]+': .*agi-dht docs redis"):
            await Caller(await cluster.client())(command)
