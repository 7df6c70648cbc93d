"""Sentences from the "Guarantees" sections of the manual that the tests of single components do not cover."""

from __future__ import annotations

import asyncio
import contextlib
import random
import subprocess
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from cluster import LOST, Cluster
from waiting import until

from agi.core.dht import DHTClient, OutcomeUnknown, SyncDHTClient, TimedOut, Unavailable, VersionConflict
from agi.core.dht.backup.directory import BackupDirectory
from agi.core.dht.client import Transaction
from agi.core.dht.errors import FolderUnusable, StorageFull
from agi.core.dht.node.lifecycle import local_mode
from agi.core.dht.protocol.garbage.collection_pacer import CollectionPacer
from agi.core.dht.protocol.registers.consensus import is_register
from agi.core.dht.protocol.wire.messages import Query, RegisterAccept, ReplicaPut, ReplicaWrite, Update
from agi.core.dht.repair.reclaim.cycles import CollectionCycles
from agi.core.dht.replica.identity import Ledger
from agi.core.dht.ring import token_bytes
from agi.core.dht.storage.base import WalSync
from agi.core.dht.storage.rocksdb.store import RocksStore
from agi.core.dht.testing import SimDisk
from lab.workloads.snapshots import merged_values

Call = Callable[[DHTClient], Awaitable[Any]]
LEVELS = ("ONE", "QUORUM", "ALL", "LINEARIZABLE")


def now() -> float:
    return asyncio.get_running_loop().time()


async def seconds(call: Awaitable[Any]) -> float:
    """Returns the duration of a call in virtual time."""
    began = now()
    await call
    return now() - began


# --- docs/consistency.md#atomic-updates


async def under_consensus(cluster: Cluster, key: str) -> bool:
    await asyncio.sleep(0.1)  # The third replica may follow the reply.
    [verdict] = {record is not None and is_register(record) for record in cluster.held(key)}
    return verdict


FAILING: dict[str, Call] = {
    "put if_absent": lambda client: client.put("k", b"2", if_absent=True),
    "put if_version": lambda client: client.put("k", b"2", if_version=1),
    "delete if_version": lambda client: client.delete("k", if_version=1),
    "compare_and_set": lambda client: client.compare_and_set("k", b"other", b"2"),
}


@pytest.mark.parametrize("call", FAILING)
async def test_a_failed_condition_puts_a_key_under_consensus_with_its_value_and_version(call: str) -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        version = await client.put("k", b"1", consistency="ALL")
        assert not await under_consensus(cluster, "k")
        with pytest.raises(VersionConflict):
            await FAILING[call](client)
        assert await under_consensus(cluster, "k")
        entry = await client.get_entry("k")
        assert entry is not None
        assert (entry.value, entry.version) == (b"1", version)


CONVERTING: dict[str, Call] = {
    "incr": lambda client: client.incr("k"),
    "touch": lambda client: client.touch("k", 60),
    "update": lambda client: client.update("k", lambda value: b"2"),
    "update to the same value": lambda client: client.update("k", lambda value: value),
    "keep_ttl": lambda client: client.put("k", b"2", keep_ttl=True),
    "put": lambda client: client.put("k", b"2", consistency="LINEARIZABLE"),
    "put_many": lambda client: client.put_many({"k": b"2"}, consistency="LINEARIZABLE"),
    "delete": lambda client: client.delete("k", consistency="LINEARIZABLE"),
    "delete_many": lambda client: client.delete_many(["k"], consistency="LINEARIZABLE"),
}


@pytest.mark.parametrize("call", CONVERTING)
async def test_these_calls_put_a_plain_key_under_consensus(call: str) -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        await client.put("k", b"1", consistency="ALL")
        await CONVERTING[call](client)
        assert await under_consensus(cluster, "k")


async def test_linearizable_as_the_default_puts_every_written_key_under_consensus() -> None:
    async with Cluster(3, settings={"dht.replication.write_consistency": "LINEARIZABLE"}) as cluster:
        client = await cluster.client()
        await client.put("put", b"1")
        await client.put_many({"put_many": b"1"})
        await client.put("deleted", b"1", consistency="ALL")
        assert not await under_consensus(cluster, "deleted")
        await client.delete("deleted")
        for key in ("put", "put_many", "deleted"):
            assert await under_consensus(cluster, key), key


@pytest.mark.parametrize("level", LEVELS)
async def test_reads_do_not_change_whether_a_key_is_under_consensus(level: str) -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        await client.put("plain", b"1", consistency="ALL")
        await client.incr("register")
        cluster.plant(0, "unrepaired", b"1", at_ms=cluster.clocks[0].wall_ms())
        keys = ["plain", "register", "unrepaired", "absent"]
        for key in keys:
            for read in (client.get, client.get_entry, client.exists):
                await read(key, consistency=level)
        await client.get_many(keys, consistency=level)
        await client.scan(consistency=level)
        assert [key for key in keys if await under_consensus(cluster, key)] == ["register"]


@pytest.mark.parametrize("level", LEVELS)
async def test_conditional_writes_have_one_winner_at_every_consistency_level(level: str) -> None:
    async with Cluster(3) as cluster:
        clients = [await cluster.client(i) for i in range(3)]

        async def winner(write: Call) -> Any:
            results = await asyncio.gather(*map(write, clients), return_exceptions=True)
            [won] = [result for result in results if not isinstance(result, VersionConflict)]
            assert isinstance(won, int)
            return won

        first = await winner(lambda client: client.put("k", b"1", if_absent=True, consistency=level))
        second = await winner(lambda client: client.put("k", b"2", if_version=first, consistency=level))
        await winner(lambda client: client.delete("k", if_version=second, consistency=level))
        await cluster.down(1)
        await cluster.down(2)
        with pytest.raises(Unavailable):
            await clients[0].put("k", b"3", if_absent=True, consistency=level, timeout=1)


READS: dict[str, Callable[[DHTClient, str], Awaitable[Any]]] = {
    "get": lambda client, level: client.get("k", consistency=level),
    "get_entry": lambda client, level: client.get_entry("k", consistency=level),
    "get_many": lambda client, level: client.get_many(["k"], consistency=level),
    "exists": lambda client, level: client.exists("k", consistency=level),
}


@pytest.mark.parametrize("level", LEVELS[1:])
async def test_no_read_returns_a_state_that_may_still_be_undone(level: str) -> None:
    """Only one replica has accepted a deletion. What a read reports must outlive that replica."""

    def only_one_accepts(node: str, src: str, dst: str, message: object) -> Sequence[float] | None:
        return LOST if isinstance(message, RegisterAccept | Update) and dst != node else None

    for name, read in READS.items():
        async with Cluster(3) as cluster:
            client = await cluster.client()
            version = await client.put("k", b"1", if_absent=True)
            assert await under_consensus(cluster, "k")
            before = cluster.held("k")
            heal = cluster.rule(partial(only_one_accepts, "n0"))
            with pytest.raises(OutcomeUnknown):
                await client.delete("k", if_version=version, timeout=0.5)
            [accepted] = [i for i, record in enumerate(cluster.held("k")) if record != before[i]]
            heal()
            reported = await read(client, level)
            await cluster.down(accepted)
            assert await read(client, "QUORUM") == reported, name


@pytest.mark.parametrize("level", LEVELS[1:])
async def test_plain_writes_of_a_key_under_consensus_are_ordered_and_unconditional(level: str) -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        other = await cluster.client()
        for write, value in (
            (partial(client.put, "k", b"put"), b"put"),
            (partial(client.put_many, {"k": b"put_many"}), b"put_many"),
            (partial(client.delete, "k"), None),
            (partial(client.delete_many, ["k"]), None),
        ):
            version = await other.put("k", b"1", consistency="LINEARIZABLE")
            await write(consistency=level)
            assert await under_consensus(cluster, "k")
            assert await other.get("k") == value
            with pytest.raises(VersionConflict):
                await other.put("k", b"2", if_version=version)


@contextlib.asynccontextmanager
async def collection_behind() -> AsyncIterator[tuple[DHTClient, int]]:
    """Yields a client of a node that delays replies by a second, and the version of its key "k"."""
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        version = await client.put("k", b"1", if_absent=True)
        with (
            mock.patch.object(CollectionCycles, "_is_behind", return_value=True),
            mock.patch.object(CollectionPacer, "delay_s", return_value=1.0),
        ):
            yield client, version


async def test_collection_slows_conditional_puts_and_commits_but_not_writes_with_a_version() -> None:
    async def write(tx: Transaction) -> None:
        tx.put("committed", b"1")

    async with collection_behind() as (client, version):
        assert await seconds(client.put("new", b"1", if_absent=True)) >= 1
        assert await seconds(client.transact(write)) >= 1
        assert await seconds(client.put("k", b"2", if_version=version)) < 0.1
        entry = await client.get_entry("k")
        assert entry is not None
        assert await seconds(client.delete("k", if_version=entry.version)) < 0.1


async def test_exempt_calls_are_not_slowed_by_concurrent_increments() -> None:
    async def lock_and_release(client: DHTClient) -> None:
        async with client.lock("job"):
            pass

    async with collection_behind() as (client, version):
        for exempt in (
            partial(client.put, "k", b"2", if_version=version),
            partial(client.get, "k", consistency="LINEARIZABLE"),
            partial(lock_and_release, client),
        ):
            calls = (client.incr("a"), client.incr("b"), exempt(), client.incr("c"))
            took = await asyncio.gather(*map(seconds, calls))
            assert took[2] < 0.1, (exempt, took)
            assert max(took) >= 1, (exempt, took)


async def test_a_read_only_transaction_leaves_its_keys_plain() -> None:
    async def read(tx: Transaction) -> list[bytes | None]:
        return [await tx.get(key) for key in "ab"]

    async with Cluster(3) as cluster:
        client = await cluster.client()
        await client.put_many({"a": b"1", "b": b"2"}, consistency="ALL")
        assert await client.transact(read) == [b"1", b"2"]
        assert not await under_consensus(cluster, "a")
        assert not await under_consensus(cluster, "b")


# --- docs/backup.md


@contextlib.asynccontextmanager
async def on_disks() -> AsyncIterator[tuple[Cluster, list[SimDisk], DHTClient]]:
    disks = [SimDisk(f"n{i}", random.Random(i), mock.Mock(), "xxh3") for i in range(3)]
    async with Cluster(3, store=lambda i: disks[i].store()) as cluster:
        yield cluster, disks, await cluster.client()


@contextlib.asynccontextmanager
async def paused(cluster: Cluster, **options: Any) -> AsyncIterator[None]:
    """Pauses the nodes for a snapshot whose client then falls silent."""
    cuts = list[str]()

    def silence(src: str, dst: str, message: object) -> Sequence[float] | None:
        if src == "operator" and isinstance(message, Query) and b"cut" in message.key:
            cuts.append(dst)
        return LOST if src == "operator" and cuts else None

    cluster.rule(silence)
    taking = asyncio.create_task((await cluster.client(host="operator")).snapshot(**options))
    await until(lambda: cuts)
    try:
        yield
    finally:
        taking.cancel()


async def test_snapshot_has_a_consistency_one_write_only_if_its_replica_took_part() -> None:
    async with on_disks() as (cluster, disks, client):
        cluster.rule(lambda src, dst, m: LOST if isinstance(m, ReplicaPut | ReplicaWrite) and dst != "n0" else None)
        await client.put("k", b"1", consistency="ONE")
        for nodes, keys in ((["n0", "n1", "n2"], ["k"]), (["n1", "n2"], [])):
            taken = await client.snapshot()
            records = {disk.name: disk.checkpoints[taken["name"]] for disk in disks if disk.name in nodes}
            assert (taken["nodes"], list(merged_values(cluster.topology, records))) == (nodes, keys)
            if keys:
                await cluster.down(0)


async def test_writes_pause_for_one_second_at_most_by_default() -> None:
    async with on_disks() as (cluster, _, client), paused(cluster):
        assert 0.9 < await seconds(client.put("k", b"1")) < 1.1


@pytest.mark.parametrize("level", LEVELS)
async def test_reads_of_other_keys_do_not_wait_for_a_paused_write(level: str) -> None:
    async with on_disks() as (cluster, _, client):
        await client.put("plain", b"1", consistency="ALL")
        await client.incr("register")
        async with paused(cluster):
            writing = asyncio.gather(client.put("written", b"1"), client.incr("counted"))
            await asyncio.sleep(0.05)
            for key in ("plain", "register", "absent"):
                assert await seconds(client.get(key, consistency=level)) < 0.1, key
            assert not writing.done()
            await writing


@pytest.mark.real_time
def test_the_next_backup_reuses_the_files_of_an_interrupted_transfer(tmp_path: Path) -> None:
    async def main() -> None:
        value = random.Random(1).randbytes(200_000)
        backup = tmp_path / "backup"
        store = RocksStore(tmp_path / "node", token_bytes("xxh3"), wal_sync=WalSync.NONE)
        async with Cluster(1, factor=1, store=lambda _: store) as cluster:
            client = await cluster.client()
            await client.put("k", value)
            with (
                mock.patch.object(BackupDirectory, "add_manifest", side_effect=ZeroDivisionError),
                pytest.raises(ZeroDivisionError),
            ):
                await client.snapshot(backup, max_pause=5)
            assert not BackupDirectory(backup).names()
            obsolete = [backup / "files" / (digit * 32) for digit in "01"]
            obsolete[0].write_bytes(b"of no file's size")
            obsolete[1].write_bytes(bytes(max(BackupDirectory(backup).unreferenced_files().values())))
            left = list[bool]()
            taken = await client.snapshot(
                backup, max_pause=5, on_progress=lambda *_: left.extend(map(Path.exists, obsolete))
            )
            assert left, "obsolete files must make room before the transfer"
            assert not any(left), "obsolete files must make room before the transfer"
            assert taken["transferred"] <= taken["bytes"] - len(value)

    asyncio.run(main())  # In real time, because virtual time could skip ahead of the store's threads.


# --- docs/local-mode.md


@pytest.mark.real_time
async def test_a_local_store_syncs_before_it_acknowledges(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The simulation shows that a node honours `group_sync`. A cluster's settings must not turn it off here."""
    monkeypatch.setenv("DHT_STORAGE_WAL_SYNC", "none")
    store = await local_mode._store(local_mode._config(str(tmp_path)), str(tmp_path))
    try:
        assert store.group_sync
    finally:
        await store.close()


@pytest.mark.real_time
@pytest.mark.heavy
@pytest.mark.long
def test_a_watch_of_a_local_store_sees_the_writes_of_another_process(tmp_path: Path) -> None:
    code = (
        "import sys; from agi.core.dht import SyncDHTClient; SyncDHTClient.open(sys.argv[1], timeout=60).put('k', b'1')"
    )
    with SyncDHTClient.open(tmp_path, timeout=60) as client, client.watch("k") as watch:
        assert watch.next(60).complete
        subprocess.run([sys.executable, "-c", code, str(tmp_path)], check=True, timeout=100)
        assert watch.next(60).value == b"1"


@pytest.mark.real_time
@pytest.mark.heavy
@pytest.mark.long
def test_a_first_start_that_ran_out_of_disk_space_is_completed(tmp_path: Path) -> None:
    async def start(folder: str) -> None:
        config = local_mode._config(folder)
        store = await local_mode._store(config, folder)
        with contextlib.ExitStack() as closing, pytest.raises(FolderUnusable, match="the disk is full"):
            await local_mode._serve(config, config.node.id, store, folder, lambda _: True, closing)

    with (
        mock.patch.object(Ledger, "store_topology", side_effect=StorageFull("the disk is full")),
        mock.patch.object(local_mode, "FORM_S", 0.3),
    ):
        asyncio.run(start(str(tmp_path)))
    with SyncDHTClient.open(tmp_path, timeout=60) as client:
        assert client.incr("n") == 1


# --- docs/watch.md


async def test_a_partitioned_watcher_sees_no_change_until_it_reconnects() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client(host="watcher")
        writer = await cluster.client()
        await writer.put_many({"changed": b"1", "deleted": b"1"})
        await writer.put("expired", b"1", ttl_seconds=5)
        async with client.copy("") as copy, client.watch(prefix="") as watch:
            while not (await watch.next(10)).complete:
                pass
            heal = cluster.rule(lambda src, dst, message: LOST if "watcher" in (src, dst) else None)
            await writer.put_many({"changed": b"2", "created": b"2"})
            await writer.delete("deleted")
            with pytest.raises(TimedOut):
                await watch.next(30)
            assert dict(copy) == {"changed": b"1", "deleted": b"1", "expired": b"1"}
            heal()
            received = [await watch.next(10) for _ in range(4)]
            events = {event.key: event.value for event in received}
            assert events == {"changed": b"2", "created": b"2", "deleted": None, "expired": None}
            await until(lambda: dict(copy) == {"changed": b"2", "created": b"2"})
