"""What a watch delivers: the newest state on a majority, in order, regardless of the order of reports."""

from __future__ import annotations

import heapq
import random
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agi.core.dht.protocol.formats.record import FLAGS, HEADER, TOMBSTONE, VALUE_OMITTED, pack, shrink
from agi.core.dht.protocol.registers.consensus import Intent, State, ballot, register_of, unvoted
from agi.core.dht.watch.reconcile import EXPIRED_REREAD_MS, SETTLE_S, Reconciler

KEY = b"k"
NODES = ("a", "b", "c")


class Told:
    """A reconciler over three replicas, and the events that it delivered."""

    def __init__(self) -> None:
        self.events: list[tuple[int, bytes | None]] = []
        self.sets: tuple[tuple[str, ...], ...] | None = (NODES,)
        self.now_ms = 0
        self.reconciler = Reconciler(
            lambda key: self.sets,
            lambda key, version, value: self.events.append((version, value)),
            lambda: self.now_ms,
        )

    def report(self, nodes: str, record: bytes | None, now: float = 0.0, **more: bool) -> None:
        for node in nodes:
            self.reconciler.report(node, KEY, record, now, **more)


@pytest.fixture
def told() -> Told:
    return Told()


def _put(version: int, writer: int = 7, **more: int) -> bytes:
    return pack(KEY, b"%d" % version, version, writer, **more)


def _gone(version: int) -> bytes:
    return pack(KEY, b"", version, 7, flags=TOMBSTONE)


def test_delivery_needs_two_reports_and_a_third_adds_nothing(told: Told) -> None:
    told.report("a", _put(1))
    assert told.events == []
    assert told.reconciler.to_read(SETTLE_S) == [KEY]
    told.report("bc", _put(1))
    assert told.events == [(1, b"1")]
    assert told.reconciler.to_read(9) == []
    told.report("ab", _gone(2))
    assert told.events == [(1, b"1"), (2, None)]


def test_value_whose_successor_was_reported_is_not_delivered(told: Told) -> None:
    """The application may have read the successor already (W3)."""
    told.report("a", _put(2))
    told.report("bc", _put(1))
    assert told.events == []
    told.report("b", _put(2))
    assert told.events == [(2, b"2")]


def test_key_is_reread_if_another_transaction_has_written_an_intent_since(told: Told) -> None:
    """The next transaction may write its intent in the round that resolves the last one, so no record shows the state
    in between."""

    def held(name: bytes, number: int) -> bytes:
        return register_of(KEY, ballot(number, 1), State(5, b"old", intent=Intent(name, b"anchor", 0, 0, b"new")))

    told.report("abc", held(b"first", 1), 1.0)
    assert told.reconciler.to_read(1.0 + SETTLE_S) == [KEY]
    told.report("abc", held(b"second", 2), 2.0)
    told.reconciler.settled(KEY, pack(KEY, b"old", 5, 0), 1.5)
    assert told.reconciler.to_read(2.0 + SETTLE_S) == [KEY]
    told.reconciler.settled(KEY, pack(KEY, b"old", 5, 0), 3.0)
    assert told.reconciler.to_read(9.0) == []


def test_a_moving_key_needs_both_replica_sets_and_one_epoch(told: Told) -> None:
    told.sets = (NODES, ("b", "c", "d"))
    told.report("ab", _put(1))
    assert told.events == []
    told.report("d", _put(1))
    assert told.events == [(1, b"1")]
    told.sets = (NODES,)
    told.report("abc", _put(2), sure=False)
    assert told.events == [(1, b"1")]
    assert told.reconciler.to_read(0) == [KEY]


def test_read_supersedes_earlier_reports_but_not_later_ones(told: Told) -> None:
    told.report("a", _put(1), 1.0)
    told.report("b", _put(3), 3.0)
    told.reconciler.settled(KEY, None, began=2.0)
    assert told.reconciler.to_read(9), "the later report is still to be decided"
    told.report("c", _put(3), 3.1)
    assert told.events == [(3, b"3")]


def test_read_that_found_nothing_does_not_undo_a_later_delivery(told: Told) -> None:
    told.report("ab", _put(1), 2.0)
    told.reconciler.settled(KEY, None, began=1.0)
    assert told.events == [(1, b"1")]
    assert told.reconciler.to_read(9) == [KEY]
    told.reconciler.settled(KEY, None, began=3.0)
    assert told.events[-1][1] is None, "its tombstone was reclaimed"
    told.report("abc", _put(1), 4.0)
    assert len(told.events) == 2, "a late report brings nothing back"


def test_reported_key_missing_from_a_listing_page_is_read(told: Told) -> None:
    told.report("ab", _put(1))
    told.reconciler.passed("d", (b"", b"z"), [], 1.0)
    told.reconciler.passed("a", (b"l", b"z"), [], 1.0)
    told.reconciler.passed("a", (b"", b"z"), [KEY], 1.0)
    assert told.reconciler.to_read(9) == []
    told.reconciler.passed("a", (b"", b"z"), [], 1.0)
    assert told.reconciler.to_read(9) == [KEY]


@pytest.mark.parametrize("confirmed_by", ["a read", "a second report", "a transaction's report"])
def test_a_value_confirmed_after_its_deletion_was_omitted_is_read_again(told: Told, confirmed_by: str) -> None:
    told.report("a", _put(1), 1.0)
    told.reconciler.passed("b", (b"", b"z"), [], 3.0)
    if confirmed_by == "a read":
        told.reconciler.settled(KEY, _put(1), began=2.0)
    else:
        if confirmed_by == "a transaction's report":
            intent = Intent(bytes(16), b"anchor", 0, 0, b"1")
            told.report("c", register_of(KEY, ballot(1, 1), State(intent=intent)), 3.0)
        told.report("c", _put(1), 4.0)
    assert told.events == [(1, b"1")]
    assert told.reconciler.to_read(9) == [KEY]
    told.reconciler.settled(KEY, _gone(2), began=5.0)
    assert told.events[-1] == (2, None)
    assert told.reconciler.to_read(9) == []


def test_register_is_delivered_based_on_its_votes(told: Told) -> None:
    def vote(number: int, version: int, value: bytes | None) -> bytes:
        return register_of(KEY, ballot(number, 1), State(version, value))

    told.report("a", _put(1))
    told.report("b", _put(1))
    told.report("ab", vote(5, 1, b"1"))
    assert told.events == [(1, b"1")], "the same write under consensus is no change"
    told.report("a", vote(6, 2, b"2"))
    told.report("b", unvoted(vote(6, 2, b"2")))
    assert len(told.events) == 1
    assert told.reconciler.to_read(9) == [KEY]
    told.report("c", vote(6, 2, b"2"))
    assert told.events[1:] == [(2, b"2")]
    told.report("ab", vote(7, 3, None))
    assert told.events[2:] == [(3, None)]


def test_large_value_is_fetched_after_its_header_is_reported(told: Told) -> None:
    record = _put(1)
    header = record[:FLAGS] + bytes((VALUE_OMITTED,)) + record[FLAGS + 1 : HEADER]
    told.report("abc", header)
    assert told.events == []
    assert told.reconciler.to_read(0) == [KEY]
    told.reconciler.settled(KEY, record, 1.0)
    told.report("c", header)
    assert told.events == [(1, b"1")]
    assert told.reconciler.to_read(9) == []


def test_large_register_is_fetched_as_soon_as_a_majority_has_accepted_it(told: Told) -> None:
    def header(number: int) -> bytes:
        record = register_of(KEY, ballot(number, 1), State(number, b"1"))
        return record[:FLAGS] + bytes((record[FLAGS] | VALUE_OMITTED,)) + record[FLAGS + 1 : HEADER]

    told.report("a", header(1))
    told.report("b", header(2))
    assert told.reconciler.to_read(0) == []
    told.report("c", header(2))
    assert told.reconciler.to_read(0) == [KEY]


def test_large_register_is_reread_only_until_a_majority_has_reported_it(told: Told) -> None:
    record = register_of(KEY, ballot(1, 1), State(1, b"1"))
    header = record[:FLAGS] + bytes((record[FLAGS] | VALUE_OMITTED,)) + record[FLAGS + 1 : HEADER]
    for now, node in enumerate(NODES):
        told.report(node, header, now)
        told.reconciler.settled(KEY, _put(1), now + 0.5)
        assert told.reconciler.to_read(99) == ([KEY] if node == "a" else [])


def test_expired_key_is_reread_until_gone_and_costs_no_memory(told: Told) -> None:
    for version in range(1, 1000):
        told.report("ab", _put(version, expires_ms=10_000 + version))
    assert len(told.reconciler._expiring) < 100
    told.reconciler.expired(10_998, 0.0)
    assert told.reconciler.to_read(9) == []
    told.reconciler.expired(10_999, 0.0)
    assert told.reconciler.to_read(9) == [KEY]
    told.reconciler.settled(KEY, _put(999, expires_ms=10_999), 1.0)
    told.reconciler.expired(10_999 + EXPIRED_REREAD_MS, 2.0)
    assert told.reconciler.to_read(9) == [KEY], "the node's clock was behind"
    told.reconciler.settled(KEY, shrink(KEY, _put(999, expires_ms=10_999)), 3.0)
    assert told.events[-1] == (999, None)
    assert not told.reconciler._expires


def test_expiry_reads_are_rescheduled_after_a_fast_clock_is_corrected(told: Told) -> None:
    record = _put(1, expires_ms=10_000)
    told.report("ab", record)
    told.reconciler.expired(3_600_000, 0.0)
    told.reconciler.settled(KEY, record, 0.1)
    told.reconciler.expired(9_000, 1.0)
    assert told.reconciler.to_read(9) == [], "it has not expired yet"
    told.reconciler.expired(10_000, 2.0)
    assert told.reconciler.to_read(9) == [KEY]


def test_a_clock_that_is_far_ahead_does_not_postpone_an_expiry(told: Told) -> None:
    record = _put(1, expires_ms=10_000)
    told.report("ab", record)
    for now_ms in (3_600_000, 3_601_000):
        told.reconciler.expired(now_ms, 0.0)
    told.reconciler.settled(KEY, record, 1.0)
    told.reconciler.expired(3_612_000, 12.0)
    assert told.reconciler.to_read(12) == [KEY]


def test_expired_key_that_awaits_its_read_is_rescheduled_ever_less_often(
    told: Told, monkeypatch: pytest.MonkeyPatch
) -> None:
    record = _put(1, expires_ms=10_000)
    told.report("ab", record)
    pushes = Mock(wraps=heapq.heappush)
    monkeypatch.setattr(heapq, "heappush", pushes)
    for turn in range(100):
        told.reconciler.expired(10_000 + turn * EXPIRED_REREAD_MS, 0.0)
    assert pushes.call_count == 10
    assert told.reconciler.to_read(0) == [KEY]
    told.reconciler.settled(KEY, record, 1.0)
    told.reconciler.expired(10_000 + 200 * EXPIRED_REREAD_MS, 2.0)
    assert told.reconciler.to_read(2) == [KEY], "it was still live"


@pytest.mark.parametrize("report", [b"", None])
def test_an_earlier_read_does_not_settle_a_report_without_a_record(told: Told, report: bytes | None) -> None:
    told.report("a", _put(1), 1.0)
    told.report("abc", report, 3.0)
    told.reconciler.settled(KEY, _put(1), began=2.0)
    assert told.reconciler.to_read(9) == [KEY]
    told.reconciler.settled(KEY, _put(2), began=4.0)
    assert told.events[-1] == (2, b"2")
    assert told.reconciler.to_read(9) == []


@pytest.mark.parametrize("ended_by", ["a report", "a read"])
@pytest.mark.parametrize("older", ["votes", "read"])
def test_catching_up_awaits_the_newest_report(told: Told, older: str, ended_by: str) -> None:
    first, second = (register_of(KEY, ballot(n, 1), State(n, b"%d" % n)) for n in (1, 2))
    told.report("a", second, 1.0)
    told.reconciler.await_reports(2.0)
    if older == "votes":
        told.report("bc", first, 3.0)
    else:
        told.reconciler.settled(KEY, _put(1), began=1.5)
    assert told.events == [(1, b"1")]
    assert len(told.reconciler.awaited) > 0
    assert told.reconciler.to_read(3.0) == [KEY]
    if ended_by == "a report":
        told.report("bc", second, 4.0)
    else:
        told.reconciler.settled(KEY, _put(1), began=4.0)
    assert not told.reconciler.awaited
    assert not told.reconciler.due


def test_a_rescan_does_not_revive_a_forgotten_expiry(told: Told) -> None:
    record = _put(1, expires_ms=10_000)
    told.report("ab", record)
    told.now_ms = 10_000
    told.reconciler.settled(KEY, shrink(KEY, record), 1.0)
    told.reconciler.forget(2.0)
    told.report("abc", record, 3.0)
    assert told.reconciler.to_read(3.0) == [KEY]
    told.reconciler.settled(KEY, shrink(KEY, record), 3.0)
    assert told.events == [(1, b"1"), (1, None)]
    assert told.reconciler.to_read(9) == []


def test_deleted_keys_are_forgotten(told: Told) -> None:
    told.report("ab", _put(1), 1.0)
    told.report("ab", _gone(2), 2.0)
    told.reconciler.forget(2.0)
    assert told.reconciler.gone == 1
    told.reconciler.forget(2.1)
    assert told.reconciler.gone == 0
    assert not told.reconciler.known


def test_read_from_before_a_deletion_delivers_nothing_older(told: Told) -> None:
    told.report("ab", _put(1), 1.0)
    told.report("ab", _gone(2), 2.0)
    told.reconciler.forget(9.0, {KEY})
    told.reconciler.settled(KEY, _put(1), 0.5)
    assert told.events[-1] == (2, None)


@given(st.randoms(use_true_random=False), st.integers(1, 12))
def test_any_order_of_reports_converges_on_the_newest_state(rng: random.Random, count: int) -> None:
    """Each node reports its own states in order, some of them twice, and leaves some out."""
    told = Told()
    writes = [_gone(v) if rng.random() < 0.3 else _put(v, writer=rng.randint(1, 3)) for v in range(1, count + 1)]
    feeds = {
        node: [write for write in writes[:-1] if rng.random() < 0.7 for _ in range(rng.randint(1, 2))] + writes[-1:]
        for node in NODES
    }
    while any(feeds.values()):
        node = rng.choice([node for node, left in feeds.items() if left])
        told.report(node, feeds[node].pop(0))
    versions = [version for version, _ in told.events]
    assert versions == sorted(set(versions))
    value = None if writes[-1][FLAGS] else b"%d" % count
    assert (told.events[-1][1] if told.events else None) == value
    assert not told.reconciler.heard
    assert not told.reconciler.due


def test_overruled_report_is_tracked_until_something_as_new_is_delivered(told: Told) -> None:
    told.report("a", _put(5))
    told.reconciler.settled(KEY, _put(4), 1.0)
    assert told.events == [(4, b"4")]
    assert list(told.reconciler.overruled) == [KEY]
    twin = told.reconciler.copy(lambda *event: None)
    assert told.reconciler.to_read(2.9) == []
    assert told.reconciler.to_read(3.1) == [KEY]
    told.reconciler.settled(KEY, _put(4), 3.1)
    assert told.reconciler.to_read(5.0) == []
    assert told.reconciler.to_read(5.2) == [KEY]
    told.report("ab", _put(5))
    assert told.events[-1] == (5, b"5")
    assert not told.reconciler.overruled
    assert twin.overruled
    other = Told().reconciler
    other.learn(twin)
    assert other.overruled == twin.overruled


def test_a_read_at_all_ends_the_rereads_of_earlier_reports_only(told: Told) -> None:
    reconciler = told.reconciler
    told.report("a", _put(5))
    reconciler.settled(KEY, None, 1.0)
    assert reconciler.keys_to_verify(10.9) == []
    assert reconciler.keys_to_verify(11.0) == [KEY]
    assert not reconciler.keys_to_verify(11.1)
    told.report("a", _put(6), 11.2)
    reconciler.settled(KEY, None, 11.3)
    reconciler.verified(KEY, 11.0, 11.4)
    assert reconciler.overruled
    assert reconciler.keys_to_verify(22.0) == [KEY]
    reconciler.verified(KEY, 22.0, 22.1)
    assert not reconciler.overruled
    assert reconciler.to_read(22.2) == [KEY]  # The read may have spread the value.
    reconciler.settled(KEY, _put(6), 22.2)
    assert told.events == [(6, b"6")]
    assert reconciler.to_read(99) == reconciler.keys_to_verify(99) == []


def test_reconcilers_that_delivered_the_same_state_can_merge(told: Told) -> None:
    other = Told()
    told.report("ab", _put(5))
    other.report("ab", _put(4))
    assert not told.reconciler.agrees(other.reconciler)
    other.report("bc", _put(5))
    assert told.reconciler.agrees(other.reconciler)
    told.report("ab", _gone(6))
    assert not told.reconciler.agrees(other.reconciler)
    other.report("ab", _gone(9))
    assert told.reconciler.agrees(other.reconciler)
    told.reconciler.learn(other.reconciler)
    told.report("abc", _put(8))
    assert told.events[-1] == (6, None), "the other watch has delivered a later deletion"
    events: list[tuple[bytes, int, bytes | None]] = []
    twin = told.reconciler.copy(lambda *event: events.append(event))
    for node in "ab":
        twin.report(node, KEY, _put(8), 0.0)
        twin.report(node, KEY, _put(10), 0.0)
    assert events == [(KEY, 10, b"10")]
    assert told.events[-1] == (6, None)
