"""Whatever happens to one file of a closed store, it yields all of its data, or an error and deletes no data file."""

import random
import shutil

import pytest
from contract.storage_harness import inserts, rec
from storage.rocksdb_faults_support import opened

from agi.core.dht.errors import FolderUnusable, StorageCorrupt, StorageError
from agi.core.dht.storage.rocksdb.manifest import records as manifest_records
from agi.core.dht.storage.rocksdb.meta import read_meta
from agi.core.dht.storage.rocksdb.missing_files import CLOSED

pytestmark = [pytest.mark.heavy, pytest.mark.real_time]

SECTOR = 512


async def fill(directory):
    """Creates a store with several tables and a value file, and returns its records."""
    rng = random.Random(1)
    records = {}
    async with opened(directory) as store:
        for table in range(3):
            keys = [b"%d:%d" % (table, number) for number in range(10)]
            batch = {key: rec(key, rng.randbytes(20_000 if key == keys[0] else 100)) for key in keys}
            await store.apply(inserts(batch))
            await store.put_meta("tables", b"%d" % (table + 1))
            store._supervisor.engine.db.flush(True)
            records |= batch
    return records


def damaged(content, places):
    yield "absent", None
    for at in (
        sorted({len(content) * number // places for number in range(places)} | {len(content) - 1}) if content else ()
    ):
        sector = at - at % SECTOR
        yield f"cut at {at}", content[:at]
        yield f"flipped at {at}", content[:at] + bytes([content[at] ^ 1]) + content[at + 1 :]
        yield f"zeroed at {sector}", (content[:sector] + bytes(SECTOR) + content[sector + SECTOR :])[: len(content)]


def data_files(directory):
    return {path.name for path in directory.iterdir() if path.suffix in (".sst", ".dat")}


async def check(directory, records):
    before = data_files(directory)
    try:
        assert read_meta(directory, ["tables"]) == [b"3"]
    except (StorageError, FolderUnusable):
        assert data_files(directory) == before

    try:
        async with opened(directory) as store:
            for key, record in records.items():
                assert await store.get(key) == record
    except (StorageError, FolderUnusable):
        assert data_files(directory) >= before


async def test_no_damage_to_one_file_loses_data_silently(tmp_path):
    sound = tmp_path / "sound"
    records = await fill(sound)
    (sound / "reserve").unlink(missing_ok=True)

    for file in sorted(sound.iterdir()):
        places = 12 if file.name.startswith("MANIFEST") else 2
        for damage, content in dict(damaged(file.read_bytes(), places)).items():
            copy = shutil.copytree(sound, tmp_path / f"{file.name} {damage}")
            (copy / file.name).unlink()
            if content is not None:
                (copy / file.name).write_bytes(content)
            await check(copy, records)
            shutil.rmtree(copy)


async def test_a_copy_that_stops_in_the_manifest_is_refused(tmp_path):
    records = await fill(tmp_path / "sound")
    [manifest] = (tmp_path / "sound").glob("MANIFEST-*")

    for _, end in list(manifest_records(manifest)):
        copy = shutil.copytree(manifest.parent, tmp_path / str(end), ignore=shutil.ignore_patterns("dht.*", "reserve"))
        (copy / manifest.name).write_bytes(manifest.read_bytes()[: end - 1])
        await check(copy, records)


async def test_the_advice_for_a_damaged_checksum_file_works(tmp_path):
    records = await fill(tmp_path)
    name, size, checksum = (tmp_path / CLOSED).read_text().split()
    (tmp_path / CLOSED).write_text(f"{name} {size} {checksum[::-1]}")

    with pytest.raises(StorageCorrupt, match=f"only {CLOSED} may be damaged.*delete that file"):
        read_meta(tmp_path, [])
    (tmp_path / CLOSED).unlink()
    async with opened(tmp_path) as store:
        assert {key: await store.get(key) for key in records} == records
