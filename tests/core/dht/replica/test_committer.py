"""The driver of group commit. A failed write does not delay the others."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from waiting import HANG_S

from agi.core.dht.errors import DHTError, Overloaded
from agi.core.dht.observability.metrics import Metrics
from agi.core.dht.replica.committer import Committer
from agi.core.dht.ring import token_bytes
from agi.core.dht.runtime.clock import SystemClock
from agi.core.dht.storage.base import RecordBatch
from agi.core.dht.storage.memory import MemoryStore

WAIT_S = HANG_S


class _Store(MemoryStore):
    """A store that refuses the next `refuses` syncs, and cannot write the key `broken`."""

    refuses = 0

    def __init__(self) -> None:
        super().__init__(token_bytes("xxh3"))

    def write(self, batch: RecordBatch) -> None:
        if b"broken" in batch.records:
            raise IndexError("index out of range")

    def sync(self, done: Callable[[Exception | None], None]) -> None:
        if self.refuses:
            self.refuses -= 1
            raise Overloaded("too many wait")
        asyncio.get_running_loop().call_soon(done, None)


async def _told(committer: Committer, *keys: bytes) -> list[DHTError | None]:
    """The results of writes of these keys in one group."""
    answers: list[asyncio.Future[DHTError | None]] = []
    for key in keys:
        answers.append(asyncio.get_running_loop().create_future())
        committer.commit({key: b"record"}, [key], answers[-1].set_result)
    async with asyncio.timeout(WAIT_S):
        return [await answer for answer in answers]


def _fails(error: DHTError | None) -> None:
    raise ValueError("this one cannot be answered")


async def test_failing_reply_callback_blocks_no_other_write() -> None:
    store = _Store()
    await store.open()
    committer = Committer(store, SystemClock(), Metrics())
    committer.commit({b"bad": b"record"}, [b"bad"], _fails)
    assert await _told(committer, b"a", b"b") == [None, None]
    assert await _told(committer, b"c") == [None]


async def test_sync_is_retried_when_the_sync_queue_is_full() -> None:
    store = _Store()
    await store.open()
    store.refuses = 2
    committer = Committer(store, SystemClock(), Metrics())
    assert await _told(committer, b"a") == [None]
    assert await _told(committer, b"b") == [None]
    assert store.refuses == 0


async def test_write_that_breaks_the_store_fails_and_is_reported() -> None:
    store = _Store()
    await store.open()
    reported: list[DHTError] = []
    store.on_failed = reported.append
    committer = Committer(store, SystemClock(), Metrics())
    told = await _told(committer, b"broken", b"a")
    assert len(reported) == 1
    assert told == [reported[0]] * 2


async def test_write_during_a_sync_joins_the_next_group() -> None:
    store = _Store()
    await store.open()
    committer = Committer(store, SystemClock(), Metrics())
    committer.commit({b"a": b"record"}, [b"a"], lambda error: None)
    await asyncio.sleep(0)
    assert not committer._open.records, "the first group is being synced"
    assert await _told(committer, b"b") == [None]
