"""Reads the records that the cleanup index (protocol/garbage/cleanup.py) says are due for garbage collection (G4)."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import AsyncGenerator, Iterator
from contextlib import aclosing
from itertools import islice
from operator import itemgetter
from typing import TypeAlias

import structlog

from agi.core.dht.errors import StorageCorrupt
from agi.core.dht.protocol.formats.record import FLAGS, REGISTER
from agi.core.dht.protocol.garbage.cleanup import CELL_BITS, SECTION_BITS, DueWork
from agi.core.dht.protocol.replication.antientropy import Span
from agi.core.dht.repair.merkle_index import PAGE_BYTES, PAGE_KEYS_MAX, STEP_S, MerkleIndex, joined
from agi.core.dht.replica.replica import Replica
from agi.core.dht.runtime.clock import Clock

_log = structlog.get_logger("agi.core.dht.repair.reclaim.due_records")

READ_THROUGH_RECORDS_MAX = 64
"""A scan for garbage reads through this many records between two parts that are due. That is cheaper than a seek."""

Records: TypeAlias = list[tuple[bytes, bytes]]


class DueRecords:
    """Reads one node's tombstones, expired records and transaction state."""

    def __init__(self, replica: Replica, merkle: MerkleIndex, clock: Clock) -> None:
        self._replica = replica
        self._merkle = merkle
        self._clock = clock

    async def pages(self, now_ms: int, start: int = 0) -> AsyncGenerator[Records, None]:
        """Yields pages of the records that garbage collection may have to handle at `now_ms`.

        Only records with flags are yielded, and plain ones may lack their values. Damaged records stay due. It begins
        with the section that has the token `start`. The caller must close the iterator.
        """
        merkle = self._merkle
        await merkle.fold()
        records = (await self._replica.store.count()).records
        index = merkle.trees.cleanup
        for tree in merkle.trees.trees:
            if not tree.current and not tree.damaged:
                index.mark(tree.first, tree.last)

        held = merkle.held
        owned = list(joined(held))
        cells = sum(last - first + 1 for first, last in owned) >> CELL_BITS
        gap = READ_THROUGH_RECORDS_MAX * cells // max(1, records)
        for section in index.due_sections(now_ms):
            if section < start >> SECTION_BITS:
                continue
            work = index.take(section, now_ms, gap)
            try:
                while work.places:
                    await self._replica.store.prefetcher.fetch(
                        [each[8:] for each in islice(work.places, PAGE_KEYS_MAX)]
                    )
                    yield self._look_up(work, owned)
                    await merkle.pace.turn()
                async with aclosing(self._scan(work, owned)) as pages:
                    async for page in pages:
                        yield page
            finally:
                index.put_back(work)
                if held is not merkle.held:  # The node may have gained a part that was not read.
                    index.mark(section << SECTION_BITS, ((section + 1) << SECTION_BITS) - 1)

    def _look_up(self, work: DueWork, owned: list[Span]) -> Records:
        """Reads a page of listed keys, and removes them from `work`."""
        until = self._clock.monotonic() + STEP_S
        page: Records = []
        size = 0
        for _ in range(min(PAGE_KEYS_MAX, len(work.places))):
            place = work.places[0]
            token = int.from_bytes(place[:8])
            key = place[8:]
            record = self._read(token, key) if any(_overlaps((token, token), owned)) else None
            work.places.popleft()

            if record is not None:
                size += len(record)
                page += self._noted([(key, record)])
            if size >= PAGE_BYTES or self._clock.monotonic() > until:
                break
        return page

    def _read(self, token: int, key: bytes) -> bytes | None:
        store = self._replica.store
        try:
            [record] = store.headers([key])
            if record is not None and record[FLAGS] & REGISTER:
                [record] = store.read([key])
        except StorageCorrupt:
            self._merkle.on_damage((token, token))
            self._merkle.trees.cleanup.mark(token, token)
            return None
        return record

    async def _scan(self, work: DueWork, owned: list[Span]) -> AsyncGenerator[Records, None]:
        """Scans the token ranges of `work`, and removes each one that it has finished."""
        merkle = self._merkle
        while work.spans:
            try:
                for span in _overlaps(work.spans[0], owned):
                    async for page in merkle.walk(span):
                        yield self._noted(page)
            except StorageCorrupt as error:  # `walk` has reported the damage.
                _log.debug("damaged_part_skipped", error=error.message)
                merkle.trees.cleanup.mark(*work.spans[0])
            work.spans.popleft()
            await merkle.pace.turn()

    def _noted(self, page: Records) -> Records:
        """Returns the records that have flags, and puts them back into the index in case they stay."""
        flagged = [item for item in page if item[1][FLAGS]]
        for key, record in flagged:
            self._merkle.trees.cleanup.note(self._replica.token_of(key), key, record, whole=True)
        return flagged


def _overlaps(span: Span, owned: list[Span]) -> Iterator[Span]:
    """Yields the parts of a token range that lie in these sorted ranges."""
    first, last = span
    for at in range(bisect_left(owned, first, key=itemgetter(1)), len(owned)):
        low, high = owned[at]
        if low > last:
            return
        yield max(first, low), min(last, high)
