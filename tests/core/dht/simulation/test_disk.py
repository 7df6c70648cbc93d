"""The simulated disk: its faults, and the losses of a crash and a power cut."""

from __future__ import annotations

import asyncio

import pytest
from simulated import batch_of, record_of, reopen, simulate

from agi.core.dht.errors import FolderUnusable, StorageClosed, StorageError, StorageFull
from agi.core.dht.protocol.formats.record import HEADER, shrink
from agi.core.dht.ring import token_bytes
from agi.core.dht.storage.base import RecordBatch
from agi.core.dht.testing import DiskFaults, SimDisk, Simulation


def test_crash_loses_exactly_a_suffix_of_the_unsynced_batches() -> None:
    """Over many crashes every prefix survives at some time. There is never a gap or half a batch, and no synced batch
    is lost."""

    async def body(sim: Simulation) -> None:
        rng = sim.stream("disk")
        survived: set[int] = set()
        for _ in range(100):
            disk = SimDisk("d", rng, sim.trace)
            store = await reopen(disk)
            await store.apply(batch_of(b"s1", b"s2"))
            for number in range(4):
                store.write(batch_of(b"a%d" % number, b"b%d" % number))
            keys = [b"%c%d" % (letter, number) for number in range(4) for letter in b"ab"]
            assert None not in store.read(keys)
            lost = disk.crash()
            with pytest.raises(StorageClosed):
                store.read([b"s1"])
            store = await reopen(disk)
            assert None not in store.read([b"s1", b"s2"])
            there = [record is not None for record in store.read(keys)]
            kept = 4 - lost
            assert there == [True] * 2 * kept + [False] * 2 * lost
            assert disk.crashes_that_lost_data == (lost > 0)
            survived.add(kept)
        assert survived == {0, 1, 2, 3, 4}

    simulate(body)


def test_only_a_power_loss_loses_what_was_written() -> None:
    async def body(sim: Simulation) -> None:
        disk = SimDisk("d", sim.stream("disk"), sim.trace)
        for number in range(20):
            store = await reopen(disk)
            store.write(batch_of(b"k%d" % number))
            assert disk.crash(power_loss=False) == 0
        store = await reopen(disk)
        assert (await store.count()).records == 20
        assert disk.crashes_that_lost_data == 0

    simulate(body)


def test_a_sync_covers_what_was_written_before_it_and_no_more() -> None:
    async def body(sim: Simulation) -> None:
        disk = SimDisk("d", sim.stream("disk"), sim.trace)
        store = await reopen(disk)
        done: list[Exception | None] = []
        store.write(batch_of(b"before"))
        store.sync(done.append)
        with pytest.raises(StorageError, match="another sync"):
            store.sync(done.append)
        store.write(batch_of(b"after"))
        assert done == []
        assert disk.unsynced == 2
        await asyncio.sleep(1)
        assert done == [None]
        assert disk.unsynced == 1
        await store.close()
        assert disk.unsynced == 0

    simulate(body)


def test_metadata_is_synced_in_order_with_the_records() -> None:
    async def body(sim: Simulation) -> None:
        disk = SimDisk("d", sim.stream("disk"), sim.trace)
        store = await reopen(disk)
        store.write(batch_of(b"earlier"))
        await store.put_meta("topology", b"epoch 1")
        disk.crash()
        store = await reopen(disk)
        assert await store.get_meta("topology") == b"epoch 1"
        assert await store.get_meta("other") is None
        assert store.read([b"earlier"]) != [None]

    simulate(body)


def test_a_killed_host_never_sees_its_sync_end() -> None:
    async def body(sim: Simulation) -> None:
        disk = SimDisk("d", sim.stream("disk"), sim.trace)
        disk.faults = DiskFaults(sync_s=(1.0, 1.0))
        host = sim.host("a")
        host.on_end.append(disk.end_hook)
        done: list[object] = []

        async def main() -> None:
            store = await reopen(disk)
            store.write(batch_of(b"k"))
            store.sync(done.append)
            try:
                await asyncio.sleep(100)
            finally:
                store.write(batch_of(b"cleanup"))

        host.boot(main)
        await asyncio.sleep(0.5)
        with pytest.raises(FolderUnusable):
            await disk.store().open()
        writes = disk.writes
        host.kill()
        await asyncio.sleep(5)
        assert done == []
        assert disk.writes == writes
        assert disk.unsynced == 0
        await disk.store().open()

    simulate(body)


@pytest.mark.parametrize("inserts", [[], [b"new", b"old"]])
def test_a_batch_that_misreports_its_new_keys_is_a_bug(inserts: list[bytes]) -> None:
    async def body(sim: Simulation) -> None:
        store = await reopen(SimDisk("d", sim.stream("disk"), sim.trace))
        store.write(batch_of(b"old"))
        with pytest.raises(AssertionError, match="new keys"):
            store.write(RecordBatch({key: record_of(key, b"v") for key in (b"new", b"old")}, inserts))

    simulate(body)


def test_disk_faults_full_slow_and_failed_sync() -> None:
    async def body(sim: Simulation) -> None:
        disk = SimDisk("d", sim.stream("disk"), sim.trace)
        store = await reopen(disk)
        disk.faults = DiskFaults(full_chance=1.0)
        with pytest.raises(StorageFull):
            store.write(batch_of(b"k"))
        assert store.read([b"k"]) == [None]
        disk.faults = DiskFaults(slow_sync_chance=1.0, slow_sync_s=(3.0, 3.0))
        began = sim.now
        await store.apply(batch_of(b"k"))
        assert sim.now - began == 3.0
        disk.faults = DiskFaults(sync_error_chance=1.0)
        with pytest.raises(StorageError):
            await store.apply(batch_of(b"lost"))
        disk.faults = DiskFaults()
        for call in (lambda: store.write(batch_of(b"x")), lambda: store.read([b"k"]), lambda: store.sync(print)):
            with pytest.raises(StorageError, match="unusable"):
                call()
        await store.close()
        store = await reopen(disk)
        assert store.read([b"k"]) != [None]

    simulate(body)


def test_scans_counts_and_expiry_agree_with_a_model() -> None:
    async def body(sim: Simulation) -> None:
        rng = sim.stream("model")
        token = token_bytes("md5")
        disk = SimDisk("d", rng, sim.trace)
        store = await reopen(disk)
        model: dict[bytes, bytes] = {}
        for number in range(600):
            key = b"key%02d" % rng.randrange(60)
            if rng.random() < 0.2:
                store.write(RecordBatch(purges=[key]))
                model.pop(key, None)
            else:
                expires = rng.choice([0, 0, rng.randrange(1, 1000)])
                record = record_of(key, b"v%d" % number, expires_ms=expires)
                if expires and rng.random() < 0.3:
                    record = shrink(key, record)
                store.write(RecordBatch({key: record}, [] if key in model else [key]))
                model[key] = record
            if number % 200 == 100:
                await store.close()
                store = await reopen(disk)
        ordered = sorted(model.items())
        assert (await store.count()).records == len(model)
        assert (await store.count()).exact
        page = await store.scan(b"key10", b"key30", 1000, 1 << 20)
        assert page.items == [item for item in ordered if b"key10" <= item[0] < b"key30"]
        assert page.complete
        assert (await store.scan(b"", None, 5, 1 << 20)).items == ordered[:5]
        assert not (await store.scan(b"", None, 5, 1 << 20)).complete
        assert (await store.scan(b"", None, 5, 1)).items == ordered[:1]
        by_token = sorted(model.items(), key=lambda item: (token(item[0]), item[0]))
        got: list[tuple[bytes, bytes]] = []
        after = None
        while True:
            part = await store.scan_tokens(0, (1 << 64) - 1, 7, after)
            got += part.items
            if part.complete:
                break
            after = part.items[-1][0]
        assert got == by_token
        low = 1 << 62
        high = 3 << 62
        expected = [item for item in by_token if low <= int.from_bytes(token(item[0]), "big") <= high]
        assert (await store.scan_tokens(low, high, 1000)).items == expected
        due = [
            (int.from_bytes(record[32:40], "big"), key, record)
            for key, record in model.items()
            if 0 < int.from_bytes(record[32:40], "big") < 500 and not record[16] & 0x80
        ]
        assert await store.expired(500, 1000) == [(key, record[:HEADER]) for _, key, record in sorted(due)]
        assert len(await store.expired(500, 2)) == 2

    simulate(body)
