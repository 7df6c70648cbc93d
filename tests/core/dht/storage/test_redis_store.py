"""The Redis store beyond the contract: shared servers, its connection, and servers that fail, fill up or restart."""

from __future__ import annotations

import asyncio
import builtins
import socket
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
from contract.storage_harness import (
    TOKEN_MAX,
    RedisServer,
    all_by_key,
    all_by_token,
    all_promises,
    inserts,
    many,
    promise,
    rec,
    redis_server,
    token_of,
)
from storage.redis_store_support import opened, raw
from structlog.testing import capture_logs
from waiting import HANG_S, until

from agi.core.dht.errors import ConfigError, StorageClosed, StorageCorrupt, StorageError, StorageFull
from agi.core.dht.protocol.formats.record import TOMBSTONE
from agi.core.dht.runtime.memory_limit import BASE_BYTES
from agi.core.dht.runtime.tasks import cancel_all
from agi.core.dht.storage.base import Count, RecordBatch
from agi.core.dht.storage.promises import pack_promise
from agi.core.dht.storage.redis import connection
from agi.core.dht.storage.redis import store as redis_store
from agi.core.dht.storage.redis.namespaces import other_namespaces
from agi.core.dht.storage.redis.store import RedisStore
from agi.core.dht.storage.redis.urls import without_client_options

pytestmark = pytest.mark.real_time


@pytest.fixture
def server(tmp_path: Path) -> Iterator[RedisServer]:
    with redis_server(tmp_path) as server:
        yield server


def set_timeout(store: RedisStore, seconds: float) -> None:
    """A short timeout is only for the calls that must fail, because a busy machine can delay the server's answers."""
    store._timeout_s = store._server._timeout_s = seconds


class Link:
    """A breakable proxy to a server. Once broken, it delays transactions until `deliver`, as a network might."""

    def __init__(self, server: RedisServer) -> None:
        self._port = server.port
        self.url = ""
        self.broken = False
        self._writers: list[asyncio.StreamWriter] = []
        self._late: list[tuple[bytearray, asyncio.StreamWriter, asyncio.Task[None]]] = []

    async def carry(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        answers, server = await asyncio.open_connection("127.0.0.1", self._port)
        self._writers += [writer, server]
        back = asyncio.create_task(self._answer(answers, writer))
        late = bytearray()
        with suppress(ConnectionError):
            while data := await reader.read(1 << 16):
                if late or (self.broken and b"MULTI" in data):
                    if not late:
                        self._late.append((late, server, back))
                    late += data
                else:
                    server.write(data)
        if not late:
            server.close()

    async def _answer(self, answers: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(ConnectionError):
            while data := await answers.read(1 << 16):
                writer.write(data)
        writer.close()

    async def deliver(self) -> None:
        """Sends the held transactions, and returns once the server has handled them."""
        assert self._late
        for late, server, back in self._late:
            with suppress(OSError):  # The server may have killed that connection.
                server.write(late)
                server.write_eof()
            await back

    async def close(self) -> None:
        for writer in self._writers:
            writer.close()
            with suppress(OSError):
                await writer.wait_closed()


@asynccontextmanager
async def linked(server: RedisServer) -> AsyncIterator[Link]:
    link = Link(server)
    listener = await asyncio.start_server(link.carry, "127.0.0.1", 0)
    link.url = f"redis://127.0.0.1:{listener.sockets[0].getsockname()[1]}"
    try:
        async with asyncio.timeout(HANG_S):
            yield link
    finally:
        listener.close()
        await link.close()


async def test_two_nodes_on_one_server_do_not_see_each_other(server: RedisServer) -> None:
    async with opened(server.url, "a") as a, opened(server.url, "b") as b:
        await a.apply(inserts({b"key": rec(b"key", b"of a", expires_ms=5), b"only a": rec(b"only a")}))
        await b.apply(inserts({b"key": rec(b"key", b"of b")}))
        await a.put_meta("identity", b"a")
        await a.apply(RecordBatch(promises={b"key": promise(1)}))
        assert await b.get(b"key") == rec(b"key", b"of b")
        assert await all_by_key(b, 10) == [(b"key", rec(b"key", b"of b"))]
        assert len(await all_by_token(b, 0, TOKEN_MAX, 10)) == 1
        assert await b.expired(10, 10) == []
        assert await b.get_meta("identity") is None
        assert await all_promises(b) == {}
        assert await b.count() == Count(1, True)
        await b.apply(RecordBatch(purges=[b"key", b"only a"], promises={b"key": b""}))
        assert len(await all_by_key(a, 10)) == 2
        assert await all_promises(a) == {b"key": promise(1)}


async def test_all_keys_of_a_node_are_under_its_prefix(server: RedisServer) -> None:
    async with opened(server.url, "cluster:node 1") as store:
        await store.apply(inserts({b"key": rec(b"key", expires_ms=5)}))
        await store.put_meta("identity", b"x")
        await store.apply(RecordBatch(promises={b"key": promise(1)}))
    async with raw(server.url) as client:
        names = sorted([name async for name in client.scan_iter()])
    assert names == [b"cluster:node 1:" + part for part in (b"meta", b"promises", b"records")]


async def test_a_group_is_one_transaction(server: RedisServer) -> None:
    async with opened(server.url) as store, raw(server.url) as client, client.monitor() as monitor:
        store.write(RecordBatch(purges=[b"c"], promises={b"d": promise(1)}))
        records = {b"a": rec(b"a", expires_ms=9), b"b": rec(b"b")}
        await store.apply(RecordBatch(records, [b"a", b"b"], [], {b"a": promise(1), b"b": b""}))
        said: list[str] = []
        async with asyncio.timeout(HANG_S):
            async for command in monitor.listen():
                said.append(command["command"].split()[0])
                if said[-1] == "EXEC":
                    break
    assert said[said.index("MULTI") :] == ["MULTI", "HDEL", "HSET", "HSET", "HSET", "HDEL", "HINCRBY", "EXEC"]


async def test_all_callers_share_one_connection(server: RedisServer) -> None:
    async with opened(server.url) as store, raw(server.url) as client:
        content = many(100)
        await asyncio.gather(*(store.apply(inserts({key: record})) for key, record in content.items()))
        await asyncio.gather(*(store.put_meta(f"m{at}", b"x") for at in range(100)))
        assert store.read(list(content)) == list(content.values())
        assert len(await client.client_list()) == 2


async def test_write_is_invisible_until_the_server_has_it(server: RedisServer) -> None:
    async with linked(server) as link, opened(link.url, timeout_s=HANG_S) as store:
        await store.apply(inserts({b"a": rec(b"a")}))
        set_timeout(store, 0.3)
        link.broken = True
        store.write(RecordBatch({b"a": rec(b"a", hlc=2), b"b": rec(b"b")}, [b"b"]))
        stored: list[Exception | None] = []
        store.sync(stored.append)
        await asyncio.sleep(0.1)
        assert store.read([b"a", b"b"]) == [rec(b"a"), None]
        assert (await store.scan(b"", None, 9, 999)).items == [(b"a", rec(b"a"))]
        await until(lambda: store.stuck() != "")
        assert not stored
        link.broken = False
        set_timeout(store, HANG_S)
        await until(lambda: stored == [None])
        assert store.read([b"a", b"b"]) == [rec(b"a", hlc=2), rec(b"b")]
        assert store.stuck() == ""


async def test_a_full_server_refuses_writes_and_serves_reads(server: RedisServer) -> None:
    async with opened(server.url) as store, raw(server.url) as client:
        await store.apply(inserts({b"a": rec(b"a")}))
        used = (await client.info("memory"))["used_memory"]
        await client.config_set("maxmemory", used + 200_000)
        with pytest.raises(StorageFull):
            for at in range(64):  # Each key is new, as the server may free some memory meanwhile, but never 64 MiB.
                key = b"big%d" % at
                await store.apply(inserts({key: rec(key, bytes(1 << 20))}))
        await client.config_set("maxmemory", 1)  # The large command itself counted against the limit, too.
        with pytest.raises(StorageFull, match=r"Even a delete needs room.*raise `maxmemory`"):
            await store.apply(RecordBatch({b"a": rec(b"a", b"", hlc=2, flags=TOMBSTONE)}))
        with pytest.raises(StorageFull):
            await store.put_meta("m", bytes(1 << 20))
        await store.put_meta("m", b"x")  # A node must store its boot counter before it may serve.
        await store.close()
        await store.open()
        assert await store.get_meta("m") == b"x"
        assert await store.get(b"a") == rec(b"a")
        await client.config_set("maxmemory", 0)
        await store.apply(RecordBatch({b"a": rec(b"a", hlc=2)}))
        assert await store.get(b"a") == rec(b"a", hlc=2)


async def test_store_above_its_limit_accepts_only_deletions(server: RedisServer) -> None:
    async with opened(server.url, max_mb=16) as store:
        content = {b"%d" % at: rec(b"%d" % at, bytes(1 << 20)) for at in range(15)}
        await store.apply(inserts(content))
        assert store.shortage is None
        with pytest.raises(StorageFull, match=r"15 of 16 MiB; raise storage.memory_max_mb"):
            await store.apply(inserts({b"more": rec(b"more", bytes(1 << 20))}))
        assert store.shortage is not None  # From now on, a node rejects values up front.
        await store.apply(RecordBatch({b"0": rec(b"0", b"", hlc=2, flags=TOMBSTONE)}))
        assert store.shortage is None
    async with opened(server.url, max_mb=4) as store:  # All that was stored is served.
        assert store.read([b"1"]) == [content[b"1"]]
        with pytest.raises(StorageFull):
            await store.apply(inserts({b"more": rec(b"more", b"1")}))


async def test_store_that_does_not_fit_in_memory_is_not_opened_partially(
    server: RedisServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with opened(server.url) as store:
        await store.apply(inserts({b"%d" % at: rec(b"%d" % at, bytes(1 << 20)) for at in range(20)}))
    monkeypatch.setattr(redis_store, "private_bytes", lambda: BASE_BYTES + (8 << 20))
    with pytest.raises(StorageFull, match=r"does not fit in memory: \d+ of 20 records take \d MiB"):
        await RedisStore(server.url, "node", token_of).open()


async def test_a_refused_batch_leaves_nothing(server: RedisServer) -> None:
    async with opened(server.url) as store, raw(server.url) as client:
        await store.apply(RecordBatch(promises={b"a": promise(1), b"b": promise(2)}))
        await client.config_set("maxmemory", 1)
        for batch in (RecordBatch({b"a": rec(b"a", expires_ms=5)}, [b"a"]), RecordBatch()):
            batch.promises = {b"a": promise(3), b"b": b"", b"c": promise(4)}
            with pytest.raises(StorageFull):
                await store.apply(batch)
        await client.config_set("maxmemory", 0)
        assert await all_promises(store) == {b"a": promise(1), b"b": promise(2)}
        assert await store.count() == Count(0, True)
        assert await all_by_key(store, 10) == []
        assert await store.expired(100, 10) == []


async def test_unreachable_server_raises_storage_error() -> None:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        store = RedisStore(f"redis://127.0.0.1:{unused.getsockname()[1]}", "node", token_of, timeout_s=1)
        with pytest.raises(StorageError, match="cannot open the Redis store"):
            await store.open()
        with pytest.raises(StorageClosed):
            await store.get(b"a")


async def test_a_silent_server_costs_one_timeout() -> None:
    async def say_nothing(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read()
        writer.close()

    listener = await asyncio.start_server(say_nothing, "127.0.0.1", 0)
    port = listener.sockets[0].getsockname()[1]
    try:
        async with asyncio.timeout(HANG_S):
            with pytest.raises(StorageError):
                await RedisStore(f"redis://127.0.0.1:{port}", "node", token_of, timeout_s=0.2).open()
    finally:
        listener.close()


async def test_calls_fail_while_the_server_is_down_and_then_recover(tmp_path: Path) -> None:
    with redis_server(tmp_path, "--appendonly", "yes", "--appendfsync", "always") as server:
        async with opened(server.url, timeout_s=HANG_S) as store:
            await store.apply(inserts({b"a": rec(b"a")}))
            set_timeout(store, 1)
            server.kill()
            with pytest.raises(StorageError, match=r"the Redis server does not answer: .*onnect"):
                await store.apply(inserts({b"b": rec(b"b")}))
            for call in (store.get(b"a"), store.scan(b"", None, 9, 999), store.count(), store.put_meta("m", b"")):
                with pytest.raises(StorageError) as caught:
                    await call
                assert type(caught.value) is StorageError
            server.start()
            set_timeout(store, HANG_S)
            await until(lambda: store.stuck() == "")
            assert store.read([b"a", b"b"]) == [rec(b"a"), rec(b"b")]


async def test_a_restart_that_loses_nothing_fails_no_call(tmp_path: Path) -> None:
    with redis_server(tmp_path, "--appendonly", "yes", "--appendfsync", "always") as server:
        async with opened(server.url) as store:
            for at in range(3):
                await store.apply(inserts({b"%d" % at: rec(b"%d" % at)}))
                server.restart()
            assert await store.count() == Count(3, True)


async def test_failed_write_cannot_overwrite_a_newer_one(server: RedisServer) -> None:
    async with linked(server) as link, opened(link.url, timeout_s=HANG_S) as store, raw(server.url) as client:
        await store.apply(inserts({b"a": rec(b"a")}))
        set_timeout(store, 0.3)
        link.broken = True
        with pytest.raises(StorageError):
            await store.apply(RecordBatch({b"a": rec(b"a", b"late", hlc=2)}))
        link.broken = False
        set_timeout(store, HANG_S)
        await store.apply(RecordBatch({b"a": rec(b"a", b"newer", hlc=3)}))
        await link.deliver()
        assert await client.hget("node:records", "a") == rec(b"a", b"newer", hlc=3)  # type: ignore[misc]


async def test_write_of_a_dead_process_cannot_overwrite_a_newer_one(
    server: RedisServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection, "SILENT_S", 2)
    monkeypatch.setattr(connection, "CHECK_INTERVAL_S", 0.1)
    async with (
        linked(server) as link,
        opened(link.url, timeout_s=HANG_S) as dead,
        opened(server.url, "node:b") as other,
    ):
        await dead.apply(inserts({b"a": rec(b"a")}))
        set_timeout(dead, 0.3)
        link.broken = True
        with pytest.raises(StorageError):
            await dead.apply(RecordBatch({b"a": rec(b"a", b"late", hlc=2)}))
        await cancel_all(dead._working)
        async with opened(server.url) as store, raw(server.url) as client:
            await store.apply(RecordBatch({b"a": rec(b"a", b"newer", hlc=3)}))
            await link.deliver()
            assert await client.hget("node:records", "a") == rec(b"a", b"newer", hlc=3)  # type: ignore[misc]
        await other.put_meta("m", b"")  # This uses the old connection.


async def test_two_processes_never_use_the_same_keys(server: RedisServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "SILENT_S", 2)
    monkeypatch.setattr(connection, "CHECK_INTERVAL_S", 0.1)
    told: list[StorageError] = []
    async with opened(server.url) as first:
        first.on_failed = told.append
        with pytest.raises(StorageError, match=r"is already using the keys node:\*; give each node its own id"):
            await RedisStore(server.url, "node", token_of).open()
        await first.apply(inserts({b"a": rec(b"a")}))
        await cancel_all(first._working)  # It stalls, and the next process takes over.
        async with opened(server.url) as second:
            await second.apply(RecordBatch({b"a": rec(b"a", hlc=2)}))
            first._working = [asyncio.create_task(first._work())]
            with pytest.raises(StorageError, match="another process has taken over the keys node"):
                await first.apply(RecordBatch({b"a": rec(b"a", b"stale", hlc=1)}))
            with pytest.raises(StorageError, match="taken over"):
                first.read([b"a"])
            assert len(told) == 1
            await second.apply(inserts({b"b": rec(b"b")}))
        async with opened(server.url) as third:
            assert await all_by_key(third, 9) == [(b"a", rec(b"a", hlc=2)), (b"b", rec(b"b"))]


async def test_store_stays_unavailable_without_permission_to_kill_old_connections(server: RedisServer) -> None:
    async with linked(server) as link, raw(server.url) as client:
        await client.acl_setuser("guest", enabled=True, nopass=True, keys=["*"], commands=["+@all", "-client|kill"])
        async with opened(link.url.replace("//", "//guest:any@"), timeout_s=HANG_S) as store:
            await store.apply(inserts({b"a": rec(b"a")}))
            set_timeout(store, 0.3)
            link.broken = True
            with pytest.raises(StorageError):
                await store.apply(RecordBatch({b"a": rec(b"a", b"late", hlc=2)}))
            link.broken = False
            await until(lambda: "permit CLIENT LIST and CLIENT KILL" in store.stuck())
            for call in (store.get(b"a"), store.apply(RecordBatch({b"a": rec(b"a", hlc=3)})), store.count()):
                with pytest.raises(StorageError, match="permit CLIENT LIST and CLIENT KILL"):
                    await call
            set_timeout(store, HANG_S)
            await client.acl_setuser("guest", enabled=True, commands=["+client|kill"])
            await until(lambda: store.stuck() == "")
            await store.apply(RecordBatch())  # The write that timed out follows in the next group commit.
            await link.deliver()
            assert await client.hget("node:records", "a") == rec(b"a", hlc=3)  # type: ignore[misc]


async def test_restart_that_lost_writes_is_detected(server: RedisServer) -> None:
    told: list[StorageError] = []
    async with opened(server.url) as store:
        store.on_failed = told.append
        await store.apply(inserts({b"a": rec(b"a")}))
        server.restart()
        await until(lambda: len(told) > 0)
        with pytest.raises(StorageError, match="appendfsync always"):
            await store.get(b"a")
        with pytest.raises(StorageError, match="appendfsync always"):
            await store.apply(inserts({b"b": rec(b"b")}))
        assert len(told) == 1
        assert "may have lost acknowledged writes" in str(told[0])
    async with opened(server.url) as store:  # The server came back empty, without the node's identity.
        assert await store.count() == Count(0, True)


async def test_a_restart_from_an_old_snapshot_is_refused_until_cleared(tmp_path: Path) -> None:
    with redis_server(tmp_path, "--appendonly", "no", "--dbfilename", "dump.rdb") as server:
        async with opened(server.url) as store:
            await store.apply(inserts({b"a": rec(b"a")}))
            async with raw(server.url) as client:
                await client.save()
            await store.apply(inserts({b"lost": rec(b"lost")}))
        server.restart()
        with pytest.raises(StorageError, match="may have lost acknowledged writes"):
            async with opened(server.url):
                pass
        async with raw(server.url) as client:
            await client.delete(*[name async for name in client.scan_iter("node:*")])
        async with opened(server.url) as store:
            assert await store.count() == Count(0, True)


async def test_server_that_always_syncs_is_trusted_after_a_restart(tmp_path: Path) -> None:
    with redis_server(tmp_path, "--appendonly", "yes", "--appendfsync", "always") as server:
        told: list[StorageError] = []
        async with opened(server.url) as store:
            store.on_failed = told.append
            content = many(50)
            promised = {key: promise(at) for at, key in enumerate(content)}
            await store.apply(RecordBatch(dict(content), list(content), promises=promised))
            await store.apply(RecordBatch(promises={b"key:000000": b"", b"key:000001": promise(99)}))
            del promised[b"key:000000"]
            promised[b"key:000001"] = promise(99)
            server.restart()
            with suppress(StorageError):  # This may use the old connection.
                await store.put_meta("m", b"")
            assert await all_promises(store, 20) == promised
            assert told == []
        server.restart()
        async with opened(server.url) as store:
            assert await all_by_key(store, 20) == sorted(content.items())
            assert await all_promises(store, 20) == promised


@pytest.mark.parametrize(
    "options",
    [
        "--appendonly no --appendfsync always",
        "--appendonly yes --appendfsync everysec",
        "--appendonly yes --appendfsync no",
        "--appendonly yes --appendfsync always --no-appendfsync-on-rewrite yes",
    ],
)
async def test_data_written_under_unsafe_settings_is_not_trusted_after_a_restart(tmp_path: Path, options: str) -> None:
    """A vote may be missing after a restart, although the settings are right by then."""
    with redis_server(tmp_path, *options.split(), "--dbfilename", "dump.rdb") as server:
        async with opened(server.url) as store, raw(server.url) as client:
            await store.apply(RecordBatch(promises={b"a": promise(1)}))
            if "yes" not in options.split()[1]:
                await client.save()
        server.kill()
        server._options = ("--appendonly", "yes", "--appendfsync", "always")
        if "yes" not in options.split()[1]:
            server._options = ("--dbfilename", "dump.rdb")
        server.start()
        with pytest.raises(StorageError, match="may have lost acknowledged writes: it was restarted"):
            await RedisStore(server.url, "node", token_of).open()


@pytest.mark.parametrize("commands", ["+@all", "+@all -config"])
async def test_a_server_that_may_evict_the_records_is_refused(tmp_path: Path, commands: str) -> None:
    with redis_server(tmp_path, "--maxmemory", "100mb", "--maxmemory-policy", "allkeys-lru") as server:
        async with raw(server.url) as client:
            await client.acl_setuser("guest", enabled=True, nopass=True, keys=["*"], commands=commands.split())
            url = server.url.replace("//", "//guest:any@")
            with pytest.raises(StorageError, match=r"allkeys-lru.*Set `maxmemory-policy noeviction`"):
                async with opened(url):
                    pass
            await client.config_set("maxmemory-policy", "noeviction")
            async with opened(url) as store:
                assert await store.count() == Count(0, True)


async def test_server_that_hides_its_settings_is_not_trusted_after_a_restart(tmp_path: Path) -> None:
    with redis_server(tmp_path, "--appendonly", "yes", "--appendfsync", "always") as server:
        url = server.url.replace("//", "//guest:any@")
        for start in range(2):
            async with raw(server.url) as client:
                await client.acl_setuser("guest", enabled=True, nopass=True, keys=["*"], commands=["+@all", "-config"])
            if start:
                with pytest.raises(StorageError, match="it was restarted"):
                    await RedisStore(url, "node", token_of).open()
            else:
                async with opened(url) as store:
                    await store.apply(inserts({b"a": rec(b"a")}))
                server.restart()


async def test_a_broken_record_is_not_served(server: RedisServer) -> None:
    async with opened(server.url) as store:
        await store.apply(inserts({b"a": rec(b"a"), b"b": rec(b"b")}))
    async with raw(server.url) as client:
        await client.hset("node:records", b"a", rec(b"a")[:-1] + b"!")  # type: ignore[misc]
    with pytest.raises(StorageCorrupt, match="b'a'"):
        await RedisStore(server.url, "node", token_of).open()


@pytest.mark.parametrize("counted", [True, False])
async def test_data_of_earlier_versions_loads_intact(
    server: RedisServer, counted: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    content = many(3000) | {b"brief": rec(b"brief", expires_ms=5)}
    async with raw(server.url) as client:
        async with client.pipeline() as writes:
            writes.hset("node:records", items=[part for item in content.items() for part in item])
            if counted:
                writes.hset("node:records", b"", 7)
                writes.hset("node:meta", "counted", "1")
            writes.zadd("node:keys", dict.fromkeys(content, 0))
            writes.zadd("node:tokens", {token_of(key) + key: 0 for key in content})
            writes.zadd("node:expiry", {content[b"brief"][32:40] + b"brief": 0})
            writes.hset("node:promises", b"a", pack_promise(b"a", promise(1)))
            run_id = (await client.info("server"))["run_id"]
            writes.hset("node:meta", mapping={"run_id": run_id, "named:identity": b"me"})
            await writes.execute()
        monkeypatch.setattr(redis_store, "PROGRESS_S", 0.0)
        for _ in range(2):
            with capture_logs() as logs:
                store = RedisStore(server.url, "node", token_of)
                await store.open()
                await store.close()
            assert logs[0]["event"] == "reads_records"
            assert logs[0]["of"] == len(content)
            async with opened(server.url) as store:
                assert await all_by_key(store, 500) == sorted(content.items())
                assert await all_promises(store) == {b"a": promise(1)}
                assert await store.get_meta("identity") == b"me"
                assert [key for key, _ in await store.expired(6, 9)] == [b"brief"]
            assert not await client.hexists("node:meta", "counted")  # type: ignore[misc]  # Older versions refuse this.
        # The server-side indexes are no longer needed.
        assert not await client.exists("node:keys", "node:tokens", "node:expiry")


async def test_stats_include_the_server(server: RedisServer) -> None:
    async with opened(server.url) as store:
        await store.apply(inserts(many(1000)))
        stats = await store.stats()
        assert (stats.records, stats.exact) == (1000, True)
        assert 50_000 < stats.bytes < stats.engine["used_bytes"]
        assert stats.engine["server_bytes"] > 500_000
        assert stats.engine["server_bytes_max"] == 0


def test_a_bad_url_is_a_configuration_error() -> None:
    async def attempt(url: str) -> None:
        await RedisStore(url, "node", token_of).open()

    for url in ("localhost:6379", "http://localhost", "redis://localhost:port"):
        with pytest.raises(ConfigError, match="URL"):
            asyncio.run(attempt(url))


def test_missing_client_library_gives_install_instructions(monkeypatch: pytest.MonkeyPatch) -> None:
    real = builtins.__import__

    def missing(name: str, *rest: Any, **more: Any) -> Any:
        if name.split(".")[0] == "redis":
            raise ImportError(name)
        return real(name, *rest, **more)

    monkeypatch.setattr(builtins, "__import__", missing)
    with pytest.raises(ConfigError, match=r"pip install 'agi-hpc\[redis\]'"):
        RedisStore("redis://localhost", "node", token_of)


async def test_a_timeout_is_named_in_the_error(server: RedisServer) -> None:
    async with linked(server) as link, opened(link.url, timeout_s=HANG_S) as store:
        set_timeout(store, 0.05)
        link.broken = True
        with pytest.raises(StorageError, match="a write failed: TimeoutError"):
            await store.put_meta("m", b"x")
        set_timeout(store, HANG_S)


@pytest.mark.parametrize(
    "options",
    [
        "decode_responses=true&encoding=utf-16&client_name=app&legacy_responses=false",
        "max_connections=9&timeout=0.000001&socket_timeout=0.000001&socket_connect_timeout=0.000001",
        "retry=3&retry_on_timeout=true&retry_on_error=ConnectionError&health_check_interval=1&redis_connect_func=f",
    ],
)
async def test_options_in_the_url_cannot_break_the_store(server: RedisServer, options: str) -> None:
    async with opened(server.url) as plain:
        expected = plain._server.open_client().connection_pool.connection_kwargs.keys()
    url = f"{server.url}{'&' if '?' in server.url else '?'}{options}"
    async with opened(url) as store:
        await store.apply(inserts({b"k": rec(b"k", b"\xff")}))
        pool = store._server.open_client().connection_pool
        assert (pool.max_connections, pool.timeout, pool.connection_kwargs["socket_timeout"]) == (1, None, None)
        assert pool.connection_kwargs.keys() == expected
    async with opened(url) as store:
        assert store.read([b"k"]) == [rec(b"k", b"\xff")]
    assert [name for name, *_ in await other_namespaces(url, "no", "other", "")] == ["de"]


def test_the_url_keeps_the_options_that_reach_the_server() -> None:
    url = "rediss://ann@host:1?db=2&password=a%26b&ssl_ca_certs=/ca.crt&protocol=2"
    assert without_client_options(f"{url}&decode%5Fresponses=1") == url
