"""Decides whether an operation may be applied, so that none takes effect twice (R4).

An operation can reach a register more than once: its round is restarted, or its client retries at another node. The
register records its last HISTORY_OPS operations, so a recent one is found by its id. One that is not found may have
been displaced, and is applied only if there is a proof that it was not. With a window of 2:

    history   event
    [a b]     n1 receives x, and is cut off before it can propose.
    [b x]     The client retries x at n2, which applies it.
    [c d]     Two more operations displace x.
    [c d]     n1 is back, and does not find x. It must not apply it.

`outcome` lists the proofs. `decide` chooses its inputs, and `Proposal` carries them through a round. Nothing here reads
a clock or sends a message, and lab/models/exactly_once.py checks every short sequence of rounds.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from agi.core.dht.protocol.registers.consensus import (
    COMMIT,
    COMMIT_ALL,
    IDEMPOTENT_KINDS,
    IF_VERSION,
    NOTHING,
    OUTCOME_FORGOTTEN,
    RETRY_NOT_EXECUTED,
    STARTED_TOO_LATE,
    Done,
    State,
    forgotten_up_to,
)
from agi.core.dht.protocol.registers.lineage import Lineage, displaced_by, origin_of
from agi.core.dht.protocol.registers.sole_writer import SoleWriter
from agi.core.dht.protocol.registers.transactions import ABORTED, COMMITTED, PAST, committed_in_one_round
from agi.core.dht.protocol.wire.messages import Op, OpResult, TransactionStep


class Attempt:
    """What one coordinator knows about its attempt at an operation.

    Attributes:
        stale_after: the time, in `Clock.boottime`, after which the client may have retried at another node.
        first_sent_version: the version with which this coordinator first sent it in an Accept, or 0 if it never has.
            From then on it may take effect even if its round fails.
        newest_seen: the newest entry of the last chosen history that was shown not to include the operation. It is
            NOTHING if that history was empty, and None before the first such check.
    """

    __slots__ = ("first_sent_version", "newest_seen", "op", "stale_after")

    def __init__(self, op: Op, stale_after: float) -> None:
        self.op = op
        self.stale_after = stale_after
        self.first_sent_version = 0
        self.newest_seen: Done | None = None


class Base(NamedTuple):
    """The record on which a round builds.

    Attributes:
        ballot: its ballot, or empty if the key has no record.
        is_chosen: whether a quorum is known to have accepted it, or to have no record.
        read_at: a `Clock.boottime` from after it was read. It cannot include a retry that was sent later.
        floor: returns the version up to which the key may have been reclaimed (R8). Few operations need it.
    """

    ballot: bytes
    state: State
    is_chosen: bool
    read_at: float
    floor: Callable[[], int]


class Proposal:
    """The state that one round proposes, built up from its base one operation at a time."""

    __slots__ = ("_displaced", "_has_retries", "_lineage", "_sole_since", "_sole_writer", "base", "state")

    def __init__(self, base: Base, sole_writer: SoleWriter, lineage: Lineage) -> None:
        self.base = base
        self.state = base.state
        self._sole_writer = sole_writer
        self._sole_since = sole_writer.since(base.ballot, base.read_at)
        self._lineage = lineage
        self._has_retries = False
        self._displaced: list[Done] = []

    def earlier_result(self, attempt: Attempt) -> OpResult | None:
        """Returns None if the operation may be applied to `state`. Otherwise returns its result, or an error."""
        base = self.base
        self._has_retries |= attempt.op.retry
        # The sole writer vouches only for first attempts that it has never proposed (R13).
        is_vouched_for = not attempt.first_sent_version and not self._has_retries
        last_retry_at = self._sole_since if is_vouched_for else base.read_at
        result = decide(attempt, self.state, base, self._lineage, is_stale=last_retry_at > attempt.stale_after)
        # Two coordinators can propose the same entry after different histories, but only one of them is chosen (R18).
        if result is None and base.is_chosen:
            attempt.newest_seen = newest_of(base.state)
        return result

    def commit_outcome(self, key: bytes, step: TransactionStep) -> int:
        """Looks in the lineage for a one-round commit that the stored history is too short for (X11). Returns
        COMMITTED, ABORTED, or PAST if that does not tell either. The commit must no longer be able to succeed."""
        base = self.base
        floor = base.floor()
        commit = Op(step.name, key, COMMIT_ALL, since=step.since)
        history = self._lineage.extended(commit, base.ballot, base.state, floor)
        if committed_in_one_round(step.name, history):
            return COMMITTED
        return ABORTED if forgotten_up_to(history, floor) <= step.since else PAST

    def advance(self, state: State) -> None:
        """Continues from the state after an operation."""
        self._displaced += displaced_by(self.state, state)
        self.state = state

    def finish(self, ballot: bytes, now_ms: int) -> bytes:
        """Notes that `state` is proposed under this ballot. Returns the proposal's step of the lineage (R14)."""
        self._sole_writer.note_proposal(self.base.ballot, ballot, has_retries=self._has_retries)
        return origin_of(self.base.ballot, self.base.state, self.state, self._displaced, now_ms)


def decide(attempt: Attempt, state: State, base: Base, lineage: Lineage, *, is_stale: bool) -> OpResult | None:
    """Like `outcome`, but consults the lineage if the stored history is too short. Changes none of its arguments.

    Args:
        state: the base's state, after the earlier operations of the same round.
        is_stale: whether the base may include a retry of this attempt.
    """
    op = attempt.op
    sent_version = attempt.first_sent_version
    may_have_run_elsewhere = is_stale or op.retry
    floor = base.floor() if may_have_run_elsewhere or sent_version else 0
    result = outcome(op, state, base.state, attempt.newest_seen, sent_version, floor, late=is_stale)
    is_history_too_short = result is not None and result.error in (OUTCOME_FORGOTTEN, RETRY_NOT_EXECUTED)
    if not is_history_too_short or not base.ballot:
        return result

    # If only this coordinator has had the operation, its version is at least the one that was first proposed.
    since = op.since if may_have_run_elsewhere else max(op.since, sent_version - 1)
    longer_history = lineage.extended(op, base.ballot, base.state, floor, since)
    return outcome(op, state, longer_history, None, sent_version, floor, late=is_stale)


def outcome(
    op: Op, state: State, base: State, newest_seen: Done | None, first_sent_version: int, floor: int, *, late: bool
) -> OpResult | None:
    """Determines from a history whether an operation has already taken effect. Returns its result, an error, or None if
    it definitely has not and may be applied. See `Attempt`, `Base` and `decide` for the arguments."""
    if op.kind in IDEMPOTENT_KINDS:
        return None

    # Both histories are searched, because this round's operations displace old entries.
    history = base.done
    name = op.name
    entries = history if state is base else (*history, *state.done)
    for entry in entries:
        if entry.name == name:
            return _recorded_result(entry, state)

    # It is not recorded, so it has either never taken effect or been displaced.
    forgotten = forgotten_up_to(base, floor)
    if forgotten <= op.since:
        return None  # Its version would be above `since`, so it would still be recorded (R16).
    keeps_version = op.kind == COMMIT and op.tx is not None and op.tx.keeps  # Its anchor was only locked.
    if op.condition == IF_VERSION and op.version == state.version and not keeps_version:
        return None  # It would have changed the version, and versions never recur (R17).
    if newest_seen is not None and newest_seen in history:
        return None  # It would be recorded after `newest_seen` (R18).
    if 0 < first_sent_version <= forgotten:
        return OpResult(error=OUTCOME_FORGOTTEN)

    # No proposal of this coordinator has applied it, but another coordinator's may have (R15).
    if op.retry:
        return OpResult(error=RETRY_NOT_EXECUTED)
    return OpResult(error=STARTED_TOO_LATE) if late else None


def _recorded_result(entry: Done, state: State) -> OpResult:
    """Returns the result of an operation from its entry in the history."""
    if entry.version > 0:
        return OpResult(entry.version, entry.number)
    current_version = state.version if state.value is not None else 0
    refusal = (entry.number, "an earlier attempt of this operation was refused", 0, 0)
    return OpResult(current_version, 0, None, refusal)


def newest_of(state: State) -> Done:
    """Returns the latest entry in a key's history of recent operations, or NOTHING if the history is empty."""
    return state.done[-1] if state.done else NOTHING
