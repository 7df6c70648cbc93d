"""What a power loss can leave is cut, and all other damage is reported (storage/rocksdb/torn_tail.py)."""

import contextlib
import os
import random
import shutil
import time

import pytest
from structlog.testing import capture_logs
from waiting import blocking_until

from agi.core.dht.errors import DHTError, StorageCorrupt
from agi.core.dht.local import LocalCluster
from agi.core.dht.protocol.formats.record import pack
from agi.core.dht.replica.identity import TIME_KEPT_S
from agi.core.dht.ring import token_bytes
from agi.core.dht.storage.base import RecordBatch
from agi.core.dht.storage.rocksdb import torn_tail
from agi.core.dht.storage.rocksdb.manifest import LiveTables, manifest_of, records
from agi.core.dht.storage.rocksdb.meta import read_meta
from agi.core.dht.storage.rocksdb.snapshot import SnapshotStore
from agi.core.dht.storage.rocksdb.store import RocksStore
from agi.core.dht.storage.rocksdb.wal_check import wal_files

pytestmark = pytest.mark.real_time
TOKEN_OF = token_bytes("xxh3")
KEYS = [b"%d" % number for number in range(12)]
SECTOR = torn_tail.SECTOR_BYTES


async def crashed(tmp_path, *, flushes=False, zeros=0):
    """Returns the copy of an open store, and the size of its log after each write."""
    store = RocksStore(tmp_path / "live", TOKEN_OF)
    await store.open()
    try:
        await store.put_meta("name", b"value")
        sizes = []
        for number, key in enumerate(KEYS):
            value = random.Random(number).randbytes(5000 - zeros) + bytes(zeros)
            await store.apply(RecordBatch({key: pack(key, value, 1, 1, 1, 0)}, [key]))
            sizes.append(wal_files(tmp_path / "live")[-1].stat().st_size)
        if flushes:
            await store.compact()
        shutil.copytree(tmp_path / "live", tmp_path / "copy", ignore=shutil.ignore_patterns("dht.lease.*", "reserve"))
    finally:
        await store.close()
    return tmp_path / "copy", sizes


def overwrite(path, start, data):
    with path.open("r+b") as file:
        file.seek(start)
        file.write(data)


async def stored_keys(directory):
    store = RocksStore(directory, TOKEN_OF)
    await store.open()
    try:
        return [key for key, record in zip(KEYS, store.read(KEYS), strict=True) if record]
    finally:
        await store.close()


def contents(directory):
    return {path.name: path.read_bytes() for path in directory.iterdir()}


@pytest.mark.parametrize("kept", [3, 11])
@pytest.mark.parametrize("shape", ["all", "tail", "first sector", "hole"])
async def test_a_log_is_cut_at_its_first_unwritten_sector(tmp_path, shape, kept):
    directory, sizes = await crashed(tmp_path)
    log = wal_files(directory)[-1]
    synced = sizes[kept - 1]
    boundary = synced - synced % SECTOR + SECTOR
    start, end = {
        "all": (synced, sizes[-1]),
        "tail": (boundary, sizes[-1]),
        "first sector": (synced, boundary),
        "hole": (boundary + SECTOR, boundary + 2 * SECTOR),
    }[shape]
    overwrite(log, start, bytes(end - start))
    lost = log.read_bytes()[synced:]
    assert read_meta(directory, ["name"]) == [b"value"]
    with capture_logs() as logs:
        assert await stored_keys(directory) == KEYS[:kept]
    assert [each["bytes"] for each in logs if each["event"] == "unsynced_end_cut"] == [len(lost)]
    assert [path.read_bytes() for path in directory.glob("dht.cut.*")] == [lost]


async def test_a_read_only_open_changes_nothing_and_says_how_to_recover(tmp_path):
    directory, sizes = await crashed(tmp_path)
    overwrite(wal_files(directory)[-1], sizes[5], bytes(4096))
    before = contents(directory)
    with pytest.raises(StorageCorrupt, match="open it once for writing"):
        await SnapshotStore(directory, TOKEN_OF, 8).open()
    assert contents(directory) == before


async def test_a_log_that_ends_early_is_not_cut(tmp_path):
    directory, sizes = await crashed(tmp_path)
    os.truncate(wal_files(directory)[-1], sizes[4] + 2000)
    assert await stored_keys(directory) == KEYS[:5]
    assert not list(directory.glob("dht.cut.*"))


@pytest.mark.parametrize("damage", [b"flipped", bytes(SECTOR - 1), b"\xff" * SECTOR])
@pytest.mark.parametrize("after", [3, 10])
async def test_other_damage_in_a_log_is_reported(tmp_path, damage, after):
    directory, sizes = await crashed(tmp_path)
    overwrite(wal_files(directory)[-1], sizes[after] // SECTOR * SECTOR + 2 * SECTOR + 1, damage)
    with pytest.raises(StorageCorrupt):
        await stored_keys(directory)
    assert not list(directory.glob("dht.cut.*"))


async def test_a_flipped_bit_is_not_taken_for_a_tear_although_the_value_has_zeros(tmp_path):
    directory, sizes = await crashed(tmp_path, zeros=3 * SECTOR)
    log = wal_files(directory)[-1]
    content = log.read_bytes()
    for offset in [*range(sizes[1], sizes[1] + 10), sizes[1] + 3000, sizes[2] - 2 * SECTOR]:
        for bit in range(8):
            overwrite(log, offset, bytes([content[offset] ^ 1 << bit]))
            assert not torn_tail.find(directory), (offset - sizes[1], bit)
        overwrite(log, offset, content[offset : offset + 1])
    overwrite(log, sizes[1] // SECTOR * SECTOR + 2 * SECTOR, bytes(SECTOR))
    assert torn_tail.find(directory) == [(log, sizes[1])]


async def test_a_torn_record_of_the_manifest_is_cut(tmp_path):
    directory, _ = await crashed(tmp_path, flushes=True)
    manifest = manifest_of(directory)
    overwrite(manifest, manifest.stat().st_size, b"\x01\x02\x03\x04\x00\x04\x01" + bytes(1024))
    assert read_meta(directory, ["name"]) == [b"value"]
    assert await stored_keys(directory) == KEYS


@pytest.mark.parametrize("was_closed", [False, True])
async def test_a_zeroed_record_of_the_manifest_is_reported_if_it_was_synced(tmp_path, was_closed):
    """After the flush that it records, RocksDB has deleted the log, so a cut would lose all keys."""
    directory, _ = await crashed(tmp_path, flushes=True)
    directory = tmp_path / "live" if was_closed else directory
    manifest = manifest_of(directory)
    start = next(end for _, end in records(manifest) if LiveTables(manifest).update(until=end)) - 60
    overwrite(manifest, start, bytes(manifest.stat().st_size - start + SECTOR))
    tables = {path.name for path in directory.glob("*.sst")}
    with pytest.raises(StorageCorrupt):
        await stored_keys(directory)
    assert not list(directory.glob("dht.cut.*"))
    assert {path.name for path in directory.glob("*.sst")} == tables


@pytest.mark.heavy
def test_a_cluster_recovers_although_every_member_has_cut_its_log(tmp_path):
    """The disk of one node has even zeroed acknowledged writes, which it must get back from its peers."""
    with LocalCluster(3, tmp_path, storage="rocksdb") as cluster:
        values = {key.decode(): random.Random(key).randbytes(5000) for key in KEYS}
        client = cluster.client(timeout=30)
        client.put_many(values, consistency="ALL")
        for number in range(3):
            cluster.pause(number)  # Otherwise a peer might remember a later write of the first node's metadata.
        for number in range(3):
            cluster.kill(number)
            log = wal_files(tmp_path / f"n{number}")[-1]
            content = log.read_bytes()
            start = content.index(values["1"][:20]) // SECTOR * SECTOR + SECTOR if number == 0 else len(content)
            overwrite(log, start, bytes(2 * SECTOR))
        for number in range(3):
            cluster.start_node(number)
        client.wait_healthy(60)
        assert all(list((tmp_path / f"n{number}").glob("dht.cut.*")) for number in range(3))
        assert [node["keys"] >= len(values) for node in client.status().values()] == [True] * 3
        assert client.get_many(values) == values


@pytest.mark.heavy
def test_a_member_is_refused_if_its_peers_can_tell_that_it_has_cut_synced_data(tmp_path):
    with LocalCluster(3, tmp_path, storage="rocksdb") as cluster:
        value = random.Random(0).randbytes(5000)
        client = cluster.client(timeout=30)
        client.put("k", value, consistency="ALL")
        time.sleep(TIME_KEPT_S + 4)  # noqa: TID251  # The node stores the time, and tells its peers.
        cluster.kill(0)
        log = wal_files(tmp_path / "n0")[-1]
        overwrite(log, log.read_bytes().index(value[:20]) // SECTOR * SECTOR + SECTOR, bytes(SECTOR))
        with contextlib.suppress(DHTError):
            cluster.start_node(0)
        blocking_until(lambda: "`--replace n0`" in (tmp_path / "n0.log").read_text())
        assert "unsynced_end_cut" in (tmp_path / "n0.log").read_text()
        assert client.get("k") == value
