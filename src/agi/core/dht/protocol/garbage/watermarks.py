"""Watermarks for tombstone garbage collection: the versions up to which each step has completed in a token range (G1).

A collection round raises three watermarks of a token range on each of its replicas:

    sealed      no new write can start at or below it: a put is answered `superseded`, a hint is dropped, and a ballot
                is refused as if a higher one had been promised
    closed      after all replicas had sealed, this one fetched every record up to this version from the others. A
                repair at or below it for a key that this replica lacks is dropped, because that key was reclaimed
    reclaimed   all replicas have the tombstones and expired records up to this version, so those are removed

A register is compared with the watermarks by the milliseconds of its ballot.

A watermark never decreases while the node replicates the range, and reclaimed <= closed <= sealed. Only a replica that
was too full to close has closed < reclaimed (G6). A key that it lacks may have been either missed or reclaimed.

>>> marks = Watermarks().raised([(0, 99)], Watermark(30, 20, 10)).raised([(50, 149)], Watermark(40, 5, 0))
>>> [(first, last, *watermark) for first, last, watermark in marks.spans]
[(0, 49, 30, 20, 10), (50, 99, 40, 20, 10), (100, 149, 40, 5, 0)]
>>> marks.at(75).sealed, marks.at(500).sealed
(40, 0)

Rule numbers such as G1 refer to design/protocol.md.
"""

from __future__ import annotations

import struct
from bisect import bisect_left
from collections.abc import Iterable, Sequence
from itertools import pairwise
from operator import lt
from typing import NamedTuple, TypeAlias

from agi.core.dht.errors import StorageCorrupt
from agi.core.dht.protocol.formats.record import (
    COUNTER_MASK,
    EXPIRES,
    FLAGS,
    HLC_FIELD,
    REGISTERED,
    TOMBSTONE,
    expires_ms_of,
)
from agi.core.dht.protocol.hlc import physical_ms
from agi.core.dht.protocol.invariants import violated

Span: TypeAlias = tuple[int, int]

_ROW = struct.Struct(">QQQQQ")
_MAX_PROPOSER = b"\xff" * 8


class Watermark(NamedTuple):
    sealed: int = 0
    closed: int = 0
    reclaimed: int = 0

    def over(self, other: Watermark) -> Watermark:
        """Returns the field-by-field maximum of the two watermarks."""
        return Watermark(*map(max, self, other))

    @property
    def is_ordered(self) -> bool:
        return max(self.closed, self.reclaimed) <= self.sealed


NONE = Watermark()


def promise_of(sealed: int) -> bytes:
    """Returns a Paxos promise that refuses every ballot up to and including the millisecond of `sealed`, the version up
    to which garbage collection has blocked new writes."""
    return (REGISTERED | (sealed & ~COUNTER_MASK)).to_bytes(8, "big") + _MAX_PROPOSER


class Watermarks:
    """An immutable map from token ranges to the versions up to which tombstone garbage collection has advanced in them.
    A version is sealed once no new write may start at or below it.

    Attributes:
        mark: bytes that sort above every record with a version up to the highest sealed one, and below all others. One
            comparison thus shows that a whole batch of writes is allowed.
        promise: the Paxos promise that the highest sealed version implies. A ballot from a later millisecond is allowed
            in every range.
    """

    def __init__(self, spans: Sequence[tuple[int, int, Watermark]] = ()) -> None:
        self.spans = tuple(spans)
        self._lasts = [last for _, last, _ in self.spans]
        highest = max((watermark.sealed for _, _, watermark in self.spans), default=-1)
        self.mark = (highest + 1).to_bytes(9, "big")[1:]
        self.promise = promise_of(max(highest, 0))

    def at(self, token: int) -> Watermark:
        index = bisect_left(self._lasts, token)
        if index < len(self.spans) and self.spans[index][0] <= token:
            return self.spans[index][2]
        return NONE

    def covers(self, token: int) -> bool:
        """Whether the token is in any range that has watermarks."""
        index = bisect_left(self._lasts, token)
        return index < len(self.spans) and self.spans[index][0] <= token

    def within(self, spans: Iterable[Span]) -> Watermarks:
        """Returns a copy restricted to these token ranges, which must be disjoint and sorted."""
        found = []
        for first, last in spans:
            index = bisect_left(self._lasts, first)
            while index < len(self.spans) and self.spans[index][0] <= last:
                low, high, watermark = self.spans[index]
                found.append((max(low, first), min(high, last), watermark))
                index += 1
        return Watermarks(found)

    def for_peers(self) -> Watermarks:
        """Returns a copy in which `reclaimed` is capped at `closed`, so that every release can decode it (G6)."""
        return Watermarks(
            [
                (first, last, Watermark(sealed, closed, min(closed, reclaimed)))
                for first, last, (sealed, closed, reclaimed) in self.spans
            ]
        )

    def raised(self, spans: Iterable[Span], to: Watermark) -> Watermarks:
        """Returns a copy in which the watermarks of these token ranges are at least `to`."""
        return self._merged([(first, last, to) for first, last in spans])

    def over(self, other: Watermarks) -> Watermarks:
        """Returns the maximum of these watermarks and another set, token by token."""
        return self._merged(other.spans)

    def without(self, spans: Iterable[Span]) -> Watermarks:
        """Returns a copy without the watermarks of these token ranges."""
        return self._merged([(first, last, None) for first, last in spans])

    def _merged(self, changes: Iterable[tuple[int, int, Watermark | None]]) -> Watermarks:
        """Returns a copy with these disjoint token ranges raised to the given watermark, or removed if it is None."""
        changes = sorted(changes, key=lambda change: change[:2])
        # Between two neighbouring boundaries, neither the old watermark nor the change varies.
        ranges = (*self.spans, *changes)
        boundaries = sorted({first for first, _, _ in ranges} | {last + 1 for _, last, _ in ranges})

        merged: list[tuple[int, int, Watermark]] = []
        next_change = 0
        for first, end in pairwise(boundaries):
            watermark = self.at(first)
            while next_change < len(changes) and changes[next_change][1] < first:
                next_change += 1
            if next_change < len(changes) and changes[next_change][0] <= first:
                change = changes[next_change][2]
                watermark = NONE if change is None else watermark.over(change)
            if watermark == NONE:
                continue

            # Joining equal neighbours keeps the map from fragmenting round after round.
            if merged:
                previous_first, previous_last, previous_watermark = merged[-1]
                if previous_last == first - 1 and previous_watermark == watermark:
                    merged[-1] = (previous_first, end - 1, watermark)
                    continue
            merged.append((first, end - 1, watermark))
        return Watermarks(merged)

    def check_successor_of(self, old: Watermarks) -> None:
        """Raises InvariantViolation if any watermark is lower than in `old`, or if a token range is closed or reclaimed
        further than it is sealed (G1)."""
        for _, _, watermark in self.spans:
            if not watermark.is_ordered:
                violated("G1", f"a token range must be sealed before it is closed or reclaimed; got {watermark}")
        # A watermark can only begin to fall where an old range starts, or where a new one starts or ends.
        tokens = [first for first, _, _ in (*old.spans, *self.spans)] + [last + 1 for _, last, _ in self.spans]
        for token in tokens:
            before = old.at(token)
            after = self.at(token)
            if any(map(lt, after, before)):
                violated("G1", f"the watermarks of token {token} must not fall below {before}; got {after}")

    @property
    def packed(self) -> bytes:
        return b"".join(_ROW.pack(first, last, *watermark) for first, last, watermark in self.spans)


def unpack(data: bytes) -> Watermarks:
    """Decodes `Watermarks.packed`. Raises StorageCorrupt."""
    if len(data) % _ROW.size:
        raise StorageCorrupt(f"encoded watermarks must be a multiple of {_ROW.size} bytes; got {len(data)}")
    spans = [(first, last, Watermark(*fields)) for first, last, *fields in _ROW.iter_unpack(data)]
    before = -1
    for first, last, watermark in spans:
        if not before < first <= last or not watermark.is_ordered:
            raise StorageCorrupt(
                "the encoded tombstone garbage collection watermarks are corrupt: they are out of order"
            )
        before = last
    return Watermarks(spans)


def is_dead_at(record: bytes, watermark: int) -> bool:
    """Whether tombstone garbage collection up to the version `watermark` removes this record, as deleted or expired.
    The result does not depend on any clock, so all replicas agree."""
    if record[HLC_FIELD] > watermark.to_bytes(8, "big"):
        return False
    flags = record[FLAGS]
    if flags & TOMBSTONE:
        return True
    return bool(flags & EXPIRES) and expires_ms_of(record) <= physical_ms(watermark)
