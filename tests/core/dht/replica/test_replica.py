"""One replica on a store whose syncs the test controls: what it replies, and when (D1, D2, V2 to V4)."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from cluster import Cluster
from replica.replica_support import NOW_MS, OK, SKEW_MS, Bench, DiskStore, LateStore, record, turn
from waiting import until

from agi.core.dht.errors import ClockSkew, StorageClosed, StorageError, StorageFull, from_wire
from agi.core.dht.protocol.formats.record import FLAGS, HEADER, HELD, REGISTERED, SHRUNK, TOMBSTONE, hlc_of, pack
from agi.core.dht.protocol.garbage.watermarks import promise_of
from agi.core.dht.protocol.registers.consensus import State, ballot, register_of
from agi.core.dht.protocol.wire.messages import FRESH, REPAIR, ReplicaRead, ReplicaWrite
from agi.core.dht.replica.acceptor import KeyAcceptor
from agi.core.dht.ring import token_bytes
from agi.core.dht.storage.base import Page
from agi.core.dht.storage.memory import MemoryStore


@pytest.fixture(params=[DiskStore, LateStore])
async def disk(request: pytest.FixtureRequest) -> Any:
    store = request.param()
    await store.open()
    yield Bench(store)
    await store.close()


@pytest.fixture
async def memory() -> Any:
    store = MemoryStore(token_bytes("xxh3"))
    await store.open()
    yield Bench(store)
    await store.close()


# --- merging


async def test_only_newer_records_are_stored_and_the_rest_are_reported_superseded(memory: Bench) -> None:
    old = record(b"a", b"old", 1000)
    new = record(b"a", b"new", 2000)
    assert memory.write(new, record(b"b", b"1", 1000)) == [OK]
    assert memory.write(old, record(b"b", b"2", 3000)) == [([(0, 2000 << 16)], None, None)]
    assert memory.store.read([b"a"]) == [new[1]]
    assert memory.read(b"b")[0][0][0][HEADER:] == b"2"
    assert memory.write(new) == [OK]  # Repeating the same write is acknowledged.
    assert memory.metrics.replica_superseded == 1


async def test_merging_in_any_order_gives_the_same_records(memory: Bench) -> None:
    versions = [(b"k", pack(b"k", b"%d" % i, (1000 + i % 4) << 16, i)) for i in range(8)]
    for order in (versions, versions[::-1], versions[::2] + versions[1::2]):
        for each in order:
            memory.write(each, mode=REPAIR)
        assert memory.store.read([b"k"]) == [max(packed for _, packed in versions)]


async def test_duplicate_key_in_a_batch_keeps_the_newer_record(memory: Bench) -> None:
    first = record(b"k", b"1", 1000)
    second = record(b"k", b"2", 2000)
    assert memory.write(first, second) == [OK]
    assert memory.store.read([b"k"]) == [second[1]]
    assert memory.write(record(b"j", b"2", 2000), record(b"j", b"1", 1000)) == [([(1, 2000 << 16)], None, None)]
    page = await memory.store.scan(b"", None, 10, 1 << 20)
    assert [key for key, _ in page.items] == [b"j", b"k"]  # The key is indexed once.


async def test_want_live_reports_which_keys_were_live_before_the_write(memory: Bench) -> None:
    memory.write(
        record(b"live", b"1", 1000),
        record(b"dead", b"", 1000, flags=TOMBSTONE),
        record(b"expired", b"1", 1000, expires_ms=NOW_MS - 1),
        record(b"ttl", b"1", 1000, expires_ms=NOW_MS + 1),
    )
    deletes = [record(key, b"", 2000, flags=TOMBSTONE) for key in (b"live", b"dead", b"expired", b"ttl", b"absent")]
    assert memory.write(*deletes, want_live=True) == [(None, [0, 3], None)]


async def test_a_fresh_version_far_ahead_is_refused_as_a_whole_and_a_repair_is_not(memory: Bench) -> None:
    fine = record(b"a", b"1", NOW_MS)
    ahead = record(b"b", b"1", NOW_MS + SKEW_MS + 1)
    ((superseded, live, error),) = memory.write(fine, ahead)
    assert (superseded, live) == (None, None)
    assert isinstance(from_wire(*error), ClockSkew)
    assert memory.store.read([b"a", b"b"]) == [None, None]
    assert memory.write(record(b"b", b"1", NOW_MS + SKEW_MS)) == [OK]
    assert memory.write(ahead, mode=REPAIR) == [OK]
    # Versions that the replica has seen raise the limit. A clock that steps back does not stop writes (V3).
    memory.clock.now_ms -= 3_600_000
    assert memory.write(record(b"a", b"2", NOW_MS + SKEW_MS + 2)) == [OK]


async def test_header_reads_skip_large_values_unless_they_are_needed(
    memory: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A store that has only headers in memory stands for value files."""

    def ask(*keys: bytes) -> list[Any]:
        answer: list[Any] = []
        memory.replica.read_headers([*keys], lambda records, error: answer.append((records, error)))
        return answer

    large = record(b"a", b"large", 1000)
    expired = record(b"b", b"value", 1000, expires_ms=1)
    memory.write(large, expired)
    whole = memory.store.read
    read = list[bytes]()
    monkeypatch.setattr(memory.store, "headers", lambda keys: [each and each[:HEADER] for each in whole(keys)])
    monkeypatch.setattr(memory.store, "read", lambda keys: read.extend(keys) or whole(keys))
    assert ask(b"a", b"none") == [([large[1][:HEADER], None], None)]
    assert not read
    ((records, _),) = ask(b"a", b"b")
    assert records[1][FLAGS] & SHRUNK
    assert read == [b"a", b"b"]


# --- expiry


async def test_expired_records_are_returned_shrunk_once_the_skew_has_passed(memory: Bench) -> None:
    key, packed = record(b"k", b"value", 1000, expires_ms=NOW_MS)
    memory.write((key, packed))
    for ahead_ms in (0, SKEW_MS):
        memory.clock.now_ms = NOW_MS + ahead_ms
        assert memory.read(b"k") == [([packed], None)]  # The coordinator judges the expiry by its own clock.
    memory.clock.now_ms = NOW_MS + SKEW_MS + 1
    ((records, _),) = memory.read(b"k")
    assert records[0][FLAGS] & SHRUNK
    assert len(records[0]) == HEADER
    assert hlc_of(records[0]) == 1000 << 16
    ((page, _),) = await memory.scan()
    assert page.items == [(b"k", records[0])]
    assert memory.store.read([b"k"]) == [packed]  # A read does not write.
    assert await memory.sweeper.sweep(10) == 1
    assert memory.store.read([b"k"]) == records
    assert await memory.sweeper.sweep(10) == 0
    # A replica that has not swept yet does not bring the value back.
    assert memory.write((key, packed), mode=REPAIR) == [([(0, 1000 << 16)], None, None)]
    assert memory.store.read([b"k"]) == records


async def test_sweep_does_not_remove_a_concurrent_write(memory: Bench) -> None:
    memory.write(record(b"k", b"old", 1000, expires_ms=NOW_MS), record(b"j", b"old", 1000, expires_ms=NOW_MS))
    memory.clock.now_ms = NOW_MS + SKEW_MS + 1
    new = record(b"k", b"new", 2000)
    memory.write(new)
    assert await memory.sweeper.sweep(10) == 1
    assert memory.store.read([b"k"]) == [new[1]]


# --- group commit


async def test_acknowledgement_is_sent_after_its_sync(disk: Bench) -> None:
    first = disk.write(record(b"a", b"1", 1000))
    await turn()
    second = disk.write(record(b"b", b"1", 1001))
    third = disk.write(record(b"b", b"2", 1002))
    assert first == second == third == []
    assert len(disk.store.syncs) == 1
    await disk.land()
    assert first == [OK]
    assert second == third == []
    assert len(disk.store.syncs) == 1
    await disk.land()
    assert second == third == [OK]
    assert disk.store.syncs == []
    assert not disk.replica.unsynced
    assert disk.metrics.group_commits.sum == 2  # Groups have one key each, as b was written once for both.


@pytest.mark.parametrize("disk", [DiskStore], indirect=True)  # Scans of the other store miss unsynced records.
async def test_only_reads_of_unsynced_keys_wait(disk: Bench) -> None:
    disk.write(record(b"old", b"1", 999))
    await disk.land()
    flying = record(b"a", b"1", 1000)
    opened = record(b"b", b"1", 1001)
    disk.write(flying)
    await turn()
    disk.write(opened)
    assert disk.read(b"old", b"absent") == [([disk.store.read([b"old"])[0], None], None)]
    of_flying = disk.read(b"a")
    of_open = disk.read(b"b")
    of_both = disk.read(b"a", b"b")
    scanned = await disk.scan()
    superseded = disk.write(record(b"b", b"0", 500))
    repeated = disk.write(flying)
    assert of_flying == of_open == of_both == scanned == superseded == repeated == []
    await disk.land()
    assert of_open == of_both == superseded == []
    await disk.land()
    assert of_flying == [([flying[1]], None)]
    assert of_open == [([opened[1]], None)]
    assert of_both == [([flying[1], opened[1]], None)]
    assert superseded == [([(0, 1001 << 16)], None, None)]
    assert repeated == [OK]
    assert isinstance(scanned[0][0], Page)
    assert scanned[0][1] is None


@pytest.mark.parametrize("disk", [DiskStore], indirect=True)  # Scans of the other store miss unsynced records.
async def test_failed_sync_fails_all_waiters_and_stops_the_store(disk: Bench) -> None:
    disk.write(record(b"safe", b"1", 999))
    await disk.land()
    flying = record(b"a", b"1", 1000)
    waiting = [disk.write(flying)]
    await turn()
    waiting += [disk.write(record(b"b", b"1", 1001)), disk.write(record(b"a", b"0", 500))]
    reads = [disk.read(b"a"), disk.read(b"b"), await disk.scan()]
    await disk.land(StorageError("the disk is gone"))
    for answer in waiting:
        assert len(answer) == 1
        assert isinstance(from_wire(*answer[0][2]), StorageError)
    for answer in reads:
        assert len(answer) == 1
        assert isinstance(from_wire(*answer[0][1]), StorageError)
    assert [str(error) for error in disk.fatal] == ["the disk is gone"]
    # The replica acknowledges nothing more, not even writes that seem to be stored already, and returns none of them.
    for answer in (disk.write(flying), disk.write(record(b"a", b"0", 500)), disk.write(record(b"c", b"1", 2000))):
        assert isinstance(from_wire(*answer[0][2]), StorageError)
    for answer in (disk.read(b"a"), disk.read(b"safe", b"a"), await disk.scan()):
        assert answer[0][1] is not None
        assert isinstance(from_wire(*answer[0][1]), StorageError)
    assert disk.store.syncs == []
    assert len(disk.fatal) == 1


async def test_a_full_disk_refuses_writes_serves_reads_and_recovers(disk: Bench) -> None:
    before = record(b"a", b"1", 1000)
    disk.write(before)
    await disk.land()
    disk.store.full = True
    answer = disk.write(record(b"a", b"2", 2000))
    await turn()
    assert isinstance(from_wire(*answer[0][2]), StorageFull)
    assert disk.read(b"a") == [([before[1]], None)]
    assert disk.fatal == []
    disk.store.full = False
    after = record(b"a", b"3", 3000)
    answer = disk.write(after)
    await disk.land()
    assert answer == [OK]
    assert disk.read(b"a") == [([after[1]], None)]


async def test_nearly_full_store_accepts_deletes_while_refusing_values(disk: Bench) -> None:
    disk.write(record(b"a", b"1", 1000))
    await disk.land()
    disk.store.shortage = StorageFull("no room")
    disk.store._bytes_max = 1
    refused = disk.write(record(b"b", b"2", 2000))
    deleted = disk.write(record(b"a", b"", 2000, flags=1))
    await disk.land()
    assert isinstance(from_wire(*refused[0][2]), StorageFull)
    assert deleted == [OK]
    assert disk.fatal == []


async def test_write_triggered_by_a_reply_joins_the_next_group(disk: Bench) -> None:
    answers: list[str] = []

    def done(*_: object) -> None:
        answers.append("first")
        disk.replica.write(FRESH, [b"b"], [record(b"b", b"1", 2000)[1]], False, lambda *_: answers.append("second"))

    disk.replica.write(FRESH, [b"a"], [record(b"a", b"1", 1000)[1]], False, done)
    await turn()
    third = disk.write(record(b"c", b"1", 1500))
    await disk.land()
    assert answers == ["first"]
    assert third == []
    await disk.land()
    assert third == [OK]
    assert answers == ["first", "second"]
    assert disk.store.syncs == []


async def test_unsent_group_fails_on_close_without_marking_the_store_broken(disk: Bench) -> None:
    answer = disk.write(record(b"a", b"1", 1000))
    await disk.store.close()
    await turn()
    assert isinstance(from_wire(*answer[0][2]), StorageClosed)
    assert disk.fatal == []


async def test_register_purge_and_its_promise_are_written_atomically(disk: Bench) -> None:
    acceptor = KeyAcceptor(disk.replica, disk.clock)
    disk.replica.token_of = lambda key: 0
    taken = register_of(b"k", ballot(1, 7), State(1))
    disk.write((b"k", taken), mode=REPAIR)
    await disk.land()
    disk.write(record(b"a", b"1", 1000))
    await turn()  # The running sync may include every write from now on.
    retiring = asyncio.ensure_future(acceptor.retire([b"k"], [taken[:16]], 1 << 20))
    await turn()
    assert disk.store.read([b"k"]) == [None]
    assert dict((await disk.store.load_promises(b"", 10)).items) == {b"k": promise_of(1 << 20)}
    await disk.land()
    await disk.land()
    assert await retiring == []


async def test_full_disk_at_sync_fails_only_that_group(disk: Bench) -> None:
    refused = disk.write(record(b"k", b"1", 1000))
    await turn()
    disk.store.syncs.pop(0)(StorageFull("no room"))
    assert isinstance(from_wire(*refused[0][2]), StorageFull)
    stored = disk.write(record(b"l", b"2", 1001))
    await disk.land()
    assert stored == [OK]
    assert disk.fatal == []


async def test_register_writes_are_synced_in_order_even_if_plain_writes_are_not(disk: Bench) -> None:
    disk.replica._groups_plain_writes = False
    disk.replica.token_of = lambda key: 0
    assert disk.write(record(b"plain", b"1", 1000)) == [OK]
    assert disk.store.syncs == []
    older, newer = (register_of(b"k", ballot(ms, 7), State(ms, b"v")) for ms in (1, 2))
    answers = [disk.write((b"k", older), mode=REPAIR), disk.write((b"k", newer), mode=REPAIR)]
    assert answers == [[], []]
    await disk.land()
    assert answers == [[OK], [OK]]
    assert disk.store.read([b"k"]) == [newer]


async def test_store_whose_sync_fails_stops_acknowledging_and_the_cluster_continues() -> None:
    stores = [DiskStore() for _ in range(3)]
    async with Cluster(3, store=stores.__getitem__) as cluster:
        alive = asyncio.create_task(_land_all(stores))
        try:
            client = await cluster.client()
            await client.put("k", b"1", consistency="ALL")
            alive.cancel()
            call = asyncio.create_task(client.put("k", b"2"))
            await until(lambda: all(store.syncs for store in stores))
            stores[1].land(StorageError("input/output error"))
            assert [str(error) for error in cluster.fatal] == ["input/output error"]
            assert not call.done()
            alive = asyncio.create_task(_land_all(stores))
            await call
            assert await client.get("k") == b"2"
            assert cluster.node(1).waiting_for == "input/output error"
            wire = await cluster.wire(1, hello=cluster.node(0).hello())
            reply = await wire.ask(ReplicaWrite(0, 1, "t", REPAIR, [b"x"], [record(b"x", b"1", 1)[1]]))
            assert isinstance(from_wire(*reply.error), StorageError)
            reply = await wire.ask(ReplicaRead(0, 1, "t", [b"k"]))
            assert isinstance(from_wire(*reply.error), StorageError)
        finally:
            alive.cancel()


async def _land_all(stores: list[DiskStore]) -> None:
    while True:
        for store in stores:
            while store.syncs:
                store.land()
        await asyncio.sleep(0.001)


# --- purging (G1)


async def test_purge_skips_keys_with_unsynced_writes(disk: Bench) -> None:
    key, dead = record(b"k", b"", 1000, flags=TOMBSTONE)
    waiting, other = record(b"w", b"", 1000, flags=TOMBSTONE)
    disk.write((key, dead))
    await turn()
    disk.write((waiting, other))
    assert disk.store.read([waiting]) == [None]
    assert await disk.replica.purge([key, waiting], [dead, other]) == 0  # The next write assumes that both are there.
    await disk.land()
    await disk.land()
    assert await disk.replica.purge([key, waiting], [dead, other]) == 2
    assert disk.store.read([key, waiting]) == [None, None]
    assert (await disk.store.count()).records == 0
    disk.write(record(b"k", b"v", 2000))
    await disk.land()
    assert (await disk.scan())[0][0].items == [record(b"k", b"v", 2000)]


async def test_reads_do_not_wait_for_writes_that_a_snapshot_holds_back(disk):
    old = record(b"k", b"old", 1)
    new = record(b"k", b"new", 2)
    accepted = register_of(b"counter", ballot(NOW_MS, 1), State(1 << 16, b"1"))
    disk.replica.token_of = len
    disk.write(old)
    await disk.land()
    disk.replica.pause()
    written = disk.write(new, record(b"other", b"new", 2))
    disk.write((b"counter", accepted), mode=REPAIR)
    await turn()
    plain = []
    counter = []
    disk.replica.read_batch([b"k", b"other"], lambda records, _: plain.append(records))
    disk.replica.read_batch([b"counter"], lambda records, _: counter.append(records))
    assert plain == [[old[1], None]]
    assert (await disk.scan())[0][0].items == [old]
    assert counter == [[None]]
    assert not written
    assert not disk.read(b"k")
    disk.replica.resume()
    disk.replica.read_batch([b"counter"], lambda records, _: counter.append(records))
    assert counter == [[None]]
    await disk.land()
    assert written == [OK]
    assert counter == [[None], [accepted]]


async def test_during_a_snapshot_a_read_waits_only_for_the_sync_that_is_in_flight(disk):
    first = record(b"k", b"first", 1)
    second = record(b"k", b"second", 2)
    disk.write(first)
    await turn()
    disk.replica.pause()
    written = disk.write(second)
    seen = []
    disk.replica.read_batch([b"k"], lambda records, _: seen.append(records))
    assert not seen
    await disk.land()
    assert seen == [[first[1]]]
    assert not written


@pytest.mark.parametrize("order", [1, -1])
async def test_a_late_copy_does_not_hide_transaction_state(memory: Bench, order: int) -> None:
    acceptor = KeyAcceptor(memory.replica, memory.clock)
    memory.replica.token_of = lambda key: 0
    for ms, flags in [(1, 0), (2, HELD)][::order]:
        memory.write((b"k", pack(b"k", b"", REGISTERED | ms << 16, 1, flags=flags)), mode=REPAIR)
    assert list(acceptor.unresolved) == [b"k"]


@pytest.mark.parametrize("is_register", [False, True])
async def test_a_version_far_ahead_does_not_move_the_clock(memory: Bench, is_register: bool) -> None:
    memory.replica.token_of = lambda key: 0
    register = b"k", register_of(b"k", ballot(NOW_MS, 1), State(1, b"1"))
    memory.write(register if is_register else record(b"k", b"1", NOW_MS), mode=REPAIR)
    memory.write(record(b"k", b"2", NOW_MS + 100 * SKEW_MS))
    assert memory.replica.now_ms() == NOW_MS
