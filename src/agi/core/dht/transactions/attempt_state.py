"""The state that an attempt shares with its locks: its intents and its deadline."""

from __future__ import annotations

import enum
from collections.abc import Callable, Collection

from agi.core.dht.protocol.registers.step_ops import TransactionRef
from agi.core.dht.runtime.call_clock import CallClock
from agi.core.dht.transactions.read_set import ReadSet
from agi.core.dht.transactions.steps import new_op_id


class Phase(enum.Enum):
    """How far an attempt's two-phase commit has come, which says what may become of its intents (X4). A COMMIT_ALL has
    no intents, and leaves the phase as it is.

        OPEN -> COMMITTING -> COMMITTED
          |         |
          +---------+-------> ABORTED
    """

    OPEN = enum.auto()
    """COMMIT has not been sent, so the attempt may still roll back."""
    COMMITTING = enum.auto()
    """COMMIT may have been sent, so only the anchor decides. An attempt that never learns the outcome stays in this
    phase, and leaves its intents to the nodes."""
    COMMITTED = enum.auto()
    """The intents must be applied."""
    ABORTED = enum.auto()
    """COMMIT has certainly failed, or a rollback has begun."""


class Intents:
    """The intents of one attempt, which are its locks and its staged writes.

    Attributes:
        name: identifies the attempt in its intents and its commit record.
        since: a lower bound on the keys' future versions (X3).
        anchor: the key at which the outcome is decided. It is empty until one is chosen.
        keys: the keys on which the attempt may have an intent that it has not begun to resolve.
    """

    __slots__ = ("_reads", "anchor", "keys", "name", "phase", "since")

    def __init__(self, since: int, reads: ReadSet) -> None:
        self._reads = reads
        self.name = new_op_id()
        self.since = since
        self.phase = Phase.OPEN
        self.anchor = b""
        self.keys: dict[bytes, None] = {}

    @property
    def held_keys(self) -> Collection[bytes]:
        """The keys whose intents the attempt can rely on. Reads and heartbeats may outlast the start of COMMIT, after
        which the nodes may resolve any intent."""
        return () if self.phase is Phase.COMMITTING else self.keys

    def ref(self) -> TransactionRef:
        """Returns the reference by which a step names this attempt."""
        found = self._reads.values.get(self.anchor)
        version = 0 if found is None else found.version
        return TransactionRef(self.name, self.anchor, version, self.since)


class Deadline:
    """An attempt's deadline.

    Attributes:
        until: the deadline by `clock`, or in monotonic time without one.
        clock: the caller's clock, which pauses during slow transfers.
    """

    __slots__ = ("_monotonic", "clock", "until")

    def __init__(self, monotonic: Callable[[], float], until: float, clock: CallClock | None) -> None:
        self._monotonic = monotonic
        self.until = until
        self.clock = clock

    @property
    def left_s(self) -> float:
        return self.until - self._monotonic() if self.clock is None else self.clock.left_s(self.until)

    def paused_s(self) -> float:
        """Returns by how long slow transfers have postponed the deadline."""
        return 0.0 if self.clock is None else self.clock.paused_s
