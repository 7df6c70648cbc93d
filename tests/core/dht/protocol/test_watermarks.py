"""Watermarks of token ranges, compared with a model that keeps one per token."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agi.core.dht.errors import StorageCorrupt
from agi.core.dht.protocol.formats.record import SHRUNK, TOMBSTONE, pack, shrink
from agi.core.dht.protocol.garbage.watermarks import NONE, Watermark, Watermarks, is_dead_at, unpack
from agi.core.dht.protocol.hlc import from_ms

TOKENS = 40


@st.composite
def apart(draw: st.DrawFn) -> list[tuple[int, int]]:
    """Spans in the order of their tokens, which have no token in common."""
    cuts = sorted(draw(st.sets(st.integers(0, TOKENS - 1), max_size=8)))
    return [(first, end - 1) for first, end in zip(cuts[::2], cuts[1::2], strict=False)]


any_height = st.tuples(st.integers(1, 9), st.integers(0, 9), st.integers(0, 9)).map(
    lambda h: Watermark(h[0], min(h[0], h[1]), min(h))
)
steps = st.lists(st.tuples(st.sampled_from(["raise", "drop"]), apart(), any_height), max_size=8)


def played(changes: list[tuple[str, list[tuple[int, int]], Watermark]]) -> tuple[Watermarks, list[Watermark]]:
    watermarks = Watermarks()
    model = [NONE] * TOKENS
    for what, spans, to in changes:
        watermarks = watermarks.raised(spans, to) if what == "raise" else watermarks.without(spans)
        for first, last in spans:
            for token in range(first, last + 1):
                model[token] = model[token].over(to) if what == "raise" else NONE
    return watermarks, model


@given(steps)
def test_every_token_has_the_watermark_that_it_was_raised_to(
    changes: list[tuple[str, list[tuple[int, int]], Watermark]],
) -> None:
    watermarks, model = played(changes)
    assert [watermarks.at(token) for token in range(TOKENS)] == model
    for (_, last, height), (first, _, after) in zip(watermarks.spans, watermarks.spans[1:], strict=False):
        assert last < first
        assert last + 1 < first or height != after  # There are as few spans as possible.
    assert unpack(watermarks.packed).spans == watermarks.spans
    assert int.from_bytes(watermarks.mark, "big") == max((height.sealed + 1 for height in model), default=0) * any(
        height != NONE for height in model
    )


@given(steps, steps, apart())
def test_watermarks_merge_by_maximum_and_restrict_to_ranges(
    one: list[tuple[str, list[tuple[int, int]], Watermark]],
    other: list[tuple[str, list[tuple[int, int]], Watermark]],
    spans: list[tuple[int, int]],
) -> None:
    watermarks, model = played(one)
    others, theirs = played(other)
    both = watermarks.over(others)
    assert [both.at(token) for token in range(TOKENS)] == [
        mine.over(their) for mine, their in zip(model, theirs, strict=True)
    ]
    part = watermarks.within(spans)
    inside = {token for first, last in spans for token in range(first, last + 1)}
    assert [part.at(token) for token in range(TOKENS)] == [
        height if token in inside else NONE for token, height in enumerate(model)
    ]


@pytest.mark.parametrize("data", [b"x", bytes(40) * 2, (9).to_bytes(8, "big") + bytes(32)])
def test_malformed_encoding_is_refused(data: bytes) -> None:
    with pytest.raises(StorageCorrupt):
        unpack(data)


def test_the_mark_separates_sealed_records_from_newer_ones() -> None:
    watermarks = Watermarks().raised([(0, 9)], Watermark(7, 0, 0))
    assert pack(b"k", b"v", hlc=7, writer=(1 << 64) - 1) < watermarks.mark < pack(b"k", b"", hlc=8, writer=0)
    assert pack(b"k", b"", hlc=0, writer=0) > Watermarks().mark


def test_deadness_depends_on_neither_a_clock_nor_shrinking() -> None:
    version = from_ms(1000)
    assert is_dead_at(pack(b"k", b"", version, 1, flags=TOMBSTONE), version)
    assert not is_dead_at(pack(b"k", b"", version + 1, 1, flags=TOMBSTONE), version)
    assert not is_dead_at(pack(b"k", b"v", version, 1), version)
    expiring = pack(b"k", b"v", from_ms(900), 1, expires_ms=1000)
    later = pack(b"k", b"v", from_ms(900), 1, expires_ms=1001)
    assert is_dead_at(expiring, version)
    assert is_dead_at(shrink(b"k", expiring), version)
    assert not is_dead_at(later, version)
    assert not is_dead_at(shrink(b"k", later), version)
    assert shrink(b"k", later)[16] & SHRUNK
