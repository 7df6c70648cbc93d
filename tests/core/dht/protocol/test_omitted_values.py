"""Records without their large values are completed exactly, or not at all."""

from __future__ import annotations

import itertools

from agi.core.dht.protocol.formats.omitted_values import (
    LARGE_RECORD_BYTES,
    completed,
    lacks_value,
    with_parts,
    without_large_values,
    without_parts,
)
from agi.core.dht.protocol.formats.record import TOMBSTONE, is_sound, pack
from agi.core.dht.protocol.registers.consensus import Intent, State, ballot, register_of, unchanged_parts, unvoted

KEY = b"k"
A = b"a" * LARGE_RECORD_BYTES
B = b"b" * LARGE_RECORD_BYTES
REGISTER = register_of(KEY, ballot(5, 1), State(1, A))
RECORDS = [
    None,
    pack(KEY, b"", 1, 1),
    pack(KEY, A, 2, 1),
    pack(KEY, A, 2, 1, created_ms=7),
    pack(KEY, b"small", 3, 1),
    pack(KEY, B, 4, 1),
    pack(KEY, b"", 5, 1, flags=TOMBSTONE),
    REGISTER,
    unvoted(REGISTER),
    register_of(KEY, ballot(6, 1), State(2, B)),
]


def test_a_read_finds_the_same_newest_record_or_asks_again():
    for source, other in itertools.product(RECORDS, repeat=2):
        result = completed([KEY], without_large_values([other]), [[source]])
        if result is None:
            assert len(other) >= LARGE_RECORD_BYTES, "only a newer value is fetched"
            assert other > (source or b""), "only a newer value is fetched"
        else:
            assert max(source or b"", result[0] or b"") == max(source or b"", other or b"")
            assert (result[0] == source) == (other == source)


def test_a_damaged_value_completes_nothing():
    record = pack(KEY, A, 2, 1)
    assert completed([KEY], without_large_values([record]), [[record[:-1] + b"?"]]) is None


def test_an_empty_value_is_not_an_omitted_one():
    assert not any(lacks_value(KEY, record) for record in RECORDS)


def test_an_accept_is_restored_from_its_base_and_from_nothing_wrong():
    values = (None, b"small", A, B)
    states = [State(1, value, intent=new and Intent(b"t", KEY, 1, 1, new)) for value in values for new in values]
    stored = [register_of(KEY, ballot(1, 1), state) for state in states]
    for (base_state, base), state in itertools.product(zip(states, stored, strict=True), states):
        record = register_of(KEY, ballot(2, 1), state)
        parts = unchanged_parts(record, state, base, base_state)
        rest = without_parts(record, parts)
        assert with_parts(KEY, rest, parts, base) == record
        assert all((value in rest) == (value in record and value not in base) for value in (A, B))
        assert {with_parts(KEY, rest, parts, other) for other in (None, *stored)} <= {None, record}
        assert is_sound(KEY, rest) == (not parts)
