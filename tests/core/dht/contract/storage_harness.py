"""Shared by the storage tests: records to store, and a fresh store of each kind. Redis is a real server."""

from __future__ import annotations

import itertools
import shutil
import socket
import subprocess
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest
import xxhash

from agi.core.dht.protocol.formats import record as records
from agi.core.dht.protocol.replication.hints import Hint
from agi.core.dht.storage.base import RecordBatch, RecordStore, WalSync
from agi.core.dht.storage.encryption import RecordCipher
from agi.core.dht.storage.key_file import new_key, write_keys
from agi.core.dht.storage.memory import MemoryStore
from agi.core.dht.storage.redis.store import RedisStore
from agi.core.dht.storage.rocksdb.store import RocksStore

KINDS = ("memory", "rocksdb", "rocksdb files", "redis", "rocksdb sealed", "redis sealed")
"""`files`: every record counts as large, and value files are tiny."""
TOKEN_MAX = (1 << 64) - 1
token_of = xxhash.xxh3_64_digest
_numbers = itertools.count()


def token(key: bytes) -> int:
    return int.from_bytes(token_of(key), "big")


def rec(key: bytes, value: bytes = b"v", *, hlc: int = 1, expires_ms: int = 0, flags: int = 0) -> bytes:
    return records.pack(key, value, hlc=hlc, writer=7, created_ms=5, expires_ms=expires_ms, flags=flags)


def inserts(content: Mapping[bytes, bytes]) -> RecordBatch:
    """A batch of keys that the store does not hold."""
    return RecordBatch(dict(content), list(content))


def many(count: int, prefix: bytes = b"key:") -> dict[bytes, bytes]:
    return {key: rec(key, b"value of " + key, hlc=at + 1) for at in range(count) for key in [b"%b%06d" % (prefix, at)]}


def hint(number: int, node: str = "n1", value: bytes = b"v") -> Hint:
    key = b"k%06d" % number
    return Hint(node, "disk", 3, number, 1000 + number, key, rec(key, value, hlc=number, expires_ms=7))


async def all_hints(store: RecordStore, limit: int = 100) -> tuple[list[Hint], list[bytes]]:
    """Returns the hints of a store in their order, and the names of the damaged ones, page by page."""
    hints: dict[bytes, Hint] = {}
    damaged: list[bytes] = []
    start = b""
    while True:
        page = await store.load_hints(start, limit)
        hints |= {found.name: found for found in page.hints}
        damaged += page.damaged
        start = page.next
        if not start:
            return sorted(hints.values(), key=lambda found: found.number), damaged


def promise(number: int) -> bytes:
    return number.to_bytes(16, "big")


async def all_promises(store: RecordStore, limit: int = 100) -> dict[bytes, bytes]:
    """Returns the promises of a store, page by page."""
    found: dict[bytes, bytes] = {}
    start = b""
    while True:
        page = await store.load_promises(start, limit)
        found |= page.items
        start = page.next
        if not start:
            return found


class RedisServer:
    """A real server with its own directory. `restart` simulates a crash, which loses everything that is not
    persisted."""

    def __init__(self, folder: Path, *options: str) -> None:
        self._directory = folder
        self._options = options
        with socket.socket() as probe:
            probe.bind(("127.0.0.1", 0))
            self.port: int = probe.getsockname()[1]
        self.url = f"redis://127.0.0.1:{self.port}"
        self._process: subprocess.Popen[str] | None = None

    def start(self) -> None:
        command = ["redis-server", "--port", str(self.port), "--bind", "127.0.0.1", "--dir", str(self._directory)]
        command += ["--save", "", *(self._options or ("--appendonly", "no"))]
        self._process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
        assert self._process.stdout is not None
        said = []
        for line in self._process.stdout:
            said.append(line)
            if "eady to accept connections" in line:
                return
        raise AssertionError("redis-server did not start: " + "".join(said))

    def kill(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait(timeout=10)
            assert self._process.stdout is not None
            self._process.stdout.close()
            self._process = None

    def restart(self) -> None:
        self.kill()
        self.start()


@contextmanager
def redis_server(folder: Path, *options: str) -> Iterator[RedisServer]:
    if shutil.which("redis-server") is None:
        pytest.skip("redis-server is not installed (make system-packages installs it)")
    server = RedisServer(folder, *options)
    server.start()
    try:
        yield server
    finally:
        server.kill()


def copy_store(folder: Path, to: Path) -> Path:
    """Copies an open store's files, as a kill would leave them. Windows lets no one else read its lock file."""
    return shutil.copytree(folder, to, ignore=shutil.ignore_patterns("LOCK"))


class Site:
    """A place for one store. Each call of `make` returns a new store object with the same data."""

    def __init__(self, kind: str, folder: Path, redis_url: str) -> None:
        self.kind, _, way = kind.partition(" ")
        self.sealed = way == "sealed"
        self.files = way == "files"
        self.keeps = kind != "memory"
        self._directory = folder / f"store{next(_numbers)}"
        self.redis_url = redis_url
        self._prefix = f"node{next(_numbers)}"
        self._key_file = folder / "node.key"
        if self.sealed and not self._key_file.exists():
            write_keys(self._key_file, [new_key()])

    async def damage_hint(self, store: RecordStore, name: bytes) -> None:
        """Flips a bit of a stored hint, bypassing the store. The memory store does not support this."""
        if isinstance(store, RocksStore):
            family = store._supervisor.readable_engine().hints
            packed = family[name]
            family[name] = packed[:-1] + bytes([packed[-1] ^ 1])
        elif isinstance(store, RedisStore):
            client = store._server.open_client()
            packed = await client.hget(store._server.hints, name)  # type: ignore[misc]  # redis-py's types know no awaiting
            await client.hset(store._server.hints, name, packed[:-1] + bytes([packed[-1] ^ 1]))  # type: ignore[misc]

    async def damage_promise(self, store: RecordStore, key: bytes, damage: Callable[[bytes], bytes]) -> None:
        """Changes the stored bytes of a promise, bypassing the store."""
        if isinstance(store, RocksStore):
            family = store._supervisor.readable_engine().promises
            family[key] = damage(family[key])
        elif isinstance(store, RedisStore):
            client = store._server.open_client()
            packed = await client.hget(store._server.promises, key)  # type: ignore[misc]  # its types know no awaiting
            await client.hset(store._server.promises, key, damage(packed))  # type: ignore[misc]

    def make(self) -> RecordStore:
        if self.kind == "memory":
            return MemoryStore(token_of)
        cipher = RecordCipher(self._key_file) if self.sealed else None
        if self.kind == "rocksdb":
            store = RocksStore(self._directory, token_of, wal_sync=WalSync.NONE, cipher=cipher)
            store.large_bytes = 0 if self.files else store.large_bytes
            return store
        return RedisStore(self.redis_url, self._prefix, token_of, cipher=cipher)


async def all_by_key(store: RecordStore, limit: int) -> list[tuple[bytes, bytes]]:
    """Returns the whole store, page by page."""
    found: list[tuple[bytes, bytes]] = []
    start = b""
    while True:
        page = await store.scan(start, None, limit, 1 << 30)
        assert len(page.items) == limit or page.complete
        found += page.items
        if page.complete:
            return found
        start = page.items[-1][0] + b"\0"


async def all_by_token(store: RecordStore, first: int, last: int, limit: int) -> list[tuple[bytes, bytes]]:
    found: list[tuple[bytes, bytes]] = []
    after = None
    while True:
        page = await store.scan_tokens(first, last, limit, after)
        assert len(page.items) == limit or page.complete
        found += page.items
        if page.complete:
            return found
        after = page.items[-1][0]


def by_token(content: Mapping[bytes, bytes], keys: Sequence[bytes] | None = None) -> list[tuple[bytes, bytes]]:
    return sorted(((key, content[key]) for key in keys or content), key=lambda item: token_of(item[0]) + item[0])
