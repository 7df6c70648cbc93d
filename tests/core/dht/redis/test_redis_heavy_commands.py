"""Commands that read or write many members finish, however long they take and whoever else writes their keys."""

from __future__ import annotations

import asyncio
import threading
from typing import Any

import pytest
from cluster import Cluster
from redis_callers import Caller, empty_cache, pairs

from agi.core.dht import TimedOut
from agi.core.dht.client.api.base import core_of
from agi.core.dht.client.api.transactions import Transaction
from agi.core.dht.client.api.transactions.adapter import AdapterTransaction
from agi.core.dht.redis.engine import atomic, executor, trees
from agi.core.dht.redis.engine.chunks import ChunkStore
from agi.core.dht.redis.model import keyset, tree
from agi.core.dht.redis.resp.replies import RedisError


@pytest.fixture(autouse=True)
def small(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes a command on a hundred members heavy, and keeps a busy machine from timing out."""
    monkeypatch.setattr(tree, "NODE_BYTES", 200)
    monkeypatch.setattr(trees, "BUFFER_BYTES", 200)
    monkeypatch.setattr(trees, "HEAVY_ENTRIES", 50)
    for module in (executor, atomic):
        monkeypatch.setattr(module, "STEP_S", 60.0)


@pytest.mark.parametrize(
    ("commands", "slow", "count"),
    [
        (["ZUNIONSTORE out 1 z"], "write", 100),
        (["MULTI", f"ZADD out {pairs(range(70))}", "INCR n", "EXEC"], "write", 70),
        (["ZDIFFSTORE out 2 z most"], "read", 1),
    ],
)
async def test_a_heavy_operation_gets_more_time(
    monkeypatch: pytest.MonkeyPatch, commands: list[str], slow: str, count: int
) -> None:
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client(timeout=60))
        await ask(f"ZADD z {pairs(range(100))}")
        await ask(f"ZADD most {pairs(range(99))}")
        owner, name = (ChunkStore, "read") if slow == "read" else (trees.TreeStore, "_store")
        usual = getattr(owner, name)
        calls = []

        async def late_once(*args: Any) -> None:
            calls.append(args)
            if len(calls) == 1:
                raise TimedOut("the transaction's function timed out")
            await usual(*args)

        empty_cache()
        monkeypatch.setattr(owner, name, late_once)
        for command in commands:
            await ask(command)
        assert len(await ask("ZRANGE out 0 -1")) == count


async def test_a_heavy_transaction_runs_its_commands_in_order_and_in_few_threads(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client(timeout=60))
        await ask(f"ZADD z {pairs(range(100))}")
        store = (await ask.session.store()).trees
        to_thread = asyncio.to_thread
        calls = []

        async def late_once(*_: object, usual: Any = store._store) -> None:
            monkeypatch.setattr(store, "_store", usual)
            empty_cache()
            raise TimedOut("the transaction's function timed out")

        monkeypatch.setattr(store, "_store", late_once)
        monkeypatch.setattr(asyncio, "to_thread", lambda *args: calls.append(args) or to_thread(*args))
        for command in ("MULTI", *["INCR n"] * 100, "HLEN n", "ZREMRANGEBYRANK z 0 79", "MOVE n 1", "ZCARD z"):
            await ask(command)
        *counts, error, removed, moved, left = await ask("EXEC")
        assert (counts, str(error).split()[0], removed, moved, left) == ([*range(1, 101)], "WRONGTYPE", 80, 1, 20)
        assert 0 < len(calls) < 50


async def test_a_light_operation_gets_no_more_time(monkeypatch: pytest.MonkeyPatch) -> None:
    async def late_once(*_: object, usual: Any = ChunkStore.read) -> None:
        monkeypatch.setattr(ChunkStore, "read", usual)
        raise TimedOut("the transaction's function timed out")

    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client(timeout=60))
        await ask(f"ZADD z {pairs(range(100))}")
        empty_cache()
        monkeypatch.setattr(ChunkStore, "read", late_once)
        with pytest.raises(TimedOut):
            await ask("ZRANGESTORE out z 0 1")


@pytest.mark.parametrize(("command", "count"), [("ZUNIONSTORE out 1 z", 101), ("ZREMRANGEBYSCORE z 0 79", 80)])
async def test_a_heavy_command_locks_its_keys_after_one_conflict(
    monkeypatch: pytest.MonkeyPatch, command: str, count: int
) -> None:
    """It then computes in threads, because the other writers would abort it if its heartbeats stopped."""
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client(timeout=60))
        other = Caller(await cluster.client(timeout=60))
        await ask(f"ZADD z {pairs(range(100))}")
        store = (await ask.session.store()).trees
        steps = []

        def record(owner: Any, name: str) -> None:
            usual = getattr(owner, name)

            def recorded(*args: Any) -> Any:
                steps.append((name, threading.current_thread() is threading.main_thread()))
                return usual(*args)

            monkeypatch.setattr(owner, name, recorded)

        async def overtaken(*given: Any, usual: Any = store._store) -> Any:
            monkeypatch.setattr(store, "_store", usual)
            await other("ZADD z 500 new")
            for owner, name in ((AdapterTransaction, "begin_bulk"), (keyset, "perform"), (tree.BTree, "flush")):
                record(owner, name)
            return await usual(*given)

        monkeypatch.setattr(store, "_store", overtaken)
        assert await ask(command) == count
        assert list(dict.fromkeys(steps)) == [("begin_bulk", True), ("perform", False), ("flush", False)]


async def test_a_heavy_command_gives_up_if_it_cannot_lock_a_busy_key(monkeypatch: pytest.MonkeyPatch) -> None:
    """A user who may only read a key cannot lock it."""
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client(timeout=60))
        other = Caller(await cluster.client(timeout=60))
        await ask(f"ZADD z {pairs(range(100))}")
        store = (await ask.session.store()).trees
        runs = []

        async def overtaken(*given: Any, usual: Any = store._store) -> Any:
            runs.append(await other("ZINCRBY z 1 0"))
            assert len(runs) < 10, "the command keeps running"
            return await usual(*given)

        monkeypatch.setattr(store, "_store", overtaken)
        begin_bulk = AdapterTransaction.begin_bulk
        monkeypatch.setattr(AdapterTransaction, "begin_bulk", lambda tx, _: begin_bulk(tx, ["out"]))
        with pytest.raises(RedisError, match=r"^LOADING"):
            await ask("ZUNIONSTORE out 1 z")
        assert await ask("EXISTS out") == 0


async def test_a_writer_waits_for_a_lock_beyond_the_clients_timeout() -> None:
    async with Cluster(1, factor=1) as cluster:
        holder = await cluster.client(timeout=60)
        ask = Caller(await cluster.client(timeout=60))
        await ask("HSET h a 1")
        core_of(ask.client).timeout_s = 0.05
        writes = []

        async def hold(tx: Transaction) -> None:
            await AdapterTransaction(tx).begin_bulk(["h"])
            writes.append(asyncio.create_task(ask("HINCRBY h a 1")))
            await asyncio.wait(writes, timeout=0.2)

        await holder.transact(hold)
        assert await writes[0] == 2
