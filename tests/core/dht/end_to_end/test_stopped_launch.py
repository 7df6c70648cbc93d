"""The directory of a stopped launch reads like its restore, and runs again on any number of hosts."""

from __future__ import annotations

import asyncio
import contextlib
import os
import pickle
import random
import re
import shutil
import subprocess
import sys
from functools import partial
from pathlib import Path
from unittest import mock

import pytest
from waiting import HANG_S, NEVER_S, until

from agi.core.dht import DHTClient, SyncDHTClient
from agi.core.dht.backup import reader
from agi.core.dht.cli.app import main
from agi.core.dht.errors import ChangeRefused, FolderUnusable, KeyFileUnusable, ReadOnly, StorageCorrupt
from agi.core.dht.local import LocalCluster, wait_ready
from agi.core.dht.protocol.formats.record import pack
from agi.core.dht.replica.identity import stored_cluster
from agi.core.dht.ring import token_bytes
from agi.core.dht.ring.topology import Topology
from agi.core.dht.storage.base import RecordBatch, WalSync
from agi.core.dht.storage.rocksdb.meta import StoredMetadata
from agi.core.dht.storage.rocksdb.store import RocksStore
from agi.core.dht.storage.rocksdb.wal_check import wal_files

pytestmark = [pytest.mark.heavy, pytest.mark.linux]
ACCOUNTS = [f"account:{number}" for number in range(12)]
LARGE = random.Random(1).randbytes(9 << 20)


class Nodes(LocalCluster):
    """Nodes with the ids and directories that a launch gives them, which a test can kill one by one."""

    def command(self, i):
        return [re.sub(rf"(^|(?<=/))n{i}$", f"dht-{i}", word) for word in super().command(i)]

    async def wait_ready(self, timeout_s=HANG_S):
        """Does not wait for a sixth node, so that a test can stop in the middle of its join."""
        names = [f"dht-{i}" for i in range(min(5, len(self.addresses)))]
        await wait_ready(self.addresses[:5], names, timeout_s)

    async def kill_all(self, first=0):
        await asyncio.gather(*(self.kill(i) for i in range(first, len(self.addresses))))


def contents(path):
    with SyncDHTClient.open(path, read_only=True) as client:
        found = {key: client.get(key) for key in client.iterate_keys("", page_size=37)}
        assert list(client.iterate_keys("", reverse=True, page_size=37)) == list(found)[::-1]
        assert [client.count_keys(), client.count_keys()] == [len(found)] * 2  # The second is from the cache.
        assert {entry.key: entry.value for entry in client.iterate("k")} == {k: found[k] for k in found if k[0] == "k"}
    return found


def files_of(path):
    return {file: (file.stat().st_size, file.stat().st_mtime_ns) for file in [path, *path.rglob("*")]}


def read_and_restore(path, *options):
    """Returns what a reader sees, after checking that a restore has the same, and that neither changes a file."""
    before = files_of(path)
    found = contents(path)
    target = path.with_name("restored")
    assert main(["restore", str(path), "--into", str(target), *options]) == 0
    if not options:
        assert contents(target) == found
    shutil.rmtree(target)
    assert files_of(path) == before
    return found


async def write(client, model, rng, count=150):
    for key in rng.sample([f"k{number}" for number in range(300)], count):
        if rng.random() < 0.3:
            await client.delete(key)
            model.pop(key, None)
        else:
            model[key] = rng.randbytes(rng.choice([10, 10, 20_000]))
            await client.put(key, model[key], consistency=rng.choice(["QUORUM", "LINEARIZABLE"]))


async def has_removed(client, name):
    with contextlib.suppress(ChangeRefused):  # It is not known to be dead yet.
        await client.remove(name)
        return True
    return False


async def is_changing(client):
    return Topology.from_reply(await client.topology()).in_transition


async def transfer_forever(client, rng, done):
    async def move(tx):
        source, target = rng.sample(ACCOUNTS, 2)
        tx.put(source, b"%d" % (int(await tx.get(source)) - 1))
        tx.put(target, b"%d" % (int(await tx.get(target)) + 1))

    while True:
        await client.transact(move)
        done.release()


@pytest.mark.long
@pytest.mark.parametrize("history", ["killed", "missed", "removed", "joining", "encrypted"])
async def test_a_reader_and_a_restore_have_every_acknowledged_write(history, tmp_path, monkeypatch):
    rng = random.Random(history)
    path = tmp_path / "store"
    path.mkdir()
    settings = {"repair.interval_ms": "0", "migration.bytes_per_s": "1024" if history == "joining" else "100000000"}
    options = []
    if history == "encrypted":
        assert await asyncio.to_thread(main, ["key-file", str(tmp_path / "key")]) == 0
        settings["storage.key_file"] = str(tmp_path / "key")
        options = ["--key-file", str(tmp_path / "key")]
    model = {}
    async with Nodes(5, path, settings=settings) as nodes, DHTClient(timeout=HANG_S) as client:
        await client.connect(nodes.addresses)
        await client.put_many(dict.fromkeys(ACCOUNTS, b"0"))
        await write(client, model, rng)
        if history in ("missed", "removed"):
            await nodes.kill(0)
        if history == "removed":
            await until(partial(has_removed, client, "dht-0"), every_s=0.2)
        if history == "joining":
            await nodes.add_node()
            await until(partial(is_changing, client), every_s=0.05)
        await write(client, model, rng)
        with pytest.raises(FolderUnusable, match=r"--connect 127\.0\.0\.1:"):
            await asyncio.to_thread(contents, path)

        done = asyncio.Semaphore(0)
        movers = [asyncio.create_task(transfer_forever(client, rng, done)) for _ in range(6)]
        for _ in range(20):
            await asyncio.wait_for(done.acquire(), HANG_S)
        await nodes.kill_all(first=int(history in ("missed", "removed")))
        for mover in movers:
            mover.cancel()
        await asyncio.gather(*movers, return_exceptions=True)

    _, topology = stored_cluster(lambda names: [*map(StoredMetadata(path / "dht-1").get, names)])
    assert topology.in_transition == (history == "joining")
    if history == "encrypted":
        with pytest.raises(KeyFileUnusable, match="DHT_STORAGE_KEY_FILE"):
            await asyncio.to_thread(contents, path)
        monkeypatch.setenv("DHT_STORAGE_KEY_FILE", options[1])
    found = await asyncio.to_thread(read_and_restore, path, *options)
    assert sum(int(found.pop(name)) for name in ACCOUNTS) == 0
    assert found == model


def run(folder, *words, **variables):
    environment = {name: value for name, value in os.environ.items() if not name.startswith("SLURM_")}
    environment |= {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", **variables}
    options = {"cwd": folder, "env": environment, "text": True, "timeout": 3 * HANG_S}
    return subprocess.run(words, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=False, **options)


FILL = """
import random
from agi.core.dht import SyncDHTClient
with SyncDHTClient.open() as client:
    client.put_many({f"k{number}": b"%d" % number for number in range(500)})
    client.put("large", random.Random(1).randbytes(9 << 20))
    items = client.collection("items", dims=2)
    items.put("east", [1, 0], b"")
    items.put("north", [0, 1], b"")
    queue = client.queue("jobs")
    client.put("job", queue.submit(b"body", key="only").id.encode())
    queue.work(bytes.upper, idle=0)
    client.wait_healthy()
"""


@pytest.fixture(scope="module")
def launched(tmp_path_factory):
    folder = tmp_path_factory.mktemp("launched")
    done = run(folder, "agi-dht", "launch", "--per-host", "5", "--path", "store", "--", sys.executable, "-c", FILL)
    assert done.returncode == 0, done.stdout
    return folder / "store"


@pytest.fixture
def store(launched, tmp_path):
    return Path(shutil.copytree(launched, tmp_path / "store"))


def test_every_feature_reads_and_nothing_writes(store, capfd):
    before = files_of(store)
    with SyncDHTClient.open(store, read_only=True) as client:
        assert client.get("large") == LARGE
        assert client.get("k7", consistency="LINEARIZABLE") == b"7"
        assert [hit.key for hit in client.collection("items").search([0, 1], k=2)] == ["north", "east"]
        assert client.queue("jobs").handle(client.get("job").decode()).result(0) == b"BODY"
        with pytest.raises(ReadOnly):
            client.put("k", b"")
    commands = {"get k7": "7", "scan k49 --keys-only": "k499", "du": "large", "dump k7 --to -": "k77", "queue": "jobs"}
    for command, expected in commands.items():
        assert main([*command.split(), "--connect", str(store)]) == 0
        assert expected in capfd.readouterr().out
    assert files_of(store) == before
    for command in "put k v", "delete k", "status":
        assert main([*command.split(), "--connect", str(store)]) == FolderUnusable.exit_code


def test_a_copy_of_a_reader_works_as_in_a_worker_process(store):
    with SyncDHTClient.open(store, read_only=True) as client, pickle.loads(pickle.dumps(client)) as copy:
        assert copy.get("k7") == b"7"


def test_a_library_that_cannot_ask_for_read_only_reads_until_the_next_launch(store):
    before = files_of(store)
    with SyncDHTClient.open(store) as client:
        assert client.get("k7") == b"7"
        with pytest.raises(ReadOnly, match="agi-dht launch --path"):
            client.put("k7", b"")
        assert files_of(store) == before
        done = run(store.parent, "agi-dht", "launch", "--path", "store", "--", "agi-dht", "put", "k7", "new")
        assert done.returncode == 0, done.stdout
        with pytest.raises(FolderUnusable, match="open it again"):
            client.get("k7")


def lose(directory):
    shutil.rmtree(directory)


def damage(directory):
    for table in directory.glob("*.sst"):
        table.write_bytes(bytes(table.stat().st_size))


@pytest.mark.parametrize(("harm", "error"), [(lose, FolderUnusable), (damage, StorageCorrupt)])
def test_one_directory_may_be_unusable_but_not_two(store, harm, error):
    expected = contents(store)
    harm(store / "dht-1")
    assert read_and_restore(store) == expected
    harm(store / "dht-3")
    with pytest.raises(error, match=r"dht-1.*dht-3"):
        contents(store)
    assert main(["restore", str(store), "--into", str(store.with_name("new"))]) == error.exit_code
    assert not store.with_name("new").exists()


WRITE_WITHOUT_SYNC = """
import asyncio, os, pathlib
from agi.core.dht.protocol.formats.record import hlc_of, pack
from agi.core.dht.ring import token_bytes
from agi.core.dht.storage.base import RecordBatch, WalSync
from agi.core.dht.storage.rocksdb.store import RocksStore
from agi.core.dht.storage.rocksdb.large_records import LargeRecords

async def main():
    stores = [RocksStore(each, token_bytes("xxh3"), wal_sync=WalSync.NONE) for each in pathlib.Path().glob("dht-?")]
    for store in stores:
        await store.open()
    LargeRecords.sync = lambda *_: None  # The power fails before any sync in the background.
    newest = max(store.read([b"k7"])[0] or b"" for store in stores)
    records = {key: pack(key, bytes(20_000), hlc_of(newest) + 1, 1) for key in (b"k7", b"k new")}
    for store in stores:
        store.write(RecordBatch(records, [b"k new"]))
    os._exit(0)

asyncio.run(main())
"""


def test_unsynced_writes_that_a_power_loss_has_torn_are_left_out(store):
    expected = contents(store)
    done = run(store, sys.executable, "-c", WRITE_WITHOUT_SYNC)
    assert done.returncode == 0, done.stdout
    assert contents(store).keys() - expected.keys() == {"k new"}
    for directory in store.glob("dht-?"):
        values = max(directory.glob("values-*.dat"))
        os.truncate(values, values.stat().st_size - 30_000)
        with wal_files(directory)[-1].open("ab") as log:
            log.write(bytes(70_000) + b"of a later write")
    assert read_and_restore(store) == expected


@pytest.mark.parametrize("files_max", [None, 1], ids=["databases stay open", "databases are reopened"])
def test_a_reader_never_sees_the_writes_of_a_launch_that_starts_meanwhile(store, files_max, monkeypatch):
    if files_max:
        monkeypatch.setattr(reader.system, "file_limit", lambda: files_max)
    with SyncDHTClient.open(store, read_only=True) as client:
        program = "agi-dht delete --prefix k && agi-dht put large new && agi-dht compact"
        done = run(store.parent, "agi-dht", "launch", "--path", "store", "--", "sh", "-c", program)
        assert done.returncode == 0, done.stdout
        with pytest.raises(FolderUnusable, match="was started") if files_max else contextlib.nullcontext():
            assert len(list(client.iterate("k"))) == 500


READS = {
    "get": lambda client: client.get("k1"),
    "linearizable": lambda client: client.get("k1", consistency="LINEARIZABLE"),
    "exists": lambda client: client.exists("k1"),
    "scan": lambda client: client.scan("k"),
    "count": lambda client: client.count_keys("k"),
    "transact": lambda client: client.transact(lambda tx: tx.get("k1")),
    "wait_for": lambda client: client.wait_for("k1"),
    "result": lambda client: client.queue("jobs").handle(key="only").result(),
    "join": lambda client: client.queue("jobs").join(),
}
SUBSCRIPTIONS = {
    "watch": lambda client: client.watch("k1").next(),
    "search": lambda client: client.collection("items").search([1, 0]),
}


@pytest.mark.parametrize("name", READS | SUBSCRIPTIONS)
def test_a_reader_whose_files_a_launch_has_deleted_is_not_merely_unavailable(store, name, monkeypatch):
    with SyncDHTClient.open(store, read_only=True, timeout=NEVER_S) as client:
        monkeypatch.setattr(reader, "get", mock.Mock(side_effect=StorageCorrupt("a table is missing")))
        wal_files(store / "dht-0")[-1].unlink()
        for _ in range(2):
            with pytest.raises(FolderUnusable, match="open it again"):
                (READS | SUBSCRIPTIONS)[name](client)


@pytest.mark.parametrize("name", READS)
def test_nor_is_a_damaged_record_and_the_others_stay_readable(store, name):
    with SyncDHTClient.open(store, read_only=True, timeout=NEVER_S) as client:
        with mock.patch.object(reader, "get", side_effect=StorageCorrupt("bad block")), pytest.raises(StorageCorrupt):
            READS[name](client)
        assert client.get("k2") == b"2"


async def add_tables(directory, count):
    """Adds this many tables of records, and as many of their key index."""
    for number in range(count):
        rocks = RocksStore(directory, token_bytes("xxh3"), wal_sync=WalSync.NONE)
        await rocks.open()
        key = b"k%d!" % number
        rocks.write(RecordBatch({key: pack(key, b"", 1, 1)}, [key]))
        await rocks.close()


def open_files(path):
    return sum(file.resolve().is_relative_to(path) for file in Path("/proc/self/fd").iterdir())


@pytest.mark.parametrize(("limit", "fits"), [(80, True), (79, False)])
def test_a_listing_opens_each_database_once_even_if_their_tables_exceed_the_file_limit(
    store, limit, fits, monkeypatch, caplog
):
    for directory in store.glob("dht-?"):
        asyncio.run(add_tables(directory, 5))
        assert len([*directory.glob("*.sst")]) > 10
    monkeypatch.setattr(reader.system, "file_limit", lambda: limit)
    monkeypatch.setattr(reader, "Engine", mock.Mock(wraps=reader.Engine))
    with SyncDHTClient.open(store, read_only=True, timeout=HANG_S) as client:
        assert {entry.key for entry in client.iterate("k4")} >= {"k4", "k4!", "k499"}
        assert open_files(store) <= limit * 3 // 4
    assert (reader.Engine.call_count == 5) == fits
    assert ("ulimit" not in caplog.text) == fits


def test_a_closed_local_store_can_be_restored_but_not_an_open_one(tmp_path, capfd):
    source = tmp_path / "state"
    with SyncDHTClient.open(source) as client:
        client.put_many({"k": b"v", "large": LARGE})
        assert main(["restore", str(source), "--into", str(tmp_path / "new")]) == FolderUnusable.exit_code
        assert f"--connect {source}" in capfd.readouterr().err
    assert read_and_restore(source)["large"] == LARGE
    assert main(["restore", str(source), "--into", str(tmp_path / "unopened")]) == 0
    assert read_and_restore(tmp_path / "unopened") == contents(source)


@pytest.mark.long
def test_fewer_places_start_every_member_and_move_no_data(store):
    done = run(store.parent, "agi-dht", "launch", "--per-host", "2", "--path", "store", "--", "agi-dht", "topology")
    assert done.returncode == 0, done.stdout
    assert "5 nodes serve" in done.stdout

    shutil.rmtree(store / "dht-0")
    done = run(store.parent, "agi-dht", "launch", "--per-host", "5", "--path", "store", "--", "agi-dht", "get", "k7")
    assert "runs without dht-0" in done.stdout
    assert done.returncode == 0
    assert not (store / "dht-0").exists()


@pytest.mark.long
@pytest.mark.parametrize("source", ["too large", "one node", "local"])
def test_a_store_that_does_not_suit_the_hosts_names_a_command_that_copies_it(source, request, tmp_path):
    if source == "too large":
        request.getfixturevalue("store")
    elif source == "one node":
        run(tmp_path, "agi-dht", "launch", "--path", "store", "--", "agi-dht", "put", "k7", "7")
    else:
        run(tmp_path, "agi-dht", "put", "k7", "7", "--connect", "./store")
    memory = {"SLURM_MEM_PER_NODE": "500"}
    refused = run(tmp_path, "agi-dht", "launch", "--per-host", "2", "--path", "store", "--", "true", **memory)
    (command,) = re.findall(r"`(.*)`", refused.stdout)
    copied = run(tmp_path, "sh", "-c", command, **memory)
    assert copied.returncode == 0, copied.stdout
    assert len(list((tmp_path / "store-new").glob("dht-*"))) == 2
    assert contents(tmp_path / "store-new")["k7"] == b"7"


@pytest.mark.long
@pytest.mark.parametrize(
    ("options", "variables"),
    [
        ("--set dht.replication.factor=2 --set cluster.name=lab --open", {"DHT_RING_VIRTUAL_NODES": "8"}),
        ("--certs certs --set storage.key_file=key", {}),
    ],
)
def test_the_launch_accepts_that_copy_even_if_another_shell_has_made_it(options, variables, tmp_path):
    run(tmp_path, "agi-dht", "put", "k7", "seven", "--connect", "./store")
    run(tmp_path, "agi-dht", "key-file", "key")
    launch = "agi-dht", "launch", "--per-host", "2", *options.split(), "--path"
    (command,) = re.findall(r"`(.*)`", run(tmp_path, *launch, "store", "--", "true", **variables).stdout)
    copied = run(tmp_path, "sh", "-c", command)
    assert copied.returncode == 0, copied.stdout
    again = run(tmp_path, *launch, "store-new", "--", "agi-dht", "get", "k7", **variables)
    assert again.stdout.endswith("seven"), again.stdout
