"""A consumer group's pending entries list (PEL): entries that were delivered but not yet acknowledged.

Each consumer has its own chunked list of them (redis/model/chunked_list.py), sorted by id. The stream's manifest
therefore stays small however many entries are pending, and one write updates the entries and the PEL atomically.
"""

from __future__ import annotations

import bisect
import heapq
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import NamedTuple

import msgspec

from agi.core.dht.protocol.formats.chunked_list import MEMBERS, Segment
from agi.core.dht.redis.datatypes.streams import FIRST, ID_BYTES, LAST, found_in, newest_of, place_of, take_out
from agi.core.dht.redis.model.chunked_list import CHUNK_CACHE, ChunksMissing, Sequence
from agi.core.dht.redis.model.values import StreamConsumer, StreamGroup

MERGE_ENTRIES_MIN = 256
"""More entries than this are merged into a pending list in one pass, because each single insertion adds segments."""
LAST_SEGMENT_ENTRIES_MAX = 1024
"""A delivery copies the last segment of a pending list, so a new segment is started at this many entries."""
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(tuple[int, int]).decode


class PendingEntry(NamedTuple):
    """A stream entry that was delivered to a consumer and is not acknowledged yet. `name` is its id, `since` the time
    of its last delivery, and `times` its delivery count."""

    name: bytes
    consumer: bytes
    since: int
    times: int

    def idle_ms(self, now: int) -> int:
        return max(0, now - self.since)  # The delivering port's clock may be ahead.


def _pending(member: bytes, consumer: bytes) -> PendingEntry:
    return PendingEntry(member[:ID_BYTES], consumer, *_decode(member[ID_BYTES:]))


def count_of(consumer: StreamConsumer) -> int:
    return len(Sequence(consumer.runs))


def find(group: StreamGroup, names: Iterable[bytes]) -> dict[bytes, PendingEntry]:
    """Looks up these ids in the group's pending list, and returns those found. Raises ChunksMissing."""
    wanted = set(names)
    found: dict[bytes, PendingEntry] = {}
    missing: list[bytes] = []
    for who, consumer in group.consumers.items():
        try:
            for name, (_, member) in found_in(Sequence(consumer.runs), wanted).items():
                found[name] = _pending(member, who)
        except ChunksMissing as pieces:
            missing += pieces.ids
    if missing:
        raise ChunksMissing(missing)
    return found


def listed_from(group: StreamGroup, first: bytes = FIRST, only: bytes | None = None) -> Iterator[PendingEntry]:
    """Yields a consumer group's unacknowledged entries in id order, starting at the id `first`. If `only` names a
    consumer, yields only that consumer's. Raises ChunksMissing."""
    parts: list[Iterator[PendingEntry]] = []
    missing: list[bytes] = []
    for who, consumer in group.consumers.items():
        if only is None or who == only:
            part = _of_consumer(who, consumer, first)
            try:
                if (begin := next(part, None)) is not None:
                    parts.append(chain([begin], part))
            except ChunksMissing as pieces:
                missing += pieces.ids
    if missing:
        raise ChunksMissing(missing)
    return heapq.merge(*parts)


def _of_consumer(who: bytes, consumer: StreamConsumer, first: bytes) -> Iterator[PendingEntry]:
    for run in consumer.runs:
        if newest_of(run) >= first:
            ((members, begin),) = CHUNK_CACHE.of([run])
            end = begin + run.count
            for place in range(bisect.bisect_left(members, first, begin, end), end):
                yield _pending(members[place], who)


def newest(group: StreamGroup) -> bytes:
    """Returns the highest id among a consumer group's unacknowledged entries. Raises ChunksMissing."""
    ends = [consumer.runs[-1] for consumer in group.consumers.values() if consumer.runs]
    lists = zip(ends, CHUNK_CACHE.of(ends), strict=True)
    return max((members[first + run.count - 1][:ID_BYTES] for run, (members, first) in lists), default=FIRST)


def remove(group: StreamGroup, found: Iterable[PendingEntry]) -> None:
    """Removes entries returned by `find` from the pending list."""
    for who, names in _by_consumer(found).items():
        take_out(Sequence(group.consumers[who].runs), names)


def _by_consumer(found: Iterable[PendingEntry]) -> dict[bytes, list[bytes]]:
    names: dict[bytes, list[bytes]] = {}
    for each in found:
        names.setdefault(each.consumer, []).append(each.name)
    return names


def give(group: StreamGroup, given: list[PendingEntry]) -> None:
    """Assigns entries, sorted by id, to one consumer and removes them from their previous consumers.

    Raises ChunksMissing before it modifies anything.
    """
    if not given:
        return
    owner = given[0].consumer
    before = _by_consumer(find(group, [each.name for each in given]).values())
    runs = group.consumers[owner].runs
    members = [each.name + _encode((each.since, each.times)) for each in given]
    if runs and not before and newest_of(runs[-1]) < members[0]:
        kept = len(runs) - (runs[-1].level == MEMBERS and runs[-1].count < LAST_SEGMENT_ENTRIES_MAX)
        tail = Sequence(_copied(runs[kept:]))
        _insert(tail, members)
        group.consumers[owner].runs = runs[:kept] + tail.runs
        return
    changed = {who: Sequence(_copied(group.consumers[who].runs)) for who in {owner, *before}}
    for who, names in before.items():
        take_out(changed[who], names)
    _insert(changed[owner], members)
    for who, entries in changed.items():
        group.consumers[who].runs = entries.runs


def _copied(runs: list[Segment]) -> list[Segment]:
    return [Segment(run.count, run.level, run.id, run.start, run.members[:]) for run in runs]


def _insert(entries: Sequence, members: list[bytes]) -> None:
    """Inserts entries, sorted by id, into a consumer's list of unacknowledged entries and keeps that list sorted.
    Entries that end up adjacent are inserted in one operation."""
    if len(members) > MERGE_ENTRIES_MIN and entries.runs and members[0] < newest_of(entries.runs[-1]):
        span = slice(place_of(entries, members[0]), place_of(entries, members[-1]))
        entries[span] = sorted(entries[span] + members)
        return
    at = 0
    while at < len(members):
        is_newest = not entries.runs or newest_of(entries.runs[-1]) < members[at]
        place = len(entries) if is_newest else place_of(entries, members[at][:ID_BYTES])
        following = entries[place : place + 1] or [LAST]
        end = max(at + 1, bisect.bisect_left(members, following[0]))
        entries[place:place] = members[at:end]
        at = end
