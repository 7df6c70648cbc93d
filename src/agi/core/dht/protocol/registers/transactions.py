"""Percolator-style two-phase commit over per-key registers (X1 to X14).

One key is the *anchor* (Percolator's primary). The transaction first writes an intent to every other key, beside its
current value. COMMIT then writes the anchor together with a commit record; that single write is the commit point.
RESOLVE turns each intent into a value, and FORGET removes the commit record once all are resolved.

    keys   step           state afterwards
    b, c   WRITE_INTENT   the old value, and an intent with the new one
    a      COMMIT         the new value, and a commit record that lists b and c     <- the caller gets its result
    b, c   RESOLVE        the new value
    a      FORGET         no commit record

A coordinator that has waited too long for an intent sends TRY_ABORT to the anchor. If the commit record exists, the
intent is applied. Otherwise TRY_ABORT leaves an abort marker, which makes a late COMMIT fail, and the intent is rolled
back.

A transaction that lost a conflict locks its keys in key order, with lock-only intents (`keeps`), before it runs again.
It waits for each key in turn, and other writers then wait for it as long as it sends heartbeats to its anchor. Reads
pass these locks.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from agi.core.dht.errors import DHTError, Overloaded, VersionConflict
from agi.core.dht.protocol.registers.consensus import (
    CLEANUP_NAME,
    COMMIT,
    FORGET,
    IF_VERSION,
    LOOK,
    RESOLVE,
    TRY_ABORT,
    WINDOW,
    WRITE_INTENT,
    CommitRecord,
    Done,
    Intent,
    State,
    fence_after,
    plain_of,
)
from agi.core.dht.protocol.wire.messages import Op, OpResult, TransactionStep

MARKS_MAX = 64
"""Maximum number of commit records at one anchor, each for a transaction that may still have unresolved intents."""
PAST, COMMITTED, ABORTED = 0, 1, 2
"""The results of TRY_ABORT: the transaction had already finished, it committed, or this call aborted it. PAST proves
that it did not commit only if one of its intents still exists (X6)."""
ALIVE = 3
"""The result of a TRY_ABORT that spared the transaction. The result's `version` is the latest heartbeat (X14)."""
BULK_BEAT = 1 << 20
"""A bulk transaction counts its heartbeats from here, so that waiters can tell that it is costly to abort (X14)."""
SILENCE_MAX_S = 60.0
"""The longest silence that a transaction can announce in its heartbeats (X14)."""
NOT_STARTED = 0
"""The `number` of a COMMIT_ALL that the node did not execute."""

SHOWN = 2
"""The `number` of a WRITE_INTENT result that includes the key's value. A deduplicated retry does not include it."""


def beat_announcing(silence_s: float) -> int:
    """Returns the heartbeat from which a transaction counts if it may be silent for this long. Nodes up to 0.8.0 take
    it for that of a bulk transaction."""
    return math.ceil(10 * min(silence_s, SILENCE_MAX_S)) << 32


def announced_s(beat: int) -> float:
    """Returns the silence that a heartbeat announces, or 0."""
    return min((beat >> 32) / 10, SILENCE_MAX_S)


class Blocked:
    """The result of an operation that must wait until an intent is resolved."""

    __slots__ = ("hold",)

    def __init__(self, hold: Intent) -> None:
        self.hold = hold


def met(op: Op, state: State, now_ms: int) -> Intent | None:
    """Returns the intent that an operation must wait for, if any. A transaction waits only while it locks its keys in
    key order, and is refused otherwise, so transactions cannot deadlock (X8)."""
    hold = state.hold
    if hold is None or (op.tx is not None and (not op.tx.waits or op.tx.name == hold.name)):
        return None
    if op.kind == LOOK and hold.admits_reads and op.fence is None:
        expired = 0 < state.expires_ms <= now_ms  # A locked key cannot expire yet (X9).
        return hold if expired or (op.name == CLEANUP_NAME and op.key == hold.anchor) else None
    return hold


def waits_for_expiry(op: Op, hold: Intent) -> bool:
    """Whether a blocked operation is a read that would pass this lock if the key were not past its expiry time."""
    return op.kind == LOOK and hold.admits_reads and op.fence is None and op.name != CLEANUP_NAME


def is_bound(version: int, since: int, state: State, floor: int) -> bool:
    """Whether the key is still as the transaction read it: at this version, or absent if `version` is 0 (X3). Any later
    state has a version above `since`, even after its tombstone was reclaimed."""
    if version:
        return state.value is not None and state.version == version and state.abort_marker <= since
    return state.value is None and _least(state, floor) <= since


def _least(state: State, floor: int) -> int:
    """Returns the lowest `since` with which a transaction may write this key."""
    return max(state.abort_marker, 0 if state.value is not None else state.version or floor)


def apply_step(
    op: Op, part: TransactionStep, state: State, now_ms: int, tick: Callable[[int], int], lives_from_ms: int, floor: int
) -> tuple[State, OpResult]:
    """Applies a transaction step to a state, on behalf of `operations.apply`. `floor` is the version up to which the
    key may have been reclaimed."""
    last = max(
        state.version, state.abort_marker, op.since, part.since, abs(state.done[-1].version) if state.done else 0
    )
    if op.kind == RESOLVE:
        return _resolve(part, state, now_ms, tick, last)
    if op.kind == TRY_ABORT:
        return _try_abort(part, state, now_ms, tick, last, floor)
    if op.kind == FORGET:
        marks = tuple(mark for mark in state.marks if mark.name not in (part.keys or (part.name,)))
        return state._replace(marks=marks), OpResult(state.version, int(len(marks) < len(state.marks)))
    found = state.version if state.value is not None else 0
    try:
        fence = fence_after(op, state)
        _check(op, part, state, floor)
    except DHTError as error:
        if op.retry and op.condition != IF_VERSION:
            done = (*state.done, Done(op.name, -tick(last), error.code))[-WINDOW:]
            state = state._replace(done=done, created_ms=now_ms if state.value is None else state.created_ms)
        return state, OpResult(found, _least(state, floor), None, error.to_wire())
    if op.kind == WRITE_INTENT and part.beat and state.hold is not None:
        # Heartbeats are idempotent, and must not displace the operations that waiting writers look for (R4).
        state = state._replace(hold=state.hold._replace(beat=max(part.beat, state.hold.beat)))
        shown = part.waits and state.hold is not None and state.hold.keeps
        return state, OpResult(found, SHOWN, plain_of(op.key, state)) if shown else OpResult(found, 1)
    version = tick(last)
    state = state._replace(fence=fence, done=(*state.done, Done(op.name, version, 1))[-WINDOW:])
    value = None if part.gone else op.value
    expires_ms = op.expires_ms or (lives_from_ms + op.ttl_ms if op.ttl_ms else 0)
    if op.kind == WRITE_INTENT:
        beat = 0 if state.hold is None else state.hold.beat
        hold = Intent(part.name, part.anchor, part.version, part.since, value, expires_ms, part.keeps, beat)
        result_record = plain_of(op.key, state) if part.waits else None
        return state._replace(hold=hold), OpResult(found, SHOWN if part.waits else 1, result_record)
    marks = (*state.marks, CommitRecord(part.name, part.keys)) if part.keys else state.marks
    state = state._replace(hold=None, marks=marks)
    if not part.keeps:
        created_ms = now_ms if state.value is None or value is None else state.created_ms
        state = state._replace(
            version=version, value=value, expires_ms=expires_ms, created_ms=created_ms, abort_marker=0
        )
    return state, OpResult(version, 1)


def _check(op: Op, part: TransactionStep, state: State, floor: int) -> None:
    """Raises if a WRITE_INTENT or COMMIT must be refused."""
    own = state.hold is not None and state.hold.name == part.name
    if not own and part.beat:
        raise VersionConflict("the transaction was aborted by another client", version=state.version)
    if not own and not part.waits:
        if state.hold is not None:
            raise VersionConflict("another transaction has a write intent on the key", version=state.version)
        if not is_bound(op.version, part.since, state, floor):
            version = state.version if state.value is not None else 0
            raise VersionConflict("the key has changed since the transaction read it", version=version)
    if op.kind == COMMIT and part.keys and len(state.marks) >= MARKS_MAX:
        raise Overloaded(f"{MARKS_MAX} transactions anchored at this key still have unresolved intents")


def _resolve(
    part: TransactionStep, state: State, now_ms: int, tick: Callable[[int], int], last: int
) -> tuple[State, OpResult]:
    hold = state.hold
    if hold is None or hold.name != part.name:
        return state, OpResult(state.version, 0)
    state = state._replace(hold=None)
    if part.happened and not hold.keeps:
        created_ms = now_ms if state.value is None or hold.value is None else state.created_ms
        version = tick(max(last, hold.since))
        state = state._replace(
            version=version, value=hold.value, expires_ms=hold.expires_ms, created_ms=created_ms, abort_marker=0
        )
    return state, OpResult(state.version, 1)


def committed_in_one_phase(name: bytes, anchor: State) -> bool:
    """Whether the anchor still records this transaction's COMMIT_ALL, which leaves no commit record (X11)."""
    return any(done.name == name and done.version > 0 for done in anchor.done)


def _try_abort(
    part: TransactionStep, state: State, now_ms: int, tick: Callable[[int], int], last: int, floor: int
) -> tuple[State, OpResult]:
    if any(mark.name == part.name for mark in state.marks) or committed_in_one_phase(part.name, state):
        return state, OpResult(state.version, COMMITTED)
    own = state.hold is not None and state.hold.name == part.name
    if own and part.keeps and state.hold is not None and state.hold.beat > part.beat:
        return state, OpResult(state.hold.beat, ALIVE)
    if part.version:
        may_come = is_bound(part.version, part.since, state, 0)
    else:  # A key that exists now may be absent again when COMMIT arrives, unless its version is above `since`.
        may_come = max(state.version, state.abort_marker) <= part.since
    if not own and not may_come:
        return state, OpResult(state.version, PAST)
    # The anchor may have been committed, deleted and garbage-collected since the transaction began (X6). The abort
    # marker is still needed, because a coordinator with a lower floor would accept a late COMMIT.
    reclaimed = not own and not state.version and floor > part.since
    # Keep the version, because the value has not changed (R3).
    created_ms = now_ms if state.value is None else state.created_ms
    state = state._replace(abort_marker=tick(last), hold=None if own else state.hold, created_ms=created_ms)
    return state, OpResult(state.version, PAST if reclaimed else ABORTED)
