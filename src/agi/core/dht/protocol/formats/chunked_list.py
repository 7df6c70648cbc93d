"""A long list stored in small records: immutable chunks, and segments that reference them.

The list's head is one mutable record with an ordered list of segments. The newest elements are stored inline in the
head. Older ones are stored in chunks, each under its own key. When there are many segments, adjacent ones move into an
index chunk, which contains segments instead of elements. The head therefore stays small however long the list is, and
both ends are at most one chunk away.

To spill elements, a client stores the chunk first and then makes the head reference it. Elements have increasing
positions, so a segment still identifies its elements after other clients have removed some from its ends.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable

import msgspec

MEMBERS = 0
"""The level of a segment whose elements are inline, in the list's head record."""
PIECE = 1
"""The level of a segment whose elements are in a separate chunk record. From level 2 up, the chunk is an index of
segments one level lower."""
INLINE_MEMBERS = 128
"""Once a list's head record holds this many elements inline, they move to a separate chunk record."""
INLINE_BYTES = 16 * 1024
"""They also move once they exceed this size."""
FOLD = 32
"""How many adjacent segments move from a list's head record into one index chunk when the head has too many."""
ENDS = 8
"""How many segments at each end of a list never move into an index chunk, because they will be needed soon."""
_ARRAY_16 = b"\xdc"
_ARRAY_32 = b"\xdd"


class Segment(msgspec.Struct, array_like=True):
    """A portion of a long list: `count` consecutive elements from position `start`. They are stored inline in
    `members`, or in the separate chunk record that `id` names.

    Positions in a chunk start at 0. Inline elements have their own numbering, which `id` identifies.
    """

    count: int
    level: int = MEMBERS
    id: bytes = b""
    start: int = 0
    members: list[bytes] = []

    def named(self) -> Segment:
        """Returns the segment without its inline elements, which is enough to identify it."""
        return Segment(self.count, self.level, self.id, self.start)


_encode = msgspec.msgpack.Encoder().encode
members_of = msgspec.msgpack.Decoder(list[bytes]).decode
"""Decodes a stored chunk of a list into its elements."""
decode_index = msgspec.msgpack.Decoder(list[Segment]).decode
"""Decodes a stored index chunk into its segments, each of which references another chunk of the list."""


def encode_chunk(members: list[bytes]) -> bytes:
    """Encodes elements as a chunk."""
    return _encode(members)


def mark_as_moved(chunk: bytes) -> bytes:
    """Marks an encoded chunk, or any other array, as one that adds no data, so that a full store accepts it.

    The mark is the 32-bit form of the MessagePack array header, which decodes like the shorter forms. The encoder
    itself uses it only for more elements than a chunk has.
    """
    if chunk.startswith(_ARRAY_16):
        return _ARRAY_32 + b"\0\0" + chunk[1:]
    if is_moved(chunk):
        return chunk
    length = chunk[0] & 0x0F  # The shortest form has the length in its only byte.
    return _ARRAY_32 + length.to_bytes(4) + chunk[1:]


def is_moved(chunk: bytes) -> bool:
    """Returns whether an encoded chunk has the mark of `mark_as_moved`."""
    return chunk.startswith(_ARRAY_32)


def count_of(runs: Iterable[Segment]) -> int:
    """Returns the total number of elements in these segments."""
    return sum([run.count for run in runs])  # Quicker than a generator, and each queue command counts twice.


def append(runs: list[Segment], members: list[bytes], new_id: bytes) -> None:
    """Appends elements to a list, inline in its last segment. If that segment is stored in a chunk or there is none,
    starts a new one with the id `new_id`."""
    if not runs or runs[-1].level != MEMBERS:
        runs.append(Segment(0, MEMBERS, new_id))
    last = runs[-1]
    last.members = last.members + members
    last.count += len(members)


def take_first(runs: list[Segment]) -> Segment | None:
    """Removes the list's first element and returns it as a one-element segment. Returns None if the list is empty, or
    starts with an index chunk that the caller must load first."""
    if not runs or runs[0].level > PIECE:
        return None
    run = runs[0]
    one = Segment(1, run.level, run.id, run.start, run.members[:1])
    run.start += 1
    run.count -= 1
    run.members = run.members[1:]
    if not run.count:
        del runs[0]
    return one


def put_in_place(runs: list[Segment], old: list[Segment], new: Segment) -> bool:
    """Replaces the `old` segments with the segment of the chunk that now stores them. Returns whether they were still
    in the list.

    Other clients may have removed elements from either end of the old segment, or added some. The chunk replaces
    exactly those of its elements that remain (Q6).
    """
    if len(old) > 1 or old[0].level != MEMBERS:
        return _replace_with_index(runs, old, new)
    return _replace_inline(runs, old[0], new)


def _replace_with_index(runs: list[Segment], old: list[Segment], new: Segment) -> bool:
    """Replaces adjacent segments, provided that none of them has changed."""
    names = [run.named() for run in old]
    for start in range(len(runs) - len(names) + 1):
        if runs[start].id != names[0].id:
            continue
        end = start + len(names)
        if [run.named() for run in runs[start:end]] == names:
            runs[start:end] = [new]
            return True
    return False


def _replace_inline(runs: list[Segment], spilled: Segment, new: Segment) -> bool:
    """Replaces those elements of the inline segment `spilled` that are still in the list."""
    for place, run in enumerate(runs):
        low = max(run.start, spilled.start)
        high = min(run.start + run.count, spilled.start + spilled.count)
        if run.level != MEMBERS or run.id != spilled.id or low >= high:
            continue
        first = low - run.start
        start_in_chunk = low - spilled.start
        count = high - low
        before = Segment(first, MEMBERS, run.id, run.start, run.members[:first])
        after = Segment(run.count - first - count, MEMBERS, run.id, high, run.members[first + count :])
        parts = [before, Segment(count, PIECE, new.id, start_in_chunk), after]
        runs[place : place + 1] = [part for part in parts if part.count]
        return True
    return False


def open_index(runs: list[Segment], index: bytes, held: list[Segment]) -> bool:
    """Replaces an index chunk's segment with the segments that it contains. Returns whether it was still in the
    list."""
    for place, run in enumerate(runs):
        if run.id == index and run.level > PIECE:
            runs[place : place + 1] = held
            return True
    return False


def excess(runs: list[Segment], pinned: Callable[[], Container[bytes]] = tuple) -> list[Segment]:
    """Returns the segments that should move out of the list's head record to keep it small: one inline segment, or
    adjacent segments for an index chunk. Empty if the head is small enough. `pinned` returns the chunks that must
    stay out of an index."""
    if len(runs) >= 2 * ENDS + FOLD:
        neighbours = _neighbours(runs, pinned())
        if neighbours:
            return neighbours
    return inline_excess(runs, INLINE_MEMBERS)


def inline_excess(runs: list[Segment], members_max: int) -> list[Segment]:
    """Returns the largest inline segment, if all of them together have too many bytes, or `members_max` elements."""
    inline = [run for run in runs if run.level == MEMBERS]
    sizes = [sum(map(len, run.members)) for run in inline]
    if sum(sizes) > INLINE_BYTES or count_of(inline) >= members_max:
        largest = inline[sizes.index(max(sizes))]
        return [largest]
    return []


def _neighbours(runs: list[Segment], pinned: Container[bytes]) -> list[Segment]:
    """Excludes the segments near the ends, because clients that took elements from them may still need their chunks
    (Q5)."""
    return adjacent(runs[ENDS:-ENDS], FOLD, pinned)


def adjacent(runs: list[Segment], count: int, pinned: Container[bytes]) -> list[Segment]:
    """Returns `count` adjacent segments of one level, or none. Inline segments count as level PIECE, because they
    become chunks."""
    same: list[Segment] = []
    for run in runs:
        if run.id in pinned:
            same = []
            continue
        if same and max(PIECE, same[-1].level) != max(PIECE, run.level):
            same = []
        same.append(run)
        if len(same) == count:
            return same
    return []


def packed(old: list[Segment], new_id: Callable[[], bytes]) -> tuple[dict[bytes, bytes], Segment]:
    """Encodes the segments `old`, which are moving out of a list's head record, as chunks. Returns the chunks to store
    by id, and the single segment that references them from the head."""
    chunks: dict[bytes, bytes] = {}
    held = []
    for run in old:
        if run.level == MEMBERS:
            chunk = encode_chunk(run.members)
            chunk_id = new_id()
            chunks[chunk_id] = chunk
            held.append(Segment(run.count, PIECE, chunk_id))
        else:
            held.append(run)
    if len(held) == 1:
        return chunks, held[0]
    index = _encode(held)
    index_id = new_id()
    chunks[index_id] = index
    return chunks, Segment(count_of(held), held[0].level + 1, index_id)
