"""The Redis store detects when its server has lost acknowledged writes, or is configured so that it might."""

from __future__ import annotations

import asyncio
import shutil
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from cluster import Cluster, KeptStore
from contract.storage_harness import (
    RedisServer,
    all_promises,
    inserts,
    promise,
    rec,
    redis_server,
    token_of,
)
from storage.redis_store_support import opened, raw
from waiting import result_of, until

from agi.core.dht.errors import StorageError
from agi.core.dht.membership import epochs
from agi.core.dht.observability.metrics import Metrics
from agi.core.dht.protocol.hlc import HLC
from agi.core.dht.replica import identity
from agi.core.dht.replica.acceptor import KeyAcceptor
from agi.core.dht.replica.replica import Replica
from agi.core.dht.runtime.clock import SystemClock
from agi.core.dht.runtime.tasks import resolve
from agi.core.dht.storage.base import RecordBatch, RecordStore
from agi.core.dht.storage.redis import connection
from agi.core.dht.storage.redis.store import RedisStore
from agi.core.dht.types import Consistency

pytestmark = pytest.mark.real_time
PAID = {b"paid": rec(b"paid")}
SAFE = ("--appendonly", "yes", "--appendfsync", "always")


@pytest.fixture
def server(tmp_path: Path) -> Iterator[RedisServer]:
    with redis_server(tmp_path) as server:
        yield server


async def rewritten(client: Any) -> None:
    """Waits until the server has finished its AOF rewrite."""
    await result_of(lambda: client.info("persistence"), lambda info: not info["aof_rewrite_in_progress"])


async def assert_fails(store: RedisStore, told: list[StorageError], why: str) -> None:
    """Checks that the store soon reports its failure, once, and refuses everything."""
    await until(lambda: len(told) > 0)
    with pytest.raises(StorageError, match="may have lost acknowledged writes"):
        await store.get(b"paid")
    with pytest.raises(StorageError, match="may have lost acknowledged writes"):
        await store.apply(inserts({b"more": rec(b"more")}))
    assert [why in str(error) and "--replace" in str(error) for error in told] == [True]


@pytest.mark.parametrize("command", ["FLUSHALL", "DEL node:records"])
@pytest.mark.parametrize("call", ["none", "write", "fact"])
async def test_running_node_soon_detects_that_its_records_are_gone(
    server: RedisServer, command: str, call: str
) -> None:
    told: list[StorageError] = []
    async with opened(server.url) as store, raw(server.url) as client:
        store.on_failed = told.append
        await store.apply(inserts(PAID))
        await client.execute_command(command)
        if call != "none":
            with pytest.raises(StorageError, match="may have lost acknowledged writes"):
                if call == "write":
                    await store.apply(inserts({b"more": rec(b"more")}))
                await store.put_meta("vote", b"x")
        await assert_fails(store, told, "transactions")


@pytest.mark.parametrize("database", ["", "/1"])
async def test_redis_cluster_server_gets_a_specific_error(tmp_path: Path, database: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        bus = str(probe.getsockname()[1])
    with redis_server(tmp_path, "--cluster-enabled", "yes", "--cluster-port", bus, *SAFE) as server:
        store = RedisStore(server.url + database, "node", token_of)
        with pytest.raises(StorageError, match="redis_url to a server with `cluster-enabled no`"):
            await store.open()


async def test_safe_settings_at_startup_alone_are_not_trusted(server: RedisServer) -> None:
    told: list[StorageError] = []
    async with raw(server.url) as client:
        for name, value in (("appendonly", "yes"), ("appendfsync", "always")):
            await client.config_set(name, value)
        await rewritten(client)
    async with opened(server.url) as store:
        store.on_failed = told.append
        await store.apply(inserts(PAID))
        server.restart()  # Its configuration file disables the AOF.
        await assert_fails(store, told, "transactions")


@pytest.mark.parametrize("last", ["record", "promise", "fact"])
async def test_server_restarted_with_an_older_state_is_detected(tmp_path: Path, last: str) -> None:
    folder = tmp_path / "data"
    copy = tmp_path / "copy"
    folder.mkdir()
    told: list[StorageError] = []
    with redis_server(folder, *SAFE) as server:
        async with opened(server.url) as store:
            store.on_failed = told.append
            await store.apply(inserts({b"first": rec(b"first")}))
            server.kill()
            shutil.copytree(folder, copy)
            server.start()
            await store.apply(RecordBatch({b"first": rec(b"first", hlc=2)}))  # The server lost nothing.
            if last == "record":
                await store.apply(inserts(PAID))
            elif last == "promise":
                await store.apply(RecordBatch(promises={b"first": promise(1)}))
            else:
                await store.put_meta("vote", b"x")
            server.kill()
            shutil.rmtree(folder)
            shutil.copytree(copy, folder)
            server.start()
            await assert_fails(store, told, "transactions")


@pytest.mark.parametrize("part", ["records", "meta", "promises"])
async def test_node_does_not_start_on_partial_data(server: RedisServer, part: str) -> None:
    async with opened(server.url) as store:
        await store.apply(inserts(PAID))
    async with raw(server.url) as client:
        await client.delete(f"node:{part}")
    with pytest.raises(StorageError, match="only part of this node's data"):
        async with opened(server.url):
            pass


async def test_server_is_not_used_while_eviction_is_enabled(
    server: RedisServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection, "CHECK_INTERVAL_S", 0.0)
    told: list[StorageError] = []
    async with opened(server.url) as store, raw(server.url) as client:
        store.on_failed = told.append
        await store.apply(inserts(PAID))
        await client.config_set("maxmemory", "1gb")
        await client.config_set("maxmemory-policy", "allkeys-lru")
        await until(store.stuck)
        for call in (store.count(), store.get(b"paid"), store.apply(inserts({b"more": rec(b"more")}))):
            with pytest.raises(StorageError, match="Set `maxmemory-policy noeviction`"):
                await call
        await client.config_set("maxmemory-policy", "noeviction")
        await until(lambda: not store.stuck())
        # The pending write is stored now, although its caller timed out.
        await until(lambda: store.read([b"paid", b"more"]) == [PAID[b"paid"], rec(b"more")])
        assert told == []
        # After any eviction, the store cannot know which keys were lost.
        await client.set("unrelated", bytes(1 << 20))
        await client.config_set("maxmemory-policy", "allkeys-lru")
        await client.config_set("maxmemory", (await client.info("memory"))["used_memory"] - (1 << 19))
        while not (await client.info("stats"))["evicted_keys"]:
            await client.set("more", b"")
        await assert_fails(store, told, "")


async def test_server_that_stops_syncing_is_not_trusted_after_a_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection, "CHECK_INTERVAL_S", 0.01)
    with redis_server(tmp_path, *SAFE) as server:
        async with opened(server.url) as store, raw(server.url) as client:
            assert await client.hget("node:meta", "relies") == b""  # type: ignore[misc]  # redis's types
            await client.config_set("appendfsync", "everysec")
            await until(lambda: store._server._relies)
        server.restart()  # Its configuration file restores the safe settings.
        with pytest.raises(StorageError, match="it was restarted without `appendfsync always`"):
            await RedisStore(server.url, "node", token_of).open()


async def test_aof_is_trusted_only_after_its_rewrite(server: RedisServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "CHECK_INTERVAL_S", 0.01)
    async with raw(server.url) as client:
        await client.config_set("appendfsync", "always")
        await client.mset({f"other{at}": b"" for at in range(100)})
        await client.config_set("rdb-key-save-delay", 10_000_000)  # Slow the rewrite, as with a large data set.
        await client.config_set("appendonly", "yes")
        told: list[StorageError] = []
        async with opened(server.url) as store:
            store.on_failed = told.append
            await store.apply(inserts(PAID))
            assert store._server._relies
            await client.config_set("rdb-key-save-delay", 0)
            await client.config_set("appendonly", "no")
            await client.config_set("appendonly", "yes")
            await rewritten(client)
            await until(lambda: not store._server._relies)
        await client.config_set("rdb-key-save-delay", 10_000_000)
        await client.config_set("appendonly", "no")
        await client.config_set("appendonly", "yes")
        async with opened(server.url) as store:
            store.on_failed = told.append
            server.restart()
            await assert_fails(store, told, "restarted")


async def test_promise_is_stored_before_it_is_acknowledged_on_any_server(server: RedisServer) -> None:
    """A server that may lose a vote is not trusted after it restarts."""
    async with opened(server.url) as store:
        replica = Replica(store, HLC(), SystemClock(), Metrics(), max_clock_skew_ms=1)
        replica.token_of = lambda key: 0
        answered: asyncio.Future[list[bytes | None]] = asyncio.get_running_loop().create_future()
        ballot = b"\x80" + b"\1" * 15
        KeyAcceptor(replica, SystemClock()).prepare(
            [b"lock"], [ballot], lambda held, refusals, error: resolve(answered, held, error)
        )
        assert await answered == [None]
        assert await all_promises(store) == {b"lock": ballot}  # It was stored before it was acknowledged (D1).


@pytest.mark.parametrize(
    ("restarts", "why"),
    [(False, "it lacks the last"), (True, "was not the one that was seen")],
    ids=["runs", "restarts"],
)
async def test_the_other_nodes_refuse_one_whose_server_went_back_in_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, restarts: bool, why: str
) -> None:
    """An operator disables the AOF. The server then crashes with its node, and restarts from the stale AOF."""
    monkeypatch.setattr(identity, "TIME_KEPT_S", 0.01)
    monkeypatch.setattr(epochs, "EXCHANGE_S", 0.01)

    with redis_server(tmp_path, *SAFE) as server:

        def store(i: int) -> RecordStore:
            return RedisStore(server.url, "n1", token_of) if i == 1 else KeptStore(token_of)

        async with Cluster(3, store=store) as cluster:
            client = await cluster.client()
            await until(lambda: cluster.node(1).ledger.stored_ms)
            async with raw(server.url) as admin:
                await admin.config_set("appendonly", "no")
            if restarts:
                await cluster.down(1)
                await cluster.up(1)
            await client.put("paid", b"1", consistency=Consistency.ALL)
            stored_ms = cluster.node(1).ledger.stored_ms
            disk = f"n1/{cluster.node(1).identity.disk_id}"
            others = [cluster.node(i)._boots for i in (0, 2)]
            await until(lambda: all(stored_ms < boots._marks.get(disk, 0) for boots in others))
            await cluster.down(1)
            server.restart()
            node = await cluster.up(1, wait=False)
            await until(lambda: all(why in node.peers.all[name].last_error for name in ("n0", "n2")))
            assert not node.peers.connected
            assert node.waiting_for
            assert await client.get("paid") == b"1"
