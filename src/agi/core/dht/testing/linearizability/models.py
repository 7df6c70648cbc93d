"""Sequential models of a register and a lock, for the linearizability checker.

A model turns one object's operations into steps, which are functions from one state to the next. A state is any
hashable value except None.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass
from typing import Final, Protocol, TypeAlias

from agi.core.dht.testing.history import Completion, Function, MalformedHistory, RecordedOperation, Value

__all__ = ["UNTOLD", "LockModel", "Model", "RegisterModel", "State", "Step"]

State: TypeAlias = Hashable
"""The state of an object in a model. It is never None."""
UNTOLD: Final = ("untold",)
"""A sentinel meaning that the value which an operation requires (`Step.needs`) or writes (`Step.gives`) is not known in
advance."""


@dataclass(frozen=True, slots=True)
class Step:
    """The effect of one operation on the state of a key or lock, as the linearizability checker applies it.

    Attributes:
        apply: returns the next state, or None if in this state the operation could not have had its result or any
            effect.
        observer: whether it never changes the state.
        blind: whether it applies in every state and always produces the same one. It is enough that omitting an
            unknown-outcome operation right before it never makes its result worse.
        same: a key that is equal for operations with identical effects.
        needs: the value that the object must have before it, or UNTOLD if several are possible.
        gives: the value that the object has after it. UNTOLD is always allowed, and is correct for observers. On any
            other step without `adds`, it disables the pruning of orders that overwrite a needed value.
        adds: the amount that it adds to the object's value, where a value of None counts as 0.
    """

    apply: Callable[[State], State | None]
    observer: bool = False
    blind: bool = False
    same: Hashable = None
    needs: Hashable = UNTOLD
    gives: Hashable = UNTOLD
    adds: int | None = None


class Model(Protocol):
    """The sequential specification of an object such as a register or a lock, against which the linearizability checker
    tests a history."""

    name: str
    initial: State
    initial_value: Hashable
    """The value that the object has before any operation, in the same representation as the values that operations
    write (`Step.gives`)."""

    def steps(self, operations: Sequence[RecordedOperation]) -> list[Step | None]:
        """Converts each recorded operation on one object to a state transition (Step), or to None if it cannot affect
        the verdict.

        The operations come in the order of their invocation. Each is `ok` or of unknown outcome, and only the latter
        may be dropped.
        """

    def show(self, state: State) -> str:
        """Formats a state for error reports."""


def _frozen(value: Value) -> Hashable:
    """Returns a hashable form that is equal only for equal JSON values, whereas in Python 1 == True == 1.0."""
    if value is None or (isinstance(value, int | str) and not isinstance(value, bool)):
        return value
    return (json.dumps(value, sort_keys=True),)


def _thawed(value: Hashable) -> str:
    return str(value[0]) if isinstance(value, tuple) else json.dumps(value)


_Register: TypeAlias = tuple[Hashable, int | None]


class RegisterModel:
    """The sequential specification of one key, against which the checker tests a history. Its state is the value (null
    if absent) and the highest fencing token that has written it.

        read          results in the value
        write         sets it; delete sets it to null
        cas           [old, new]: if done, it was old and is new; if refused (false), it was another and stays
        incr          adds to an int, or to null as if that were 0, and results in the sum; impossible on anything else
        fenced_write  [token, value]: if done, no greater token had written, and the value is set; if refused, one had.
                      The other operations neither look at the token nor change it.

    If a cas or fenced_write of unknown outcome would be refused, it had no effect.
    """

    name = "register"
    initial: State = (None, None)
    initial_value: Hashable = None

    def steps(self, operations: Sequence[RecordedOperation]) -> list[Step | None]:
        refused = {op.f for op in operations if _refused(op)}
        # A refused write with an old token reveals a greater one, even if that one's value was overwritten at once.
        tokens_tell = Function.FENCED_WRITE in refused
        unseen = _unseen(operations, told=bool(refused))
        return [None if op.number in unseen else _register_step(op, tokens_tell) for op in operations]

    def show(self, state: State) -> str:
        assert isinstance(state, tuple)
        value, token = state
        return f"value {_thawed(value)}" + ("" if token is None else f", written by token {token}")


def _refused(operation: RecordedOperation) -> bool:
    conditional = operation.f in (Function.CAS, Function.FENCED_WRITE)
    return conditional and operation.outcome is Completion.OK and operation.result is False


def _unseen(operations: Sequence[RecordedOperation], told: bool) -> set[int]:
    """Returns the numbers of the operations that the checker can ignore because their outcome is unknown and nothing
    observed them: reads, and writes of unseen values.

    A value is unseen if no read returned it and no cas expects it, so only a blind write can follow it.

    `told` means that some operation was refused. Then only reads are dropped, because a refusal can observe any value
    except the expected one.
    """
    unknown = {op.number: op for op in operations if op.outcome is not Completion.OK}
    dropped = {number for number, op in unknown.items() if op.f == Function.READ}
    # A sum can be any int, so an increment may have observed any int, or a missing key.
    if told or any(op.f == Function.INCR for op in operations):
        return dropped
    while True:
        seen: set[Hashable] = set()
        for op in operations:
            if op.f == Function.READ and op.outcome is Completion.OK:
                seen.add(_frozen(op.result))
            elif op.f == Function.CAS and op.number not in dropped:
                seen.add(_frozen(_pair(op)[0]))
        found = {number for number, op in unknown.items() if number not in dropped and _left(op) not in seen}
        if not found:
            return dropped
        dropped |= found


def _pair(operation: RecordedOperation) -> tuple[Value, Value]:
    assert isinstance(operation.value, list)
    first, second = operation.value
    return first, second


def _left(operation: RecordedOperation) -> Hashable:
    """Returns the value that a write of any kind stores."""
    match operation.f:
        case Function.CAS | Function.FENCED_WRITE:
            return _frozen(_pair(operation)[1])
    return _frozen(operation.value)  # This is null for a delete.


def _register_step(operation: RecordedOperation, tokens_tell: bool) -> Step:
    known = operation.outcome is Completion.OK
    refused = _refused(operation)
    match operation.f:
        case Function.READ:
            return _reading(_frozen(operation.result))
        case Function.WRITE | Function.DELETE:
            return _writing(_frozen(operation.value), blind=not tokens_tell)
        case Function.CAS:
            old, new = _pair(operation)
            return _comparing(_frozen(old), _frozen(new), refused)
        case Function.INCR:
            assert isinstance(operation.value, int)
            total = operation.result if known else None
            assert total is None or isinstance(total, int)
            return _adding(operation.value, total)
        case Function.FENCED_WRITE:
            token, value = _pair(operation)
            assert isinstance(token, int)
            return _fencing(token, _frozen(value), refused)
    raise MalformedHistory(f"the {RegisterModel.name} model has no such operation: {operation}")


def _reading(value: Hashable) -> Step:
    return Step(lambda state: state if _register(state)[0] == value else None, observer=True, needs=value)


def _writing(value: Hashable, blind: bool) -> Step:
    return Step(lambda state: (value, _register(state)[1]), blind=blind, same=("write", value), gives=value)


def _comparing(old: Hashable, new: Hashable, refused: bool) -> Step:
    if refused:
        return Step(lambda state: state if _register(state)[0] != old else None, observer=True)

    def apply(state: State) -> State | None:
        value, token = _register(state)
        return (new, token) if value == old else None

    gives = UNTOLD if old == new else new
    return Step(apply, observer=old == new, same=("cas", old, new), needs=old, gives=gives)


def _adding(delta: int, total: int | None) -> Step:
    """Returns the state transition for incrementing a counter by `delta`. `total` is the sum that the client received,
    or None if it is unknown."""

    def apply(state: State) -> State | None:
        value, token = _register(state)
        if value is not None and not isinstance(value, int):
            return None
        found = (value or 0) + delta
        return (found, token) if total is None or total == found else None

    if total is None:
        return Step(apply, same=("incr", delta), adds=delta)
    # If the sum equals the delta, the value before it was 0 or absent.
    return Step(apply, observer=delta == 0 != total, needs=UNTOLD if total == delta else total - delta, gives=total)


def _fencing(token: int, value: Hashable, refused: bool) -> Step:
    if refused:

        def observe(state: State) -> State | None:
            greatest = _register(state)[1]
            return state if greatest is not None and greatest > token else None

        return Step(observe, observer=True)

    def apply(state: State) -> State | None:
        greatest = _register(state)[1]
        return (value, token) if greatest is None or greatest <= token else None

    # An earlier operation can only raise the token, which can only prevent this write.
    return Step(apply, blind=True, same=("fenced_write", token, value), gives=value)


def _register(state: State) -> _Register:
    return state  # type: ignore[return-value]  # the search hands a model its own states only


class LockModel:
    """The sequential specification of a lock with leases and fencing tokens, against which the checker tests a history.
    A holder loses the lock without any recorded event when its lease expires.

        lock    results in a token greater than all before it. The lock need not be free, since an expired lease is not
                recorded.
        unlock  [token]: this is the last token that was given, and it was not unlocked since

    The model checks two properties: each acquisition gets a higher token than all that finished before it began, and
    only the current holder can unlock (a refused unlock is recorded as failed). It does not check mutual exclusion,
    which depends on the leases. If those fail, fenced writes protect the data (RegisterModel).

    An acquisition with an unknown outcome may have been issued any higher token, which the history does not show. The
    state is therefore (lower bound of the last token, whether it is exactly that token, whether the lock is held).
    """

    name = "lock"
    initial: State = (None, True, False)
    initial_value: Hashable = UNTOLD

    def steps(self, operations: Sequence[RecordedOperation]) -> list[Step | None]:
        return [_lock_step(op) for op in operations]

    def show(self, state: State) -> str:
        low, exact, held = _lock(state)
        if low is None:
            token = "no token" if exact else "some token"
        else:
            token = f"token {low}" if exact else f"token {low} or greater"
        return f"{token}, {'held' if held else 'free'}"


def _lock(state: State) -> tuple[int | None, bool, bool]:
    return state  # type: ignore[return-value]  # the search hands a model its own states only


def _lock_step(operation: RecordedOperation) -> Step | None:
    known = operation.outcome is Completion.OK
    match operation.f:
        case Function.LOCK if known:
            assert isinstance(operation.result, int)
            return _locking(operation.result)
        case Function.LOCK:
            return _LOCKING_UNKNOWN
        case Function.UNLOCK if known:
            assert isinstance(operation.value, int)
            return _unlocking(operation.value)
        case Function.UNLOCK:
            return None  # No operation needs a free lock.
    raise MalformedHistory(f"the {LockModel.name} model has no such operation: {operation}")


def _locking(token: int) -> Step:
    def apply(state: State) -> State | None:
        low = _lock(state)[0]
        return (token, True, True) if low is None or token > low else None

    # Operations before it can only have raised the bound.
    return Step(apply, blind=True)


def _lock_by_unknown_holder(state: State) -> State:
    low = _lock(state)[0]
    return (None if low is None else low + 1, False, True)


_LOCKING_UNKNOWN = Step(_lock_by_unknown_holder, blind=True, same="lock")


def _unlocking(token: int) -> Step:
    def apply(state: State) -> State | None:
        low, exact, held = _lock(state)
        fits = token == low if exact else low is None or token >= low
        return (token, True, False) if held and fits else None

    return Step(apply)
