"""The cleanup index against a model: it never omits a due record (G4), and scans only after an overflow."""

from __future__ import annotations

import random

import pytest

from agi.core.dht.protocol.formats.record import TOMBSTONE, pack
from agi.core.dht.protocol.garbage import cleanup
from agi.core.dht.protocol.garbage.cleanup import CELL_BITS, ENTRY_BYTES, SECTION_BITS, CleanupIndex


@pytest.mark.parametrize("room", [0, 10, 1000])
@pytest.mark.parametrize("seed", range(5))
def test_every_due_record_is_handed_out(monkeypatch, seed, room):
    monkeypatch.setattr(cleanup, "LISTED_BYTES_MAX", room * ENTRY_BYTES)
    rng = random.Random(seed)
    tokens = {b"%d" % n: rng.randrange(3) << SECTION_BITS | rng.randrange(12 << CELL_BITS) for n in range(80)}
    index = CleanupIndex()
    due = {}

    def note(key):
        record = pack(key, b"", 1, 1, expires_ms=due[key], flags=0 if due[key] else TOMBSTONE)
        index.note(tokens[key], key, record)

    for now_ms in range(1, 100):
        for key in rng.sample(list(tokens), 5 if now_ms < 60 else 0):
            due[key] = rng.choice([0, now_ms + rng.randrange(20)])
            note(key)
        assert sum(map(len, index._listed.values())) <= room
        if room < len(tokens) and rng.random() < 0.1:
            index = CleanupIndex(dict(index.cells))  # A restart.

        for section in index.due_sections(now_ms):
            if rng.random() < 0.2:
                index.put_back(index.take(section, now_ms))
            work = index.take(section, now_ms, gap=rng.randrange(3))
            scanned = [key for key in due for first, last in work.spans if first <= tokens[key] <= last]
            listed = [place[8:] for place in work.places if place[8:] in due]
            assert room < len(tokens) or not work.spans
            assert set(scanned).isdisjoint(listed)
            for key in scanned + listed:
                if due[key] <= now_ms:
                    del due[key]
                else:
                    note(key)
        assert all(due_ms > now_ms for due_ms in due.values())

    assert not index.cells
    assert index._listed_bytes == 0
