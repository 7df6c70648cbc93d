"""The age of a lock's version (`known_ms`): how a node tracks it, and when it may report it."""

from __future__ import annotations

import pytest

from agi.core.dht.coordinator import locks
from agi.core.dht.coordinator.locks import LockWaitQueues
from agi.core.dht.protocol.consensus import State, ballot, register_of
from agi.core.dht.protocol.locks import LockRecord, pack_lock
from agi.core.dht.protocol.messages import LockWait, LockWaitReply
from agi.core.dht.runtime.clock import SystemClock

KEY = b"lock:l"


class Clock(SystemClock):
    def __init__(self) -> None:
        self.awake_s = 100.0
        self.slept_s = 0.0

    def monotonic(self) -> float:
        return self.awake_s

    def boottime(self) -> float:
        return self.awake_s + self.slept_s


class Node:
    """A node's lock wait queues and their replies."""

    def __init__(self) -> None:
        self.clock = Clock()
        self.lines = LockWaitQueues(self.clock, lambda key: None)
        self.replies: list[LockWaitReply] = []

    def chose(self, version: int, key: bytes = KEY, holder: str = "h") -> None:
        state = State(version, pack_lock(LockRecord(holder, 1000)))
        self.lines.chose(key, register_of(key, ballot(version, 1), state))

    def known_ms(self, version: int, key: bytes = KEY) -> int:
        self.lines.start(LockWait(len(self.replies), 0, key, version, "w"), self.replies.append)
        reply = self.replies[-1]
        assert reply.id == len(self.replies) - 1 and reply.error is None and not reply.free
        assert self.lines.places == 0  # A query alone does not join the wait queue.
        return reply.known_ms

    def passes(self, awake_s: float, slept_s: float = 0.0) -> None:
        self.clock.awake_s += awake_s
        self.clock.slept_s += slept_s


def test_version_age_counts_from_when_it_was_chosen_and_includes_suspend() -> None:
    node = Node()
    node.chose(7)
    node.passes(2.0, slept_s=3.0)
    assert node.known_ms(7) == 5000
    node.chose(7)  # A read that needed a round proposes the same value again.
    assert node.known_ms(7) == 5000
    node.chose(8)  # This is a renewal.
    assert node.known_ms(8) == 0 == node.known_ms(7)
    node.passes(1.5)
    assert node.known_ms(8) == 1500 and node.known_ms(7) == 0


def test_version_reported_by_a_client_ages_from_then_on() -> None:
    node = Node()
    assert node.known_ms(7) == 0
    node.passes(4.0)
    assert node.known_ms(7) == 4000
    assert node.known_ms(6) == 0 and node.known_ms(7) == 4000  # A late query changes nothing.
    assert node.known_ms(9) == 0  # Another node has renewed it.
    node.passes(1.0)
    assert node.known_ms(9) == 1000 and node.known_ms(7) == 0


def test_forged_version_does_not_age_a_version_chosen_here() -> None:
    node = Node()
    node.chose(5)
    assert node.known_ms(7) == 0
    node.passes(60.0)
    node.chose(7)
    assert node.known_ms(7) == 0
    node.passes(1.0)
    assert node.known_ms(7) == 1000
    assert node.known_ms(1 << 62) == 0
    node.chose(8)
    node.passes(1.0)
    assert node.known_ms(8) == 1000


def test_waiter_also_reports_its_version() -> None:
    node = Node()
    node.lines.start(LockWait(0, 5000, KEY, 7, "first"), node.replies.append)
    node.passes(2.0)
    assert not node.replies and node.lines.places == 1
    node.lines.start(LockWait(0, 0, KEY, 7, "first"), node.replies.append)
    assert node.replies[-1].known_ms == 2000 and node.lines.places == 1


def test_known_versions_are_dropped_by_a_new_epoch_and_by_eviction(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(locks, "KNOWN_MAX", 3)
    node = Node()
    node.chose(7)
    node.passes(1.0)
    node.lines.dismiss_all()
    assert node.known_ms(7) == 0
    for number in range(4):
        node.chose(7, b"lock:%d" % number)
        node.passes(1.0)
        assert node.known_ms(7, b"lock:0") in (0, 1000 * (number + 1))  # Versions that are asked for stay known.
    assert node.known_ms(7, b"lock:0") == 4000 and node.known_ms(7, b"lock:3") == 1000
    assert node.known_ms(7, b"lock:1") == 0
    assert len(node.lines._since) == 3


def test_non_lock_keys_are_not_tracked() -> None:
    node = Node()
    node.chose(7, b"k")
    node.lines.start(LockWait(0, 5000, b"k", 7, "w"), node.replies.append)
    node.chose(8, b"k")
    assert not node.lines._since
