"""Local mode against sqlite3 and diskcache, from one thread. All three sync each write to disk before it returns."""

from __future__ import annotations

import argparse
import os
import random
import sqlite3
import statistics
import tempfile
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import diskcache
from bench import pages
from bench.machine import provenance
from bench.usage import cpu_s

from agi.core.dht import SyncDHTClient
from agi.core.dht.local_mode.lock_files import listener

VALUE = bytes(range(100))
ROUNDS = 5


class SQLite:
    def __init__(self, directory: Path) -> None:
        directory.mkdir(exist_ok=True)
        self._db = sqlite3.connect(directory / "db", isolation_level=None)
        self._db.execute("PRAGMA journal_mode=WAL")
        self._db.execute("PRAGMA synchronous=FULL")
        self._db.execute("CREATE TABLE IF NOT EXISTS kv (key TEXT PRIMARY KEY, value BLOB)")

    def get(self, key: str) -> bytes:
        return self._db.execute("SELECT value FROM kv WHERE key = ?", (key,)).fetchone()[0]

    def put(self, key: str, value: bytes) -> None:
        self._db.execute("INSERT OR REPLACE INTO kv VALUES (?, ?)", (key, value))

    def close(self) -> None:
        self._db.close()


class DiskCache(diskcache.Cache):
    def __init__(self, directory: Path) -> None:
        super().__init__(str(directory), sqlite_synchronous=2)

    put = diskcache.Cache.set


STORES: dict[str, Callable[[Path], Any]] = {"sqlite3": SQLite, "diskcache": DiskCache, "local mode": SyncDHTClient.open}


def cpu_per_call(call: Callable[[str], object], keys: list[str], node: int | None) -> str:
    pids = [pid for pid in (os.getpid(), node) if pid]
    rounds = []
    for number in range(ROUNDS):
        some = keys[number::ROUNDS]
        began = cpu_s(*pids)
        for key in some:
            call(key)
        rounds.append((cpu_s(*pids) - began) / len(some))
    return f"{statistics.median(rounds) * 1e6:.1f} us"


def reads(store: Any, keys: list[str], node: int | None) -> str:
    assert all(store.get(key) == VALUE for key in keys)
    return cpu_per_call(store.get, random.Random(1).choices(keys, k=5 * len(keys)), node)


def measure(open_store: Callable[[Path], Any], top: Path, calls: int) -> dict[str, str]:
    first = []
    again = []
    for number in range(ROUNDS):
        directory = top / str(number)
        began = time.perf_counter()
        with closing(open_store(directory)) as store:
            store.put("key", VALUE)
            first.append(time.perf_counter() - began)
    size = sum(path.stat().st_size for path in directory.iterdir())
    for _ in range(ROUNDS):
        began = time.perf_counter()
        with closing(open_store(directory)) as store:
            store.put("key", VALUE)
        again.append(time.perf_counter() - began)
    keys = [f"key:{number}" for number in range(calls)]
    with closing(open_store(directory)) as store:
        node = listener(str(directory))
        put = cpu_per_call(lambda key: store.put(key, VALUE), keys, node)
        get = reads(store, keys, node)
    with closing(SyncDHTClient.open(directory, read_only=True) if node else open_store(directory)) as store:
        closed_get = reads(store, keys, None)
    return {
        "get, CPU time": get,
        "get from a reopened store (`read_only=True`), CPU time": closed_get,
        "put, CPU time": put,
        "create a store and put, elapsed": f"{statistics.median(first) * 1e3:.0f} ms",
        "reopen, put and close, elapsed": f"{statistics.median(again) * 1e3:.0f} ms",
        "size with one key": f"{size / 1024:.0f} KiB",
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--calls", type=int, default=2000, help="the number of keys")
    pages.add_option(parser)
    options = parser.parse_args()
    columns = []
    for open_store in STORES.values():
        with tempfile.TemporaryDirectory() as top:
            columns.append(measure(open_store, Path(top), options.calls))
    table = pages.table(["", *STORES], [[name, *(column[name] for column in columns)] for name in columns[0]])
    print(table, provenance(), sep="\n")
    if options.docs:
        pages.write(options.docs, "local", table)


if __name__ == "__main__":
    main()
