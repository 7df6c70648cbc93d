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


def has_seen(table: bytes, slot: Slot) -> bool:
    """Returns whether the request `slot` must not add its jobs: it was applied already, or its producer has given up on
    it and sent a later one in the same slot."""
    return (at := _find(table, slot)) >= 0 and slot.sequence <= _ENTRY.unpack_from(table, at)[1]


def record_slot(table: bytes, slot: Slot, now_ms: int) -> bytes:
    """Returns the table with `slot` recorded as the latest request of its slot."""
    if (at := _find(table, slot)) >= 0:
        table = table[:at] + table[at + _ENTRY.size :]
    return (table + _ENTRY.pack(*slot, now_ms // 1000 % _TIMESTAMP_MODULUS_S))[-REMEMBERED_SLOTS_MAX * _ENTRY.size :]


def without_idle_slots(table: bytes, now_ms: int) -> bytes:
    """Returns the table without the slots unused for IDLE_S. A time far in the future counts as idle too, because it
    comes from a clock that was ahead."""
    at = 0
    now_s = now_ms // 1000 % _TIMESTAMP_MODULUS_S
    while at + _ENTRY.size <= len(table) and abs(now_s - _ENTRY.unpack_from(table, at)[2]) > IDLE_S:
        at += _ENTRY.size
    return table[at:]


def _find(table: bytes, slot: Slot) -> int:
    name = slot.id.to_bytes(8)
    at = table.find(name)
    while at > 0 and at % _ENTRY.size:
        at = table.find(name, at + 1)
    return at
