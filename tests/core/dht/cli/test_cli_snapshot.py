"""Snapshots, backups and restores of RocksDB nodes that run in the test's process."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import errno
import itertools
import multiprocessing
import os
import random
import re
import shlex
import shutil
import time
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import msgspec
import pytest
import structlog.testing
from certificates import Certificates
from cluster import Cluster
from redis_callers import Caller, quiet
from waiting import until

from agi.core.dht import DHTClient, SyncDHTClient, errors, system
from agi.core.dht.backup import merge
from agi.core.dht.backup.directory import BackupDirectory
from agi.core.dht.backup.reader import OpenDatabases, open_snapshot
from agi.core.dht.cli import node_queries
from agi.core.dht.cli.commands.console import ClientBackend
from agi.core.dht.client.api.admin import restore, snapshots
from agi.core.dht.client.api.admin.snapshots import list_snapshots
from agi.core.dht.client.cluster.connections import Connections
from agi.core.dht.node.http.prometheus import NodeSamples
from agi.core.dht.parts.redis_trees import NODE_PREFIX
from agi.core.dht.protocol.catalog import ACCESS, ROW_OF
from agi.core.dht.protocol.formats.record import expires_ms_of, hlc_of
from agi.core.dht.protocol.formats.record import pack as pack_record
from agi.core.dht.protocol.hlc import node_hash, physical_ms
from agi.core.dht.protocol.registers.consensus import REMOVE
from agi.core.dht.protocol.roles import Role, RoleCommand, pack, unpack_table
from agi.core.dht.protocol.wire.messages import FRESH, Query
from agi.core.dht.redis.engine import endpoints
from agi.core.dht.redis.model.chunked_list import CHUNK_CACHE
from agi.core.dht.ring import token_bytes
from agi.core.dht.storage.base import WalSync
from agi.core.dht.storage.encryption import RecordCipher
from agi.core.dht.storage.key_file import new_key, write_keys
from agi.core.dht.storage.rocksdb.meta import read_meta
from agi.core.dht.storage.rocksdb.store import RocksStore
from agi.core.dht.storage.rocksdb.supervisor import EngineSupervisor
from lab.chunked import put_chunked

DATA = {f"key:{number}": os.urandom(20_000 if number % 50 == 0 else 100) for number in range(300)}
ACCOUNTS = [f"account:{number}" for number in range(6)]


@pytest.fixture
def nodes_on_disk(tmp_path, monkeypatch):
    # By default a snapshot leaves out a node that pauses 50 ms after the majority, as one may on a busy machine.
    monkeypatch.setattr("agi.core.dht.client.api.admin.snapshots.PAUSE_GRACE_S", 2.0)
    numbers = itertools.count()

    def make(count, key_files=(), wal_sync=WalSync.NONE, **options):
        def store(i):
            cipher = RecordCipher(key_files[i]) if key_files else None
            return RocksStore(tmp_path / f"node{next(numbers)}", token_bytes("xxh3"), wal_sync=wal_sync, cipher=cipher)

        return Cluster(count, store=store, **{"loopback": True} | options)

    return make


@pytest.fixture
def command(run_cli):
    """Runs a command beside the nodes' event loop."""

    async def run(*arguments, on=None):
        connect = () if on is None else ("--connect", ",".join(on.addresses))
        with structlog.testing.capture_logs():  # The nodes would log to the command's stdout.
            return await asyncio.to_thread(run_cli, *map(str, arguments), *connect)

    return run


@pytest.fixture
async def backup(tmp_path, nodes_on_disk):
    """A backup with two snapshots of one node. The second also has the key "later"."""
    async with nodes_on_disk(1) as cluster:
        client = await cluster.client()
        await client.put_many(DATA)
        await client.snapshot(tmp_path / "backup")
        await client.put("later", b"1")
        await client.snapshot(tmp_path / "backup")
    return tmp_path / "backup"


def contents(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def refused(run, error, text):
    assert (run.code, run.err.count("error:")) == (error.exit_code, 1), run.err
    assert text in run.err, run.err


async def transfer(client, committed):
    for source, target in itertools.cycle(itertools.permutations(ACCOUNTS, 2)):

        async def move(tx, source=source, target=target):
            tx.put(source, b"%d" % (int(await tx.get(source) or 0) - 7))
            tx.put(target, b"%d" % (int(await tx.get(target) or 0) + 7))

        await client.transact(move, timeout=30)
        committed.set()


async def test_backup_restores_into_a_directory_and_into_clusters_of_other_sizes(
    tmp_path, nodes_on_disk, command, monkeypatch
):
    monkeypatch.setattr(merge, "PAGE", 16)
    async with nodes_on_disk(4) as source:
        client = await source.client(timeout=30)
        await client.put_many(DATA | {"deleted": b"1"})
        await client.put("expiring", b"1", 3600)
        await put_chunked(client, "large", b"x" * 100_000)
        await client.queue("jobs").add_many([b"%d" % number for number in range(200)])
        await (await client.collection("items", dims=2)).put("near", [1, 0], b"item")
        async with client.lock("lock") as stale:
            stale_fence = stale.fence
        async with client.lock("lock") as lock:
            await client.put("fenced", b"1", fence=lock)
            await client.delete("fenced", fence=lock)
        await source.down(3)
        await client.delete("deleted")
        await source.up(3)
        await source.down(0)
        expiring = await client.get_entry("expiring")
        committed = asyncio.Event()
        transferring = asyncio.create_task(transfer(client, committed))
        await until(committed.is_set)
        run = await command("snapshot", "--to", tmp_path / "backup", "--max-pause", 5, "--json", on=source)
        transferring.cancel()
        assert (run.json["nodes"], list(run.json["absent"])) == (["n1", "n2", "n3"], ["n0"]), run.err
        assert not list(tmp_path.glob("node*/snapshots/*"))
        samples = {each.name: each.samples[0].value for each in NodeSamples(source.node(1), None)._snapshots()}
        assert 0 < samples["dht_snapshot_pause_seconds"] < 5
        assert 0 <= samples["dht_snapshot_age_seconds"] < 60

    async def check(client):
        assert await client.get_many([*DATA, "deleted"]) == DATA | {"deleted": None}
        assert [key async for key in client.iterate_keys("key:")] == sorted(DATA)
        assert await client.get_entry("expiring") == expiring
        assert await client.get("large", consistency="linearizable") == b"x" * 100_000
        balances = await client.get_many(ACCOUNTS)
        assert any(balances.values())
        assert sum(int(value or 0) for value in balances.values()) == 0
        assert (await client.queue("jobs").status()).waiting == 200
        assert [hit.value for hit in await (await client.collection("items")).search([1, 0], 1)] == [b"item"]
        with pytest.raises(errors.FenceRejected):
            await client.put("fenced", b"2", fence=stale_fence)
        async with client.lock("lock") as again:
            assert again.token > lock.token

    before = contents(tmp_path / "backup")
    verified = await command("verify-backup", tmp_path / "backup", "--json")
    restored = await command("restore", tmp_path / "backup", "--into", tmp_path / "state", "--json")
    assert restored.json["records"] == verified.json["records"] > 300
    async with Cluster(1, store=lambda _: RocksStore(tmp_path / "state", token_bytes("xxh3"))) as alone:
        await check(await alone.client(timeout=30))
    async with Cluster(5, loopback=True) as target:
        await (await target.client()).put("resp:port:n0", b"address")
        run = await command("restore", tmp_path / "backup", on=target)
        assert (run.code, "repeat them with `agi-dht access revoke`" in run.err) == (0, True)
        await check(await target.client(timeout=30))
        refused(await command("restore", tmp_path / "backup", on=target), errors.FolderUnusable, "needs a new cluster")
    assert contents(tmp_path / "backup") == before


def test_local_mode_backups_are_incremental_and_restorable(tmp_path, run_cli):
    state, backup, restored = (str(tmp_path / name) for name in ("state", "backup", "restored"))
    with SyncDHTClient.open(state) as client:
        client.put_many(DATA)
        first = client.snapshot(backup, max_pause=5)
        client.put("later", b"1")
        second = client.snapshot(backup, keep=1, max_pause=5)
    assert first["transferred"] == first["bytes"] > 150_000
    assert second["transferred"] < second["bytes"] - 150_000
    assert second["deleted"] == [first["name"]]
    [manifest] = BackupDirectory(backup).survey()[0]
    assert {path.name for path in tmp_path.glob("backup/files/*")} == {
        file.checksum for file in manifest.files[second["nodes"][0]].values()
    }
    with SyncDHTClient.open(state, read_only=True) as client, pytest.raises(errors.ReadOnly):
        client.snapshot()
    (tmp_path / "restored").mkdir()
    assert run_cli("restore", backup, "--into", restored).code == 0
    for read_only in (True, False):
        with SyncDHTClient.open(restored, read_only=read_only) as client:
            assert client.get_many([*DATA, "later"]) == DATA | {"later": b"1"}


@pytest.mark.long
async def test_redis_values_are_restored_and_the_restored_stores_rebalance(tmp_path, nodes_on_disk, command):
    members = [f"member-{number:040}" for number in range(3000)]
    pairs = " ".join(f"{number} {member}" for number, member in enumerate(members))
    writes = f"HSET g {pairs}", f"ZADD z {pairs}", f"SADD s {' '.join(members)}", f"RPUSH l {' '.join(members)}"
    reads = "HGETALL h", "ZRANGE z 0 -1 WITHSCORES", "SMEMBERS s", "LRANGE l 0 -1", "XRANGE x - +", "EXPIRETIME h"
    async with nodes_on_disk(3, loopback=False) as source:  # Nodes can join only on the in-memory network.
        redis = Caller(await source.client(timeout=30))
        await redis.client.put_many(DATA)
        for each in (*writes, "RENAME g h", "XADD x 1-1 a b", "EXPIRE h 3600", "HDEL h 7", "ZPOPMIN z", "LPOP l"):
            await redis(each)
            await quiet(redis)
        assert len([key async for key in redis.client.iterate_keys(NODE_PREFIX)]) > 3
        expected = [await redis(each) for each in reads]
        await source.add()  # The others drop the handed-over records meanwhile.
        await redis.client.snapshot(tmp_path / "backup", max_pause=5)

    async def check(cluster):
        for _ in range(2):
            await cluster.add()
        CHUNK_CACHE.__init__()
        redis = Caller(await cluster.client(timeout=30))
        assert [await redis(each) for each in reads] == expected
        assert await redis("HSET h new 1") == 1
        assert all(cluster.held(key)[i] for key in DATA for i in cluster.holders(key))
        assert await redis.client.get_many(DATA, consistency="ALL") == DATA

    assert (await command("restore", tmp_path / "backup", "--into", tmp_path / "state")).code == 0
    async with Cluster(1, store=lambda i: RocksStore(tmp_path / f"state{i or ''}", token_bytes("xxh3"))) as alone:
        await check(alone)
    async with nodes_on_disk(3, loopback=False) as target:
        with contextlib.closing(BackupDirectory(tmp_path / "backup").open()) as backup:
            with open_snapshot(backup, backup.choose(None)) as opened:
                restoring = restore.ClusterRestore((await target.client())._core, opened.info.name)
                await restoring.begin()
                for batch in restore.batches(opened.merge.records()):
                    await restoring.send(batch)
            await restoring.finish(b"")
        await check(target)


def flip_a_byte(folder, pattern):
    path = max(folder.glob(pattern), key=lambda path: path.stat().st_size)
    with path.open("r+b") as file:
        file.seek(path.stat().st_size // 2)
        [byte] = file.read(1)
        file.seek(-1, os.SEEK_CUR)
        file.write(bytes([byte ^ 1]))


@pytest.mark.parametrize("pattern", ["*.sst", "values-*.dat"])
async def test_a_replica_that_was_damaged_before_the_backup_is_left_out(tmp_path, nodes_on_disk, command, pattern):
    data = DATA | {f"more:{number}": os.urandom(500) for number in range(300)}
    async with nodes_on_disk(3) as source:
        client = await source.client(timeout=30)
        await client.put_many(data, consistency="ALL")
        await client.put("extra", os.urandom(9000), consistency="ALL")
        name = (await client.snapshot(max_pause=5))["name"]
        copy = "snapshot", "--copy", name, "--to"
        flip_a_byte(tmp_path / "node0" / "snapshots" / name, pattern)
        with mock.patch("agi.core.dht.backup.reader.check_checkpoint"):  # As where RocksDB is not installed.
            assert (await command(*copy, tmp_path / "one", on=source)).code == 0
            flip_a_byte(tmp_path / "node1" / "snapshots" / name, pattern)
            assert (await command(*copy, tmp_path / "two", on=source)).code == 0
    run = await command("verify-backup", tmp_path / "one")
    refused(run, errors.StorageCorrupt, "can still be restored")
    assert "n0" in run.err
    assert (await command("restore", tmp_path / "one", "--into", tmp_path / "state")).code == 0
    async with Cluster(1, store=lambda _: RocksStore(tmp_path / "state", token_bytes("xxh3"))) as alone:
        assert await (await alone.client()).get_many(data) == data
    async with Cluster(1, loopback=True) as target:
        if pattern == "*.sst":
            refused(await command("restore", tmp_path / "two", on=target), errors.StorageCorrupt, "cannot be restored")
            assert not target.node(0).restoring
        # One sound copy of a large value is enough.
        run = await command("restore", tmp_path / ("one" if pattern == "*.sst" else "two"), on=target)
        assert run.code == 0
        assert "without the damaged data of n0" in run.err
        assert await (await target.client()).get_many(data) == data


async def test_compaction_does_not_hide_damage_from_a_snapshot(tmp_path, nodes_on_disk):
    async with nodes_on_disk(3) as source:
        client = await source.client(timeout=30)
        await client.put("kept", os.urandom(9000), consistency="ALL")
        flip_a_byte(tmp_path / "node0", "values-*.dat")
        await client.put("replaced", os.urandom(90_000), consistency="ALL")
        await client.put("replaced", b"small", consistency="ALL")
        files = set((tmp_path / "node0").glob("values-*.dat"))
        await source.node(0).store.compact()
        assert files.isdisjoint((tmp_path / "node0").glob("values-*.dat"))
        assert (await client.snapshot(tmp_path / "backup", max_pause=5))["nodes"] == ["n1", "n2"]


async def test_a_snapshot_notices_damage_and_has_it_repaired(tmp_path, nodes_on_disk, command):
    backup = tmp_path / "backup"
    data = {f"k{number}": os.urandom(9000) for number in range(5)}
    async with nodes_on_disk(3) as source:
        client = await source.client(timeout=30)
        await client.put_many(data, consistency="ALL")
        flip_a_byte(tmp_path / "node0", "values-*.dat")
        taken = await client.snapshot(backup, max_pause=5)
        assert taken["nodes"] == ["n1", "n2"]
        assert "its data is damaged" in taken["absent"]["n0"]
        await until(lambda: source.node(0).antientropy.scrubber.restored)
        await client.put("later", os.urandom(9000), consistency="ALL")
        for node in ("node1", "node2"):
            flip_a_byte(tmp_path / node, "values-*2.dat")
        run = await command("snapshot", "--to", backup, "--keep", 1, "--max-pause", 5, on=source)
    refused(run, errors.StorageCorrupt, "its data is damaged")
    assert BackupDirectory(backup).names() == [taken["name"]]
    assert (await command("verify-backup", backup)).code == 0


async def test_a_damaged_manifest_affects_only_its_own_snapshot(tmp_path, nodes_on_disk, command):
    backup = tmp_path / "backup"
    async with nodes_on_disk(1) as cluster:
        client = await cluster.client()
        damaged = (await client.snapshot(backup, max_pause=5))["name"]
        manifest = backup / "snapshots" / f"{damaged}.json"
        before = contents(backup / "files")
        manifest.write_bytes(manifest.read_bytes()[:-5])
        (backup / "snapshots" / f"._{damaged}.json").write_bytes(b"left by a copy on macOS")
        (backup / "files" / "@eaDir").mkdir()
        cluster.pass_time(2000)
        await client.put("later", b"1")
        older = (await client.snapshot(backup, max_pause=5))["name"]
        run = await command("snapshot", "--to", backup, "--keep", 1, "--max-pause", 5, "--json", on=cluster)
    assert (run.code, run.json["deleted"], list(run.json["damaged"])) == (0, [older], [damaged])
    assert damaged in run.err
    assert before.items() <= contents(backup).items()
    listed = await command("snapshot", "--list", "--to", backup)
    refused(listed, errors.StorageCorrupt, damaged)
    assert run.json["name"] in listed.text
    assert (await command("restore", backup, "--into", tmp_path / "state", "--json")).json["name"] == run.json["name"]
    assert (await command("snapshot", "--delete", damaged, "--to", backup)).code == 0
    assert (await command("verify-backup", backup)).code == 0


async def test_copying_an_old_snapshot_rotates_no_newer_one_out(tmp_path, nodes_on_disk, command):
    async with nodes_on_disk(1) as cluster:
        client = await cluster.client()
        old = (await client.snapshot(max_pause=5))["name"]
        cluster.pass_time(10)
        new = (await client.snapshot(tmp_path / "b", max_pause=5))["name"]
        assert (await command("snapshot", "--copy", old, "--to", tmp_path / "b", "--keep", 1, on=cluster)).code == 0
    assert BackupDirectory(tmp_path / "b").names() == sorted([old, new])


@pytest.mark.parametrize("exists", [False, True])
async def test_a_killed_restore_into_a_directory_can_be_repeated(tmp_path, backup, command, exists):
    state = tmp_path / "state"
    if exists:
        state.mkdir()
    with mock.patch("shutil.rmtree"), mock.patch.object(RocksStore, "open", side_effect=errors.StorageError("killed")):
        refused(await command("restore", backup, "--into", state), errors.StorageError, "killed")
    assert list(tmp_path.rglob("*.restoring*"))
    assert (await command("restore", backup, "--into", state)).code == 0
    assert not list(tmp_path.rglob("*.restoring*"))


async def test_a_restored_directory_starts_beside_retired_data(tmp_path, backup, command):
    (tmp_path / "state.removed-1").mkdir()
    assert (await command("restore", backup, "--into", tmp_path / "state")).code == 0
    store = RocksStore(tmp_path / "state", token_bytes("xxh3"))
    async with Cluster(1, store=lambda _: store, formed=False) as cluster:
        await until(lambda: cluster.node(0).topology is not None)
        assert await (await cluster.client()).get_many(DATA) == DATA


async def test_snapshots_on_the_nodes_are_listed_rotated_copied_and_deleted(tmp_path, nodes_on_disk, command):
    async with nodes_on_disk(2, wal_sync=WalSync.GROUP) as cluster:
        client = await cluster.client()
        await client.put_many(DATA)
        names = [(await client.snapshot(max_pause=5))["name"] for _ in range(2)]
        run = await command("snapshot", "--keep", 2, "--max-pause", 5, on=cluster)
        assert f"deleted {names[0]}" in run.text
        assert str(tmp_path / "node1/snapshots") in run.text
        listed = (await command("snapshot", "--list", "--json", on=cluster)).json["snapshots"]
        assert [(each["name"] == names[1], each["complete"]) for each in listed] == [(True, True), (False, True)]
        assert (await command("snapshot", "--copy", names[1], "--to", tmp_path / "b", on=cluster)).code == 0
        assert names[1] in (await command("snapshot", "--list", "--to", tmp_path / "b")).text
        shutil.copytree(tmp_path / "node0/snapshots" / names[1], tmp_path / "copy")
        assert (await command("restore-folder", tmp_path / "copy")).code == 0
        assert (await command("snapshot", "--delete", names[1], on=cluster)).code == 0
        refused(await command("snapshot", "--delete", names[1], on=cluster), errors.InvalidRequest, "has a snapshot")
        await cluster.down(1)
        run = await command("snapshot", "--list", on=cluster)
        assert run.code == errors.BatchError.exit_code
        assert "on n1 are not listed" in run.err
        for _ in range(2):  # The second time, only the node that is down has it.
            run = await command("snapshot", "--delete", listed[1]["name"], on=cluster)
            assert run.code == errors.BatchError.exit_code
            assert "n1 may still have the snapshot" in run.err
        with pytest.raises(errors.Unavailable, match="majority of every replica set: n1"):
            await client.snapshot()
    assert (await command("verify-backup", tmp_path / "b", "--json")).json == {"snapshots": names[1:], "records": 300}
    assert (await command("snapshot", "--delete", names[1], "--to", tmp_path / "b")).code == 0
    refused(await command("verify-backup", tmp_path / "b"), errors.InvalidRequest, "no complete snapshot")


async def test_encrypted_data_needs_its_keys_and_stays_encrypted(tmp_path, nodes_on_disk, command):
    *keys, wrong = [tmp_path / f"{number}.key" for number in range(3)]
    for path in (*keys, wrong):
        write_keys(path, [new_key()])
    data = DATA | {"secret": b"the plaintext" * 1000}
    backup = tmp_path / "backup"
    async with nodes_on_disk(2, keys) as source:
        client = await source.client()
        await client.put_many(data)
        await client.snapshot(backup, max_pause=5)
    assert (await command("verify-backup", backup, "--json")).json["records"] is None
    for given in ((), ("--key-file", wrong), ("--key-file", keys[0])):
        run = await command("restore", backup, "--into", tmp_path / "never", *given)
        refused(run, errors.KeyFileUnusable, "is encrypted with key")
    assert not list(tmp_path.glob("never*"))
    both = "--key-file", keys[0], "--key-file", keys[1]
    async with Cluster(1, loopback=True) as plain:
        refused(await command("restore", backup, *both, on=plain), errors.KeyFileUnusable, "as plaintext")
    for first in (keys[1], wrong):
        state = tmp_path / f"state{first.stem}"
        assert (await command("restore", backup, "--into", state, "--key-file", first, *both)).code == 0
        assert not any(b"the plaintext" in each for each in (contents(state) | contents(backup)).values())
        store = RocksStore(state, token_bytes("xxh3"), cipher=RecordCipher(first))
        async with Cluster(1, store=lambda _, store=store: store) as restored:
            assert await (await restored.client()).get_many(data) == data


async def test_only_admins_take_snapshots_and_roles_are_restored(tmp_path, nodes_on_disk, command, monkeypatch):
    (tmp_path / "certs").mkdir()
    certificates = Certificates(tmp_path / "certs")
    monkeypatch.setenv("AGI_DHT_IDENTITY", str(certificates.make("root", "admin")))
    certificates.make("writer", "writer")
    certificates.make("agent", "agents")
    async with nodes_on_disk(1, certificates=certificates) as source:
        admin = await source.client(host="root")
        writer = await source.client(host="writer")
        await admin._core.live().query("n0", "access", pack(RoleCommand("set", "agents", Role(read=("key:",)))))
        await admin.put_many(DATA)
        with pytest.raises(errors.AccessDenied):
            await writer.snapshot()
        for what in ("snapshot_read", "restore", "restore_records", "snapshot@n0", "restore@n0", "surviving_keys"):
            with pytest.raises(errors.AccessDenied):
                await writer._core.live().query("n0", what)
        agent = await source.client(host="agent")
        for client, what in (
            (writer, "give_up@n0"),
            (writer, "compact@n0"),
            (writer, "prefixes@n0"),
            (agent, "queues@n0"),
        ):
            with pytest.raises(errors.AccessDenied):
                await client._core.live().query("n0", what)
        await source.node(0).roles._run(REMOVE)  # As if its replicas had been lost.
        await admin.snapshot(tmp_path / "backup", max_pause=5)
    assert (await command("restore", tmp_path / "backup", "--into", tmp_path / "state")).code == 0
    assert list(unpack_table(read_meta(tmp_path / "state", ["roles"])[0]).roles) == ["agents"]
    async with Cluster(2, certificates=certificates) as target:
        assert (await command("restore", tmp_path / "backup", on=target)).code == 0
        assert await (await target.client(host="agent")).get("key:1") == DATA["key:1"]


def test_snapshot_commands_are_audited_without_their_data():
    _, describe = ROW_OF[Query].audit
    order = msgspec.msgpack.encode({"step": "export", "name": "N", "roles": b"x" * 1000})
    assert describe(Query(1, "snapshot", 0, order))[:3] == (ACCESS, "snapshot", (b"export N",))
    assert describe(Query(1, "restore", 0, order))[0] == ACCESS
    assert describe(Query(1, "restore_records", 0, b"values"))[:3] == (ACCESS, "restore_records", ())
    assert describe(Query(1, "snapshot@n1", 0, order))[:3] == (ACCESS, "snapshot@n1", (b"export N",))
    assert describe(Query(1, "restore_records@n1", 0, b"values"))[:3] == (ACCESS, "restore_records@n1", ())
    read = msgspec.msgpack.encode({"name": "N", "file": "F", "offset": 0})
    assert describe(Query(1, "snapshot_read@n1", 0, read))[:3] == (ACCESS, "snapshot_read@n1", (b"N F",))
    assert describe(Query(1, "snapshot_read", 0, b""))[0] > ACCESS


async def test_interrupted_restore_serves_nothing_until_it_is_rerun(backup, command, monkeypatch):
    monkeypatch.setattr(restore, "BATCH_RECORDS", 50)
    older = BackupDirectory(backup).survey()[0][0].info.name
    async with Cluster(3, loopback=True) as target:
        failures = [None, None, errors.StorageFull("the disk is full")]
        with mock.patch.object(target.node(1)._restore, "store_records", mock.AsyncMock(side_effect=failures)):
            refused(await command("restore", backup, on=target), errors.Unavailable, "the restore is unfinished")
        await target.down(2)
        refused(await command("restore", backup, on=target), errors.Unavailable, "n2")
        await target.up(2)
        client = await target.client(timeout=30)
        assert all("restore of snapshot" in node.waiting_for for node in target.living())
        # Give up at the first refusal. A retry just before the deadline would end in OutcomeUnknown.
        with mock.patch("agi.core.dht.runtime.retry_policy.RetryPolicy.decide", lambda _, error, *a, **k: error):
            for call in (client.get("key:1"), client.put("key:1", b"new")):
                with pytest.raises(errors.NotReady):
                    await call
        refused(await command("restore", backup, "--snapshot", older, on=target), errors.FolderUnusable, "unfinished")
        assert (await command("restore", backup, on=target)).code == 0
        assert await (await target.client()).get_many(DATA, consistency="ALL") == DATA
        assert [(await store.count()).records for store in target.stores] == [301] * 3


async def test_an_earlier_restore_does_not_count_for_an_interrupted_one(backup, command):
    name = BackupDirectory(backup).survey()[0][-1].info.name
    async with Cluster(3, loopback=True) as target:
        for i in range(3):  # The cluster was emptied after a restore, and only n0 has begun the second.
            await target.node(i)._restore._store(name, i > 0)
        assert (await command("restore", backup, on=target)).code == 0
        assert await (await target.client()).get_many(DATA) == DATA


async def test_the_command_for_a_replacement_has_the_shared_settings(command):
    async with Cluster(3, factor=2, loopback=True, settings={"dht.cluster.name": "prod"}) as cluster:
        with mock.patch.object(SyncDHTClient, "plan", return_value={}):  # It would wait for the node to be dead.
            words = (await command("replace", "n2", "--json", on=cluster)).json["command"]
    assert words[9::2] == ["cluster.name=prod", "replication.factor=2", "ring.virtual_nodes=8"]


async def test_damage_is_reported_and_nothing_is_restored(tmp_path, backup, command):
    directory = BackupDirectory(backup)
    older, latest = directory.survey()[0]
    [only_latest, *_] = {*latest.files["n0"].values()} - {*older.files["n0"].values()}
    [only_older, *_] = {*older.files["n0"].values()} - {*latest.files["n0"].values()}
    file = directory.path_of(only_latest)
    manifest = backup / "snapshots" / f"{latest.info.name}.json"
    for path, damaged, text in (
        (file, None, "is missing"),
        (file, file.read_bytes()[:-1], "fails its checksum"),
        (file, directory.path_of(only_older).read_bytes(), "fails its checksum"),
        (manifest, manifest.read_bytes()[:100], "is damaged"),
        (manifest, manifest.read_bytes().replace(b"CURRENT", b"CURRANT"), "fails its checksum"),
        (manifest, manifest.with_stem(older.info.name).read_bytes(), "belongs to snapshot"),
    ):
        intact = path.read_bytes()
        path.unlink() if damaged is None else path.write_bytes(damaged)
        refused(await command("verify-backup", backup), errors.StorageCorrupt, text)
        refused(await command("restore", backup, "--into", tmp_path / "state"), errors.StorageCorrupt, text)
        assert (await command("verify-backup", backup, "--snapshot", older.info.name)).code == 0
        path.write_bytes(intact)
    with mock.patch("shutil.copyfile", side_effect=OSError(errno.ENOSPC, "No space left on device")):
        refused(await command("restore", backup, "--into", tmp_path / "state"), errors.StorageFull, "No space")
    assert not list(tmp_path.glob("state*"))
    refused(await command("restore", backup, "--into", tmp_path / "node0"), errors.FolderUnusable, "has files")
    refused(await command("restore", tmp_path, "--into", tmp_path / "state"), errors.FolderUnusable, "not a backup")
    refused(await command("verify-backup", backup, "--snapshot", "x"), errors.InvalidRequest, "no snapshot 'x'")
    assert (await command("restore", backup, "--into", tmp_path / "state", "--connect", "./other")).code == 2


async def test_a_failed_transfer_harms_no_older_backup(tmp_path, backup, nodes_on_disk, command):
    before = contents(backup)
    names = BackupDirectory(backup).names()
    async with nodes_on_disk(1) as cluster:
        client = await cluster.client()
        await client.put_many(DATA)
        with mock.patch("agi.core.dht.backup.directory.system", wraps=system, O_PLAIN=system.O_PLAIN) as of_backups:
            of_backups.sync_path.side_effect = OSError(errno.ENOSPC, "No space")
            refused(await command("snapshot", "--to", backup, "--keep", 1, on=cluster), errors.StorageFull, "No space")
        assert contents(backup) == before
        with pytest.raises(ZeroDivisionError):
            await client.snapshot(backup, keep=1, on_progress=lambda done, total: 1 / (done < total))
        assert BackupDirectory(backup).names() == names
        assert before.items() <= contents(backup).items()
        with pytest.raises(errors.FolderUnusable, match="cannot write the backup"):
            await client.snapshot(tmp_path / "gone", on_progress=lambda *_: shutil.rmtree(tmp_path / "gone", True))
        (tmp_path / "file").touch()
        for target, text in ((tmp_path, "has other files"), (tmp_path / "file/backup", "Not a directory")):
            refused(await command("snapshot", "--to", target, on=cluster), errors.FolderUnusable, text)
        with contextlib.closing(BackupDirectory(backup).open()):
            refused(await command("snapshot", "--to", backup, on=cluster), errors.FolderUnusable, "another process")
        assert not cluster.node(0).snapshots.confirmed_ms
        assert (await command("snapshot", "--to", tmp_path / "new/parent/backup", on=cluster)).code == 0
        assert len(BackupDirectory(tmp_path / "new/parent/backup").names()) == 1
        # A new cluster neither rotates the snapshots of the old one out, nor is restored in their place.
        assert (await client.snapshot(backup, keep=1))["deleted"] == []
        refused(await command("restore", backup, "--into", tmp_path / "state"), errors.InvalidRequest, "several")
        assert not list(tmp_path.glob("node*/snapshots/*"))
    assert len((await command("verify-backup", backup, "--json")).json["snapshots"]) == 3


async def test_bad_arguments_and_unsuitable_nodes(nodes_on_disk, command):
    async with Cluster(1) as in_memory:
        client = await in_memory.client()
        with pytest.raises(errors.InvalidRequest, match="need the rocksdb store; got memory"):
            await client.snapshot()
        for arguments in ({"keep": 0}, {"keep": True}, {"max_pause": 6}, {"max_pause": "1"}, {"to": ""}, {"to": 1}):
            with pytest.raises(errors.InvalidRequest, match=f"{next(iter(arguments))} must be"):
                await client.snapshot(**arguments)
    for arguments in (("--to", ""), ("--list", "--keep", 1), ("--list", "--delete", "x"), ("--copy", "x")):
        assert (await command("snapshot", *arguments)).code == 2
    async with nodes_on_disk(3) as cluster:
        client = await cluster.client()
        name = (await client.snapshot(max_pause=5))["name"]
        for request in ({"name": name, "file": "../../CURRENT"}, {"name": "..", "file": "CURRENT"}):
            with pytest.raises(errors.InvalidRequest, match="malformed"):
                await client._core.live().query("n2", "snapshot_read", msgspec.msgpack.encode(request))


async def restored(command, backup, state, keys):
    """Returns the values of these keys in the backup's latest snapshot."""
    run = await command("restore", backup, "--into", state)
    assert run.code == 0, run.err
    async with Cluster(1, store=lambda _: RocksStore(state, token_bytes("xxh3"))) as alone:
        return await (await alone.client(timeout=30)).get_many(keys)


async def test_status_asks_through_the_one_node_that_it_reaches(nodes_on_disk, command):
    query = node_queries._query
    async with nodes_on_disk(3) as cluster, nodes_on_disk(1) as other:
        other.node(0).node_id = "stranger"

        async def only_n0(address, *arguments):
            return (
                errors.ConnectFailed("no route")
                if address in cluster.addresses[1:]
                else await query(address, *arguments)
            )

        with mock.patch.object(node_queries, "_query", only_n0):
            run = await command("status", "--json", on=cluster)
        assert (run.code, run.json["failures_tolerated"]) == (0, 1)
        run = await command("status", "--connect", f"{cluster.addresses[0]},{other.addresses[0]}")
        assert run.code != 0
        assert "belongs to a different cluster" in run.text + run.err


async def test_one_forwarded_port_is_enough(tmp_path, nodes_on_disk, command):
    find = Connections._find

    async def only_n0(self, connection):
        if connection.node.node_id != "n0":
            raise errors.ConnectFailed("no route")
        return await find(self, connection)

    keys = [tmp_path / "key"] * 3
    backup = tmp_path / "backup"
    write_keys(keys[0], [new_key()])
    async with nodes_on_disk(3, keys) as source, nodes_on_disk(2, keys) as target:
        await (await source.client()).put_many(DATA)
        restoring = "restore", backup, "--key-file", keys[0]
        with mock.patch.object(Connections, "_find", only_n0):
            run = await command("snapshot", "--to", backup, "--max-pause", 5, "--json", on=source)
            assert run.json["absent"] == {}
            assert (await command("top", "--once", "--json", on=source)).json["unanswered"] == []
            assert (await command("repair", "--node", "n1", on=source)).code == 0
            console = ClientBackend(await source.client())
            for what in ("prefixes", "waiters", "indexes", "queues", "compact_state"):
                assert isinstance(await console.ask("n1", what), dict | list)
            assert len((await console.ask("n1", "locate", b"key:1"))["replicas"]) == 3
            with mock.patch.object(target.stores[1], "sealing", dict):
                refused(await command(*restoring, on=target), errors.KeyFileUnusable, "n1 would store it as plaintext")
            assert (await command(*restoring, on=target)).code == 0
        client = await target.client()
        assert await client.get_many(DATA, consistency="ALL") == DATA
        with pytest.raises(errors.InvalidRequest, match="cannot be forwarded"):
            await client._core.live().query("n0", "change@n1")
    assert not list(tmp_path.glob("node*/snapshots/*"))
    refused(await command(*restoring, "--connect", tmp_path / "state"), errors.KeyFileUnusable, "use --into")
    assert not (tmp_path / "state").exists()


async def test_a_snapshot_waits_for_the_client_to_reconnect(nodes_on_disk):
    async with nodes_on_disk(1) as cluster:
        client = await cluster.client()
        session = client._core.live()
        session.connections.hang_up(session.cluster.nodes["n0"])
        assert (await client.snapshot(max_pause=5))["nodes"] == ["n0"]


async def test_a_refused_snapshot_leaves_no_directory(tmp_path, command):
    (tmp_path / "empty").mkdir()
    async with Cluster(1, loopback=True) as in_memory:
        for name in ("new", "empty"):
            refused(await command("snapshot", "--to", tmp_path / name, on=in_memory), errors.InvalidRequest, "rocksdb")
        with mock.patch(
            "agi.core.dht.client.api.scan.ScanCursor.next_entries", side_effect=errors.AccessDenied("denied")
        ):
            refused(await command("dump", "--to", tmp_path / "keys", on=in_memory), errors.AccessDenied, "denied")
    assert list(tmp_path.rglob("*")) == [tmp_path / "empty"]


async def test_backup_and_restore_work_on_a_network_file_system(tmp_path, nodes_on_disk, command):
    for name in ("backup/.snapshot", "backup/#recycle", "state/.zfs"):
        (tmp_path / name).mkdir(parents=True)

    def sync_path(path):
        if path == tmp_path:
            raise PermissionError(errno.EACCES, "its mode is 0711")

    async with nodes_on_disk(1) as cluster:
        client = await cluster.client()
        await client.put_many(DATA)
        with mock.patch.object(system, "sync_path", sync_path):
            await client.snapshot(tmp_path / "backup", max_pause=5)
        refused(await command("snapshot", "--to", tmp_path, on=cluster), errors.FolderUnusable, "such as 'backup'")
    assert await restored(command, tmp_path / "backup", tmp_path / "state", DATA) == DATA


async def test_a_full_or_read_only_store_is_backed_up_without_writing_to_it(tmp_path, nodes_on_disk, command):
    folder = tmp_path / "node0"
    async with nodes_on_disk(1) as cluster:
        client = await cluster.client()
        await client.put_many(DATA)
        with mock.patch.object(EngineSupervisor, "_has_room", return_value=False):
            cluster.stores[0]._supervisor.refuse(errors.StorageFull("No space left on device"))
            (folder / "snapshots").touch()  # No directory can be created.
            before = set(folder.iterdir())
            await client.snapshot(tmp_path / "full", max_pause=5)
            assert set(folder.iterdir()) == before
            assert cluster.node(0).snapshots.confirmed_ms
            dumped = (await command("dump", "--to", tmp_path / "keys.jsonl", "--json", on=cluster)).json
            assert (dumped["dumped"], dumped["consistent"]) == (len(DATA), True)
        (folder / "snapshots").unlink()
        with mock.patch.object(Path, "mkdir", autospec=True, side_effect=Path.mkdir) as mkdir:
            async with DHTClient.open(folder, read_only=True) as reader:
                await reader.snapshot(tmp_path / "read", max_pause=5)
        assert not any(folder in call.args[0].parents for call in mkdir.call_args_list)
    for name in ("full", "read"):
        assert await restored(command, tmp_path / name, tmp_path / f"{name}-state", DATA) == DATA


async def test_backup_skips_a_node_whose_table_was_corrupted_since_the_last_backup(tmp_path, nodes_on_disk):
    async with nodes_on_disk(3) as source:
        client = await source.client(timeout=30)
        await client.put_many(DATA, consistency="ALL")
        await client.snapshot(tmp_path / "a", max_pause=5)
        before = {path: path.stat() for path in (tmp_path / "node0").glob("*.sst")}
        flip_a_byte(tmp_path / "node0", "*.sst")
        for path, status in before.items():
            os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))
        taken = await client.snapshot(tmp_path / "b", max_pause=5)
        assert taken["nodes"] == ["n1", "n2"]
        assert "has changed on the node's disk" in taken["absent"]["n0"]
        await until(lambda: source.node(0).antientropy.scrubber.restored)


@pytest.mark.parametrize("wrong_ms", [30 * 86_400_000, -30 * 86_400_000])
async def test_snapshots_stay_in_order_although_a_clock_was_wrong(tmp_path, nodes_on_disk, command, wrong_ms):
    backup = tmp_path / "backup"
    names = []
    kept = []
    async with nodes_on_disk(1) as cluster:
        for day, ahead_ms in enumerate((0, wrong_ms, 0, 0)):
            client = await cluster.client()
            await client.put("day", b"%d" % day)
            with mock.patch.object(cluster.clocks[0], "wall_ms", return_value=int(time.time() * 1000) + ahead_ms):
                names.append((await client.snapshot(backup, keep=3, max_pause=5))["name"])
                kept.append((await client.snapshot(keep=2, max_pause=5))["name"])
            assert [each.info.name for each in BackupDirectory(backup).survey()[0]] == names[-3:]
            assert [each.name for each in (await list_snapshots(client._core))[0]] == kept[-2:]
    assert await restored(command, backup, tmp_path / "state", ["day"]) == {"day": b"3"}


def test_the_latest_is_not_guessed_among_snapshots_of_0_8_0_with_a_future_date(backup):
    with contextlib.closing(BackupDirectory(backup).open(write=True)) as directory:
        for manifest, ahead_ms in zip(directory.survey()[0], (86_400_000, 0), strict=True):
            info = msgspec.structs.replace(manifest.info, order_ms=0, taken_ms=manifest.info.taken_ms + ahead_ms)
            directory.add_manifest(msgspec.structs.replace(manifest, info=info))
        with pytest.raises(errors.InvalidRequest, match="dated in the future"):
            directory.choose(None)


@pytest.mark.parametrize("count", [1, 4])
async def test_restore_needs_few_open_files_and_revives_no_keys_of_old_processes(
    tmp_path, nodes_on_disk, command, count
):
    old = dict.fromkeys((f"{endpoints.PREFIX}n0", "resp:scan:1"), b"old")
    async with nodes_on_disk(count) as source:
        client = await source.client()
        await client.put_many(DATA | old, consistency="ALL")
        await client.snapshot(tmp_path / "backup", max_pause=5)
    engine = OpenDatabases.engine
    peaks = []
    expected = DATA | dict.fromkeys(old)

    def counted(self, folder):
        found = engine(self, folder)
        peaks.append(len(self._open))
        return found

    with (
        mock.patch.object(system, "file_limit", return_value=8),
        mock.patch.object(OpenDatabases, "engine", counted),
        mock.patch("agi.core.dht.backup.reader.CHUNK_ITEMS", 100),
    ):
        assert await restored(command, tmp_path / "backup", tmp_path / "state", expected) == expected
    assert max(peaks) == 1
    async with Cluster(1, loopback=True) as target:
        assert (await command("restore", tmp_path / "backup", on=target)).code == 0
        assert await (await target.client()).get_many(expected) == expected


@pytest.mark.parametrize("damaged", [("default",), ("keys",), ("default", "keys"), ("value file",)])
async def test_a_damaged_single_node_exports_its_intact_keys(tmp_path, nodes_on_disk, command, damaged):
    rng = random.Random(1)
    state = tmp_path / "node0"
    data = {rng.randbytes(20).hex(): rng.randbytes(9000 if number % 100 == 0 else 100) for number in range(700)}
    async with nodes_on_disk(1) as cluster:
        client = await cluster.client(timeout=30)
        await client.put_many(data)
        await client.queue("jobs").add_many([b"%d" % number for number in range(200)])
        store = cluster.stores[0]
        store._supervisor.engine.flush()
        for family in damaged:
            flip_a_byte(
                state, "values-*.dat" if family == "value file" else min(store._supervisor.engine.tables(family))
            )
        store._cache.clear()
        with mock.patch.object(store._tables, "on_damage"):  # The key index would heal meanwhile.
            run = await command("dump", "--to", tmp_path / "keys.jsonl", "--json", on=cluster)
    lines = [msgspec.json.decode(line) for line in (tmp_path / "keys.jsonl").read_bytes().splitlines()]
    dumped = {line["key"]: base64.b64decode(line["value_base64"]) for line in lines if line["key"] in data}
    listed = {each["key"] for each in run.json.get("damaged_keys", ())}
    unnamed = {key for key in data for start, end in run.json.get("damaged_ranges", ()) if start <= key < end}
    assert dumped.items() <= data.items()
    assert len(dumped) > 650
    assert listed.isdisjoint(dumped)
    assert data.keys() - dumped.keys() <= listed | unnamed
    assert all(repr(key) in run.err for key in listed)
    assert (run.code, bool(listed)) == ((0, False) if damaged == ("keys",) else (errors.BatchError.exit_code, True))
    assert bool(unnamed) == (len(damaged) == 2)
    assert len(lines) > len(dumped), "the queue is exported too"


async def test_the_printed_command_deletes_a_snapshot_with_plaintext(tmp_path, command):
    def store(cipher):
        return RocksStore(tmp_path / "node", token_bytes("xxh3"), wal_sync=WalSync.NONE, cipher=cipher)

    write_keys(tmp_path / "key", [new_key()])
    async with Cluster(1, loopback=True, store=lambda _: store(None)) as cluster:
        await (await cluster.client()).put("k", b"secret")
        assert (await command("snapshot", on=cluster)).code == 0
        await cluster.down(0)
        cluster.stores[0] = store(RecordCipher(tmp_path / "key"))
        await cluster.up(0)
        [advice] = re.findall("still has plaintext: agi-dht (.*)", (await command("status", on=cluster)).text)
        assert (await command(*shlex.split(advice))).code == 0
        assert "still has plaintext" not in (await command("status", on=cluster)).text


async def test_status_names_a_snapshot_with_plaintext(nodes_on_disk, command):
    sealed = {"key": "3f9a12cd", "whole": False, "plaintext_snapshots": ["NAME"], "plaintext_directories": ["OLD"]}
    async with nodes_on_disk(1) as cluster:
        with mock.patch.object(cluster.stores[0], "sealing", return_value=sealed):
            text = (await command("status", on=cluster)).text
            assert "snapshot NAME still has plaintext" in text
            assert "still has plaintext: delete OLD" in text


@pytest.mark.posix
async def test_a_node_whose_directory_was_replaced_takes_no_snapshot(tmp_path, nodes_on_disk):
    async with nodes_on_disk(1) as cluster:
        store = cluster.stores[0]
        folder = tmp_path / "node0"
        await (await cluster.client()).put_many(DATA)

        @contextlib.asynccontextmanager
        async def replacing():
            yield
            shutil.copytree(folder.rename(tmp_path / "moved"), folder)

        with pytest.raises(errors.StorageError, match="was emptied, moved or replaced"):
            await store.checkpoints.create("during", replacing())
        before = set(folder.rglob("*"))
        with pytest.raises(errors.StorageError, match="was emptied, moved or replaced"):
            await store.checkpoints.create("after", contextlib.nullcontext())
        assert set(folder.rglob("*")) == before


async def test_a_damaged_label_or_a_late_rotation_harms_no_other_snapshot(tmp_path, nodes_on_disk, command):
    async with nodes_on_disk(1) as cluster:
        client = await cluster.client()
        damaged, older, newer = [(await client.snapshot(max_pause=5))["name"] for _ in range(3)]
        (tmp_path / "node0/snapshots" / damaged / "SNAPSHOT").write_bytes(b"")
        run = await command("snapshot", "--list", on=cluster)
        assert run.code == errors.BatchError.exit_code
        assert damaged in run.err
        assert newer in run.text
        info = await snapshots.find_snapshot(client._core, older)
        assert await snapshots._prune_nodes(client._core, info, 1) == []
        assert (await client.snapshot(keep=1, max_pause=5))["deleted"] == [older, newer]


async def test_a_bad_block_in_the_index_of_value_files_does_not_prevent_reading(tmp_path, nodes_on_disk):
    async with nodes_on_disk(1) as cluster:
        await (await cluster.client()).put_many(DATA)
        await cluster.stores[0]._supervisor.syncer.sync()
        cluster.stores[0]._supervisor.engine.flush()
        table = tmp_path / "node0" / min(cluster.stores[0]._supervisor.engine.tables("values"))
    table.write_bytes(bytes(16) + table.read_bytes()[16:])
    async with DHTClient.open(tmp_path / "node0", read_only=True) as client:
        assert await client.get_many(DATA) == DATA


@pytest.mark.parametrize("number", [errno.EACCES, errno.EIO, errno.ENOENT])
def test_a_failed_listing_of_the_manifests_deletes_no_file(backup, monkeypatch, number):
    def failing(real):
        def listing(path):
            if Path(path) == backup / "snapshots":
                raise OSError(number, os.strerror(number))
            return real(path)

        return listing

    before = contents(backup)
    with contextlib.closing(BackupDirectory(backup).open(write=True)) as directory, monkeypatch.context() as patch:
        latest = directory.choose(None)
        patch.setattr(os, "scandir", failing(os.scandir))
        patch.setattr(os, "listdir", failing(os.listdir))
        with pytest.raises(errors.FolderUnusable, match="cleaning up failed: cannot read the backup"):
            directory.prune(latest, None)
    assert contents(backup) == before


async def test_dump_and_load_keep_ttls_although_versions_are_ahead(tmp_path, nodes_on_disk, command):
    dump = tmp_path / "dump.jsonl"
    rows = tmp_path / "rows.json"
    async with nodes_on_disk(1) as cluster:
        await (await cluster.client()).put("before", b"1", 600)
        cluster.see_ahead(0, 7_200_000)
        row = {"key": "loaded", "value": "1", "expires_at": cluster.clocks[0].wall_ms() + 600_000}
        rows.write_bytes(msgspec.json.encode([row]))
        assert (await command("load", rows, on=cluster)).code == 0
        assert (await command("dump", "--to", dump, on=cluster)).code == 0
        now_ms = cluster.clocks[0].wall_ms()
        node = cluster.node(0)
        # A wrong stored expiry blames the write, whose writer is the node or a client. Otherwise `dump` is wrong.
        evidence = [f"node: clock {node.clock.wall_ms() - now_ms:+} ms, uncertainty {node.clock.uncertainty_ms()} ms"]
        for key in ("before", "loaded"):
            if record := cluster.held(key)[0]:
                expires_ms = expires_ms_of(record) - now_ms
                version_ms = physical_ms(hlc_of(record)) - now_ms
                writer = "the node" if int.from_bytes(record[8:12], "big") == node_hash("n0") else "a client"
                evidence.append(f"{key}: expiry {expires_ms:+} ms, version {version_ms:+} ms, stamped by {writer}")
    ttls = {row["key"]: row["ttl_seconds"] for row in msgspec.json.Decoder().decode_lines(dump.read_bytes())}
    assert ttls == pytest.approx({"before": 550, "loaded": 550}, abs=60), "; ".join(evidence)


@contextlib.contextmanager
def staying_writable(folder: Path, mode: int) -> Iterator[None]:
    """Checks that the block leaves only files that the directory's owner can write, and its group if `mode` lets it.
    If the tests run as root, they are another user and group."""
    if os.geteuid() == 0:
        for path in (folder, *folder.iterdir()):
            os.chown(path, 12345, 54321)
    for path in folder.iterdir():
        path.chmod(mode & 0o660)
    folder.chmod(mode)
    before = folder.stat()
    umask = os.umask(0o077)
    try:
        yield
    finally:
        os.umask(umask)
    assert (folder / "CURRENT").exists()
    assert folder.stat().st_mode == before.st_mode
    for path in (folder, *folder.rglob("*")):
        found = path.stat()
        assert (found.st_uid, found.st_gid, found.st_mode & 0o666) == (before.st_uid, before.st_gid, mode & 0o660), path


@pytest.mark.posix
@pytest.mark.parametrize("mode", [0o700, 0o770, 0o2770], ids=oct)
async def test_a_restored_store_is_writable_by_the_users_of_its_directory(tmp_path, backup, command, mode):
    state = tmp_path / "state"
    state.mkdir()
    with staying_writable(state, mode):
        assert (await command("restore", backup, "--into", state)).code == 0


@pytest.mark.posix
@pytest.mark.parametrize("mode", [0o700, 0o770], ids=oct)
async def test_a_prepared_copy_is_writable_by_the_users_of_its_directory(tmp_path, nodes_on_disk, command, mode):
    async with nodes_on_disk(1) as cluster:
        taken = await (await cluster.client()).snapshot()
    copy = shutil.copytree(taken["folders"]["n0"], tmp_path / "copy")
    with staying_writable(copy, mode):
        assert (await command("restore-folder", copy)).code == 0


async def test_a_restore_that_fails_while_it_moves_its_files_can_be_repeated(tmp_path, backup, command):
    state = tmp_path / "state"
    state.mkdir()
    with mock.patch("agi.core.dht.backup.restore.share", side_effect=[None, OSError(errno.ENOSPC, "full")]):
        refused(await command("restore", backup, "--into", state), errors.StorageFull, "full")
    assert (await command("restore", backup, "--into", state)).code == 0


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
def test_a_forked_child_does_not_keep_a_backup_locked(tmp_path):
    backup = BackupDirectory(tmp_path / "backup").open(write=True)
    (tmp_path / "backup" / "files" / "kept").touch()
    context = multiprocessing.get_context("fork")
    meeting = context.Barrier(2)
    child = context.Process(target=lambda: (meeting.wait(60), meeting.wait(60)))
    child.start()
    try:
        meeting.wait(60)
        assert (tmp_path / "backup" / "snapshots").exists()
        backup._created = []
        backup.close()
        BackupDirectory(tmp_path / "backup").open(write=True).close()
    finally:
        meeting.wait(60)
        child.join(60)


async def test_snapshots_of_a_directory_that_was_only_read_belong_to_one_cluster(tmp_path, nodes_on_disk, command):
    async with nodes_on_disk(1) as source:
        client = await source.client(timeout=30)
        await client.put("k", b"v")
        await client.snapshot(tmp_path / "first", max_pause=5)
    assert (await command("restore", tmp_path / "first", "--into", tmp_path / "state")).code == 0
    for _ in range(2):
        async with DHTClient.open(tmp_path / "state", read_only=True) as reader:
            await reader.snapshot(tmp_path / "second", keep=1, max_pause=5)
    assert len(BackupDirectory(tmp_path / "second").names()) == 1


@pytest.mark.parametrize("is_encrypted", [False, True])
@pytest.mark.parametrize("newest_is_on", ["all", "n0", "n0 n1"])
async def test_a_restore_needs_one_sound_copy_of_what_a_majority_had(
    tmp_path, nodes_on_disk, command, is_encrypted, newest_is_on
):
    """A damaged copy of an unacknowledged write may be left out. An acknowledged write needs one sound copy."""
    key_file = tmp_path / "key"
    old = os.urandom(9000)
    new = os.urandom(90_000)
    write_keys(key_file, [new_key()])
    with_key = ("--key-file", key_file) if is_encrypted else ()
    holders = {"all": [0, 1, 2], "n0": [0], "n0 n1": [0, 1]}[newest_is_on]
    async with nodes_on_disk(3, key_files=[key_file] * 3 if is_encrypted else ()) as source:
        await until(lambda: all(store.sealing().get("whole", True) for store in source.stores))
        client = await source.client(timeout=30)
        await client.put("k", old, consistency="ALL")
        record = pack_record(b"k", new, hlc_of(source.stores[0].read([b"k"])[0]) + 1, 1)
        for number in holders:
            await source.node(number).replica.merge(FRESH, [b"k"], [record])
        name = (await client.snapshot(max_pause=5))["name"]
        for number in holders[:2]:
            flip_a_byte(tmp_path / f"node{number}" / "snapshots" / name, "values-*.dat")
        with mock.patch("agi.core.dht.backup.reader.check_checkpoint"):
            assert (await command("snapshot", "--copy", name, "--to", tmp_path / "backup", on=source)).code == 0
    refused(await command("verify-backup", tmp_path / "backup"), errors.StorageCorrupt, "checksum")
    async with nodes_on_disk(1, key_files=[key_file] if is_encrypted else ()) as target:
        run = await command("restore", tmp_path / "backup", *with_key, on=target)
        if newest_is_on == "n0 n1":
            refused(run, errors.StorageCorrupt, "'k'")
        else:
            assert run.code == 0, run.err
            assert await (await target.client()).get("k") == (new if newest_is_on == "all" else old)
