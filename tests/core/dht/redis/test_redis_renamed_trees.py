"""RENAME and MOVE leave a tree's nodes in place. They must survive garbage collection, backups and restricted roles."""

from __future__ import annotations

import asyncio
import random
import time
from pathlib import Path
from typing import Any

import pytest
from certificates import Certificates
from cluster import Cluster
from redis_callers import Caller, as_port_client, empty_cache, node_keys, pairs, quiet, referenced

from agi.core.dht import AccessDenied, DHTClient
from agi.core.dht.cli.transfer.rows import Columns
from agi.core.dht.client.api.parts import EntryWithParts
from agi.core.dht.node.garbage.orphan_gc import OrphanCollector
from agi.core.dht.parts.redis_trees import NODE_PREFIX, nodes_under
from agi.core.dht.protocol.roles import Role, RoleCommand, pack
from agi.core.dht.redis import read
from agi.core.dht.redis.engine import trees
from agi.core.dht.redis.engine.executor import Executor
from agi.core.dht.redis.model import tree
from agi.core.dht.redis.model.values import dump, load


@pytest.fixture(autouse=True)
def tiny(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tree, "NODE_BYTES", 200)
    monkeypatch.setattr(trees, "BUFFER_BYTES", 200)
    monkeypatch.setattr(trees, "GRACE_S", 0.01)


async def collect(cluster: Cluster) -> None:
    collector = OrphanCollector(cluster.node(0), random.Random(1), 0)
    for _ in range(2):
        await collector.sweep()


async def fields(ask: Caller, key: str) -> set[int]:
    await quiet(ask)
    empty_cache()
    return set(map(int, await ask(f"HKEYS {key}")))


async def backup_of(client: DHTClient, key: str) -> EntryWithParts:
    (whole,) = [whole async for whole in client.iterate_whole(key)]
    return whole


async def restore(client: DHTClient, backup: EntryWithParts) -> None:
    await asyncio.sleep(0.005)  # Versions count milliseconds.
    await client.put_many({part.key: part.value for part in backup.parts})
    await client.put(backup.entry.key, backup.entry.value)


async def test_a_rename_writes_one_claim_and_no_node() -> None:
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        long = "k" * 1000
        ask = Caller(client)
        await ask(f"HSET a {pairs(range(100))}")
        await ask("EXPIRE a 1000")
        for command in ("RENAME a b", "MOVE b 1", "SELECT 1", f"RENAMENX b {long}"):
            before = await node_keys(client)
            empty_cache()
            await ask(command)
            assert len(await node_keys(client) ^ before) == (command != "SELECT 1")
        await ask(f"HSET {long} {pairs(range(200))}")
        await quiet(ask)
        await collect(cluster)
        assert await fields(ask, long) == set(range(200))
        assert await ask(f"TTL {long}") > 0
        await ask(f"HSET {long} {pairs(range(300))}")
        await quiet(ask)
        assert await node_keys(client) == await referenced(client), "the port deletes the nodes of its own generation"
        await ask(f"COPY {long} {long}2")
        await ask(f"HSET {long} {pairs(range(400))}")
        await ask(f"DEL {long}")
        await collect(cluster)
        assert await fields(ask, f"{long}2") == set(range(300))
        await ask(f"DEL {long}2")
        await collect(cluster)
        assert not await node_keys(client)


@pytest.mark.parametrize("renames", [0, 1])
@pytest.mark.parametrize("changed", ["old", "new"])
async def test_a_backup_from_before_a_rename_is_independent_of_the_renamed_key(renames: int, changed: str) -> None:
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        ask = Caller(client)
        other = "new" if changed == "old" else "old"
        await ask(f"HSET {'first' if renames else 'old'} {pairs(range(50))}")
        for _ in range(renames):
            await ask("RENAME first old")
        await ask(f"HSET old {pairs(range(100))}")
        await quiet(ask)
        backup = await backup_of(client, "old")
        await ask("RENAME old new")
        for step in ("write", "delete"):
            await restore(client, backup)
            if step == "write":
                await ask(f"HSET {changed} {pairs(range(200))}")
                await quiet(ask)
            else:
                assert await client.delete_prefix(changed) == 1
            await collect(cluster)
            assert await fields(ask, other) == set(range(100))
        await client.delete_prefix(other)
        await collect(cluster)
        assert not await node_keys(client)


async def test_a_renamed_copy_of_a_renamed_tree_keeps_the_nodes_of_its_backup() -> None:
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        ask = Caller(client)
        for command in (f"HSET a {pairs(range(50))}", "RENAME a b", f"HSET b {pairs(range(100))}", "COPY b c"):
            await ask(command)
        backup = await backup_of(client, "c")
        await ask("RENAME c d")
        await restore(client, backup)
        await ask(f"HSET d {pairs(range(200))}")
        assert await fields(ask, "c") == set(range(100))


async def test_replaced_nodes_stay_if_a_rename_brings_them_back(monkeypatch: pytest.MonkeyPatch) -> None:
    renamed = asyncio.Event()
    drop = trees.TreeStore._drop_replaced

    async def drop_later(*arguments: Any) -> None:
        await renamed.wait()
        await drop(*arguments)

    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        ask = Caller(client)
        await ask(f"HSET a {pairs(range(100))}")
        backup = await backup_of(client, "a")
        await ask("RENAME a b")
        await restore(client, backup)
        monkeypatch.setattr(trees.TreeStore, "_drop_replaced", drop_later)
        await ask(f"HSET a {pairs(range(200))}")
        await ask("RENAME b a")
        renamed.set()
        assert await fields(ask, "a") == set(range(100))


async def test_a_renamed_tree_is_not_loaded_under_a_prefix() -> None:
    """It would share the nodes of the original, without a claim that protects them."""
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        ask = Caller(client)
        await ask(f"HSET a {pairs(range(100))}")
        await ask("RENAME a b")
        manifest = (await backup_of(client, "b")).entry.value
    errors = [Columns("key", "value", prefix, print, time.time).pair("-", "b", manifest).error for prefix in ("", "x:")]
    assert not errors[0]
    assert "without --prefix" in errors[1]


async def test_a_backup_of_a_renamed_tree_has_its_claim() -> None:
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        ask = Caller(client)
        await ask(f"HSET a {pairs(range(100))}")
        await ask("RENAME a b")
        backup = await backup_of(client, "b")
        await client.delete_many(["b", *await node_keys(client)])
        await restore(client, backup)
        await collect(cluster)
        assert await fields(ask, "b") == set(range(100))


async def test_the_collector_keeps_a_tree_that_is_renamed_before_each_of_its_reads() -> None:
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        names = ["k0"]
        await ask(f"HSET k0 {pairs(range(100))}")
        collector = OrphanCollector(cluster.node(0), random.Random(1), 0)
        read_keys = collector._read

        async def late(keys: list[str]) -> Any:
            if names[-1] in keys:
                names.append(f"k{len(names)}")
                await ask(f"RENAME {names[-2]} {names[-1]}")
            return await read_keys(keys)

        collector._read = late  # type: ignore[method-assign, assignment]
        for _ in range(2):
            await collector.sweep()
        assert len(names) > 2
        assert await fields(ask, names[-1]) == set(range(100))


@pytest.mark.real_time
async def test_a_role_uses_a_renamed_tree_by_its_current_key_only(tmp_path: Path) -> None:
    certificates = Certificates(tmp_path)
    for name in ("ann", "bob"):
        certificates.make(name, "own")
    async with Cluster(1, factor=1, certificates=certificates) as cluster:
        admin, ann, bob = [await cluster.client(host=host) for host in ("client", "ann", "bob")]
        await admin._core.live().query(
            "n0", "access", pack(RoleCommand("set", "own", Role(("{user}:",), ("{user}:",))))
        )
        ask = Caller(admin)
        await ask(f"SADD ann:s {' '.join(map(str, range(100)))}")
        members = read(await ann.get("ann:s"))
        await ask("RENAME ann:s bob:s")
        assert read(await bob.get("bob:s")) == members == await ask("SMEMBERS bob:s")
        assert not (await backup_of(bob, "bob:")).lacks
        node = min(await node_keys(admin))
        for call in (ann.get("bob:s"), ann.scan(nodes_under("ann:s")), ann.scan(NODE_PREFIX), ann.delete(node)):
            with pytest.raises(AccessDenied):
                await call
        as_bob = Caller(admin)
        before = await node_keys(admin)
        as_bob.session.keys = Executor(as_port_client(bob), ask.session.port.logins.own)
        reader = Role(("{user}:", "ann:"), ("{user}:",))
        await admin._core.live().query("n0", "access", pack(RoleCommand("set", "own", reader)))
        for command in ("COPY bob:s ann:s", "RENAME bob:s ann:s", f"HSET ann:h {pairs(range(100))}"):
            with pytest.raises(AccessDenied):
                await as_bob(command)
        assert await node_keys(admin) == before, "a denied command stores no nodes"
        await ask(f"SADD ann:t {pairs(range(100))}")
        before = await node_keys(admin)
        for commands in (
            "RENAME ann:t bob:t",
            "MULTI|COPY ann:t bob:t|DEL ann:t|EXEC",
            "MULTI|SUNIONSTORE bob:t ann:t|SMOVE ann:t bob:u 1|EXEC",
        ):
            with pytest.raises(AccessDenied):
                for command in commands.split("|"):
                    await as_bob(command)
        assert await node_keys(admin) == before, "nor does one that may write only its large key"
        await as_bob("RENAME bob:s bob:t")
        assert await as_bob(f"SADD bob:t {pairs(range(200))}") == 100
        await quiet(as_bob)
        assert await bob.delete_prefix("bob:") == 1


async def test_a_forged_manifest_cannot_delete_the_nodes_of_another_key() -> None:
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        ask = Caller(client)
        await ask(f"HSET victim {pairs(range(100))}")
        forged: Any = load(await client.get("victim"))
        forged.tree.head.home = "victim"
        await client.put("mine", dump(forged))
        await ask(f"HSET mine {pairs(range(200))}")
        assert await fields(ask, "victim") == set(range(100))


async def test_random_keys_come_from_all_over_the_database() -> None:
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        ask = Caller(client)
        keys = [f"{kind}:{number:03}" for kind in ("job", "lease") for number in range(600)]
        await client.put_many(dict.fromkeys(("resp:db1:x", "large:piece:x"), b""))
        assert await ask("RANDOMKEY") is None
        await client.put_many(dict.fromkeys(keys, b""))
        found = {await ask("RANDOMKEY") for _ in range(30)}
        assert found <= set(map(str.encode, keys))
        assert len({key[:-2] for key in found}) > 3
        assert await ask("DBSIZE") == len(keys)
