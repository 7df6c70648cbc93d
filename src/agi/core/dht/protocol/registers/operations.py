"""Applies an operation to a register's state: a read, a write, a counter, a transaction step or a queue command."""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from agi.core.dht.errors import DHTError, InvalidRequest, NotACounter, Unavailable, VersionConflict
from agi.core.dht.protocol.formats.record import LARGE_MARK
from agi.core.dht.protocol.registers.consensus import (
    ADD,
    ADD_IN_WINDOW,
    COUNTER_MAX,
    COUNTER_MIN,
    EDIT,
    IF_ABSENT,
    IF_EQUALS,
    IF_VERSION,
    LOOK,
    PAST_DEADLINE,
    PUT,
    QUEUE,
    REMOVE,
    TOUCH,
    UNCONDITIONAL,
    UNKNOWN_OPERATION,
    WINDOW,
    Done,
    State,
    fence_after,
    plain_of,
)
from agi.core.dht.protocol.registers.queues import apply_encoded
from agi.core.dht.protocol.registers.transactions import apply_step
from agi.core.dht.protocol.wire.messages import Op, OpResult
from agi.core.dht.types import TTL_MS_MAX


def apply(
    op: Op, key: bytes, state: State, now_ms: int, tick: Callable[[int], int], uncertainty_ms: int = 0, floor: int = 0
) -> tuple[State, OpResult]:
    """Applies an operation to a state. Returns the new state, and the result to report once that state is chosen.

    `tick` returns a version above its argument. A TTL counts from `now_ms + uncertainty_ms`, the latest that the true
    time may be; an absolute expiry time is used unchanged.

    A failed operation changes nothing, unless another coordinator received it first. The refusal is then recorded,
    because that coordinator might otherwise apply the operation once its condition is true again. So is a write that
    finds no value to change. A fenced operation raises the key's fence, and with it the version, even if the value is
    unchanged.
    """
    if state.expires_ms and state.value is not None and state.expires_ms <= now_ms and state.hold is None:
        version = tick(max(state.version, state.abort_marker))
        state = State(version, None, 0, now_ms, state.done, state.fence, None, state.marks)
    if op.tx is not None:
        return apply_step(op, op.tx, state, now_ms, tick, now_ms + uncertainty_ms, floor)
    result_record, is_late = None, 0 < op.deadline_ms < now_ms
    try:
        if is_late:
            raise Unavailable(f"{PAST_DEADLINE}; nothing was written")
        fence = fence_after(op, state)
        _check(op, state)
        if op.kind == QUEUE:
            value, result_record = apply_encoded(state.value, op.value, now_ms)
            op = msgspec.structs.replace(op, kind=EDIT, value=value)
        after, number = _changed(op, state, now_ms, now_ms + uncertainty_ms)
    except DHTError as error:
        # Only the client can compare a chunked value with the expected one.
        is_chunked = op.condition == IF_EQUALS and state.value is not None and state.value.startswith(LARGE_MARK)
        result_record = plain_of(key, state) if op.turn or is_chunked else None
        result = OpResult(state.version if state.value is not None else 0, 0, result_record, error.to_wire())
        if op.retry and op.kind != LOOK and (is_late or op.condition != IF_VERSION):
            done = (*state.done, Done(op.name, -tick(_last(op, state)), error.code))[-WINDOW:]
            state = state._replace(done=done, created_ms=now_ms if state.value is None else state.created_ms)
        return state, result
    if after is None:
        result_record = plain_of(key, state)
        if fence != state.fence:
            # A tombstone's age counts from the last update of its fence.
            created_ms = now_ms if state.value is None else state.created_ms
            state = state._replace(fence=fence, created_ms=created_ms)
        if op.retry and op.kind != LOOK:
            done = (*state.done, Done(op.name, tick(_last(op, state)), 0))[-WINDOW:]
            state = state._replace(done=done, created_ms=now_ms)
        return state, OpResult(state.version, 0, result_record)
    version = tick(_last(op, state))
    done = (*state.done, Done(op.name, version, number))[-WINDOW:]
    after = after._replace(version=version, done=done, fence=fence, marks=state.marks)
    return after, OpResult(version, number, result_record)


def _last(op: Op, state: State) -> int:
    """Returns the version that the operation's new version must exceed."""
    return max(state.version, state.abort_marker, op.since, abs(state.done[-1].version) if state.done else 0)


def _check(op: Op, state: State) -> None:
    version = state.version if state.value is not None else 0
    if op.condition == IF_ABSENT and state.value is not None:
        raise VersionConflict("the key exists", version=version)
    if op.condition == IF_VERSION and version != op.version:
        what = f"the key is at version {version}" if version else "the key is absent"
        raise VersionConflict(f"{what}, not at {op.version}", version=version)
    if op.condition == IF_EQUALS and state.value != op.expected:
        raise VersionConflict("the current value does not match the expected value", version=version)


def _changed(op: Op, state: State, now_ms: int, lives_from_ms: int) -> tuple[State | None, int]:
    """Computes the effect of a read, write, delete or increment on a key. Returns the key's new state without a version
    (None if unchanged), and the `number` of the operation's result, such as a counter's new value."""
    if op.kind == LOOK:
        return None, 0
    if op.kind == REMOVE:
        if state.value is None and op.condition != UNCONDITIONAL:
            return None, 0
        return State(0, None, 0, now_ms), int(state.value is not None)
    if op.kind == TOUCH and state.value is None:
        return None, 0
    expires_ms = op.expires_ms or (lives_from_ms + op.ttl_ms if op.ttl_ms else 0)
    created_ms = now_ms if state.value is None else state.created_ms
    if op.kind == PUT:
        return State(0, op.value, expires_ms, created_ms), int(bool(op.turn))
    if op.kind == TOUCH:
        if state.expires_ms and not 0 < expires_ms <= state.expires_ms and (state.value or b"").startswith(LARGE_MARK):
            raise InvalidRequest(
                "the TTL of a chunked value can be extended only by a Python client or `agi-dht touch`"
            )
        return State(0, state.value, expires_ms, created_ms), 1
    if op.kind == EDIT:
        return State(0, op.value, state.expires_ms, created_ms), int(bool(op.turn))
    if op.kind not in (ADD, ADD_IN_WINDOW):
        raise InvalidRequest(f"{UNKNOWN_OPERATION} {op.kind}")
    number = _counter(state.value) + op.delta
    if not COUNTER_MIN <= number <= COUNTER_MAX:
        raise NotACounter(f"the counter would overflow 64 bits: the result would be {number}")
    if not op.ttl_ms or (op.kind == ADD_IN_WINDOW and state.value is not None):
        expires_ms = state.expires_ms
    elif op.ttl_ms == TTL_MS_MAX:
        expires_ms = 0
    return State(0, b"%d" % number, expires_ms, created_ms), number


def _counter(value: bytes | None) -> int:
    if value is None:
        return 0
    digits = value[1:] if value[:1] == b"-" else value
    if not digits.isdigit() or len(digits) > 19 or b"%d" % int(value) != value:
        raise NotACounter("the value is not a counter (a decimal 64-bit integer)")
    return int(value)
