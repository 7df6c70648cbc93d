"""The cache of dead key ranges that scans skip. It may drop entries, but must never hide a live key."""

from __future__ import annotations

import random

from agi.core.dht.protocol.formats.record import SHRUNK, TOMBSTONE, pack
from agi.core.dht.protocol.garbage.tombstone_ranges import GAPS_MAX, KEYS_LEAST, KEYS_MAX, Gap, Gaps


def key(number: int) -> bytes:
    return b"%06d" % number


def test_adjacent_gaps_merge_up_to_a_limit() -> None:
    gaps = Gaps()
    for at in range(0, 20 * KEYS_LEAST, KEYS_LEAST):
        gaps.add(Gap(key(at), key(at + KEYS_LEAST), KEYS_LEAST, registers=1, expires_ms=at))
    assert len(gaps) == 1
    assert gaps.at(key(5)) == gaps.before(key(9))
    assert gaps.at(key(5)) == Gap(key(0), key(20 * KEYS_LEAST), 20 * KEYS_LEAST, 20, 19 * KEYS_LEAST)
    gaps.add(Gap(key(20 * KEYS_LEAST), key(9999), KEYS_MAX))
    assert len(gaps) == 2
    assert gaps.at(key(9999)) is None
    assert gaps.before(key(9999)) == gaps.at(key(9998))
    gaps.add(Gap(key(50_000), key(60_000), KEYS_LEAST - 1))  # Too small to cache.
    assert len(gaps) == 2


def test_write_splits_a_gap_unless_its_record_is_permanently_dead() -> None:
    gaps = Gaps()
    gaps.add(Gap(key(0), key(1000), 1000))
    gaps.touch({key(5): pack(key(5), b"", 1 << 16, 1, flags=TOMBSTONE), key(6): pack(key(6), b"", 1, 1, flags=SHRUNK)})
    assert len(gaps) == 1
    gaps.touch({key(500): pack(key(500), b"v", 1 << 16, 1, expires_ms=1)})
    assert gaps.at(key(500)) is None
    assert gaps.at(key(499)) is not None
    assert gaps.at(key(501)) is not None
    gaps.add(Gap(key(2000), key(3000), 1000, registers=7))
    gaps.touch({key(2500): b""})  # The halves' checksum sums are unknown.
    assert gaps.at(key(2499)) is gaps.at(key(2501)) is None
    assert len(gaps) == 2


def test_writes_during_a_read_count_against_its_gaps() -> None:
    gaps = Gaps()
    assert not gaps.awake
    written = gaps.begin()
    assert gaps.awake
    gaps.touch({key(500): pack(key(500), b"v", 1 << 16, 1)})
    gaps.end(written, [Gap(key(0), key(1000), 1000)])
    assert gaps.at(key(500)) is None
    assert gaps.at(key(400)) is not None
    other = Gaps()
    other.end(other.begin(), [])
    assert not other.awake


def test_the_number_of_gaps_is_bounded() -> None:
    gaps = Gaps()
    for at in range(GAPS_MAX + 1):
        gaps.add(Gap(key(2 * at), key(2 * at + 1), KEYS_LEAST))
    assert len(gaps) == 1


def test_no_gap_ever_covers_a_live_key() -> None:
    rng = random.Random(1)
    for _ in range(50):
        gaps = Gaps()
        live = set(rng.sample(range(1000), 20))
        for _ in range(60):
            if rng.random() < 0.5:
                low = rng.randrange(1000)
                high = min([at for at in live if at >= low], default=1000)
                gaps.add(Gap(key(low), key(high), max(high - low, KEYS_LEAST), rng.choice((0, 0, 1))))
            else:
                at = rng.randrange(1000)
                live.add(at)
                gaps.touch({key(at): pack(key(at), b"v", 1 << 16, 1)})
            assert all(gaps.at(key(at)) is None and gaps.before(key(at) + b"\0") is None for at in live)
