"""The slot table of a queue's head record, which detects retransmitted additions (Q2).

As in an NFSv4.1 session, a process sends each addition in a slot, with that slot's next sequence number, and a slot
carries one addition at a time. The table therefore grows with the producers' concurrency and not with their rate. It is
a byte string of fixed-size entries, least recently used first, because every command decodes the head record.
"""

from __future__ import annotations

import struct
from typing import NamedTuple

import msgspec

IDLE_S = 60
"""An unused slot is forgotten after this time."""
TICK_S = 10
GAP_S_MAX = 20
"""The table notes the time at most every TICK_S, and a longer gap than GAP_S_MAX counts as that long. It may be a clock
step, which must not make the table forget the additions in flight."""
RESEND_S = IDLE_S - GAP_S_MAX
"""How long a producer may resend an addition, even if a clock steps meanwhile."""
REMEMBERED_SLOTS_MAX = 8192
"""The number of slots beyond which the least recently used one is forgotten early."""
_ENTRY = struct.Struct(">QQI")
"""A slot's id, its last sequence number, and when that was applied, in seconds."""
_TIMESTAMP_MODULUS_S = 1 << 32
"""An entry stores its time in seconds modulo this."""


class Slot(NamedTuple):
    """Identifies one request that adds jobs: the random 64-bit id of the slot in which its producer sends it, and its
    sequence number in that slot."""

    id: int
    sequence: int

    @property
    def is_valid(self) -> bool:
        return all(0 <= number < 1 << 64 for number in self)


msgspec.msgpack.Decoder(Slot)  # Resolves its fields before other modules share it (runtime/decoders.py).
_TICK = Slot(0, 0)
"""The entry that only notes the time."""


def has_seen(table: bytes, slot: Slot) -> bool:
    """Returns whether the request `slot` must not add its jobs: it was applied already, or its producer has given up on
    it and sent a later one in the same slot."""
    offset = _find(table, slot)
    if offset < 0:
        return False
    last_sequence: int = _ENTRY.unpack_from(table, offset)[1]
    return slot.sequence <= last_sequence


def record_slot(table: bytes, slot: Slot, now_ms: int) -> bytes:
    """Returns the table with `slot` recorded as the latest request of its slot."""
    offset = _find(table, slot)
    if offset >= 0:
        table = table[:offset] + table[offset + _ENTRY.size :]
    table += _ENTRY.pack(slot.id, slot.sequence, _timestamp_s(now_ms))
    return table[-REMEMBERED_SLOTS_MAX * _ENTRY.size :]


def without_idle_slots(table: bytes, now_ms: int) -> bytes:
    """Returns the table without the slots unused for IDLE_S. A time far in the future counts as idle too, because it
    comes from a clock that was ahead."""
    if not table or len(table) % _ENTRY.size:  # A client can store anything in a head record.
        return b""
    table = _advanced(table, now_ms)

    now_s = _timestamp_s(now_ms)
    offset = 0
    while offset + _ENTRY.size <= len(table):
        _, _, used_s = _ENTRY.unpack_from(table, offset)
        if abs(now_s - used_s) <= IDLE_S:
            break
        offset += _ENTRY.size

    table = table[offset:]
    return b"" if len(table) == _ENTRY.size and _find(table, _TICK) == 0 else table


def _advanced(table: bytes, now_ms: int) -> bytes:
    """Notes the time if that is due, and moves the entries' times along with a clock step."""
    now_s = _timestamp_s(now_ms)
    _, _, last_s = _ENTRY.unpack_from(table, len(table) - _ENTRY.size)
    gap_s = now_s - last_s
    if -IDLE_S <= gap_s < TICK_S:
        return table

    step_s = gap_s - min(max(0, gap_s), GAP_S_MAX)
    if step_s:
        table = b"".join(
            _ENTRY.pack(slot_id, sequence, min(max(0, used_s + step_s), now_s))
            for slot_id, sequence, used_s in _ENTRY.iter_unpack(table)
        )
    return record_slot(table, _TICK, now_ms)


def _timestamp_s(now_ms: int) -> int:
    return (now_ms // 1000) % _TIMESTAMP_MODULUS_S


def _find(table: bytes, slot: Slot) -> int:
    """Returns the offset of a slot's entry, or -1."""
    slot_id = slot.id.to_bytes(8)
    offset = table.find(slot_id)
    while offset > 0 and offset % _ENTRY.size:  # The same bytes may occur inside an entry.
        offset = table.find(slot_id, offset + 1)
    return offset
