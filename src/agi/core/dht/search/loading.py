"""Reads a collection's records from the local store, to build its index.

RocksDB keeps records in token order, so a scan in key order costs one random read per item. If a collection is a large
part of the store, it is several times cheaper to read the whole store sequentially and skip the other records. Tokens
are hashes, so the first pages are a fair sample that shows whether this pays.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing, suppress
from functools import partial
from typing import Protocol, TypeAlias

from agi.core.dht.errors import StorageError
from agi.core.dht.protocol.access import prefix_end
from agi.core.dht.protocol.formats.vectors import HITS_MAX
from agi.core.dht.protocol.wire.messages import WireError
from agi.core.dht.ring.consistent import TOKENS
from agi.core.dht.runtime.tasks import resolve
from agi.core.dht.storage.base import Page, RecordStore
from agi.core.dht.types import BATCH_BYTES_MAX

PAGE_KEYS = 512
PAGE_BYTES = 1 << 20
RECORD_COST = 1024
"""Reading a record sequentially costs as much as this many bytes, in addition to its size."""
RANDOM_READ_COST = 8 * 1024
"""What a random read costs in addition, in the same unit."""

PageDone: TypeAlias = Callable[[Page, WireError | None], None]
ReadLivePage: TypeAlias = Callable[[bytes, bytes, int, int, int], Awaitable[Page]]
"""Takes a start and end key, limits in keys and bytes, and the time, and skips dead records (replica/live_scan.py)."""
Pages: TypeAlias = AsyncGenerator[tuple[dict[bytes, bytes], bool]]
"""Pages of records by key, each with whether it is the last."""


class ScannedReplica(Protocol):
    """The part of the local replica that reads pages of records, tombstones included."""

    store: RecordStore

    async def scan(self, start: bytes, end: bytes, limit: int, bytes_max: int, done: PageDone) -> None:
        """Reads a page in key order."""

    async def serve_scan(self, scan: Awaitable[Page], done: PageDone) -> None:
        """Passes on a page of the store once its records are synced."""


async def records_under(replica: ScannedReplica, prefix: bytes) -> Pages:
    """Yields all records under a prefix, in no particular order. Some may come twice. Raises StorageError kinds."""
    start = prefix
    end = prefix_end(prefix)
    try_tokens = replica.store.token_ordered
    while True:
        page = await _page(partial(replica.scan, start, end, PAGE_KEYS, PAGE_BYTES))
        last = page.complete or not page.items
        yield dict(page.items), last
        if last:
            return
        start = page.items[-1][0] + b"\0"
        if try_tokens:
            try_tokens = False
            with suppress(StorageError):  # The damage may be outside the collection.
                async with aclosing(_in_token_order(replica, prefix, start)) as pages:
                    async for records, last in pages:
                        yield records, last
            if last:
                return


async def next_records(
    live_page: ReadLivePage, start: bytes, end: bytes, now_ms: int
) -> tuple[dict[bytes, bytes], bytes]:
    """Returns the first page of records in a key range, without most dead ones, and the key at which the next page
    starts (empty after the last page). Raises StorageError or a subclass."""
    page = await live_page(start, end, HITS_MAX, BATCH_BYTES_MAX, now_ms)
    return dict(page.items), page.next


async def _in_token_order(replica: ScannedReplica, prefix: bytes, start: bytes) -> Pages:
    """Yields the records under a prefix from `start` on. Stops early once random reads would have been cheaper."""
    after = None
    saved = 0
    while saved >= 0:
        read = replica.store.read_tokens(0, TOKENS - 1, PAGE_KEYS, after, PAGE_BYTES, values=True)
        page = await _page(partial(replica.serve_scan, read))
        own = {key: record for key, record in page.items if key >= start and key.startswith(prefix)}
        yield own, page.complete
        if page.complete or not page.items:
            return
        after = page.items[-1][0]
        saved += RANDOM_READ_COST * len(own)
        if len(own) < len(page.items):
            saved -= sum(RECORD_COST + len(record) for key, record in page.items if key not in own)


async def _page(read: Callable[[PageDone], Awaitable[None]]) -> Page:
    page: asyncio.Future[Page] = asyncio.get_running_loop().create_future()
    await read(partial(resolve, page))
    return await page
