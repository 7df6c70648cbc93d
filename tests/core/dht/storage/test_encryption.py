"""Encryption at rest: no plaintext reaches the disk, and a wrong key or tampered data raises a typed error."""

from __future__ import annotations

import asyncio
import os
import random
import shutil
import subprocess
import sys
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from contract.storage_harness import (
    all_by_key,
    all_by_token,
    all_hints,
    by_token,
    hint,
    inserts,
    many,
    rec,
    redis_server,
    token_of,
)
from storage.damaged_tables_support import ALONE, damage, is_readable
from structlog.testing import capture_logs
from waiting import until

from agi.core.dht.errors import KeyFileUnusable, StorageCorrupt
from agi.core.dht.protocol.formats.record import HEADER
from agi.core.dht.storage import data_keys, encryption
from agi.core.dht.storage.base import Count, RecordBatch
from agi.core.dht.storage.encryption import RecordCipher
from agi.core.dht.storage.key_file import new_key, read_keys, write_keys
from agi.core.dht.storage.redis.store import RedisStore
from agi.core.dht.storage.rocksdb import encrypt_existing, value_files
from agi.core.dht.storage.rocksdb.store import RocksStore

pytestmark = pytest.mark.real_time
TOKEN_MAX = (1 << 64) - 1


@pytest.fixture
def key_file(tmp_path: Path) -> Path:
    file = tmp_path / "node.key"
    write_keys(file, [new_key()])
    return file


@asynccontextmanager
async def opened(folder: Path, key_file: Path | None, *, whole: bool = True) -> AsyncIterator[RocksStore]:
    """Opens a store and waits until its background encryption pass has finished."""
    store = RocksStore(folder, token_of, cipher=RecordCipher(key_file) if key_file else None)
    await store.open()
    try:
        if key_file and whole:
            await until(lambda: store.sealing()["whole"], "all data is sealed")
        yield store
    finally:
        await store.close()


def found_in(folder: Path, text: bytes) -> list[str]:
    files = (path for path in folder.rglob("*") if path.is_file() and path.name != "LOCK")  # Windows locks that one.
    return [path.name for path in files if text in path.read_bytes()]


async def test_no_plaintext_value_is_in_the_data_directory(tmp_path: Path, key_file: Path) -> None:
    content = many(300)
    hints = [hint(number, value=b"value of a hint") for number in range(20)]
    for sealed, folder in ((False, tmp_path / "clear"), (True, tmp_path / "sealed")):
        async with opened(folder, key_file if sealed else None) as store:
            await store.apply(inserts(content))
            await store.save_hints(hints, [])
            assert bool(found_in(folder, b"value of ")) != sealed  # in the log
        assert bool(found_in(folder, b"value of ")) != sealed  # in tables
        async with opened(folder, key_file if sealed else None) as store:
            assert await store.get_many(list(content)) == list(content.values())
            assert await all_by_key(store, 100) == sorted(content.items())
            assert await all_by_token(store, 0, TOKEN_MAX, 100) == by_token(content)
            assert (await all_hints(store))[0] == [hint(n, value=b"value of a hint") for n in range(20)]
            listed = (await store.list_tokens(0, TOKEN_MAX, 1000)).items
            assert listed == [(key, record[:HEADER], len(record)) for key, record in by_token(content)][: len(listed)]


@pytest.mark.parametrize("large_bytes", [1000, 0], ids=["tables", "value files"])
async def test_existing_plaintext_is_encrypted_in_the_background(
    tmp_path: Path, key_file: Path, monkeypatch: pytest.MonkeyPatch, large_bytes: int
) -> None:
    """Meanwhile both kinds of record are served. The plaintext versions are removed from RocksDB's files too."""
    monkeypatch.setattr(RocksStore, "large_bytes", large_bytes)
    monkeypatch.setattr(value_files, "FILE_BYTES", 50_000)
    folder = tmp_path / "data"
    content = many(2000)
    async with opened(folder, None) as store:
        await store.apply(inserts(content))
        replaced = {key: rec(key, b"value of %b, again" % key, hlc=5000) for key in list(content)[500:700]}
        await store.apply(RecordBatch(dict(replaced)))
        content |= replaced
        await store.save_hints([hint(1, value=b"value of a hint")], [])
    async with opened(folder, key_file, whole=False) as store:
        newer = {key: rec(key, b"newer", hlc=9000) for key in list(content)[:100]}
        await store.apply(inserts(newer))
        content |= newer
        assert await store.get_many(list(content)) == list(content.values())
        await until(lambda: store.sealing()["whole"], "all data is sealed")
        assert await store.get_many(list(content)) == list(content.values())
        assert len((await all_hints(store))[0]) == 1
    assert found_in(folder, b"value of ") == []


async def test_encryption_pass_resumes_once_a_damaged_table_has_healed(
    tmp_path: Path, key_file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(encrypt_existing, "DAMAGE_PAUSE_S", 0.01)
    folder = tmp_path / "data"
    content = many(600)
    async with opened(folder, None) as store:
        await store.apply(inserts(content))
        store._supervisor.readable_engine().flush()
        await store.apply(RecordBatch(dict(content)))  # The older table then provides a record for each lost one.
        store._supervisor.readable_engine().flush()
        table = folder / max(store._supervisor.readable_engine().tables("default"))
    damage(table, 0.4)
    with capture_logs() as logs:
        async with opened(folder, key_file, whole=False) as store:
            await until(lambda: store._tables.damaged, "the pass has found the damage")
            await store._tables.rewrite(ALONE)
            await until(lambda: any("was in a damaged table" in log.get("error", "") for log in logs), "it waits")
            assert not store.sealing()["whole"]
            store.write(RecordBatch({key: record for key, record in content.items() if not is_readable(store, key)}))
            await until(lambda: store.sealing()["whole"], "all data is sealed")
            assert await store.get_many(list(content)) == list(content.values())
    assert found_in(folder, b"value of ") == []


async def test_encrypting_large_records_needs_little_space(
    tmp_path: Path, key_file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(value_files, "FILE_BYTES", 100_000)
    folder = tmp_path / "data"
    content = {key: rec(key, key * 900) for key in many(200)}
    async with opened(folder, None) as store:
        await store.apply(inserts(content))
    begin = value_files.ValueFiles._begin
    most = 0

    def watched(self: value_files.ValueFiles, number: int) -> None:
        nonlocal most
        begin(self, number)
        most = max(most, len(list(folder.glob("values-*"))))

    monkeypatch.setattr(value_files.ValueFiles, "_begin", watched)
    before = len(list(folder.glob("values-*")))
    async with opened(folder, key_file) as store:
        assert await all_by_key(store, 100) == sorted(content.items())
    assert before < most <= before + 3


async def test_a_changed_or_moved_record_is_not_served(tmp_path: Path, key_file: Path) -> None:
    async with opened(tmp_path / "data", key_file) as store:
        await store.apply(inserts({key: rec(key) for key in (b"a", b"b", b"c")}))
        await store.save_hints([hint(1), hint(2)], [])
        engine = store._supervisor.readable_engine()
        stored = {key: engine.db[token_of(key) + key] for key in (b"a", b"b")}
        for at in range(len(stored[b"a"])):
            flipped = bytearray(stored[b"a"])
            flipped[at] ^= 1
            engine.db[token_of(b"a") + b"a"] = bytes(flipped)
            store._cache.clear()
            with pytest.raises(StorageCorrupt, match="key b'a'"):
                store.read([b"a"])
        engine.db[token_of(b"c") + b"c"] = stored[b"b"]
        with pytest.raises(StorageCorrupt, match="key b'c'"):
            store.read([b"c"])
        engine.db[token_of(b"c") + b"c"] = rec(b"c", b"planted")
        with pytest.raises(StorageCorrupt, match="key b'c' is plaintext"):
            store.read([b"c"])
        assert store.read([b"b"]) == [rec(b"b")]
        engine.hints[hint(1).name] = engine.hints[hint(2).name]
        assert await all_hints(store) == ([hint(2)], [hint(1).name])


async def test_wrong_or_missing_key_raises_a_specific_error(tmp_path: Path, key_file: Path) -> None:
    folder = tmp_path / "data"
    async with opened(folder, key_file) as store:
        await store.apply(inserts({b"k": rec(b"k")}))
    right = read_keys(key_file)[0]
    other = new_key()
    write_keys(tmp_path / "other.key", [other])
    for file, message in (
        (None, f"encrypted with key {right.id}: set dht.storage.key_file"),
        (tmp_path / "other.key", f"encrypted with key {right.id}, but .*other.key has only {other.id}"),
        (tmp_path / "none.key", r"cannot read the key file .*none\.key: .*; `agi-dht key-file` creates one"),
    ):
        with pytest.raises(KeyFileUnusable, match=message):
            async with opened(folder, file):
                pass
    async with opened(folder, key_file) as store:  # The attempts changed nothing.
        assert store.read([b"k"]) == [rec(b"k")]
        assert await store.count() == Count(1, True)
    facts = RocksStore(folder, token_of, facts_only=True)  # This is how `restore-folder` opens a copy.
    await facts.open()
    assert await facts.get_meta("identity") is None
    await facts.close()


async def test_redis_server_receives_no_plaintext_value(tmp_path: Path, key_file: Path) -> None:
    with redis_server(tmp_path) as server:
        for cipher in (None, RecordCipher(key_file)):
            store = RedisStore(server.url, "n", token_of, cipher=cipher)
            await store.open()
            await store.apply(inserts({b"new" if cipher else b"old": rec(b"new" if cipher else b"old", b"a secret")}))
            assert await store.get(b"old") == rec(b"old", b"a secret")
            stored = await store._server.open_client().hgetall(store._server.records)  # type: ignore[misc]  # redis-py's types
            assert [key for key, record in stored.items() if b"a secret" in record] == [b"old"]
            await store.close()
        without = RedisStore(server.url, "n", token_of)
        with pytest.raises(KeyFileUnusable, match=r"set dht\.storage\.key_file"):
            await without.open()


async def test_plaintext_cannot_be_reenabled_without_the_key(tmp_path: Path, key_file: Path) -> None:
    async with opened(tmp_path / "data", key_file) as store:
        kept = await data_keys.load(store)
        assert kept is not None
        assert kept.whole
        await data_keys.save(store, data_keys.StoredDataKeys(kept.keys, False))
    with pytest.raises(StorageCorrupt, match="data key 1 failed authentication"):
        async with opened(tmp_path / "data", key_file):
            pass


async def test_running_store_accepts_a_new_key(tmp_path: Path, key_file: Path) -> None:
    folder = tmp_path / "data"
    [old] = read_keys(key_file)
    new = new_key()
    async with opened(folder, key_file) as store:
        cipher = store.cipher
        assert cipher is not None
        await store.apply(inserts({b"k": rec(b"k")}))
        key_file.write_text("no key")
        await cipher.check_key_file(store)
        assert store.sealing()["key"] == old.id, "the store keeps its current key"
        write_keys(key_file, [new, old])
        before = tmp_path / "before"
        await store.checkpoint(before)
        await cipher.check_key_file(store)
        assert store.sealing()["key"] == new.id
        await store.apply(inserts({b"l": rec(b"l")}))
    for left, data in (([new], folder), ([new, old], before)):
        write_keys(key_file, left)
        async with opened(data, key_file) as store:
            assert store.read([b"k"]) == [rec(b"k")]
    with pytest.raises(KeyFileUnusable, match=old.id):
        write_keys(key_file, [old])
        async with opened(folder, key_file):
            pass


async def test_many_starts_leave_few_data_keys(tmp_path: Path, key_file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(encryption, "DATA_KEYS_MAX", 3)
    content: dict[bytes, bytes] = {}
    for start in range(8):
        async with opened(tmp_path / "data", key_file) as store:
            cipher = store.cipher
            assert cipher is not None
            await until(lambda: not cipher.has_work, "the pass has ended")  # noqa: B023  # awaited here
            assert len(cipher._secrets) <= 3
            content |= many(20, b"start %d:" % start)
            await store.apply(inserts(many(20, b"start %d:" % start)))
            await store.save_hints([hint(start)], [])
            store._cache.clear()
            assert await all_by_key(store, 100) == sorted(content.items())
            assert len((await all_hints(store))[0]) == start + 1


@pytest.mark.posix
def test_key_file_must_be_private_to_its_owner(tmp_path: Path, key_file: Path) -> None:
    assert key_file.stat().st_mode & 0o777 == 0o600
    key_file.chmod(0o644)
    [_] = read_keys(key_file)  # Its directory's permissions keep other users out.
    key_file.parent.chmod(0o755)
    with pytest.raises(KeyFileUnusable, match="other users can read it: run `chmod 600"):
        read_keys(key_file)
    key_file.chmod(0o400)
    [key] = read_keys(key_file)
    for text, message in (
        ("# nothing\n", "has no key"),
        (key.secret.hex() + "\n" + key.secret.hex()[1:], "line 2: a key must be 64 hex digits"),
        ("0" * 70_000, "larger than 64 KiB"),
        ((key.secret.hex() + "\n") * 17, "has 17 keys"),
    ):
        key_file.chmod(0o600)
        key_file.write_text(text)
        with pytest.raises(KeyFileUnusable, match=message) as raised:
            read_keys(key_file)
        assert key.secret.hex()[1:20] not in str(raised.value)
    link = tmp_path / "link"
    link.symlink_to(key_file)
    write_keys(link, [key])
    assert link.is_symlink()
    assert read_keys(key_file) == [key]
    shutil.rmtree(tmp_path)
    with pytest.raises(KeyFileUnusable, match="cannot write"):
        write_keys(key_file, [key])


ROTATING = """
import asyncio, sys
from pathlib import Path
from contract.storage_harness import inserts, rec, token_of
from agi.core.dht.storage.key_file import new_key, read_keys, write_keys
from agi.core.dht.storage.rocksdb.store import RocksStore
from agi.core.dht.storage.encryption import RecordCipher

async def main(folder, key_file, first):
    cipher = RecordCipher(key_file)
    store = RocksStore(folder, token_of, cipher=cipher)
    await store.open()
    for number in range(first, first + 100_000):
        key = b"%d" % number
        await store.apply(inserts({key: rec(key)}))
        print(number, file=sys.stderr, flush=True)
        if number % 3 == 0:
            write_keys(key_file, [new_key(), read_keys(key_file)[0]])
            await cipher.check_key_file(store)

asyncio.run(main(Path(sys.argv[1]), Path(sys.argv[2]), int(sys.argv[3])))
"""


def rotate_until_killed(folder: Path, key_file: Path, stored: int, rng: random.Random) -> int:
    """Returns how many keys have been stored in all."""
    command = [sys.executable, "-c", ROTATING, folder, key_file, str(stored)]
    environment = os.environ | {"PYTHONPATH": str(Path(__file__).parents[1])}
    with subprocess.Popen(command, env=environment, stderr=subprocess.PIPE) as process:
        assert process.stderr is not None
        try:
            for _ in range(rng.randrange(5, 25)):
                stored = int(process.stderr.readline()) + 1
            threading.Event().wait(rng.random() / 100)
        finally:
            process.kill()
        return max([stored, *(int(line) + 1 for line in process.stderr.read().split(b"\n")[:-1])])


async def test_kill_during_key_rotation_loses_nothing(tmp_path: Path, key_file: Path) -> None:
    """The file only ever has the newest key and the one before it."""
    folder = tmp_path / "data"
    rng = random.Random(5)
    stored = 0
    for _ in range(3):
        stored = await asyncio.to_thread(rotate_until_killed, folder, key_file, stored, rng)
        async with opened(folder, key_file) as store:
            keys = [b"%d" % number for number in range(stored)]
            assert await store.get_many(keys) == list(map(rec, keys))


async def test_the_remnants_in_an_emptied_store_are_scrubbed(tmp_path: Path, key_file: Path) -> None:
    folder = tmp_path / "data"
    secret = b"7f3a9c1e5b2d8046"
    content = {b"small": rec(b"small", secret), b"large": rec(b"large", secret + random.Random(1).randbytes(100_000))}
    async with opened(folder, None) as store:
        await store.apply(inserts(content))
    async with opened(folder, None) as store:
        await store.apply(RecordBatch(purges=list(content)))
    assert found_in(folder, secret)
    async with opened(folder, key_file):
        pass
    assert not found_in(folder, secret)


async def test_encryption_pass_leaves_the_reserve_to_deletions(
    tmp_path: Path, key_file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with opened(tmp_path / "a", None) as store:
        await store.apply(inserts(many(100)))
    (tmp_path / "a" / "reserve").touch()
    free_mb = 4
    monkeypatch.setattr("agi.core.dht.storage.reserve.Reserve.free_bytes", lambda _: free_mb << 20)
    monkeypatch.setattr(encrypt_existing, "FULL_PAUSE_S", 0.01)
    async with opened(tmp_path / "a", key_file, whole=False) as store:
        before = store._supervisor.readable_engine().db.latest_sequence_number()
        await asyncio.sleep(0.05)
        assert store._supervisor.readable_engine().db.latest_sequence_number() == before
        free_mb = 1000
        await store._maintenance.keeper.check()
        await until(lambda: store.sealing()["whole"], "all data is sealed")
