"""When a client may serve a cached value: one test for each of the rules C1 to C5."""

from __future__ import annotations

from dataclasses import dataclass

import pytest

from agi.core.dht.protocol.formats.record import TOMBSTONE, pack
from agi.core.dht.watch.cache_entries import ENTRY_BYTES, CacheEntries

KEY = b"k"
STALE_S = 1.0


@dataclass
class Node:
    name: int = 7
    renewed_at: float = 0.0
    proven: float = 0.0
    epoch: int = 1


class World:
    """A reader with two witnesses, and a clock."""

    def __init__(self) -> None:
        self.now = 10.0
        self.suspended_s = 500.0
        self.kept = CacheEntries(STALE_S, 10_000, lambda: self.now, lambda: self.now + self.suspended_s)
        self.nodes = [Node(), Node()]

    def read(self, version: int) -> None:
        """Reads the value of that version."""
        self.kept.end(self.kept.begin(KEY, 1), _record(version), self.nodes)

    def prove(self) -> None:
        for node in self.nodes:
            node.proven = self.now

    @property
    def shown(self) -> bytes | None:
        found = self.kept.get(KEY)
        return found and found.value


def _record(version: int, flags: int = 0, expires_ms: int = 0) -> bytes:
    return pack(KEY, b"" if flags else b"%d" % version, version, 1, expires_ms=expires_ms, flags=flags)


def test_a_suspend_ages_the_values_that_were_read_before_it() -> None:
    world = World()
    world.read(1)
    world.prove()
    reading = world.kept.begin(KEY, 1)
    world.suspended_s += STALE_S * 1.1
    assert world.shown is None
    world.kept.end(reading, _record(1), world.nodes)
    assert world.shown is None
    world.read(2)
    assert world.shown == b"2"


def test_value_is_served_while_its_witnesses_respond() -> None:
    world = World()
    world.read(1)
    for _ in range(5):
        world.now += STALE_S * 0.9
        assert world.shown == b"1"
        world.prove()
    world.now += STALE_S * 0.9
    world.nodes[0].proven = world.now
    world.now += STALE_S * 0.2
    assert world.shown is None, "one witness has not responded recently"
    world.prove()
    assert world.shown == b"1", "it had missed nothing"


def test_one_report_of_a_newer_record_invalidates() -> None:
    world = World()
    world.read(2)
    world.kept.on_change(KEY, _record(1))
    world.kept.on_change(KEY, _record(2))
    assert world.shown == b"2"
    for newer in (_record(3), _record(3, TOMBSTONE), b"", None):
        world.read(2)
        world.kept.on_change(KEY, newer)
        assert world.shown is None


def test_read_does_not_restore_a_value_invalidated_meanwhile() -> None:
    world = World()
    early = world.kept.begin(KEY, 1)
    late = world.kept.begin(KEY, 1)
    world.kept.on_change(KEY, _record(2))
    world.kept.end(early, _record(1), world.nodes)
    assert world.shown is None
    world.kept.end(late, _record(2), world.nodes)
    assert world.shown == b"2"


def test_overlapping_reads_that_differ_cache_nothing() -> None:
    """Otherwise an application that got the newer value would get the older one next."""
    for first, second in ((2, 1), (1, 2), (None, 1), (1, None)):
        world = World()
        slow, other, quick = (world.kept.begin(KEY, 1) for _ in range(3))
        for reading, version in ((quick, first), (other, first), (slow, second)):
            assert world.shown == (None if reading is quick or first is None else b"%d" % first)
            world.now += 0.01
            world.kept.end(reading, None if version is None else _record(version), world.nodes)
        assert world.kept.get(KEY) is None
        world.read(2)
        assert world.shown == b"2", "no other read was in flight"


def test_client_reads_its_own_writes() -> None:
    world = World()
    world.read(1)
    reading = world.kept.begin(KEY, 1)
    world.kept.wrote([KEY])
    assert world.shown is None
    world.kept.end(reading, _record(1), world.nodes)
    assert world.shown is None


def test_value_never_relies_on_a_witness_that_lost_its_feed_or_changed_epoch() -> None:
    for change in ({"name": 8}, {"epoch": 2}):
        world = World()
        world.read(1)
        for name, value in change.items():
            setattr(world.nodes[1], name, value)
        assert world.shown == b"1", "it is within max_stale"
        world.now += 2 * STALE_S
        world.prove()
        assert world.shown is None
    world = World()
    reading = world.kept.begin(KEY, 1)
    world.nodes[0].renewed_at = world.now + 0.1
    world.kept.end(reading, _record(1), world.nodes)
    world.now += 2 * STALE_S
    world.prove()
    assert world.shown is None, "the node may have merged something before it knew this reader"


def test_values_without_witnesses_are_cached_briefly_and_those_with_a_ttl_need_the_time() -> None:
    world = World()
    world.kept.end(world.kept.begin(KEY, 1), _record(1), None)
    assert world.shown == b"1"
    world.now += STALE_S + 0.1
    assert world.shown is None
    world.read(1)
    world.kept.end(world.kept.begin(KEY, 1), pack(KEY, b"x", 2, 1, expires_ms=5), world.nodes)
    assert world.shown is None


@pytest.mark.parametrize("left_s", [STALE_S / 2, STALE_S * 100])
def test_a_value_with_a_ttl_is_served_until_it_expires_or_may_be_stale(left_s: float) -> None:
    world = World()
    record = pack(KEY, b"x", 2, 1, expires_ms=5000 + round(left_s * 1000))
    world.kept.end(world.kept.begin(KEY, 1), record, world.nodes, 5000)
    world.now += min(left_s, STALE_S) - 0.01
    assert world.shown == b"x"
    world.now += 0.02
    for node in world.nodes:
        node.proven = world.now
    assert world.shown is None


def test_absent_key_is_cached_too() -> None:
    world = World()
    world.kept.end(world.kept.begin(KEY, 1), None, world.nodes)
    found = world.kept.get(KEY)
    assert found is not None
    assert found.value is None
    world.kept.on_change(KEY, _record(1))
    assert world.kept.get(KEY) is None


def test_listing_invalidates_unlisted_keys() -> None:
    world = World()
    world.read(1)
    world.kept.passed((b"a", b"z"), [KEY])
    world.kept.passed((b"l", b"z"), [])
    assert world.shown == b"1"
    world.kept.passed((b"a", b"z"), [])
    assert world.shown is None


def test_new_values_evict_the_oldest() -> None:
    world = World()
    for number in range(100):
        key = b"%03d" % number
        world.kept.end(world.kept.begin(key, 1), pack(key, b"x" * 100, 1, 1), world.nodes)
    assert len(world.kept) == 10_000 // (ENTRY_BYTES + 103)
    assert world.kept.get(b"000") is None
    assert world.kept.get(b"099") is not None
    world.kept.clear()
    assert len(world.kept) == 0
