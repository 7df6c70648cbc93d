"""Chooses a proposer's Paxos ballots, so that they are unique for each key and do not outrun the clock (R3).

A ballot's milliseconds are also read as a time: a register is garbage-collected only after they have passed, and a
coordinator that is not a replica of the key takes versions from them. Different keys therefore share a millisecond.
Only a second round of the same key needs the next one, and that is rate-limited to the speed of the clock.
"""

from __future__ import annotations

from math import inf

from agi.core.dht.errors import StorageCorrupt
from agi.core.dht.protocol.registers.consensus import (
    BALLOT_BYTES,
    MS_MAX,
    ballot,
    is_register,
    ms_of,
    next_ballot,
    round_of,
)

KEYS_PER_BALLOT_MAX = 4096
"""Maximum number of keys whose rounds begin with the same ballot."""
CLOCK_LEAD_MAX_S = 0.016
"""How far a proposer may take its ballots ahead of the clock, or ahead of a competing ballot that was."""


class Ballots:
    """Issues the ballots of one proposer. `wall_ms` arguments are wall-clock time, and `now` is monotonic.

    Args:
        proposer: identifies this process by node and boot counter.
    """

    def __init__(self, proposer: int) -> None:
        self.ms = 0
        self._proposer = proposer
        self._keys: set[bytes] | None = None
        """The keys that have had a ballot in the millisecond `ms`, or None if no further key may use it."""
        self._caught_up_at = -inf
        """When the clock will have made up for the milliseconds that were taken early."""

    def advance_past(self, other: bytes) -> None:
        """Makes all later rounds begin above this ballot."""
        if ms_of(other) >= self.ms:
            self.ms = ms_of(other)
            self._keys = None  # Acceptors grant only a later millisecond.

    def pause_s(self, key: bytes, wall_ms: int, now: float) -> float:
        """Returns how long a new round of this key must wait so that ballots do not outrun the clock."""
        if self._caught_up_at <= now:
            return 0.0  # The round may take another millisecond early.
        if wall_ms > self.ms or not self._is_millisecond_used(key):
            return 0.0  # It need not take one.
        return self._caught_up_at - now

    def begin(self, key: bytes, wall_ms: int, now: float) -> bytes:
        """Returns the first ballot of a new round, which is above all that this proposer has used for the key."""
        if wall_ms > self.ms:
            self.ms = wall_ms
            self._keys = set()
        elif self._is_millisecond_used(key):
            # The next millisecond is taken early. As in a token bucket, a burst of CLOCK_LEAD_MAX_S is free.
            self.ms += 1
            self._keys = set()
            self._caught_up_at = max(self._caught_up_at, now - CLOCK_LEAD_MAX_S) + 0.001
        assert self._keys is not None
        self._keys.add(key)
        return ballot(self.ms, self._proposer)

    def ballot_for_overwrite(self, key: bytes, stored: bytes | None, promise: bytes, wall_ms: int, now: float) -> bytes:
        """Returns the ballot for overwriting the record `stored` of a key that has only one acceptor (X12). `promise`
        is that acceptor's highest promise. If this proposer wrote the record and no higher round was promised since,
        the ballot continues the record's round. Raises StorageCorrupt."""
        if is_register(stored):
            round_ = round_of(stored)
            is_mine = int.from_bytes(round_[8:], "big") == self._proposer
            if is_mine and round_ >= promise:
                following = next_ballot(stored[:BALLOT_BYTES])
                if following is not None:
                    return following
            promise = max(promise, round_)
        self.advance_past(promise)
        following = next_ballot(self.begin(key, wall_ms, now))
        if self.ms > MS_MAX:  # No clock gets this far, so a peer or the store has supplied a damaged ballot.
            raise StorageCorrupt(f"a ballot's time must be at most {MS_MAX} ms; got {self.ms}")
        assert following is not None, "a round begins with room in its sequence"
        return following

    def _is_millisecond_used(self, key: bytes) -> bool:
        """Whether the millisecond `ms` is used up for this key, so that its next round needs a later one."""
        return self._keys is None or key in self._keys or len(self._keys) >= KEYS_PER_BALLOT_MAX
