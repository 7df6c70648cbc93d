"""The memory store's size accounting, and the writes that it rejects above its limit. contract/ tests the rest."""

from __future__ import annotations

import asyncio
import random
import subprocess
import sys
from pathlib import Path

import pytest
from cluster import CLOCK, Cluster
from contract.storage_harness import inserts, promise, rec, token_of

from agi.core.dht.errors import DHTError, OutcomeUnknown, StorageFull
from agi.core.dht.protocol.formats.record import REGISTERED, SHRUNK, TOMBSTONE
from agi.core.dht.runtime.memory_limit import memory_bytes
from agi.core.dht.storage.base import RecordBatch
from agi.core.dht.storage.memory import EXPIRY_BYTES, KEY_BYTES, MemoryStore

GROW = """
import asyncio, gc, sys, xxhash
from agi.core.dht.runtime.malloc import keep_freed_memory
from agi.core.dht.protocol.formats.record import pack
from agi.core.dht.storage.base import RecordBatch
from agi.core.dht.storage.memory import MemoryStore

def resident():
    return next(int(line.split()[1]) << 10 for line in open("/proc/self/status") if line.startswith("VmRSS"))

async def main(count, size, expires_ms):
    keep_freed_memory()
    store = MemoryStore(xxhash.xxh3_64_digest)
    await store.open()
    gc.collect()
    before = resident()
    for round in (1, 2):
        for at in range(count):
            key = b"session:%08d" % at
            record = pack(key, bytes(size), round, 1, expires_ms=expires_ms and expires_ms + at)
            store.write(RecordBatch({key: record}, [key] if round == 1 else []))
    await store.scan(b"", None, 1, 1)
    print(resident() - before, (await store.stats()).engine["used_bytes"])

asyncio.run(main(*map(int, sys.argv[1:])))
"""


@pytest.mark.parametrize("shape", [(100_000, 100, 0), (40_000, 100, 10**13), (5_000, 10_000, 0)])
@pytest.mark.linux
async def test_size_accounting_matches_process_memory(shape: tuple[int, int, int]) -> None:
    command = [sys.executable, "-c", GROW, *map(str, shape)]
    said = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, timeout=60, check=True)
    real, counted = map(int, said.stdout.split())
    assert abs(counted - real) < 0.2 * real


async def test_size_counts_every_byte_of_keys_and_records() -> None:
    store = MemoryStore(token_of)
    rng = random.Random(1)
    held = dict[bytes, bytes]()
    await store.open()
    for number in range(2000):
        keys = {b"%d" % rng.randrange(300) for _ in range(rng.randint(1, 4))}
        batch = RecordBatch({key: rec(key, bytes(rng.randrange(2000)), hlc=number) for key in keys})
        batch.inserts = [key for key in keys if key not in held]
        held |= batch.records
        store.write(batch)
        if number % 3 == 0:
            purges = [b"%d" % rng.randrange(300), b"never there"]
            store.write(RecordBatch(purges=purges))
            for key in purges:
                held.pop(key, None)
    stats = await store.stats()
    assert (stats.records, stats.exact) == (len(held), True)
    assert stats.bytes == sum(len(key) + len(record) for key, record in held.items())
    assert stats.engine["used_bytes"] == stats.bytes + KEY_BYTES * len(held)
    store.write(inserts({b"soon": rec(b"soon", expires_ms=9)}))
    assert (await store.stats()).engine["used_bytes"] == (
        stats.engine["used_bytes"] + KEY_BYTES + EXPIRY_BYTES + len(b"soon") + len(rec(b"soon"))
    )


async def test_full_store_rejects_growth_but_accepts_essential_writes() -> None:
    store = MemoryStore(token_of, max_mb=1)
    await store.open()
    held: dict[bytes, bytes] = {}
    with pytest.raises(StorageFull, match="0 of 1 MiB; raise storage"):
        for number in range(2000):
            key = b"%d" % number
            store.write(inserts({key: rec(key, bytes(1000))}))
            held[key] = rec(key, bytes(1000))
    assert 700 < len(held) < 1000
    assert store.read(list(held)) == list(held.values())
    # These writes need no additional memory.
    store.write(RecordBatch({b"0": rec(b"0", bytes(900), hlc=2)}))
    store.write(inserts({b"gone %d" % at: rec(b"gone %d" % at, b"", flags=TOMBSTONE) for at in range(100)}))
    store.write(RecordBatch({b"1": rec(b"1", b"", hlc=2, flags=SHRUNK)}))
    store.write(RecordBatch(promises={b"0": promise(1)}))
    await store.put_meta("vote", bytes(1000))
    # Any other write needs the replica's admission, for which it may use the reserve.
    repair = inserts({b"repaired": rec(b"repaired", bytes(100_000))})
    for batch in (repair, inserts({b"register": rec(b"register", hlc=REGISTERED + 1)})):
        with pytest.raises(StorageFull):
            store.write(batch)
    store.check_reserve(100_000, 100_000)
    repair.urgent = True
    store.write(repair)
    with pytest.raises(StorageFull):
        store.check_reserve(50_000, 50_000)
    store.check_reserve(-1, 50_000)
    store.write(RecordBatch(purges=list(held)))
    store.write(inserts({b"more": rec(b"more", bytes(1000))}))


async def test_full_cluster_fails_fast_and_serves_reads_and_deletes() -> None:
    async with Cluster(3, store=lambda _: MemoryStore(token_of, max_mb=8)) as cluster:
        client = await cluster.client()
        await client.put("first", b"v")
        errors: list[DHTError] = []
        slowest = 0.0
        for number in range(40):
            began = CLOCK.monotonic()
            try:
                await client.put(f"k{number}", bytes(1 << 20))
            except DHTError as error:
                errors.append(error)
            slowest = max(slowest, CLOCK.monotonic() - began)
        assert len(errors) > 30
        assert {type(error) for error in errors} <= {StorageFull, OutcomeUnknown}
        assert isinstance(errors[-1], StorageFull)
        assert "storage.memory_max_mb" in str(errors[-1])
        assert slowest < 2.5  # half of a call's timeout
        assert await client.get("first") == b"v"
        assert len(await client.get("k0")) == 1 << 20
        for number in range(3):
            with pytest.raises(StorageFull):
                await client.put(f"once{number}", bytes(1 << 20), if_absent=True)
            assert await client.get(f"once{number}") is None
        await client.put("small", b"v", if_absent=True)
        assert await client.incr("visits") == 1
        assert await client.delete("k0")
        assert await client.get("k0") is None
        await client.put("again", bytes(1 << 19))


def lay(root: Path, files: dict[str, str]) -> Path:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    return root


@pytest.mark.parametrize(
    ("files", "limit"),
    [
        ({}, None),
        ({"proc/self/cgroup": "0::/\n", "sys/fs/cgroup/memory.max": "67108864\n"}, 67108864),
        ({"proc/self/cgroup": "0::/a/b\n", "sys/fs/cgroup/a/b/memory.max": "max\n"}, None),
        (
            {
                "proc/self/cgroup": "0::/job/step/task\n",
                "sys/fs/cgroup/job/step/task/memory.max": "max\n",
                "sys/fs/cgroup/job/step/memory.max": "40000000\n",
                "sys/fs/cgroup/job/memory.max": "30000000\n",
            },
            30000000,
        ),
        (
            {
                "proc/self/cgroup": "0::/job\n",
                "sys/fs/cgroup/job/memory.max": "40000000\n",
                "sys/fs/cgroup/job/memory.high": "35000000\n",
            },
            35000000,
        ),
        (
            {
                "proc/self/cgroup": "5:cpu,cpuacct:/x\n4:memory:/docker/1\n0::/\n",
                # A container sees its own cgroup as the root.
                "sys/fs/cgroup/memory/memory.limit_in_bytes": "50000000\n",
            },
            50000000,
        ),
        (
            {
                "proc/self/cgroup": "4:memory:/\n",
                "sys/fs/cgroup/memory/memory.limit_in_bytes": "9223372036854771712\n",
            },
            None,
        ),
    ],
)
def test_available_memory_is_the_minimum_of_machine_and_cgroups(
    tmp_path: Path, files: dict[str, str], limit: int | None
) -> None:
    nothing = memory_bytes(tmp_path / "nowhere")
    assert nothing > 1 << 28
    assert memory_bytes(lay(tmp_path, files)) == (limit or nothing)


async def test_values_under_consensus_leave_room_for_repairs() -> None:
    store = MemoryStore(token_of, max_mb=1)
    await store.open()
    with pytest.raises(StorageFull):
        for key in (b"%d" % at for at in range(2000)):
            store.write(inserts({key: rec(key, bytes(1000), hlc=REGISTERED + 1)}))
    repair = inserts({b"missed": rec(b"missed", bytes(20_000))})
    repair.urgent = True
    store.write(repair)
    assert store.read([b"missed"]) != [None]


@pytest.mark.parametrize("per_turn", [0, 1, 600])
async def test_scans_finish_while_new_keys_keep_arriving(per_turn: int) -> None:
    def write(keys: list[bytes]) -> None:
        store.write(RecordBatch({key: rec(key, b"") for key in keys}, keys))

    store = MemoryStore(token_of)
    old = [b"a%04d" % at for at in range(2000)]
    await store.open()
    write(old)
    scans = asyncio.gather(*(store.scan(b"a", b"b", 3000, 1 << 20) for _ in range(2)))
    for turn in range(30):
        write([b"z%d:%d" % (turn, at) for at in range(per_turn)])
        await asyncio.sleep(0)
    is_done = scans.done()
    assert [[key for key, _ in page.items] for page in await scans] == [old, old]
    assert is_done
