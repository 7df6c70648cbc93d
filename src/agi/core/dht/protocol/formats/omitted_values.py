"""Records on the wire without their large values, so that such a value crosses each link once.

A header identifies its record, because its checksum covers the key and the value. So one replica of a read sends a
large record, and the others send just its header. Likewise, an Accept leaves out a large value that the replicas have
already stored. In both cases the checksum shows whether the record was put together correctly.

>>> from agi.core.dht.protocol.formats.record import pack
>>> record = pack(b"k", bytes(LARGE_RECORD_BYTES), hlc=1, writer=1)
>>> [header] = without_large_values([record])
>>> lacks_value(b"k", header), with_value(b"k", header, record) == record
(True, True)
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TypeAlias

from agi.core.dht.protocol.formats.record import FLAGS, HEADER, UNVOTED, is_sound

LARGE_RECORD_BYTES = 4096
"""Below this size, sending a record costs less than verifying its checksum."""
LARGE_IN_SCAN_BYTES = 32 * 1024
"""The same for a scan, which pays for omitted values with another round trip."""

ReusedPart: TypeAlias = tuple[int, int, int]
"""Bytes that a new record shares with the stored one: their offset in the new one and in the stored one, and their
length."""
REUSED_PARTS_MAX = 3
"""A register has at most a value, an intent, and the value to restore if a one-round commit fails."""


def without_large_values(records: Iterable[bytes | None]) -> list[bytes | None]:
    return [record[:HEADER] if record and len(record) >= LARGE_RECORD_BYTES else record for record in records]


def lacks_value(key: bytes, record: bytes | None) -> bool:
    """Whether a replica has left out this record's value, which is then not just empty."""
    return record is not None and len(record) == HEADER and not is_sound(key, record)


def is_header_of(key: bytes, header: bytes | None, whole: bytes | None) -> bool:
    """Whether two replicas have reported the same undamaged record, the first one without its value."""
    return whole is not None and whole[:HEADER] == header and is_sound(key, whole)


def with_value(key: bytes, header: bytes | None, whole: bytes | None) -> bytes | None:
    """Returns the record with this header, if `whole` is an undamaged copy of it. Otherwise returns None."""
    if header is None or whole is None or len(header) > len(whole):
        return None
    stored_header = _as_stored(header[:HEADER])
    if stored_header != _as_stored(whole[:HEADER]) or not is_sound(key, _as_stored(whole)):
        return None
    return whole if whole[FLAGS] == header[FLAGS] else header[:HEADER] + whole[HEADER:]


def completed(
    keys: Sequence[bytes], records: Sequence[bytes | None], others: Sequence[Sequence[bytes | None]]
) -> list[bytes | None] | None:
    """Returns a replica's records with the values that it has left out, taken from the other replicas' records.

    An outdated record stays a header, because a read needs only its version. Returns None if a value is missing.
    """
    result: list[bytes | None] = []
    for index, (key, record) in enumerate(zip(keys, records, strict=False)):
        if record is None or not lacks_value(key, record):
            result.append(record)
            continue
        reported = [other[index] for other in others]
        copies = [copy for copy in reported if copy is not None]
        if whole := _with_value_of_any(key, record, copies):
            result.append(whole)
        elif any(_is_newer(copy[:HEADER], record) for copy in copies):
            result.append(record)
        else:
            return None
    return result


def _with_value_of_any(key: bytes, header: bytes, copies: Iterable[bytes]) -> bytes | None:
    for copy in copies:
        if whole := with_value(key, header, copy):
            return whole
    return None


def _is_newer(header: bytes, other: bytes) -> bool:
    """Whether a header sorts above another, and not just because its replica has flagged it."""
    return header > other and _as_stored(header) != _as_stored(other)


def _as_stored(record: bytes) -> bytes:
    """Removes the flag that a replica adds only in its replies."""
    if not record[FLAGS] & UNVOTED:
        return record
    return record[:FLAGS] + bytes((record[FLAGS] & ~UNVOTED,)) + record[FLAGS + 1 :]


# --- Accept requests


def reused_parts(record: bytes, stored: bytes, values: Iterable[bytes]) -> list[ReusedPart]:
    """Locates values that both records contain. They must be given in their order in `record`."""
    parts = []
    end = HEADER
    for value in values:
        offset = record.find(value, end)
        stored_offset = stored.find(value)
        if offset >= 0 and stored_offset >= 0:
            parts.append((offset, stored_offset, len(value)))
            end = offset + len(value)
    return parts


def without_parts(record: bytes, parts: Sequence[ReusedPart]) -> bytes:
    pieces = []
    end = 0
    for offset, _, length in parts:
        pieces.append(record[end:offset])
        end = offset + length
    return b"".join((*pieces, record[end:]))


def with_parts(key: bytes, rest: bytes, parts: Sequence[ReusedPart], stored: bytes | None) -> bytes | None:
    """Reverses `without_parts`. Returns None if `stored` is not the record that the sender expected."""
    pieces: list[bytes | memoryview] = []
    taken = 0
    inserted = 0
    for offset, stored_offset, length in parts:
        pieces.append(rest[taken : offset - inserted])
        pieces.append(memoryview(stored or b"")[stored_offset : stored_offset + length])
        taken = offset - inserted
        inserted += length
    record = b"".join((*pieces, rest[taken:]))
    return record if is_sound(key, record) else None
