"""A single replica, with stores and a clock that tests control."""

from __future__ import annotations

import asyncio
from typing import Any

from agi.core.dht.errors import DHTError, StorageError, StorageFull
from agi.core.dht.observability.metrics import Metrics
from agi.core.dht.protocol.formats.record import pack
from agi.core.dht.protocol.hlc import HLC
from agi.core.dht.protocol.wire.messages import FRESH
from agi.core.dht.replica.replica import Replica
from agi.core.dht.replica.sweeper import Sweeper
from agi.core.dht.ring import token_bytes
from agi.core.dht.storage.base import RecordBatch, SyncDone
from agi.core.dht.storage.memory import MemoryStore

NOW_MS = 1_000_000
SKEW_MS = 5000


class DiskStore(MemoryStore):
    """A store with group commit. `land` ends the running sync, and `full` makes writes fail."""

    group_sync = True

    def __init__(self) -> None:
        super().__init__(token_bytes("xxh3"))
        self.syncs: list[SyncDone] = []
        self.full = False

    def write(self, batch: RecordBatch) -> None:
        if self.full:
            raise StorageFull("no space left on device")
        super().write(batch)

    def sync(self, done: SyncDone) -> None:
        self.syncs.append(done)

    def land(self, error: StorageError | None = None) -> None:
        self.syncs.pop(0)(error)
        if error is not None:
            self.on_failed(error)


class LateStore(DiskStore):
    """A store that exposes new records only after their sync, like the Redis store."""

    def __init__(self) -> None:
        super().__init__()
        self.staged: list[RecordBatch] = []

    def write(self, batch: RecordBatch) -> None:
        super().write(RecordBatch(purges=batch.purges, promises=batch.promises))
        self.staged.append(RecordBatch(batch.records, batch.inserts))

    def land(self, error: StorageError | None = None) -> None:
        for batch in self.staged if error is None else ():
            MemoryStore.write(self, batch)
        self.staged.clear()
        super().land(error)


class ManualClock:
    def __init__(self) -> None:
        self.now_ms = NOW_MS

    def wall_ms(self) -> int:
        return self.now_ms

    def monotonic(self) -> float:
        return 0.0

    def boottime(self) -> float:
        return 0.0


async def turn() -> None:
    """Lets the collected writes start."""
    for _ in range(2):
        await asyncio.sleep(0)


class Bench:
    """A replica and its answers, in order."""

    def __init__(self, store: MemoryStore) -> None:
        self.store = store
        self.clock = ManualClock()
        self.hlc = HLC()
        self.metrics = Metrics()
        self.replica = Replica(store, self.hlc, self.clock, self.metrics, max_clock_skew_ms=SKEW_MS)
        self.sweeper = Sweeper(self.replica, self.metrics)
        self.fatal: list[DHTError] = []
        store.on_failed = self.fatal.append

    async def land(self, error: StorageError | None = None) -> None:
        assert isinstance(self.store, DiskStore)
        await turn()
        self.store.land(error)
        await turn()

    def write(self, *records: tuple[bytes, bytes], mode: int = FRESH, want_live: bool = False) -> list[Any]:
        """Starts a write. Returns the list that will hold its answer."""
        answer: list[Any] = []
        keys = [key for key, _ in records]
        packed = [record for _, record in records]
        self.replica.write(
            mode, keys, packed, want_live, lambda superseded, live, error: answer.append((superseded, live, error))
        )
        return answer

    def read(self, *keys: bytes) -> list[Any]:
        answer: list[Any] = []
        self.replica.read(list(keys), lambda records, error: answer.append((records, error)))
        return answer

    async def scan(self) -> list[Any]:
        answer: list[Any] = []
        await self.replica.scan(b"", b"", 100, 1 << 20, lambda page, error: answer.append((page, error)))
        return answer


def record(key: bytes, value: bytes, ms: int, **more: int) -> tuple[bytes, bytes]:
    return key, pack(key, value, ms << 16, 1, **more)


OK = (None, None, None)
