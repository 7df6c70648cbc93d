"""Long scans of a RocksDB store read ahead, and still return exactly what the store holds."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from contract.storage_harness import token_of
from waiting import until

from agi.core.dht.protocol.formats.record import HEADER, pack
from agi.core.dht.storage.base import RecordBatch
from agi.core.dht.storage.encryption import RecordCipher
from agi.core.dht.storage.key_file import new_key, write_keys
from agi.core.dht.storage.rocksdb import cold_reads, read_ahead
from agi.core.dht.storage.rocksdb.store import RocksStore
from agi.core.dht.storage.rocksdb.supervisor import EngineSupervisor

pytestmark = pytest.mark.real_time
KEYS = 3000
PAGE = 20


@pytest.fixture(autouse=True)
def small_sizes(monkeypatch: pytest.MonkeyPatch) -> None:
    sizes = {"LONG_KEYS": 50, "STEP_KEYS": 32, "BUCKET_KEYS": 64, "BUFFER_BYTES": 1, "FREE_BYTES": 0, "CHECK_S": 0.01}
    for name, size in sizes.items():
        monkeypatch.setattr(read_ahead, name, size)
    monkeypatch.setattr(cold_reads, "COLD_FOR_S", 0)  # A busy machine can pass for a slow disk.


class Scanned:
    """A store without caches, a model of its contents, and a count of its point lookups."""

    def __init__(self, store: RocksStore) -> None:
        self.store = store
        self.rng = random.Random(1)
        self.model: dict[bytes, bytes] = {}
        self.lookups = 0

    def put(self, keys: list[bytes], size: int = 60) -> None:
        records = {key: pack(key, b"secret" + self.rng.randbytes(size), 1 << 40, 1) for key in keys}
        self.store.write(RecordBatch(records, [key for key in records if key not in self.model]))
        self.model |= records

    def purge(self, keys: list[bytes]) -> None:
        self.store.write(RecordBatch(purges=keys))
        for key in keys:
            self.model.pop(key, None)

    def some(self, count: int) -> list[bytes]:
        return [b"%05d" % number for number in self.rng.sample(range(KEYS + 100), count)]

    async def scan(
        self,
        low: bytes = b"",
        high: bytes | None = None,
        *,
        reverse: bool = False,
        each: Callable[[list[bytes]], None] = lambda keys: None,
    ) -> None:
        """Scans a range, compares every page with the model, and calls `each` with its keys."""
        while True:
            page = await self.store.scan(low, high, PAGE, 1 << 20, reverse=reverse)
            left = sorted([key for key in self.model if low <= key < (high or b"~")], reverse=reverse)
            assert page.items == [(key, self.model[key]) for key in left[:PAGE]]
            if page.complete:
                return
            low, high = (low, page.items[-1][0]) if reverse else (page.items[-1][0] + b"\0", high)
            each(left[:PAGE])
            for _ in range(40):
                await asyncio.sleep(0)


@asynccontextmanager
async def filled(folder: Path, cipher: RecordCipher | None = None) -> AsyncIterator[Scanned]:
    store = RocksStore(folder / "data", token_of, cache_size_mb=0, cipher=cipher)
    await store.open()
    try:
        await until(lambda: cipher is None or cipher.whole, "the store is encrypted")
        scanned = Scanned(store)
        engine = store._supervisor.readable_engine()
        scanned.put([b"%05d" % number for number in range(KEYS)])
        scanned.put(scanned.some(3), store.large_bytes)
        engine.flush()

        def get(place: bytes) -> bytes | None:
            scanned.lookups += 1
            return engine.db.get(place)

        engine.get = get
        engine._choose_get = lambda: None  # type: ignore[method-assign]
        yield scanned
    finally:
        await store.close()


@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize("bounds", [(b"", None), (b"00500", b"02900")])
async def test_a_long_scan_needs_few_lookups_and_sees_every_write(
    tmp_path: Path, bounds: tuple[bytes, bytes | None], reverse: bool
) -> None:
    async with filled(tmp_path) as scanned:

        def write(_: list[bytes]) -> None:
            scanned.put(scanned.some(2))
            gone = scanned.some(1)
            scanned.purge(gone)
            assert scanned.store.read(gone) == [None]

        await scanned.scan(*bounds, reverse=reverse, each=write)
        assert scanned.lookups < KEYS / 4
        await until(lambda: scanned.store._ahead._copy is None, "the copy is deleted")


async def test_a_cold_store_reads_ahead_too(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cold_reads.ColdReads, "is_cold", True)
    async with filled(tmp_path) as scanned:
        await scanned.scan()
        assert scanned.lookups < KEYS / 4


async def test_overwriting_the_scanned_keys_needs_few_lookups(tmp_path: Path) -> None:
    """`delete_prefix` does that, with tombstones."""
    async with filled(tmp_path) as scanned:

        def overwrite(keys: list[bytes]) -> None:
            headers = [header[:HEADER] for header in scanned.store.headers(keys)]
            assert headers == [scanned.model[key][:HEADER] for key in keys]
            scanned.put(keys)
            assert scanned.store.read(keys[:1]) == [scanned.model[keys[0]]]

        await scanned.scan(each=overwrite)
        assert scanned.lookups < KEYS / 3


async def test_nothing_is_copied_for_a_narrow_range_or_random_pages(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    copied: list[object] = []
    monkeypatch.setattr(read_ahead._SortedCopy, "_append", lambda *given: copied.append(given))
    async with filled(tmp_path) as scanned:
        await scanned.scan(b"01000", b"01600")
        for start in scanned.some(200):
            await scanned.store.scan(start, None, 5, 1 << 20)
            await asyncio.sleep(0)
        assert not copied


async def test_an_abandoned_scan_copies_little_and_its_copy_is_deleted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(read_ahead, "PACE", 10)
    async with filled(tmp_path) as scanned:
        ahead = scanned.store._ahead
        for start in (b"", b"00020", b"00040"):
            await scanned.store.scan(start, None, PAGE, 1 << 20)
        for _ in range(500):
            await asyncio.sleep(0)
        assert ahead._copy is not None
        assert not ahead._copy.ready
        ahead._scans[0].ends_at = 0.0
        await until(lambda: ahead._copy is None, "the copy is deleted")


@pytest.mark.parametrize("fault", ["garbled", "truncated", "disk full"])
async def test_a_scan_survives_the_loss_of_its_copy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    async with filled(tmp_path) as scanned:

        def strike(keys: list[bytes]) -> None:
            if keys[0] != b"01000":
                return
            copy = scanned.store._ahead._copy
            assert copy is not None
            assert copy.ready
            if fault == "disk full":
                monkeypatch.setattr(EngineSupervisor, "lacks_space", True)
                return
            copy._file.seek(0)
            content = copy._file.read().replace(b"secret", b"SECRET") if fault == "garbled" else b""
            copy._file.seek(0)
            copy._file.truncate(copy._file.write(content))

        await scanned.scan(each=strike)
        assert scanned.lookups > KEYS / 2


async def test_the_copy_of_an_encrypted_store_is_encrypted(tmp_path: Path) -> None:
    write_keys(tmp_path / "key", [new_key()])
    async with filled(tmp_path, RecordCipher(tmp_path / "key")) as scanned:
        contents: list[bytes] = []

        def look(keys: list[bytes]) -> None:
            copy = scanned.store._ahead._copy if keys[0] == b"02000" else None
            if copy is not None:
                copy._file.seek(0)
                contents.append(copy._file.read())

        await scanned.scan(each=look)
        assert scanned.lookups < KEYS / 4
        assert len(contents[0]) > 100 * KEYS
        assert b"secret" not in contents[0]
