"""Makes damaged tables redundant, by writing again whatever would change if they were gone (H5).

Dropping a table would uncover the older values that it overwrites or deletes. So the live database is compared with a
checkpoint that lacks the damaged tables, and each difference is written on top. This writes no more than the tables
held, and the store keeps serving.

A bad block leaves a gap in the live database's scan. Another column family lists the keys in it: the key index for
records, and the records for the key index and the index of the value files. If both are damaged, the other replicas
complete the key index first. Entries of the expiry index and hints are given up, because garbage collection and
anti-entropy repair do their work too.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import AsyncIterator, Callable
from operator import itemgetter
from typing import TypeAlias

from agi.core.dht.errors import StorageCorrupt
from agi.core.dht.storage.rocksdb.engine import EXPIRY, HINTS, KEYS, RECORDS, VALUES, Engine, get
from agi.core.dht.storage.rocksdb.large_records import index_entry
from agi.core.dht.storage.rocksdb.library import Rdict, WriteBatch
from agi.core.dht.storage.rocksdb.options import NO_FILL_CACHE
from agi.core.dht.storage.rocksdb.places import KEY, place_of, token_at
from agi.core.dht.storage.rocksdb.scan import CHUNK_BYTES_MAX, CHUNK_ITEMS_MAX, walk
from agi.core.dht.storage.rocksdb.value_files import LOST, MARK
from agi.core.dht.storage.tables import Pace, RewriteHooks

Entries: TypeAlias = dict[bytes, bytes]
END = b"\xff" * 2048
"""Greater than every key."""
_PREFIXES = 1 << 64
"""The number of different 8-byte key prefixes."""
REWRITABLE = (KEYS, RECORDS, VALUES, EXPIRY, HINTS)
"""The column families that can be rewritten, in order. Nothing can replace metadata and Paxos promises."""


def read_chunk(family: Rdict, start: bytes, end: bytes) -> tuple[Entries, bytes, StorageCorrupt | None]:
    """Reads some entries from `start` on and before `end`. Also returns where they stop, and the error if a bad block
    begins there."""
    entries: Entries = {}
    size = 0
    try:
        for key, value in walk(family, start, NO_FILL_CACHE):
            if key >= end:
                break
            if len(entries) >= CHUNK_ITEMS_MAX or size >= CHUNK_BYTES_MAX:
                return entries, key, None
            entries[key] = value
            size += len(value)
            start = key + b"\0"
    except StorageCorrupt as error:
        if start < end:
            return entries, start, StorageCorrupt(error.message)
    return entries, end, None


def is_readable_at(family: Rdict, key: bytes) -> bool:
    """Whether a scan can start at this key without meeting a bad block."""
    _, _, error = read_chunk(family, key, key + b"\0")
    return error is None


async def chunks(family: Callable[[], Rdict], start: bytes, end: bytes, pace: Pace) -> AsyncIterator[Entries]:
    """Yields the entries from `start` on and before `end`. Raises StorageError kinds."""
    while start < end:
        entries, start, error = read_chunk(family(), start, end)
        if error is not None:
            raise error
        yield entries
        await pace(_size(entries))


class TableRewrite:
    """One pass over a column family's damaged tables.

    Args:
        engine: returns the live database. Raises StorageError.
        without: the column family in a checkpoint that lacks the damaged tables.
        write: writes a batch, and reports failures to the store.
        note: called with the error of each bad block.
    """

    def __init__(
        self,
        name: str,
        engine: Callable[[], Engine],
        without: Rdict,
        write: Callable[[Engine, WriteBatch], None],
        token_of: Callable[[bytes], bytes],
        note: Callable[[StorageCorrupt], object],
        hooks: RewriteHooks,
    ) -> None:
        self._name = name
        self._engine = engine
        self._without = without
        self._write_batch = write
        self._token_of = token_of
        self._note = note
        self._pace, self._on_lost, self._keys_elsewhere = hooks

    def _live(self) -> Rdict:
        return self._engine().family(self._name)

    async def run(self, ranges: list[tuple[bytes, bytes]]) -> None:
        """Covers these sorted (start, end) key ranges. Raises StorageError kinds."""
        gaps: list[tuple[bytes, bytes]] = []
        position = b""
        for start, end in ranges:
            position = max(position, start)
            while position < end:
                position, blocked = await self._compare(position, end)
                if blocked:
                    gap_end = end_of_gap(self._live(), position)
                    gaps.append((position, gap_end))
                    position = gap_end
        if gaps:
            await self._fill(gaps)
        for start, end in gaps:  # Only now is every key that is still unreadable known to be deleted.
            async for entries in chunks(lambda: self._without, start, end, self._pace):
                self._write({key: self._current(key, None) for key in entries})

    async def _compare(self, start: bytes, end: bytes) -> tuple[bytes, bool]:
        """Writes the differences in one chunk. Returns where it ends, and whether a bad block begins there."""
        live, live_end, error = read_chunk(self._live(), start, end)
        rest, end, other_error = read_chunk(self._without, start, live_end)
        if other_error is not None:
            raise other_error
        if error is not None:
            self._note(error)
        changes: dict[bytes, bytes | None] = dict.fromkeys(rest.keys() - live.keys())  # These must stay deleted.
        for key, value in live.items():
            if key < end and rest.get(key) != value:
                changes[key] = value
        self._write(changes)
        await self._pace(_size(rest) + _size(live))
        return end, error is not None and end == live_end

    async def _fill(self, gaps: list[tuple[bytes, bytes]]) -> None:
        """Writes the entries that another column family lists for these key ranges."""
        if self._name in (EXPIRY, HINTS):
            return
        if self._name == KEYS:
            listed = self._all_records()
        else:
            source = KEYS if self._name == RECORDS else RECORDS
            listed = chunks(lambda: self._engine().family(source), b"", END, self._pace)
        async for entries in listed:
            changes: dict[bytes, bytes | None] = {}
            for key, stand_in in self._derived(entries).items():
                if _is_in_gap(key, gaps):
                    changes[key] = self._current(key, stand_in)
            self._write(changes)

    async def _all_records(self) -> AsyncIterator[Entries]:
        """Yields all records. For those in a bad block, it yields the keys that the other replicas have there."""
        position = b""
        while position < END:
            entries, position, error = read_chunk(self._engine().db, position, END)
            yield entries
            await self._pace(_size(entries))
            if error is not None:
                self._note(error)
                start = position
                position = end_of_gap(self._engine().db, position)
                async for keys in self._keys_elsewhere(_prefix(start), _prefix(position)):
                    places = [place_of(self._token_of(key), key) for key in keys]
                    yield {place: LOST for place in places if self._may_exist(place)}

    def _may_exist(self, place: bytes) -> bool:
        try:
            return get(self._engine().db, place) is not None
        except StorageCorrupt:
            return True

    def _derived(self, entries: Entries) -> Entries:
        """Returns the keys that these entries of the other column family imply, and what to store if one is lost."""
        if self._name == RECORDS:
            return {place_of(self._token_of(key), key): LOST for key in entries}
        if self._name == KEYS:
            return {place[KEY]: b"" for place in entries}
        return dict(index_entry(place, stored) for place, stored in entries.items() if stored[0] == MARK)

    def _current(self, key: bytes, stand_in: bytes | None) -> bytes | None:
        """Returns a key's live value, or `stand_in` if that is unreadable."""
        try:
            return get(self._live(), key)
        except StorageCorrupt as error:
            self._note(error)
        if stand_in != LOST:
            return stand_in
        self._on_lost(token_at(key))
        # The lookup may have failed although the bad block lacks the key, so the older record is kept.
        return LOST + (get(self._without, key) or b"").removeprefix(LOST)

    def _write(self, changes: dict[bytes, bytes | None]) -> None:
        if not changes:
            return
        engine = self._engine()
        writes = WriteBatch(raw_mode=True)
        handle = engine.db.get_column_family_handle(self._name)
        for key, value in changes.items():
            if value is None:
                writes.delete(key, handle)
            else:
                writes.put(key, value, handle)
        del handle  # A traceback would keep it alive, and with it the directory lock.
        self._write_batch(engine, writes)


def end_of_gap(family: Rdict, start: bytes) -> bytes:
    """Returns a key from which a scan can continue after the bad block at `start`. It has 8 bytes, which is precise for
    tokens, and may skip intact blocks."""

    def is_readable(number: int) -> bool:
        return number >= _PREFIXES or is_readable_at(family, number.to_bytes(8))

    # An exponential search passes the bad block, and a binary search then finds its end.
    unreadable = _prefix(start)
    step = 1
    while not is_readable(unreadable + step):
        unreadable += step
        step *= 2
    while step > 1:
        step //= 2
        if not is_readable(unreadable + step):
            unreadable += step
    readable = unreadable + 1
    return END if readable >= _PREFIXES else readable.to_bytes(8)


def _is_in_gap(key: bytes, gaps: list[tuple[bytes, bytes]]) -> bool:
    """Whether a key is in one of these sorted (start, end) ranges."""
    following = bisect_right(gaps, key, key=itemgetter(0))
    if following == 0:
        return False
    _, end = gaps[following - 1]
    return key < end


def _prefix(key: bytes) -> int:
    return int.from_bytes(key[:8].ljust(8, b"\0"))


def _size(entries: Entries) -> int:
    return sum(map(len, entries)) + sum(map(len, entries.values()))
