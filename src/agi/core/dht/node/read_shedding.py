"""Decides which reads an overloaded disk refuses, whichever route they come by (node/held_requests.py).

A backlog alone is no overload, because its callers may be patient. Once many reads time out in it, the disk is working
for callers that have gone. The node then drops the reads that have timed out, and refuses each new one that would spend
too much of its caller's time there.

This is a state machine without I/O.
"""

from __future__ import annotations

import math
from typing import TypeAlias

from agi.core.dht.protocol.wire.messages import Get, ReplicaRead
from agi.core.dht.types import LOCK_PREFIX

Read: TypeAlias = Get | ReplicaRead

RECENT_KEYS = 64
EXPIRED_SHARE = 0.2
"""Shedding begins once this share of the last keys or so were read for callers that had timed out."""
SHED_S = 2.0
"""Shedding ends after this long without a read that timed out or was refused."""
GET_SHARE = 0.25
"""The share of its timeout for which a get may wait, because it may have to wait at another replica too."""
REPLICA_READ_SHARE = 0.75
"""The same for a replica's part of a read. It is larger, because a refusal wastes the work of the other replicas."""


class ReadShedding:
    """The load shedding of one disk. A wait of up to `queue_s` is never an overload."""

    def __init__(self, queue_s: float) -> None:
        self._queue_s = queue_s
        self._until = -math.inf
        self._expired_share = 0.0
        self._s_per_key = 0.0

    def is_active(self, now: float) -> bool:
        return now < self._until

    def timeout_s(self, read: Read, *, is_from_client: bool) -> float:
        """Returns for how long a read that arrives now is worth doing."""
        if all(key.startswith(LOCK_PREFIX) for key in read.keys):  # A holder must be able to check its lock.
            return math.inf
        if read.timeout_ms is not None:
            return read.timeout_ms / 1000
        # A client takes a refused direct read to a coordinator, which knows its timeout.
        return self._queue_s if is_from_client else math.inf

    def refuses(self, read: Read, timeout_s: float, backlog: int, now: float) -> bool:
        """Returns whether to refuse a read that would wait behind `backlog` keys."""
        share = GET_SHARE if isinstance(read, Get) else REPLICA_READ_SHARE
        wait_s = backlog * self._s_per_key  # The waits so far would show a growing backlog too late.
        if not self.is_active(now) or not backlog or wait_s <= share * timeout_s:
            return False
        self._until = now + SHED_S
        return True

    def note_wait(self, read: Read, backlog: int, waited_s: float, now: float) -> None:
        """Learns from a read whose keys the disk has read. `backlog` is as on its arrival."""
        weight = min(1.0, len(read.keys) / RECENT_KEYS)
        s_per_key = waited_s / max(1, backlog + len(read.keys))
        self._s_per_key += weight * (s_per_key - self._s_per_key)
        if not backlog:  # After a stall, too few reads would be admitted to correct the average.
            self._s_per_key = min(self._s_per_key, s_per_key)
        has_expired = read.timeout_ms is not None and waited_s > max(read.timeout_ms / 1000, self._queue_s)
        self._expired_share += weight * (has_expired - self._expired_share)
        if has_expired and self._expired_share > EXPIRED_SHARE:
            self._until = now + SHED_S
