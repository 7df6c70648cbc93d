"""The key filter has no false negatives after a crash, a shutdown, a purge, or use by an older version."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Iterable
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agi.core.dht.errors import StorageError
from agi.core.dht.protocol.formats.record import pack
from agi.core.dht.ring import token_bytes
from agi.core.dht.storage.base import Count, RecordBatch
from agi.core.dht.storage.rocksdb import key_filter
from agi.core.dht.storage.rocksdb.count import RecordCount
from agi.core.dht.storage.rocksdb.scan import CHUNK_ITEMS_MAX
from agi.core.dht.storage.rocksdb.store import RocksStore

pytestmark = pytest.mark.real_time
token_of = token_bytes("xxh3")
KEYS = [b"key:%02d" % n for n in range(60)]
SOME = st.sets(st.sampled_from(KEYS), max_size=20)
ACTIONS = st.lists(
    st.one_of(
        st.tuples(st.sampled_from(["write", "purge", "fail", "older version"]), SOME),
        st.tuples(st.sampled_from(["stop", "kill", "look", "look"]), st.just(set[bytes]())),
    ),
    max_size=30,
)


class Disk:
    """A fake of what RecordCount uses: the metadata family, the key index and the sequence number."""

    def __init__(self, *, lacks_space: bool = False) -> None:
        self.names: set[bytes] = set()
        self.facts: dict[bytes, bytes] = {}
        self.writes = 0
        self.engine: Any = SimpleNamespace(
            db=SimpleNamespace(latest_sequence_number=lambda: self.writes),
            meta=SimpleNamespace(get=self.facts.get, put=self.put, delete=self.delete),
            lacks_space=lacks_space,
        )

    def put(self, name: bytes, value: bytes) -> None:
        self.facts[name] = bytes(value)
        self.writes += 1

    def delete(self, name: bytes) -> None:
        self.facts.pop(name, None)
        self.writes += 1

    def keys_after(self, position: bytes) -> SimpleNamespace:
        def step(limit):
            keys = sorted(name for name in self.names if name >= cursor.start)[:7]
            cursor.is_done = len(keys) < 7
            if keys:
                cursor.start = keys[-1] + b"\0"
            return keys

        cursor = SimpleNamespace(start=position + b"\0", step=step)
        return cursor


def start(disk: Disk, folder: Path) -> RecordCount:
    """Starts the count as a store does, but lets the test drive the recount."""
    count = RecordCount(disk, token_of, folder)  # type: ignore[arg-type]  # it also fakes the scanner
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(asyncio, "create_task", lambda work, name: work.close())
        patch.setattr("agi.core.dht.storage.rocksdb.count.CHUNK_ITEMS_MAX", 7)
        count.start(disk.engine, "")
    return count


def new(count: RecordCount, keys: Iterable[bytes]) -> set[bytes]:
    """The keys that the filter reports as absent."""
    known = count.known
    found = set()
    for key in keys if known is not None else ():
        at = int.from_bytes(token_of(key)[5:])
        if not known[at >> 3] >> (at & 7) & 1:  # type: ignore[index]
            found.add(key)
    return found


@given(actions=ACTIONS, lacks_space=st.booleans())
def test_filter_never_reports_a_stored_key_as_absent(
    tmp_path_factory: pytest.TempPathFactory, actions: list[tuple[str, set[bytes]]], lacks_space: bool
) -> None:
    disk = Disk(lacks_space=lacks_space)
    folder = tmp_path_factory.mktemp("store")
    count = start(disk, folder)
    for action, keys in actions:
        inserts = sorted(keys - disk.names)
        match action:
            case "write" | "fail":
                count.expect(inserts)
                disk.names |= keys
                disk.writes += 1
                if action == "write":
                    count.changed(inserts, [])
                else:  # The write took effect anyway, and the process exits without saving its count.
                    assert not new(count, disk.names)
                    count = start(disk, folder)
            case "purge":
                purged = sorted(keys & disk.names)
                disk.names -= keys
                disk.writes += 1
                count.changed([], purged)
            case "look" if count._reached is not None:
                count._step()
            case "stop" | "older version":
                reached = count._reached
                count.save(disk.engine)
                stored = disk.facts.get(b"count")
                if action == "older version" and stored is not None:
                    disk.delete(b"count")
                    disk.names |= keys
                    disk.put(b"count", (int.from_bytes(stored) + len(inserts)).to_bytes(8, "big"))
                elif action == "older version":
                    disk.names |= keys
                    disk.writes += 1
                count = start(disk, folder)
                if action == "stop" and reached:
                    assert count._reached is None or count._reached > reached
            case "kill":
                count = start(disk, folder)
        assert not new(count, disk.names)
    while count._reached is not None:
        count._step()
    assert count.now(disk.engine) == Count(len(disk.names), True)
    assert not new(count, disk.names)
    assert new(count, [b"another"])


async def test_filter_is_correct_after_a_shutdown_and_a_kill(tmp_path: Path) -> None:
    records = {key: pack(key, b"v", 1 << 40, 1) for key in KEYS}
    store = RocksStore(tmp_path / "a", token_of)
    await store.open()
    store.write(RecordBatch(records, KEYS))
    await store.close()
    await store.open()
    known = store._count.known
    assert store._count._counting is None, "it takes the bits of the last process"
    assert known is not None, "it takes the bits of the last process"
    assert sum(map(int.bit_count, known)) == len(KEYS)
    assert len(known) == key_filter.BYTES
    assert store.read([*KEYS, b"new"]) == [*records.values(), None]
    store.write(RecordBatch({b"new": pack(b"new", b"v", 1 << 40, 1)}, [b"new"]))
    # A copy of a live directory is what a killed process leaves. Windows would not copy LOCK.
    shutil.copytree(tmp_path / "a", tmp_path / "b", ignore=shutil.ignore_patterns("LOCK"))
    await store.close()
    store = RocksStore(tmp_path / "b", token_of)
    await store.open()
    try:
        assert store._count.known is not None
        assert None not in store.headers([*KEYS, b"new"])
    finally:
        await store.close()


@pytest.mark.parametrize("value", [b"v", bytes(20_000)], ids=["small", "large"])
async def test_short_runs_finish_a_recount_and_start_no_other(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, value: bytes
) -> None:
    monkeypatch.setattr(RecordCount, "_recount", mock.AsyncMock())  # A run has time for only one step.
    keys = [b"key:%04d" % n for n in range(3 * CHUNK_ITEMS_MAX + 10)]
    store = RocksStore(tmp_path, token_of)
    await store.open()
    store.write(RecordBatch({key: pack(key, b"v", 1 << 40, 1) for key in keys}, keys))
    store._count.restart()
    for run in range(5):
        for key in (b"first:%d" % run, b"last:%d" % run):
            store.write(RecordBatch({key: pack(key, value, 1 << 40, 1)}, [key]))
            keys.append(key)
        await store.close()
        await store.open()
        assert None not in store.headers(keys)
        assert run < 2 or await store.count() == Count(len(keys), True)
    await store.close()


async def test_a_write_that_fails_may_still_have_taken_place(tmp_path: Path) -> None:
    store = RocksStore(tmp_path, token_of)
    await store.open()
    engine = store._supervisor.readable_engine()
    db = engine.db

    def write(writes: Any) -> None:
        db.write(writes)
        raise OSError(5, "Input/output error")

    engine.db = SimpleNamespace(write=write)  # type: ignore[assignment]
    store.on_failed = lambda error: None
    with pytest.raises(StorageError, match="Input/output"):
        store.write(RecordBatch({b"k": pack(b"k", b"v", 1 << 40, 1)}, [b"k"]))
    engine.db = db
    assert store.read([b"k"]) != [None]
    await store.close()
