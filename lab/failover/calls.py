"""The rows of the matrix: one call of each kind."""

from __future__ import annotations

import zlib
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from agi.core.dht.client import DHTClient, Transaction

ROWS = (
    "put", "put-shared", "put_many", "delete", "put-1MB", "chunked", "get", "scan", "incr", "update", "incr-hot",
    "update-hot", "lock", "lock-shared", "semaphore", "transaction", "transaction-shared", "add", "job",
    "watch", "search", "get-40kB", "scan-40kB", "update-40kB", "update-40kB-slow", "put-40kB-slow",
)  # fmt: skip
"""With "40kB", values are so large that only one replica sends them, even in a scan. With "slow", another
replica has a slow disk."""
COUNTERS = ("incr-hot", "update-hot", "transaction-shared")
"""The rows in which every call adds one to the same key."""
CONTENDED = ("lock-shared", "semaphore", "add", "job")
QUEUES = ITEMS = 3


def plus_one(value: bytes | None) -> bytes:
    return b"%d" % (int(value or 0) + 1)


def padded(row: str, value: bytes) -> bytes:
    return value.ljust(40_000) if "40kB" in row else value


@dataclass
class Caller:
    """A client that makes the calls of one row. `key_of` turns a name and a prefix into a key of the failing node."""

    row: str
    name: str
    client: DHTClient
    key_of: Callable[[str, str], str]
    _opened: Any = None

    async def call(self, now: float) -> None:
        client = self.client
        (kind, _, variant) = self.row.partition("-")
        is_shared = variant in ("hot", "shared") or kind in ("get", "watch")
        key = self.key_of("all" if is_shared else self.name, "lock:" if kind == "lock" else "")
        queue = f"jobs{zlib.crc32(self.name.encode()) % QUEUES}"

        async def change(tx: Transaction) -> None:
            for each, value in (await tx.get_many([key, key + "+"])).items():
                tx.put(each, plus_one(value))

        match kind:
            case "put":
                await client.put(key, bytes(1 << 20) if variant == "1MB" else padded(self.row, self.name.encode()))
            case "put_many":
                await client.put_many({f"{key}:{number}": b"x" for number in range(12)})
            case "chunked":
                await client.put(key, bytes(9 << 20))
                assert await client.get(key) == bytes(9 << 20)
            case "scan":
                assert len([each async for each in client.iterate("item:")]) == ITEMS
            case "update":
                await client.update(key, lambda value: padded(self.row, plus_one(value)))
            case "lock" | "semaphore":
                async with client.lock(key) if kind == "lock" else client.semaphore("permits", 4):
                    pass
            case "transaction":
                await client.transact(change)
            case "add":
                await client.queue(queue).add(b"x")
            case "job":
                assert await (await client.queue(queue).submit(b"x")).result() == b"x"
            case "watch":  # Waits for the next change of a key that is written ten times a second.
                self._opened = self._opened or aiter(await client.watch(key).__aenter__())
                while float((await anext(self._opened)).value or 0) < now:
                    pass
            case "search":
                self._opened = self._opened or await client.collection("notes:", dims=2)
                assert len(await self._opened.search([1, 0], ITEMS)) == ITEMS
            case _:
                await getattr(client, kind)(key)
