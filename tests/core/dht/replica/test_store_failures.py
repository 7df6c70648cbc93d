"""Store failures. A node keeps running while its store is unreachable, and acknowledges no unstored write. It exits if
the store fails permanently."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Callable, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
from cluster import Cluster, KeptStore
from contract.storage_harness import copy_store, inserts, many
from replica.replica_support import OK, Bench, record
from waiting import until

from agi.core.dht.errors import DHTError, StorageCorrupt, StorageError
from agi.core.dht.protocol.wire.messages import ReplicaRead
from agi.core.dht.ring import token_bytes
from agi.core.dht.storage.base import WalSync, WritesDeferred
from agi.core.dht.storage.encryption import RecordCipher
from agi.core.dht.storage.host_lease import HostLease
from agi.core.dht.storage.key_file import new_key, write_keys
from agi.core.dht.storage.rocksdb.disk_space import DiskSpace
from agi.core.dht.storage.rocksdb.store import RocksStore
from agi.core.dht.storage.rocksdb.value_files import ValueFiles
from agi.core.dht.storage.rocksdb.wal_syncer import WalSyncer
from agi.core.dht.storage.rocksdb.writer import ATOMIC_BYTES_MAX
from agi.core.dht.types import Consistency


class FarStore(KeptStore):
    """A store whose server can be made unreachable (`away`), and that `refuses` selected metadata writes."""

    def __init__(self) -> None:
        super().__init__(token_bytes("xxh3"))
        self.away = False
        self.refuses: Callable[[str], bool] = lambda name: False
        self.refused: list[str] = []

    def stuck(self) -> str:
        return "connection refused" if self.away else ""

    def read(self, keys: Sequence[bytes]) -> list[bytes | None]:
        if self.away:
            raise StorageError("connection refused")
        return super().read(keys)

    headers = read

    async def get_meta(self, name: str) -> bytes | None:
        if self.away:
            raise StorageError("connection refused")
        return await super().get_meta(name)

    async def put_meta(self, name: str, value: bytes) -> None:
        if self.away or self.refuses(name):
            self.refused.append(name)
            raise StorageError("connection refused")
        await super().put_meta(name, value)


async def test_store_outage_during_a_metadata_write_stops_no_node(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agi.core.dht.membership.hello.STORE_INTERVAL_S", 0.02)
    stores = [FarStore() for _ in range(3)]
    async with Cluster(3, settings={"dht.expiry.sweep_interval_ms": 20}, store=stores.__getitem__) as cluster:
        client = await cluster.client()
        await client.put("k", b"1")
        await cluster.down(2)
        for store in stores[:2]:
            store.refused.clear()
            store.away = True
        await cluster.up(2)  # The others have to remember its start.
        await until(lambda: all("starts" in store.refused for store in stores[:2]))
        await until(lambda: all(cluster.node(i).waiting_for == "connection refused" for i in range(2)))
        for store in stores[:2]:
            store.away = False
        await until(lambda: not any(node.waiting_for for node in cluster.living()))
        await client.put("k", b"2", consistency=Consistency.ALL)
        assert await client.get("k") == b"2"
        assert cluster.fatal == []


async def test_cluster_forms_although_the_stores_are_down_at_first() -> None:
    stores = [FarStore() for _ in range(3)]
    for store in stores:
        store.refuses = lambda name, store=store: name in ("vote", "topology") and store.refused.count(name) < 2  # type: ignore[misc]
    async with Cluster(3, formed=False, store=stores.__getitem__) as cluster:
        await cluster.connected()
        assert cluster.fatal == []
    assert all({"vote", "topology"} <= set(store.refused) for store in stores)


async def test_epoch_is_announced_again_if_dropping_stale_data_timed_out(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Cluster(3) as cluster:
        node = cluster.node(1)
        later = node.known_topology.next(node.known_topology.members, "later", 0)

        async def slow(_topology: object) -> None:
            raise TimeoutError

        with monkeypatch.context() as slowed:
            slowed.setattr(node.epochs, "_make_room", slow)
            with pytest.raises(StorageError, match="in time"):
                await node.epochs.adopt(later)
        await node.epochs.adopt(later)
        assert node.epoch == 2
        assert cluster.fatal == []


@pytest.mark.real_time
async def test_background_disk_failure_stops_the_node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        "agi.core.dht.membership.hello.STORE_INTERVAL_S", 3600.0
    )  # no write of the node's own finds out

    class Broken(RocksStore):
        broken = False

        def _flush_wal(self, engine: Any) -> None:
            failing = SimpleNamespace(sync_wal=self.fail, seems_displaced=False, lease=None, read_only=False)
            WalSyncer.flush_wal(self._supervisor.syncer, failing if self.broken else engine)  # type: ignore[arg-type]

        def fail(self) -> None:
            raise OSError(5, "Input/output error")

    disk = Broken(tmp_path, token_bytes("xxh3"), wal_sync=WalSync.INTERVAL, wal_sync_interval_ms=5)
    monkeypatch.setattr(disk._supervisor.syncer, "flush_wal", disk._flush_wal)
    async with Cluster(3, store=lambda i: disk if i == 1 else KeptStore(token_bytes("xxh3"))) as cluster:
        client = await cluster.client()
        disk.broken = True
        await client.put("k", b"v", consistency=Consistency.ALL)
        await until(lambda: cluster.fatal)
        error: DHTError = cluster.fatal[0]
        assert isinstance(error, StorageError)
        assert "rejects writes: [Errno 5]" in str(error)
        assert cluster.node(1).waiting_for == str(error)
        disk.broken = False


async def test_node_reports_a_hung_disk_and_serves_again_when_it_recovers() -> None:
    class Hanging(KeptStore):
        hangs = ""

        def stuck(self) -> str:
            return self.hangs

    store = Hanging(token_bytes("xxh3"))
    quick = {"dht.expiry.sweep_interval_ms": 10}
    async with Cluster(
        3, store=lambda i: store if i == 1 else KeptStore(token_bytes("xxh3")), settings=quick
    ) as cluster:
        node = cluster.node(1)
        store.hangs = "the disk has not ended a sync for 31 s"
        await until(lambda: node.waiting_for == store.hangs)
        store.hangs = ""
        await until(lambda: node.waiting_for == "")


@pytest.mark.real_time
@pytest.mark.parametrize("wal_sync", WalSync)
@pytest.mark.parametrize(("owner", "state"), [(HostLease, "is_in_doubt"), (DiskSpace, "is_recovering")])
async def test_writes_wait_while_the_store_defers_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, wal_sync: WalSync, owner: type, state: str
) -> None:
    store: Any = RocksStore(tmp_path, token_bytes("xxh3"), wal_sync=wal_sync)
    await store.open()
    try:
        with monkeypatch.context() as meanwhile:
            meanwhile.setattr(owner, state, True)
            answer = Bench(store).write(record(b"k", b"v", 1000))
            await asyncio.sleep(0)
            assert answer == []
            assert store.read([b"k"]) == [None]
        await until(lambda: answer == [OK])
    finally:
        await store.close()


@pytest.mark.real_time
@pytest.mark.parametrize("is_taken_over", [False, True])
async def test_nothing_is_written_or_answered_while_the_lease_is_in_doubt(tmp_path, monkeypatch, is_taken_over):
    store = RocksStore(tmp_path, token_bytes("xxh3"))
    await store.open()
    try:
        bench = Bench(store)
        stored = bench.write(record(b"k", b"v", 1000))
        await until(lambda: stored == [OK])
        engine = store._supervisor.readable_engine()
        errors = []
        with monkeypatch.context() as outage:
            outage.setattr(HostLease, "_touch", mock.Mock(side_effect=OSError("the file server is gone")))
            engine.lease._valid_until = 0.0
            store._supervisor._in_place_until = 0.0
            writes_before = engine.db.latest_sequence_number()
            bench.replica.read([b"k"], lambda _, error: errors.append(error))
            bench.replica.read_headers([b"k"], lambda _, error: errors.append(error))
            await bench.replica.scan(b"", b"", 10, 1000, lambda _, error: errors.append(error))
            own_writes = asyncio.gather(store.put_meta("m", b"x"), store.save_hints([], [b"h"]), return_exceptions=True)
            await asyncio.sleep(0.3)
            assert not errors
            assert not own_writes.done()
            assert "lease" in store.stuck()
            assert engine.db.latest_sequence_number() == writes_before
            if is_taken_over:
                next(tmp_path.glob("dht.lease.*")).unlink()
        await until(lambda: len(errors) == 3)
        assert [bool(each) for each in (*errors, *await own_writes)] == [is_taken_over] * 5
    finally:
        with contextlib.suppress(StorageError):
            await store.close()


@contextlib.contextmanager
def lease_in_doubt(store):
    with mock.patch.object(HostLease, "_touch", side_effect=OSError("the file server is gone")):
        store._supervisor.readable_engine().lease._valid_until = 0.0
        store._supervisor._in_place_until = 0.0
        yield


@pytest.mark.real_time
async def test_every_call_waits_while_the_lease_is_in_doubt_and_then_succeeds(tmp_path):
    async def first_event(client):
        async with client.watch(prefix="a") as watch:
            return (await anext(aiter(watch))).value

    async def scanned(client):
        [entry] = [entry async for entry in client.iterate_entries("a")]
        return entry.value

    async def found(items):
        return (await items.search([1.0, 0.0]))[0].value

    async with Cluster(1, store=lambda _: RocksStore(tmp_path, token_bytes("xxh3"))) as cluster:
        client = await cluster.client(timeout=30)
        await client.put("a", b"v")
        items = await client.collection("c:", dims=2)
        await items.put("k", [1.0, 0.0], b"v")
        assert await found(items) == b"v"
        with lease_in_doubt(cluster.stores[0]):
            calls = [client.get("a"), first_event(client), scanned(client), found(items)]
            tasks = [asyncio.ensure_future(call) for call in calls]
            await asyncio.sleep(0.3)
            assert [task.done() for task in tasks] == [False] * 4
        assert await asyncio.gather(*tasks) == [b"v"] * 4


@pytest.mark.real_time
@pytest.mark.parametrize("is_read_first", [False, True])
async def test_a_purge_that_the_store_refuses_leaves_the_item_searchable(tmp_path, is_read_first):
    async with Cluster(1, store=lambda _: RocksStore(tmp_path, token_bytes("xxh3"))) as cluster:
        items = await (await cluster.client(timeout=30)).collection("c:", dims=2)
        await items.put("v", vector=[1.0, 0.0])
        assert len(await items.search([1.0, 0.0])) == 1
        stored = dict((await cluster.stores[0].scan(b"", None, 100, 1 << 20)).items)
        with lease_in_doubt(cluster.stores[0]), pytest.raises(WritesDeferred):
            await cluster.node(0).replica.purge(list(stored), list(stored.values()) if is_read_first else None)
        assert len(await items.search([1.0, 0.0])) == 1


@pytest.mark.real_time
async def test_the_encryption_pass_waits_for_the_lease(tmp_path, monkeypatch):
    monkeypatch.setattr("agi.core.dht.storage.rocksdb.encrypt_existing.FULL_PAUSE_S", 0.02)
    write_keys(tmp_path / "key", [new_key()])
    store = RocksStore(tmp_path / "data", token_bytes("xxh3"))
    await store.open()
    await store.apply(inserts(many(20)))
    await store.close()
    store = RocksStore(tmp_path / "data", token_bytes("xxh3"), cipher=RecordCipher(tmp_path / "key"))
    await store.open()
    try:
        with lease_in_doubt(store):
            await asyncio.sleep(0.2)
            assert not store.sealing()["whole"]
        await until(lambda: store.sealing()["whole"])
    finally:
        await store.close()


@pytest.mark.parametrize("call", ["read", "headers", "put", "delete"])
async def test_every_request_reports_the_damage_that_it_meets(call: str) -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        node = cluster.node(0)
        damaged = list[bytes]()
        await client.put("k", b"v", consistency=Consistency.ALL)
        node.replica.on_damage = damaged.append
        corrupt = mock.Mock(side_effect=StorageCorrupt("the checksum is wrong"))
        with mock.patch.multiple(node.store, read=corrupt, headers=corrupt):
            if call in ("read", "headers"):
                await (await cluster.wire(0)).ask(ReplicaRead(0, node.epoch, "", [b"k"], headers=call == "headers"))
            else:
                await (client.put("k", b"w") if call == "put" else client.delete("k"))
            await until(lambda: b"k" in damaged)


@pytest.mark.real_time
@pytest.mark.parametrize("large_key", ["a", "b"])
@pytest.mark.parametrize("is_value_lost", [False, True])
async def test_a_power_failure_leaves_all_or_none_of_a_transaction_with_a_large_value(
    tmp_path: Path, large_key: str, is_value_lost: bool
) -> None:
    images: list[Path] = []
    sync = ValueFiles.sync

    def lose_power(files: ValueFiles) -> bytes:
        images.append(copy_store(tmp_path / "store", tmp_path / str(len(images))))
        if is_value_lost:  # The log reaches the disk before the value file.
            os.truncate(images[-1] / files.path(files.newest).name, int.from_bytes(files.synced[4:]))
        return sync(files)

    async def write(tx: Any) -> None:
        for key in "ab":
            tx.put(key, os.urandom(2 * ATOMIC_BYTES_MAX if key == large_key else 1))

    async with Cluster(1, store=lambda _: RocksStore(tmp_path / "store", token_bytes("xxh3"))) as cluster:
        with mock.patch.object(ValueFiles, "sync", lose_power):
            client = await cluster.client()
            await client.transact(write)
            await client.close()  # Its cleanup must not reach an earlier state of the store.
            await cluster.down(0)
        assert images
        for image in images:
            cluster.stores[0] = RocksStore(image, token_bytes("xxh3"))
            await cluster.up(0)
            client = await cluster.client()
            assert await client.exists("a") == await client.exists("b")
            await cluster.down(0)
