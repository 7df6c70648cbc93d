"""Lists and streams of unbounded length. protocol/formats/chunked_list.py defines their format.

The newest members are inline in the manifest. The rest are in immutable chunks, which each process caches. A command
that needs an uncached chunk raises `ChunksMissing` before it modifies anything, and is re-run once the chunk is loaded.
"""

from __future__ import annotations

import bisect
import os
from collections import OrderedDict
from collections.abc import Collection, Iterable, Iterator
from itertools import accumulate, groupby, pairwise

from agi.core.dht.parts.redis_lists import LEGACY_BYTES, bytes_of
from agi.core.dht.protocol.formats.chunked_list import (
    INLINE_BYTES,
    INLINE_MEMBERS,
    MEMBERS,
    PIECE,
    Segment,
    count_of,
    encode_chunk,
    members_of,
    put_in_place,
)
from agi.core.dht.redis.model.budget import LIST_MEMBER_COST, spend
from agi.core.dht.redis.resp.replies import RedisError

CHUNKS_BYTES_MAX = 64 * 1024 * 1024
PINNED_BYTES_MAX = 512 * 1024 * 1024
"""A command that has pinned more than this may request no further chunks."""
CHUNK_BYTES = 2 * 1024 * 1024
RUNS = 64
"""How many small chunks a long list or stream may consist of before adjacent ones are merged."""
JOINED = 8
"""How many adjacent small chunks of a list or stream are merged into one at a time."""
REMOVED = 128
"""How far ahead to search for each member when a list is matched against a newly stored chunk of its members. The
search skips members that other clients removed while the chunk was being stored."""
CHUNK_SPLITS_MAX = 64
"""A removal that would split a chunk into more segments than this copies the chunk's other members instead."""
FRAGMENTS_MAX = 5 * RUNS
FRAGMENT_BYTES = 64 * 1024
"""Limits on fragmentation. Each edit in the middle of a chunk adds segments, and every command iterates over all of
them. A transaction cannot wait for the background merge, so beyond FRAGMENTS_MAX it joins the segments of up to
FRAGMENT_BYTES itself."""
_ID_BYTES = 8
_OBJECT_BYTES = 40
"""The memory that Python needs for a decoded member, in addition to its bytes."""


class ChunksMissing(Exception):  # control flow, not an error
    """Raised when a command needs chunks of a long list or stream, or nodes of a tree, that are not cached. The caller
    ensures that all those in `ids` are cached, and re-runs the command. `home` is the key under which they are stored,
    if that is not the command's key."""

    def __init__(self, ids: list[bytes], home: str = "") -> None:
        super().__init__()
        self.ids = ids
        self.home = home


class _ChunkCache:
    """This process's LRU cache of the chunks of long lists and streams, and of the nodes of trees, by id.

    Other threads may call `get` and `of`, so these must tolerate an eviction at any moment.
    """

    def __init__(self) -> None:
        self._chunks: OrderedDict[bytes, tuple[int, list[bytes]]] = OrderedDict()
        self._bytes = 0
        self.pins: set[PinnedChunks] = set()

    def add(self, found: dict[bytes, bytes], needed: Collection[bytes] = ()) -> None:
        """Caches encoded chunks. The new, `needed` and pinned chunks are never evicted, even if they exceed the cache's
        capacity."""
        if self._bytes > CHUNKS_BYTES_MAX:
            needed = set(needed).union(*(pinned.ids for pinned in self.pins))
        kept = sum(self.get(name) is not None for name in needed)
        while len(self._chunks) > kept and self._bytes > CHUNKS_BYTES_MAX:
            self._bytes -= self._chunks.popitem(last=False)[1][0]
        for name, packed in found.items():
            if name not in self._chunks:
                members = members_of(packed)
                size = len(packed) + _OBJECT_BYTES * len(members)
                self._chunks[name] = size, members
                self._bytes += size

    def get(self, name: bytes) -> list[bytes] | None:
        try:
            self._chunks.move_to_end(name)
            return self._chunks[name][1]
        except KeyError:
            return None

    def lacking(self, ids: Iterable[bytes]) -> list[bytes]:
        return [each for each in ids if each not in self._chunks]

    def size_of(self, ids: Iterable[bytes]) -> int:
        return sum(self._chunks[each][0] for each in ids if each in self._chunks)

    def packed(self, ids: Iterable[bytes]) -> dict[bytes, bytes]:
        return {each: encode_chunk(self._chunks[each][1]) for each in ids if each in self._chunks}

    def of(self, runs: Iterable[Segment]) -> list[tuple[list[bytes], int]]:
        """Finds the members of each given segment (a consecutive part of a long list), either in the segment itself or
        in a cached chunk.

        Returns, per segment, a list that contains its members and the index at which they start. Raises ChunksMissing.
        """
        runs = list(runs)
        try:
            return [(run.members, 0) if run.level == MEMBERS else (self._chunks[run.id][1], run.start) for run in runs]
        except KeyError:
            raise ChunksMissing(list(dict.fromkeys(run.id for run in runs if run.level == PIECE))) from None


CHUNK_CACHE = _ChunkCache()


class PinnedChunks:
    """A context manager that keeps the chunks which a command has requested in the cache. Otherwise a command that
    needs more than the cache holds would evict its own chunks, and be re-run forever."""

    __slots__ = ("ids",)

    def __init__(self) -> None:
        self.ids: set[bytes] = set()

    def __enter__(self) -> PinnedChunks:
        return self

    def __exit__(self, *_: object) -> None:
        CHUNK_CACHE.pins.discard(self)

    def add(self, ids: list[bytes]) -> None:
        """Pins chunks that are about to be loaded. Raises RedisError."""
        if (size := CHUNK_CACHE.size_of(self.ids)) > PINNED_BYTES_MAX:
            raise RedisError(
                f"ERR a command may search at most {PINNED_BYTES_MAX >> 20} MiB of stored data (got {size} bytes); "
                "use fewer keys or ids, or a lower COUNT"
            )
        self.ids.update(ids)
        CHUNK_CACHE.pins.add(self)


class Sequence:
    """A long list whose members are partly stored in separate chunks. It supports `len`, iteration and slices like a
    `list[bytes]`."""

    def __init__(self, runs: list[Segment]) -> None:
        self.runs = runs

    @classmethod
    def of(cls, members: list[bytes]) -> Sequence:
        return cls([_new_run(members)] if members else [])

    def __len__(self) -> int:
        return count_of(self.runs)

    def __iter__(self) -> Iterator[bytes]:
        return iter(self[:])

    def __getitem__(self, places: slice) -> list[bytes]:
        """Returns a slice of the members. Raises ChunksMissing."""
        begin, end, _ = places.indices(len(self))
        spend(max(0, end - begin) * LIST_MEMBER_COST)
        before = 0
        parts = []
        for run in self.runs:
            low = max(0, begin - before)
            high = min(run.count, end - before)
            if low < high:
                parts.append((run, low, high))
            before += run.count
        found = CHUNK_CACHE.of(run for run, _, _ in parts)
        return [
            member
            for (_, low, high), (members, first) in zip(parts, found, strict=True)
            for member in members[first + low : first + high]
        ]

    def __setitem__(self, places: slice, members: Iterable[bytes]) -> None:
        begin, end, _ = places.indices(len(self))
        end = max(begin, end)
        before = 0
        new = list(members)
        for number, run in enumerate(self.runs):
            if run.level == MEMBERS and before <= begin and end <= before + run.count:
                run.members[begin - before : end - before] = new
                run.count = len(run.members)
                if not run.count:
                    del self.runs[number]
                return
            before += run.count
        had = len(self.runs)
        first = self._split(begin)
        last = self._split(end)
        self.runs[first:last] = [_new_run(new)] if new else []
        self._join_fragments(had)

    def remove(self, places: list[int]) -> None:
        """Removes the members at these ascending indexes, which must have been read. Raises ChunksMissing."""
        changes: list[tuple[int, list[int], list[Segment] | None]] = []
        had = len(self.runs)
        before = 0
        at = 0
        for number, run in enumerate(self.runs):
            if at == len(places):
                break
            if places[at] < before + run.count:
                first = at
                at = bisect.bisect_left(places, before + run.count, at)
                own = [place - before for place in places[first:at]]
                is_in_place = run.level == MEMBERS and len(own) < min(run.count, CHUNK_SPLITS_MAX)
                changes.append((number, own, None if is_in_place else _without(run, own)))
            before += run.count
        for number, own, parts in reversed(changes):
            if parts is not None:
                self.runs[number : number + 1] = parts
                continue
            for place in reversed(own):
                del self.runs[number].members[place]
            self.runs[number].count -= len(own)
        self._join_fragments(had)

    def _join_fragments(self, had: int) -> None:
        """Merges adjacent small segments into inline ones if there are too many. `had` is the earlier number of
        segments. To save time, this checks only when that number has since passed a multiple of RUNS."""
        if len(self.runs) <= FRAGMENTS_MAX or len(self.runs) // RUNS <= had // RUNS:
            return
        pairs = [(run, _fragment(run)) for run in self.runs]
        groups = [(joins, [*group]) for joins, group in groupby(pairs, lambda pair: pair[1] is not None)]
        if sum(len(group) - 1 for joins, group in groups if joins) > FRAGMENTS_MAX:
            self.runs.clear()
            for joins, group in groups:
                if joins and len(group) > 1:
                    self.runs.append(_new_run([member for _, members in group for member in members or ()]))
                else:
                    self.runs += [run for run, _ in group]

    def _split(self, at: int) -> int:
        """Makes list index `at` the start of a segment (a consecutive part of the list), splitting one in two if
        necessary. Returns that segment's position among the segments."""
        for number, run in enumerate(self.runs):
            if at <= 0:
                return number
            if at < run.count:
                rest = Segment(run.count - at, run.level, run.id, run.start + at, run.members[at:])
                run.count = at
                run.members = run.members[:at]
                self.runs.insert(number + 1, rest)
                return number + 1
            at -= run.count
        return len(self.runs)


def _fragment(run: Segment) -> list[bytes] | None:
    """Returns a segment's members if it is inline, or small and cached. Otherwise returns None."""
    if run.level == MEMBERS:
        return run.members
    members = CHUNK_CACHE.get(run.id) if bytes_of(run) <= FRAGMENT_BYTES else None
    return None if members is None else members[run.start : run.start + run.count]


def _without(run: Segment, places: list[int]) -> list[Segment]:
    kept = [(low + 1, high) for low, high in pairwise([-1, *places, run.count]) if low + 1 < high]
    if run.level == PIECE and len(kept) <= CHUNK_SPLITS_MAX:
        return [Segment(high - low, PIECE, run.id, run.start + low) for low, high in kept]
    ((members, first),) = CHUNK_CACHE.of([run])
    left = [member for low, high in kept for member in members[first + low : first + high]]
    if run.level == PIECE:
        return [_new_run(left)]
    return [Segment(len(left), MEMBERS, run.id, run.start, left)] if left else []


def _new_run(members: list[bytes]) -> Segment:
    return Segment(len(members), MEMBERS, os.urandom(_ID_BYTES), 0, members)


# --- chunks


def too_large(runs: list[Segment], most: int = INLINE_MEMBERS) -> list[Segment]:
    """Returns the segments of a list that should move into a separate chunk, to keep the list's main record (its
    manifest) small.

    Returns none while the manifest is small, which includes having at most `most` inline members.
    """
    inline = [run for run in runs if run.level == MEMBERS]
    sizes = [sum(map(len, run.members)) for run in inline]
    if sum(sizes) > INLINE_BYTES or count_of(inline) > most:
        return [inline[sizes.index(max(sizes))]]
    if len(runs) <= RUNS:
        return []
    sizes = [bytes_of(run) if run.level == PIECE else CHUNK_BYTES for run in runs]
    if sum(JOINED * size <= CHUNK_BYTES for size in sizes) <= RUNS:
        return []
    cost, first = min((sum(sizes[at : at + JOINED]), at) for at in range(1, len(runs) - JOINED))
    return runs[first : first + JOINED] if cost <= CHUNK_BYTES else []


class NewChunks:
    """Newly built chunks for members of a long list or stream. Once they are stored, `put_in` makes the list reference
    them."""

    def __init__(self, old: list[Segment], bound_bytes: int) -> None:
        """Packs the members of `old`, a consecutive part of a list or stream, into chunks.

        Each chunk's id ends with the first `bound_bytes` of its last member. For a stream that is the entry id, so a
        search can skip the chunk without loading it.
        """
        self.packed: dict[bytes, bytes] = {}
        self._parts: list[tuple[list[Segment], Segment]] = []
        members = Sequence(old)[:]
        ends = [0, *accumulate(map(len, members))]
        begin = 0
        while begin < len(members):
            most = ends[-1] if len(old) > 1 else ends[begin] + CHUNK_BYTES
            end = max(begin + 1, bisect.bisect_right(ends, most) - 1)
            total = ends[end] - ends[begin]
            size = len(LEGACY_BYTES) + (total // (end - begin)).bit_length()
            name = bytes((size,)) + os.urandom(_ID_BYTES) + members[end - 1][:bound_bytes]
            self.packed[name] = encode_chunk(members[begin:end])
            part = Segment(end - begin, MEMBERS, old[0].id, 0, members[begin:end])
            self._parts.append(([part] if len(old) == 1 else old, Segment(end - begin, PIECE, name)))
            begin = end

    def put_in(self, sequences: list[list[Segment]]) -> bool:
        """Updates these lists to reference the new chunks in place of the members that the chunks were built from.
        Returns False if none of those members is left to replace."""
        placed = [
            put_in_place(runs, old, new) if len(old) > 1 else _put_members(runs, old[0], new.id)
            for runs in sequences
            for old, new in self._parts
        ]
        return any(placed)


def _put_members(runs: list[Segment], old: Segment, chunk: bytes) -> bool:
    """Replaces members that are kept in a list's main record with references to the new `chunk`, which holds
    copies of them.

    Other writers may have added or removed members since the chunk was built. Returns whether any member was replaced.
    """
    for number, run in enumerate(runs):
        if run.level != MEMBERS or run.id != old.id:
            continue
        if run.members[: old.count] == old.members:  # Members were only appended, if anything.
            rest = run.members[old.count :]
            runs[number] = Segment(old.count, PIECE, chunk)
            if rest:
                runs.insert(number + 1, Segment(len(rest), MEMBERS, run.id, 0, rest))
            return True
        parts: list[Segment] = []
        at = 0
        for member in run.members:
            # Test first, because a failing `index` formats the whole member for its error message.
            if member not in old.members[at : at + REMOVED]:
                if not parts or parts[-1].level == PIECE:
                    parts.append(Segment(0, MEMBERS, run.id, 0, []))
                parts[-1].members.append(member)
            else:
                found = old.members.index(member, at)
                if not parts or parts[-1].level == MEMBERS or found > at:
                    parts.append(Segment(0, PIECE, chunk, found))
                at = found + 1
            parts[-1].count += 1
        if at:
            runs[number : number + 1] = parts
            return True
    return False
