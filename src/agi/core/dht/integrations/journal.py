"""An ordered log of any length, which stores the conversations of frameworks.

A journal's key holds its manifest (parts/journals.py). Small records are appended inline with one conditional write.
Large records are first stored as a chunk, which the manifest then references. When the manifest grows too large, its
older small segments are compacted into larger chunks. Chunks of at least half the full size are never rewritten, so the
cost of a compaction is bounded. Their segments move into a chain of indexes, so that the manifest stays small too.
"""

from __future__ import annotations

import logging
import secrets
import time
from bisect import bisect_left
from collections.abc import Callable, Sequence
from itertools import groupby
from typing import NamedTuple

import msgspec

from agi.core.dht import system
from agi.core.dht.client import DHTClient
from agi.core.dht.errors import DHTError, OutcomeUnknown, StorageCorrupt, Unavailable
from agi.core.dht.integrations.keyspace import OwnKeys
from agi.core.dht.parts.journals import INDEX, RECORDS, JournalHead, RecordRun, chunk_key, named, new_id, opened, packed
from agi.core.dht.runtime.tasks import all_of
from agi.core.dht.types import VALUE_BYTES_MAX

log = logging.getLogger("agi.core.dht.integrations")

SMALL_BYTES = 4 * 1024
"""The records of one append are stored inline if they total at most this size."""
HEAD_BYTES = 64 * 1024
HEAD_SEGMENTS = 128
"""A journal's main key (its manifest) is compacted when the records stored in it exceed this size, or when it lists
more than this many groups of records (segments) that can be merged."""
KEPT_SEGMENTS = 8
"""Compaction leaves this many of the newest groups of records (segments) unchanged, so that recent records stay cheap
to read. It leaves fewer if they would fill half of the manifest."""
COMPACT_EVERY = 32
"""While a contended journal waits for its compaction, one in this many writers starts another, in case it failed."""
CHUNK_BYTES = 1024 * 1024
CHUNKS_PER_COMPACTION = 2
"""Compaction also starts when the mergeable segments would fill this many chunks, and merges at most that much."""
UNINDEXED_SEGMENTS_MAX = 128
"""Segments that are never merged move into an index once the manifest lists more than this many."""
CHUNKS_PER_READ = 16
"""How many chunks one request reads."""
LARGE_BYTES = VALUE_BYTES_MAX - 16
"""A journal record larger than this is split across several keys."""
DONE_MAX = 256
"""The number of writers whose last update id the manifest keeps, to deduplicate retries."""
READS_MAX = 8
"""A chunk counts as lost once this many reads have missed it while the manifest still references it."""
CONTENDED_S = 30.0
"""How long a call retries while other writers keep changing the records that it needs."""

_encode = msgspec.msgpack.Encoder().encode
_records = msgspec.msgpack.Decoder(list[bytes]).decode

_idle_writers: list[bytes] = []
"""The ids of this process's writers that have no update in flight. An update's id begins with its writer's."""
system.at_fork(after_in_child=_idle_writers.clear)


class Tail(NamedTuple):
    """A journal's records from the zero-based index `start` to its end, as they were when they were read."""

    start: int
    records: list[bytes]

    def since(self, offset: int) -> Tail:
        return Tail(self.start + offset, self.records[offset:])


class Journal:
    """An ordered log of records, of any length. Its key holds a manifest with the newest records and references to
    chunks of older ones.

    Args:
        client: a client, or an `OwnKeys` without a prefix.
        small_bytes: the records of one append are stored inline if they total at most this size.
        ttl_seconds: the journal expires this long after its last change. Only the manifest has a TTL; nodes delete the
            orphaned chunks.
    """

    def __init__(
        self,
        client: DHTClient | OwnKeys,
        key: str,
        *,
        small_bytes: int = SMALL_BYTES,
        ttl_seconds: float | None = None,
    ) -> None:
        self._dht = client if isinstance(client, OwnKeys) else OwnKeys(lambda: client, None)
        self._key = key
        self._small_bytes = small_bytes
        self._ttl_seconds = ttl_seconds

    async def append(self, records: Sequence[bytes], note: Callable[[bytes], bytes] | None = None) -> int:
        """Appends records atomically, and returns the journal's new length. `note` is a function that updates the
        metadata stored with the journal in the same write."""
        runs = await self._new_runs(records)
        attempts = 0

        def added(head: JournalHead) -> None:
            nonlocal attempts
            attempts += 1
            head.runs += runs
            head.note = note(head.note) if note else head.note

        head = await self._change(added)
        try:
            if spans := _spans_to_compact(head.runs):
                if attempts == 1 or _is_turn_to_compact(head.runs):
                    await self._compact(head, spans)
            elif span := _span_to_index(head.runs):
                await self._index(head, span)
        except DHTError as error:  # Do not raise: the records are stored, so a retry would append them twice.
            log.warning("failed to compact the journal %.80r; the next append retries: %s", self._key, error)
        return _count(head.runs)

    async def since(self, number: int) -> list[bytes]:
        """Returns the records from this zero-based index on, in order."""
        tail = await self._last(lambda length: length - number)
        return [] if tail is None else tail.records

    async def newest(self, count: int | None = None) -> list[bytes] | None:
        """Returns the newest `count` records (default: all) in order, or None if the journal does not exist."""
        tail = await self._last(lambda length: length if count is None else count)
        return None if tail is None else tail.records

    async def tail(self, count: int | None = None) -> Tail:
        """Like `newest`, but also returns where the records start, for `replace`."""
        return await self._last(lambda length: length if count is None else count) or Tail(0, [])

    async def _last(self, wanted: Callable[[int], int]) -> Tail | None:
        """Returns the newest records, or None if the journal does not exist. `wanted` maps the journal's length to the
        number of records to return."""
        retries = _Retries(self._key)
        while (value := await self._dht.get(self._key)) is not None:
            runs = opened(value).runs
            count = wanted(_count(runs))
            last = await self._last_runs(runs, count)
            records = None if last is None else await self._read(last)
            if records is not None:
                records = records[max(0, len(records) - count) :]
                return Tail(_count(runs) - len(records), records)
            retries.missed([run for run in runs if run.is_index] if last is None else last)
        return None

    async def _last_runs(self, runs: Sequence[RecordRun], count: int) -> list[RecordRun] | None:
        """Returns the segments that hold the last `count` records. An index, which is a stored list of segments, is
        replaced by the segments that it lists. Returns None if an index is missing."""
        left = [*runs]
        last = list[RecordRun]()
        while left and count > 0:
            run = left.pop()
            if not run.is_index:
                last.append(run)
                count -= run.count
            elif (index := await self._dht.get(chunk_key(self._key, run.id))) is not None:
                left += opened(index).runs
            else:
                return None
        return last[::-1]

    async def replace(self, old: Tail, records: Sequence[bytes]) -> bool:
        """Atomically replaces records that were read earlier. Returns False, and changes nothing, if they are no longer
        the journal's tail."""
        retries = _Retries(self._key)
        while True:
            head = opened(await self._dht.get(self._key))
            if _count(head.runs) != old.start + len(old.records):
                return False
            cut = await self._cut(head.runs, old.start)
            if cut is None:
                retries.missed(head.runs)
                continue
            if cut.records != old.records:
                return False
            new = await self._new_runs(records) if records else []
            if await self._replace(head, [slice(0, len(head.runs))], [cut.kept + new], if_last=True):
                await self._delete(cut.unused)
                return True
            await self._delete(new)
            retries.conflicted()

    async def _cut(self, runs: Sequence[RecordRun], count: int) -> _Cut | None:
        """Splits these segments after `count` records. Returns None if a chunk or an index is missing."""
        kept = [*runs]
        indexes = list[RecordRun]()
        removed = list[RecordRun]()
        length = _count(kept)
        while length > count:
            run = kept.pop()
            if not run.is_index:
                removed.append(run)
                length -= run.count
            elif (index := await self._dht.get(chunk_key(self._key, run.id))) is not None:
                indexes.append(run)
                kept += opened(index).runs
            else:
                return None
        if (records := await self._read(removed[::-1])) is None:
            return None
        if rest := count - length:  # The split is inside a segment, whose first records stay.
            run = removed.pop()
            kept.append(RecordRun(rest, sum(map(len, records[:rest])), run.id, run.records[:rest]))
        return _Cut(kept, records[rest:], indexes + removed)

    async def pop(self, check: Callable[[bytes], object] = bool) -> bytes | None:
        """Removes and returns the newest record, or returns None if the journal is empty. If `check` raises for that
        record, it stays."""
        last: bytes | None = None
        retries = _Retries(self._key)
        while True:
            head = opened(await self._dht.get(self._key))
            if not (seen := head.runs):
                return None
            if seen[-1].is_index:
                if (index := await self._dht.get(chunk_key(self._key, seen[-1].id))) is None:
                    retries.missed(seen[-1:])
                elif await self._replace(head, [slice(len(seen) - 1, len(seen))], [opened(index).runs]):
                    await self._delete(seen[-1:])
                else:
                    retries.conflicted()
                continue
            records = await self._read(seen[-1:])
            if records is None:
                retries.missed(seen[-1:])
                continue
            check(records[-1])

            def shortened(head: JournalHead, seen: list[RecordRun] = seen, records: list[bytes] = records) -> None:
                nonlocal last
                if head.runs[-1:] != seen[-1:]:
                    raise _Conflict
                run = head.runs.pop()
                last = records[-1]
                if run.count > 1:
                    left = run.records[:-1]
                    head.runs.append(RecordRun(run.count - 1, run.size - len(last), run.id, left))

            try:
                await self._change(shortened)
            except _Conflict:
                retries.conflicted()
                continue
            if seen[-1].count == 1:
                await self._delete(seen[-1:])
            return last

    async def clear(self) -> bool:
        """Deletes the journal. Returns whether it existed."""
        last: bytes | None = None

        def gone(value: bytes | None) -> None:
            nonlocal last
            last = last if value is None else value

        await self._dht.update(self._key, gone)
        if last is not None:
            await self._dht.delete_parts(named(self._key, opened(last)))
        return last is not None

    async def _change(self, change: Callable[[JournalHead], None]) -> JournalHead:
        """Applies `change` to the manifest exactly once, even across retries. Returns the new manifest. Raises
        OutcomeUnknown if a reply was lost, and later writers have pushed the update's id out of the manifest."""
        try:
            writer = _idle_writers.pop()
        except IndexError:
            writer = secrets.token_bytes(7)
        id = writer + secrets.token_bytes(5)
        older: list[bytes] = []
        in_doubt: list[list[bytes]] = []  # For each attempt whose reply was lost, the updates before it.

        def changed(value: bytes | None) -> bytes | None:
            nonlocal older
            head = opened(value)
            if id in head.done:
                return value
            if len(head.done) >= DONE_MAX and any(head.done[0] not in before for before in in_doubt):
                raise _OutcomeLost  # Ids are dropped oldest first, so this update's may be gone.
            change(head)
            older = head.done
            head.done = [*(each for each in older if not each.startswith(writer)), id][-DONE_MAX:]
            return packed(head)

        try:
            value = await self._dht.update(
                self._key, changed, self._ttl_seconds, on_unknown=lambda: in_doubt.append(older)
            )
        except _OutcomeLost:
            raise OutcomeUnknown(
                f"a write to {self._key!r:.80} may have succeeded: its reply was lost, and {DONE_MAX} other writers "
                "have written since"
            ) from None
        finally:
            _idle_writers.append(writer)
        return opened(value)

    async def _new_runs(self, records: Sequence[bytes]) -> list[RecordRun]:
        """Returns segments for new records, after storing them as chunks unless they are small."""
        size = sum(map(len, records))
        if size <= self._small_bytes:
            return [RecordRun(len(records), size, records=tuple(records))]
        return await self._store(records)

    async def _store(self, records: Sequence[bytes]) -> list[RecordRun]:
        """Writes records to separate chunk keys, and returns the manifest entries (segments) that reference them."""
        groups: list[list[bytes]] = []
        size = 0
        for record in records:
            if not groups or size + len(record) > CHUNK_BYTES:
                groups.append([])
                size = 0
            groups[-1].append(record)
            size += len(record)
        runs = []
        for group in groups:
            parts = [group]
            if len(group[0]) > LARGE_BYTES:
                parts = [[group[0][first : first + CHUNK_BYTES]] for first in range(0, len(group[0]), CHUNK_BYTES)]
            ids = [new_id(RECORDS) for _ in parts]
            for id, part in zip(ids, parts, strict=True):
                await self._dht.put_many({chunk_key(self._key, id): _encode(part)})
            runs.append(RecordRun(len(group), sum(map(len, group)), " ".join(ids)))
        return runs

    async def _read(self, runs: Sequence[RecordRun]) -> list[bytes] | None:
        """Returns the records that these manifest entries hold or reference, or None if a chunk is missing."""
        names = named(self._key, JournalHead([*runs]))
        found: dict[str, list[bytes]] = {}
        for first in range(0, len(names), CHUNKS_PER_READ):
            stored = await self._dht.get_many(names[first : first + CHUNKS_PER_READ])
            found |= {name: _records(value) for name, value in stored.items() if value is not None}
        if len(found) < len(names):
            return None
        records: list[bytes] = []
        for run in runs:
            parts = [found[chunk_key(self._key, id)] for id in run.ids]
            if len(parts) > 1:
                records.append(b"".join(part for [part] in parts))
            else:
                records += parts[0][: run.count] if parts else run.records
        return records

    async def _compact(self, head: JournalHead, spans: Sequence[slice]) -> None:
        """Replaces each of these spans of a stored manifest's segments with as few chunks as possible."""
        held = await all_of(self._read(head.runs[span]) for span in spans)
        if None in held:
            return  # Another writer has already compacted them.
        stored = await all_of(self._store(records or ()) for records in held)
        if await self._replace(head, spans, stored):
            await self._delete([run for span in spans for run in head.runs[span]])
        else:
            await self._delete([run for new in stored for run in new])

    async def _index(self, head: JournalHead, span: slice) -> None:
        """Moves this span of a stored manifest's segments into an index."""
        runs = head.runs[span]
        index = RecordRun(_count(runs), sum(run.size for run in runs), new_id(INDEX))
        await self._dht.put_many({chunk_key(self._key, index.id): packed(JournalHead(runs))})
        if not await self._replace(head, [span], [[index]]):
            await self._delete([index])

    async def _replace(
        self, head: JournalHead, spans: Sequence[slice], new: Sequence[list[RecordRun]], *, if_last: bool = False
    ) -> bool:
        """Replaces these spans of a stored manifest's segments. Returns False if another writer has changed them or,
        with `if_last`, has appended."""
        end = None if if_last else spans[-1].stop

        def replaced(now: JournalHead) -> None:
            if now.runs[:end] != head.runs[:end]:
                raise _Conflict
            for span, runs in zip(reversed(spans), reversed(new), strict=True):
                now.runs[span] = runs

        try:
            await self._change(replaced)
        except _Conflict:
            return False
        return True

    async def _delete(self, runs: list[RecordRun]) -> None:
        """Deletes the keys that these segments reference directly."""
        await self._dht.delete_many(named(self._key, JournalHead(runs)), whole=False)


class _Cut(NamedTuple):
    """A journal split in two: the segments of its first part, the records of its second, and the segments whose keys
    only the second needs."""

    kept: list[RecordRun]
    records: list[bytes]
    unused: list[RecordRun]


class _Retries:
    """Bounds the retries of one call, and distinguishes contention from data loss."""

    def __init__(self, key: str) -> None:
        self._key = key
        self._deadline = time.monotonic() + CONTENDED_S
        self._chunks: list[str] = []
        self._misses = 0

    def missed(self, runs: Sequence[RecordRun]) -> None:
        """Notes that a read failed because a chunk of these records was missing. Raises StorageCorrupt if the journal
        keeps referencing the same chunks, and Unavailable after the deadline.

        A writer removes a chunk from the manifest before deleting it, so if the cause is a concurrent write, the next
        read sees different chunks.
        """
        chunks = [run.id for run in runs if run.id]
        self._misses = self._misses + 1 if chunks == self._chunks else 1
        self._chunks = chunks
        if self._misses >= READS_MAX:
            raise StorageCorrupt(
                f"the journal {self._key!r:.80} has lost records: it references chunks that are missing"
            )
        if self._misses == 1:
            self.conflicted()

    def conflicted(self) -> None:
        """Records that another writer changed the manifest first. Raises Unavailable after the deadline."""
        if time.monotonic() >= self._deadline:
            raise Unavailable(
                f"other writers kept changing {self._key!r:.80} for {CONTENDED_S:g} s; nothing was written"
            )


class _Conflict(Exception):
    """Another writer changed the manifest concurrently."""


class _OutcomeLost(Exception):
    """Signals that the manifest no longer shows whether an earlier attempt has succeeded."""


def _count(runs: Sequence[RecordRun]) -> int:
    return sum(run.count for run in runs)


def _is_too_large_to_merge(run: RecordRun) -> bool:
    """Whether a segment is a chunk or index that is too large to be merged."""
    return bool(run.id) and run.size >= CHUNK_BYTES // 2


def _span_to_index(runs: Sequence[RecordRun]) -> slice | None:
    """Returns the span of older segments to move into an index, or None if there are too few.

    The span ends with a segment that is too large to be merged.
    """
    stop = max(0, len(runs) - KEPT_SEGMENTS)
    while stop and not _is_too_large_to_merge(runs[stop - 1]):
        stop -= 1
    start = stop
    while start and runs[start - 1].fits_index:
        start -= 1
    return slice(start, stop) if stop - start > UNINDEXED_SEGMENTS_MAX else None


def _is_turn_to_compact(runs: Sequence[RecordRun]) -> bool:
    """Returns whether the writer of the last segment should compact a contended journal. All writers that queue before
    the compaction find it due, but only one can succeed."""
    due_at = bisect_left(range(len(runs)), True, key=lambda count: bool(_spans_to_compact(runs[:count])))
    return (len(runs) - due_at) % COMPACT_EVERY == 0


def _spans_to_compact(runs: Sequence[RecordRun]) -> list[slice]:
    """Returns the spans of consecutive small segments to merge, or none if compaction is not due. A small chunk between
    two large ones is final, because it has nothing to merge with."""
    end = len(runs)
    kept_bytes = 0
    while end and len(runs) - end < KEPT_SEGMENTS:
        kept_bytes += 0 if runs[end - 1].id else runs[end - 1].size
        if kept_bytes > HEAD_BYTES // 2:
            break
        end -= 1
    spans: list[slice] = []
    count = size = 0
    for is_small, group in groupby(range(end), lambda place: not _is_too_large_to_merge(runs[place])):
        places = [*group]
        if not is_small or (len(places) == 1 and runs[places[0]].id):
            continue
        for place in places:
            count = count + 1
            size = size + runs[place].size
            if size > CHUNKS_PER_COMPACTION * CHUNK_BYTES:
                return [*spans, slice(places[0], place + 1)]
        spans.append(slice(places[0], places[-1] + 1))
    is_due = count + len(runs) - end > HEAD_SEGMENTS or sum(run.size for run in runs if not run.id) > HEAD_BYTES
    return spans if is_due else []


def runs_since(head: JournalHead, number: int) -> tuple[list[RecordRun], int]:
    """Returns the manifest entries (segments) that hold the records from index `number` on, and how many leading
    records of the first one to skip."""
    first = len(head.runs)
    begin = _count(head.runs)
    while first > 0 and begin > number:
        first -= 1
        begin -= head.runs[first].count
    return head.runs[first:], max(0, number - begin)
