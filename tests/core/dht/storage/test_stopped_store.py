"""Each rule by which the directories of a stopped launch are merged (B8), on directories that are written by hand."""

from __future__ import annotations

import asyncio
import random
import shutil
import time

import msgspec
import pytest

from agi.core.dht import SyncDHTClient
from agi.core.dht.backup.stopped import StoppedStore
from agi.core.dht.config import load_config
from agi.core.dht.errors import FolderUnusable, StorageCorrupt
from agi.core.dht.protocol.formats.record import REGISTERED, pack
from agi.core.dht.protocol.registers.consensus import (
    CommitLink,
    CommitRecord,
    Done,
    Intent,
    State,
    Undo,
    register_of,
    state_of,
)
from agi.core.dht.replica.identity import Ledger
from agi.core.dht.ring import token_bytes
from agi.core.dht.ring.topology import JOINING, Member, Topology
from agi.core.dht.storage.base import RecordBatch
from agi.core.dht.storage.rocksdb.store import RocksStore

pytestmark = [pytest.mark.real_time, pytest.mark.linux]
KEYS = [b"k%d" % number for number in range(40)]
OLD, NEW = 1 << 20, 2 << 20


def disk_of(rank):
    return f"{rank:032x}"


def member(rank, **fields):
    return Member(f"dht-{rank}", disk_of(rank), f"n{rank}:1", **fields)


THREE = Topology.first("dht", 3, 16, "xxh3", [*map(member, range(3))])


def plain(value, version, keys=KEYS):
    return {key: pack(key, value, version, 1) for key in keys}


def register(key, value, **fields):
    return {
        key: register_of(
            key, (REGISTERED | NEW).to_bytes(8) + bytes(8), State(NEW, value, done=(Done(key, NEW, 0),), **fields)
        )
    }


class Ids(random.Random):
    def __init__(self, disk):
        super().__init__()
        self.disk = disk

    def getrandbits(self, _):
        return self.disk


def write(*given, **named):
    asyncio.run(write_directory(*given, **named))


async def write_directory(path, rank, topology, records, *, disk=None, **facts):
    """Creates a node's directory. `facts` are items of its ledger."""
    store = RocksStore(path / f"dht-{rank}", token_bytes("xxh3"))
    await store.open()
    try:
        ledger = Ledger(store)
        config = load_config(None, {}, {})
        await ledger.open(f"dht-{rank}", config, Ids(rank if disk is None else disk))
        await ledger.topology.store(topology)
        for name, value in facts.items():
            await getattr(ledger, name).store(value)
        store.write(RecordBatch(records, list(records)))
    finally:
        await store.close()


def restored(path):
    with StoppedStore(path).open() as snapshot:
        values = {key.decode(): state_of(record).value for key, record in snapshot.merge.records()}
    return {key: value for key, value in values.items() if value is not None}


def contents(path):
    """Returns what a reader sees, after checking that a restore has the same."""
    with SyncDHTClient.open(path, read_only=True) as client:
        found = {entry.key: entry.value for entry in client.iterate("")}
    assert found == restored(path)
    return found


def everywhere(value, keys=KEYS):
    return {key.decode(): value for key in keys}


def test_a_removed_node_brings_no_key_back(tmp_path):
    later = THREE.next([*map(member, range(1, 4))], "", 1)
    write(tmp_path, 0, THREE, plain(b"deleted", OLD))
    for rank in 1, 2, 3:
        write(tmp_path, rank, later, plain(b"kept", NEW, KEYS[:5]))
    assert contents(tmp_path) == everywhere(b"kept", KEYS[:5])


NO_REPLICA = {
    "replaced": ({"disk": 9}, {}, FolderUnusable, "missing"),
    "damaged": ({"damaged": [(0, 1)]}, {}, StorageCorrupt, "lost records"),
    "copied before a start": ({}, {"boots": {f"dht-0/{disk_of(0)}": (2, "run")}}, StorageCorrupt, "older copy"),
    "copied while it ran": ({}, {"marks": {f"dht-0/{disk_of(0)}": 1}}, StorageCorrupt, "older copy"),
}


@pytest.mark.parametrize("case", NO_REPLICA)
def test_an_unsound_directory_supplies_no_record_and_counts_for_no_majority(case, tmp_path):
    own, peers, error, reason = NO_REPLICA[case]
    write(tmp_path, 0, THREE, plain(b"deleted", OLD), **own)
    for rank in 1, 2:
        write(tmp_path, rank, THREE, plain(b"kept", NEW, KEYS[:5]), **peers)
    assert contents(tmp_path) == everywhere(b"kept", KEYS[:5])
    shutil.rmtree(tmp_path / "dht-2")
    with pytest.raises(error, match=f"dht-0.*{reason}"):
        contents(tmp_path)


def test_a_join_needs_both_majorities_and_reads_the_old_replicas(tmp_path):
    joining = THREE.next([*THREE.members, member(3, state=JOINING)], "", 1)
    for rank in range(3):
        write(tmp_path, rank, joining, plain(b"kept", NEW, KEYS[:20]) if rank else {})
    write(tmp_path, 3, joining, plain(b"deleted", OLD))
    assert contents(tmp_path) == everywhere(b"kept", KEYS[:20])
    for rank in 0, 3:
        shutil.rmtree(tmp_path / f"dht-{rank}")
    with pytest.raises(FolderUnusable, match="dht-0, dht-3 is missing"):
        contents(tmp_path)


@pytest.mark.parametrize("has_committed", [False, True])
def test_a_transaction_in_progress_is_whole_or_absent(has_committed, tmp_path):
    undo = Undo(OLD, b"before", 0, 0, 0)
    records = plain(b"before", OLD, [b"anchor", b"second"])
    records |= register(b"staged", b"before", intent=Intent(b"two rounds", b"anchor", OLD, OLD, b"after"))
    records |= register(b"first", b"after", link=CommitLink(b"one round", [b"second"], undo))
    commit = register(b"anchor", b"after", commit_records=(CommitRecord(b"two rounds", [b"staged"]),))
    commit |= register(b"second", b"after", link=CommitLink(b"one round", [b"first"], undo))
    for rank in range(3):
        write(tmp_path, rank, THREE, records | commit if has_committed and rank else records)
    assert contents(tmp_path) == everywhere(b"after" if has_committed else b"before", records)


def test_an_unfinished_restore_and_a_mix_of_clusters_are_refused(tmp_path):
    for rank in range(3):
        write(tmp_path, rank, THREE, {}, restore_state=("snapshot", rank != 1))
    with pytest.raises(FolderUnusable, match="has not finished"):
        contents(tmp_path)
    write(tmp_path, 3, msgspec.structs.replace(THREE, members=(member(3),), voters=("dht-3",)), {})
    with pytest.raises(FolderUnusable, match="several clusters"):
        contents(tmp_path)


def test_a_job_that_was_too_short_to_store_the_time_is_dated_by_its_files(tmp_path):
    before_ms = 1000 * (time.time() - 1)
    for rank in range(3):
        write(tmp_path, rank, THREE, {})
    with StoppedStore(tmp_path).open() as snapshot:
        assert before_ms < snapshot.info.taken_ms <= 1000 * time.time()
