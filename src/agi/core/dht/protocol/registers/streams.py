"""The commands that change the head record of an event stream (E1 to E9 and E11 in design/protocol.md).

The key's coordinator applies a command like an increment: at most once (R4), and together with others in one round. In
a transaction, the client applies it. protocol/formats/streams.py has the stored format.

Only clients write and delete chunks. A command's reply may therefore give its sender chores: to compact the head, or to
delete the chunks that the stream has dropped. Another sender takes over a compaction, and the nodes collect orphans.
"""

from __future__ import annotations

from itertools import groupby
from typing import NamedTuple, TypeAlias

import msgspec

from agi.core.dht.errors import UNREADABLE, EventsDropped, FenceRejected, InvalidRequest, StreamClosed
from agi.core.dht.protocol.formats import chunked_list
from agi.core.dht.protocol.formats.chunked_list import FOLD, MEMBERS, PIECE, Segment, count_of
from agi.core.dht.protocol.formats.streams import (
    OFFSETS_PER_MS,
    SIZE_START,
    Jump,
    OpenWriter,
    StreamHead,
    head_of,
    pack_head,
    size_of,
)
from agi.core.dht.types import TTL_MS_MAX

INLINE_BYTES = 2048
"""Beyond this size, inline events move to a chunk, so that a watch's report (4 KiB) usually carries the whole head."""
INLINE_BYTES_MAX = 32 * 1024
"""If compaction falls this far behind, senders must store their events as chunks. A transaction has its own limit."""
COMPACTION_MS = 2000
"""After this long, another sender is asked to compact the head."""
WRITERS_MAX = 256
"""How many writers may be active in one stream."""
WRITER_ACTIVE_MS = 60_000
"""A full head forgets the writers that have not appended for this long."""
WRITER_IDLE_MS = 3_600_000
IDLE_WRITERS_KEPT = 16
"""A head with this many writers forgets those that have been idle for WRITER_IDLE_MS, such as crashed ones. It waits
that long because a forgotten writer must read all events since its last one (E4)."""
APPEND_EVENTS_MAX = 1_000_000

# The result of a command is the offset of the last event that it has appended, 0, or one of these. They are not errors,
# because the sender's next step is to send another command.
HEAD_FULL = -1
"""Nothing was appended. The events must be stored as a chunk."""
WRITER_UNKNOWN = -2
"""Nothing was appended. The writer must look for its name among the events after its position (E4)."""
TOO_EARLY = -3
"""Nothing was deleted, because a new stream would reuse offsets if it were created now (E7)."""


class Settings(msgspec.Struct, array_like=True, frozen=True):
    """The retention that a sender asks for. None keeps the stream's setting."""

    ttl_ms: int | None = None
    max_length: int | None = None
    max_bytes: int | None = None


class WriterPosition(msgspec.Struct, array_like=True, frozen=True):
    """Identifies a writer's batch.

    Attributes:
        first: the offset of the writer's `begins` event, or 0 if this batch is that event.
        after: an offset up to which the writer knows of every event with its name, and this batch is not among them.
    """

    name: str
    id: bytes
    first: int
    after: int


class Append(msgspec.Struct, array_like=True, tag=0):
    """Appends inline events, or chunks that are already stored.

    Attributes:
        last_size: the size of the last event.
    """

    events: list[bytes]
    chunks: list[Segment]
    last_size: int
    settings: Settings
    writer: WriterPosition | None = None


class Replacement(msgspec.Struct, array_like=True):
    """Segments without their inline events, and others with the same events."""

    old: list[Segment]
    new: list[Segment]


class Compact(msgspec.Struct, array_like=True, tag=1):
    """Moves inline events to chunks and chunks to indexes, or replaces an index with its segments."""

    replacements: list[Replacement]


class Leave(msgspec.Struct, array_like=True, tag=2):
    name: str
    id: bytes


class Close(msgspec.Struct, array_like=True, tag=3):
    settings: Settings


class Delete(msgspec.Struct, array_like=True, tag=4):
    pass


Command: TypeAlias = Append | Compact | Leave | Close | Delete


class Chores(msgspec.Struct, array_like=True):
    """What the sender of a command should do next.

    Attributes:
        compact: the head to compact.
        dropped: the chunks to delete, with all chunks below them.
        unused: the chunks to delete, but without those below them.
    """

    compact: StreamHead | None = None
    dropped: list[Segment] = []
    unused: list[Segment] = []


class Outcome(NamedTuple):
    """The effect of a command.

    Attributes:
        value: the new head record, or None if there is none.
        ttl_ms: its new TTL, 0 for none, or None to keep its expiry time.
    """

    value: bytes | None
    result: int = 0
    chores: Chores | None = None
    ttl_ms: int | None = None


pack = msgspec.msgpack.Encoder().encode
chores_of = msgspec.msgpack.Decoder(Chores).decode
_decode_command = msgspec.msgpack.Decoder(Command).decode
_NO_CHORES = Chores()


def command_of(packed: bytes) -> Command:
    """Decodes a command from the wire. Raises InvalidRequest."""
    try:
        command: Command = _decode_command(packed)
    except UNREADABLE as error:
        raise InvalidRequest(f"stream command is malformed or not supported by this version: {error}") from None
    if not _is_valid(command):
        raise InvalidRequest("stream command is malformed")
    return command


def is_delete(packed: bytes) -> bool:
    try:
        return isinstance(command_of(packed), Delete)
    except InvalidRequest:
        return False


def _is_valid(command: Command) -> bool:
    if isinstance(command, Compact):
        return all(map(_is_valid_replacement, command.replacements))
    if isinstance(command, Append | Close):
        if any(not 0 <= (each or 0) < 1 << 63 for each in msgspec.structs.astuple(command.settings)):
            return False
        if (command.settings.ttl_ms or 0) > TTL_MS_MAX:
            return False
    if isinstance(command, Append):
        count = len(command.events) + count_of(command.chunks)
        return 0 < count <= APPEND_EVENTS_MAX and all(
            _is_chunk(each) and each.level == PIECE for each in command.chunks
        )
    return True


def _is_valid_replacement(replacement: Replacement) -> bool:
    old, new = replacement.old, replacement.new
    return bool(old) and count_of(old) == count_of(new) > 0 and all(map(_is_chunk, new))


def _is_chunk(segment: Segment) -> bool:
    has_id = SIZE_START < len(segment.id) <= SIZE_START + 6 and segment.id[0] == segment.level
    return has_id and segment.level >= PIECE and segment.count > 0 and not segment.start and not segment.members


def apply(
    value: bytes | None, command: Command, now_ms: int, lineage: str = "", *, in_transaction: bool = False
) -> Outcome:
    """Applies a command to a head record. `now_ms` must not precede the deletion of an earlier stream with this key.
    `lineage` is the cluster's, and may be left out if the outcome will not be stored.

    Raises StreamClosed, FenceRejected, EventsDropped, InvalidRequest, InvalidValue, StorageCorrupt.
    """
    if value is None and not isinstance(command, Append | Close):
        return Outcome(None)
    head = _new_head(now_ms) if value is None else head_of(value)
    if isinstance(command, Delete):
        if _ms_until_offsets_are_past(head, now_ms) > 0:
            return Outcome(value, TOO_EARLY)
        return Outcome(None, 1, Chores(dropped=[each for each in head.segments if each.level != MEMBERS]))

    chores = Chores()
    result = 0
    ttl_ms = None
    if isinstance(command, Append):
        if (earlier_result := _admit(head, command, now_ms)) is not None:
            return Outcome(value, earlier_result)
        if command.events and not in_transaction and _inline_bytes(head) > INLINE_BYTES_MAX:
            return Outcome(value, HEAD_FULL)
        _jump_if_restored(head, lineage, now_ms)
        _append(head, command, now_ms)
        result = head.end
        ttl_ms = _ttl_ms(head, now_ms)
    elif isinstance(command, Compact):
        _compact(head, command, chores)
    elif isinstance(command, Leave):
        if (writer := head.writers.get(command.name)) is not None and writer.id == command.id:
            _forget_writer(head, command.name)
    else:
        head.is_closed = True
        if value is None:
            _configure(head, command.settings)
            ttl_ms = _ttl_ms(head, now_ms)

    chores.dropped = _remove_dropped(head)
    is_compacting = abs(now_ms - head.compacting_ms) < COMPACTION_MS
    # A compaction leads to another only to free space, or a busy stream would occupy one client forever.
    is_done = isinstance(command, Compact) and index_to_open(head) is None
    if not is_compacting and not is_done and needs_compaction(head):
        head.compacting_ms = now_ms
        chores.compact = head
    return Outcome(pack_head(head), result, None if chores == _NO_CHORES else chores, ttl_ms)


def _new_head(now_ms: int) -> StreamHead:
    origin = now_ms * OFFSETS_PER_MS
    return StreamHead(origin, origin, origin, dropped=origin)


def _ms_until_offsets_are_past(head: StreamHead, now_ms: int) -> int:
    """Returns how soon a new stream would start above all offsets of this one (E7)."""
    return head.end // OFFSETS_PER_MS + 1 - now_ms


def _ttl_ms(head: StreamHead, now_ms: int) -> int:
    ttl_ms = head.retention.ttl_ms
    return ttl_ms and max(ttl_ms, _ms_until_offsets_are_past(head, now_ms))


# --- appends


def _admit(head: StreamHead, command: Append, now_ms: int) -> int | None:
    """Returns None if the events may be appended. Otherwise returns the command's result, or raises its error."""
    position = command.writer
    if position is not None and (result := _check_writer(head, position)) is not None:
        return result
    if head.is_closed:
        raise StreamClosed("the stream is closed; nothing was appended")
    if position is not None and position.name not in head.writers:
        _make_room_for_writer(head, now_ms)
    return None


def _check_writer(head: StreamHead, position: WriterPosition) -> int | None:
    """Returns None if a writer's batch is new, and its writer is the current one of its name (E2 to E4)."""
    if 0 < position.first <= head.origin:
        raise EventsDropped("the stream was deleted or has expired since this writer began")
    if position.first and (position.after > head.end or head.has_skipped(position.after)):
        raise EventsDropped("the stream was restored from a backup that lacks events of this writer")
    current = head.writers.get(position.name)
    if current is None:
        return WRITER_UNKNOWN if head.forgotten > position.after else None
    if current.id == position.id:
        return current.last if current.last > position.after else None
    if position.first or current.first > position.after:
        raise fenced_error(position.name)
    return None


def fenced_error(name: str) -> FenceRejected:
    return FenceRejected(f"a later writer has taken over the name {name!r:.80}")


def _make_room_for_writer(head: StreamHead, now_ms: int) -> None:
    if len(head.writers) >= IDLE_WRITERS_KEPT:
        idle_ms = WRITER_IDLE_MS if len(head.writers) < WRITERS_MAX else WRITER_ACTIVE_MS
        for name in [name for name, each in head.writers.items() if abs(now_ms - each.active_ms) > idle_ms]:
            _forget_writer(head, name)
    if len(head.writers) >= WRITERS_MAX:
        raise InvalidRequest(
            f"a stream can have at most {WRITERS_MAX} active writers: use `append_many`, or several streams"
        )


def _forget_writer(head: StreamHead, name: str) -> None:
    head.forgotten = max(head.forgotten, head.writers.pop(name).last)


def _jump_if_restored(head: StreamHead, lineage: str, now_ms: int) -> None:
    """Makes a restored stream continue where a new one would start, above all offsets that it may have lost (E11)."""
    length = now_ms * OFFSETS_PER_MS - head.end
    if lineage and head.lineage not in ("", lineage) and length > 0:
        head.jumps = [each for each in head.jumps if head.number_of(each.last) >= head.dropped]
        head.jumps.append(Jump(head.end, length))
        head.base += length
        head.dropped += length
        head.end += length
    head.lineage = lineage or head.lineage


def _append(head: StreamHead, command: Append, now_ms: int) -> None:
    if command.events:
        chunked_list.append(head.segments, command.events, head.end.to_bytes(7))
    head.segments += command.chunks
    head.end += len(command.events) + count_of(command.chunks)
    head.size += sum(map(len, command.events)) + sum(map(size_of, command.chunks))
    if (position := command.writer) is not None:
        head.writers[position.name] = OpenWriter(position.id, position.first or head.end, head.end, now_ms)

    _configure(head, command.settings)
    retention = head.retention
    if retention.max_length:
        head.dropped = max(head.dropped, head.end - retention.max_length)
    if retention.max_bytes:  # The newest event stays, whatever its size.
        head.dropped_bytes = max(head.dropped_bytes, head.size - max(retention.max_bytes, command.last_size))


def _configure(head: StreamHead, settings: Settings) -> None:
    if settings.ttl_ms is not None:
        head.retention.ttl_ms = settings.ttl_ms
    if settings.max_length is not None:
        head.retention.max_length = settings.max_length
    if settings.max_bytes is not None:
        head.retention.max_bytes = settings.max_bytes


# --- retention


def is_trimming(old: bytes, new: bytes) -> bool:
    """Returns whether a change of the head drops events by a new limit, or may be a step towards deleting their chunks.
    Other appends drop events too, but their head grows, while the dropped events may share a chunk that stays."""
    before, after = head_of(old), head_of(new)
    old_limits, new_limits = ((each.retention.max_length, each.retention.max_bytes) for each in (before, after))
    drops_events = (after.dropped, after.dropped_bytes) > (before.dropped, before.dropped_bytes)
    return (drops_events and new_limits != old_limits) or index_to_open(before) is not None


def _has_dropped_events(head: StreamHead) -> bool:
    return head.dropped > head.base or head.dropped_bytes > 0


def _remove_dropped(head: StreamHead) -> list[Segment]:
    """Removes the dropped events from the head, as far as they do not share a chunk with others. Returns the chunks
    that it no longer references."""
    chunks = []
    while head.segments and _has_dropped_events(head):
        first = head.segments[0]
        if head.base + first.count <= head.dropped or size_of(first) <= head.dropped_bytes or first.count == 1:
            del head.segments[0]
            if first.level != MEMBERS:
                chunks.append(first)
        elif first.level == MEMBERS and not head.compacting_ms:  # A compaction needs the segment's start unchanged.
            first = _split_off_dropped(head, first)
        else:
            break
        size = size_of(first)
        head.base += first.count
        head.size -= size
        head.dropped = max(head.dropped, head.base)
        head.dropped_bytes = max(0, head.dropped_bytes - size)
    return chunks


def _split_off_dropped(head: StreamHead, first: Segment) -> Segment:
    count = max(head.dropped - head.base, count_starting_within(first.members, head.dropped_bytes))
    dropped = Segment(count, members=first.members[:count])
    first.members = first.members[count:]
    first.start += count
    first.count -= count
    if not first.count:
        del head.segments[0]
    return dropped


def count_starting_within(events: list[bytes], size: int) -> int:
    """Returns how many of these consecutive events start within their first `size` bytes."""
    for count, event in enumerate(events):
        if size <= 0:
            return count
        size -= len(event)
    return len(events)


# --- compaction


def _inline_bytes(head: StreamHead) -> int:
    return sum([size_of(each) for each in head.segments if each.level == MEMBERS])


def needs_compaction(head: StreamHead) -> bool:
    return _inline_bytes(head) > INLINE_BYTES or bool(next_fold(head)) or index_to_open(head) is not None


def next_fold(head: StreamHead) -> list[Segment]:
    """Returns the adjacent segments that should move into an index, if any. Inline ones must become chunks first."""
    is_limited = head.retention.max_length or head.retention.max_bytes or _has_dropped_events(head)
    segments = head.segments[FOLD:] if is_limited else head.segments  # The oldest would soon have to move back.
    if len(segments) >= FOLD:
        for _, group in groupby(segments, lambda each: each.level or PIECE):
            if len(same := list(group)) >= FOLD:
                return same[:FOLD]
    return []


def index_to_open(head: StreamHead) -> Segment | None:
    """Returns the index whose segments must move to the head, so that those with dropped events can be removed."""
    if head.segments and head.segments[0].level > PIECE and _has_dropped_events(head):
        return head.segments[0]
    return None


def _compact(head: StreamHead, command: Compact, chores: Chores) -> None:
    head.compacting_ms = 0
    for replacement in command.replacements:
        is_replaced = replace_segments(head.segments, replacement)
        if not _opens_index(replacement):
            chores.unused += [] if is_replaced else replacement.new
        elif is_replaced:
            chores.unused += replacement.old


def _opens_index(replacement: Replacement) -> bool:
    return replacement.old[0].level > replacement.new[0].level


def replace_segments(segments: list[Segment], replacement: Replacement) -> bool:
    """Applies a replacement if all of its old segments are still there, whole (E8). Returns whether they were."""
    old, new = replacement.old, replacement.new
    if _opens_index(replacement):
        return chunked_list.open_index(segments, old[0].id, new)
    if old[0].level == MEMBERS:
        inline = next((each for each in segments if each.level == MEMBERS and each.id == old[0].id), None)
        if inline is None or inline.start != old[0].start or inline.count < old[0].count:
            return False
    return chunked_list.put_in_place(segments, old, new[0])
