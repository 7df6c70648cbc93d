"""The statements of the manual's two pages on Redis that no other test checks, and the port's limits."""

from __future__ import annotations

import asyncio
import contextlib
import json
import re
from fnmatch import fnmatchcase
from pathlib import Path
from types import SimpleNamespace

import pytest
from certificates import Certificates
from cluster import LOST, Cluster
from redis_callers import Caller, as_port_client, pairs, quiet
from waiting import until

from agi.core.dht.client.api.base import core_of
from agi.core.dht.errors import AccessDenied, OutcomeUnknown, StorageFull, VersionConflict
from agi.core.dht.parts.redis_trees import HEADS
from agi.core.dht.protocol.access import USER, Principal
from agi.core.dht.protocol.roles import Role, RoleCommand, pack
from agi.core.dht.redis.commands import keyspace
from agi.core.dht.redis.datatypes import multi_key
from agi.core.dht.redis.engine import endpoints, executor
from agi.core.dht.redis.engine.command_table import LEFT_OUT, NODE_TOOLS
from agi.core.dht.redis.engine.executor import Executor
from agi.core.dht.redis.lua.worker import KeyCopy, ScriptRequest
from agi.core.dht.redis.lua.worker import run as run_script
from agi.core.dht.redis.resp.parser import Parser, RefusedRequest
from agi.core.dht.redis.resp.replies import NO_LIST, RedisError, encode

YEAR_S = 31_557_600
PAGE = Path(__file__).parents[4] / "docs/reference/redis-commands.md"


def test_docs_list_the_supported_commands() -> None:
    differ, left_out = (
        PAGE.read_text().partition("## Commands")[2].partition("**Errors**")[0].split("**Not supported:**")
    )
    assert not LEFT_OUT.keys() & re.findall(r"`([A-Z_]+)`", differ)
    named = re.findall(r"`([A-Z_*]+)`", left_out)
    told = {name for name in LEFT_OUT if any(fnmatchcase(name, each) for each in named)}
    assert not {name for name, why in LEFT_OUT.items() if why != NODE_TOOLS} - told, "not said to be left out"


async def test_documented_differences_of_single_commands() -> None:
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        await ask.together("SET f 1e17", "HSET h f 0.1", "ZADD z 0.1 m", "SET far v")
        assert await ask("INCRBYFLOAT f 0.001") == b"100000000000000000.001"
        assert await ask("HINCRBYFLOAT h f 0.2") == b"0.3"
        assert encode(await ask("ZSCORE z m")) == b"$3\r\n0.1\r\n"
        assert await ask("WAIT 1 0") == 0
        await asyncio.sleep(5)
        assert await ask("GET f")
        assert await ask("OBJECT IDLETIME f") >= 4
        for years, kept in ((99, 99), (200, 100)):
            await ask(f"EXPIRE far {years * YEAR_S}")
            assert await ask("TTL far") == pytest.approx(kept * YEAR_S, abs=5)
        for command in (
            "CONFIG SET maxmemory 1", "CONFIG REWRITE", "MEMORY STATS", "OBJECT HELP", "CLIENT HELP", "COMMAND HELP",
            "CLIENT TRACKING ON", "CLIENT PAUSE 1",
        ):  # fmt: skip
            with pytest.raises(RedisError):
                await ask(command)
        await ask.together(*(f"XADD x {number} f v" for number in range(1, 251)))
        assert [await ask(f"XTRIM x MAXLEN ~ {most}") for most in (160, 10)] == [0, 200]


async def test_watch_detects_a_native_delete_of_an_absent_key() -> None:
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        await ask("WATCH absent")
        await (await cluster.client()).delete("absent")
        await ask("MULTI")
        assert await ask("EXEC") is NO_LIST


async def test_watching_many_absent_keys_does_not_overload_the_port(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agi.core.dht.redis.model.budget.SLICE_ITEMS", 10)
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        sizes = []
        cluster.rule(lambda src, dst, message: sizes.append(len(getattr(message, "keys", ()))))

        await ask("WATCH " + " ".join(f"absent{number}" for number in range(95)))

        assert [size for size in sizes if size][-10:] == [10] * 9 + [5]


async def test_watch_ignores_writes_that_change_nothing() -> None:
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        other = Caller(await cluster.client())
        await ask.together("SET k v", "SADD s a", "ZADD z 1 a", "HSET h f v", "RPUSH l a")
        for commands in (
            "SET k w NX", "SETNX k w", "PERSIST k", "EXPIRE absent 100", "INCR k", "SET absent v XX", "LPOP absent",
            "SADD s a", "SREM s b", "ZADD z 1 a", "HDEL h g", "HSETNX h f w", "LREM l 0 b", "LPUSHX absent a",
            "RENAMENX k s", "MSETNX absent 1 k 1", "SMOVE s absent b", "MULTI|GET k|GET absent|INCR n|EXEC",
        ):  # fmt: skip
            await ask("WATCH k s z h l absent")
            for command in commands.split("|"):
                with contextlib.suppress(RedisError):
                    await other(command)
            await ask("MULTI")
            assert await ask("EXEC") == [], commands


async def test_scan_cursors_last_ten_minutes_and_pages_are_large() -> None:
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        await ask.client.put_many({f"k{number}": b"" for number in range(1001)})
        cursor, _ = await ask("SCAN 0")
        entry = await ask.client.get_entry(f"resp:scan:{cursor.decode()}")
        assert entry.expires_ms - (await ask.session.store()).now_ms() == pytest.approx(600_000, abs=2000)
        await ask(f"SADD s {pairs(range(2500))}")
        cursor, members = await ask("SSCAN s 0 COUNT 1")
        assert cursor != b"0"
        assert len(members) >= 100


async def test_scan_continues_after_a_slow_page(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keyspace, "PAGE", 2)
    monkeypatch.setattr(keyspace, "CURSOR_S", 1)
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        await ask("MSET a 1 b 1 c 1")
        cursor, _ = await ask("SCAN 0 COUNT 1")
        await asyncio.sleep(2)
        assert await ask(f"SCAN {cursor.decode()} COUNT 1") == [b"0", [b"c"]]


@pytest.mark.parametrize("error", [StorageFull, OutcomeUnknown], ids=["all", "some"])
async def test_scan_continues_when_the_disks_are_full(monkeypatch: pytest.MonkeyPatch, error: type[Exception]) -> None:
    async def refuse(*_: object) -> None:
        raise error("the disk is full")

    monkeypatch.setattr(keyspace, "PAGE", 2)
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        await ask("MSET a 1 b 1 c 1")
        monkeypatch.setattr(ask.client, "put", refuse)
        cursor, first = await ask("SCAN 0 COUNT 1")
        assert first == [b"a", b"b"]
        assert await ask(f"SCAN {cursor.decode()} COUNT 1") == [b"0", [b"c"]]


async def test_documented_size_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        for key, is_tree in (("k" * 962, True), ("k" * 963, False), (":" * 320, True), (":" * 321, False)):
            await ask(f"HSET {key} a {'x' * 9000} b {'x' * 9000}")
            assert (await ask.client.get(key)).startswith(HEADS) == is_tree, len(key)
        start = b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$%d\r\n"
        for size, kind in (((64 << 20) - 100, list), (64 << 20, RefusedRequest)):
            assert [*map(type, Parser().feed(start % size + bytes(size + 2)))] == [kind]
        assert multi_key.CHUNKS_BYTES_MAX == 64 << 20
        monkeypatch.setattr(multi_key, "CHUNKS_BYTES_MAX", 500)
        await ask(f"RPUSH l {pairs(range(300))}")
        await quiet(ask)
        for command in ("RENAME l m", "MOVE l 1", "COPY l m"):
            with pytest.raises(RedisError, match="over 64 MiB cannot be renamed"):
                await ask(command)


async def test_no_write_is_acknowledged_without_a_quorum() -> None:
    async with Cluster(3) as cluster:
        ask = Caller(await cluster.client())
        await ask("SET k v")
        cluster.rule(lambda source, target, _: LOST if target in ("n1", "n2") else None)
        for commands in (["SET k w"], ["HSET h f v"], ["INCR n"] * 8):
            assert all(str(reply).startswith(("LOADING", "ERR UNKNOWN")) for reply in await ask.together(*commands))


async def test_command_that_keeps_conflicting_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        now = asyncio.get_running_loop().time

        async def lose(*_: object) -> None:
            await asyncio.sleep(0.1)
            raise VersionConflict("another client wrote first")

        monkeypatch.setattr(executor, "time", SimpleNamespace(monotonic=now))
        monkeypatch.setattr(executor.Executor, "write", lose)
        began = now()
        (reply,) = await ask.together("GETSET k v")
        assert str(reply).startswith("LOADING")
        assert 4.5 < now() - began < 5


@pytest.mark.parametrize(
    ("script", "reply"),
    [
        ("return redis.call('publish', 'c', 'm')", b":0\r\n"),
        ("return redis.call('blpop', 'k', 0)", b"$-1\r\n"),
        ("return redis.call('select', 1)", b"-ERR"),
        ("return struct.pack('b', 1)", b"-ERR"),
        ("return redis.acl_check_cmd('get', 'k')", b"-ERR"),
        ("redis.setresp(3)", b"-ERR"),
        ("return redis.call('randomkey')", b"-ERR"),
    ],
)
def test_documented_differences_of_scripts(script: str, reply: bytes) -> None:
    assert run_script(ScriptRequest(script.encode(), [], [], {"k": KeyCopy()}, "", 0, 2, False)).reply.startswith(reply)


async def test_keyspace_events_name_the_type_rather_than_the_command() -> None:
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        subscriber = Caller.beside(ask)
        await subscriber("PSUBSCRIBE __keyspace@0__:*")
        for count, command in enumerate(("LPUSH l a b", "LPOP l", "SADD s a", "ZINCRBY z 1 a", "XADD x * f v"), 1):
            await ask(command)
            await until(lambda count=count: len(subscriber.heard) == count)
        assert [each.split()[-1] for each in subscriber.heard] == [b"rpush", b"rpush", b"sadd", b"zadd", b"xadd"]
        await ask.session.port.notices.close()


@pytest.mark.real_time
async def test_roles_need_the_documented_prefixes(tmp_path: Path) -> None:
    certificates = Certificates(tmp_path)
    certificates.make("ann", "own")
    async with Cluster(1, factor=1, certificates=certificates) as cluster:
        admin, client = [await cluster.client(host=host) for host in ("client", "ann")]
        role = Role(("resp:db1:", "resp:channel:in", "resp:shard:in"), ("resp:db1:own", "resp:channel:out"))
        await core_of(admin).live().query("n0", "access", pack(RoleCommand("set", "own", role)))
        ann = Caller(admin)
        ann.session.keys = Executor(as_port_client(client), ann.session.port.logins.own)
        ann.session.who = Principal("dht", USER, "ann")
        await ann("SELECT 1")
        for allowed, denied in (
            ("SET own 1", "SET other 1"),
            ("PUBLISH out m", "PUBLISH in m"),
            ("SUBSCRIBE in", "SUBSCRIBE other"),
            ("SSUBSCRIBE in", "SPUBLISH out m"),
        ):
            await ann(allowed)
            with pytest.raises(AccessDenied):
                await ann(denied)
        *counts, error = await ann.together(*["INCR own"] * 7, "INCR other")
        assert counts == [*range(2, 9)]
        assert str(error).startswith("NOPERM")
        await ann("SELECT 2")
        assert all(str(reply).startswith("NOPERM") for reply in await ann.together("GET a", "GET b", "GET c"))


async def test_loopback_ports_of_other_machines_are_not_advertised(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(endpoints, "_answers", lambda _: asyncio.sleep(0, True))
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        own, near = (endpoints.place_of("node.example", port, secured=False) for port in (1, 2))
        for name, place in (("near", near), ("far", near._replace(port=3, machine="another machine"))):
            await ask.client.put(endpoints.PREFIX + name, json.dumps(place).encode())
        assert await endpoints.PortDirectory("n0", own, ask.session.port.logins.own).alive() == [own, near]
