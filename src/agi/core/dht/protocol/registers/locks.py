"""The stored form of a lock, and the timing of its lease (L1, L2).

The record has no expiry time, because clocks differ. The holder counts the lease from just before it sent the renewal,
minus a margin. A waiter counts the full lease from when it, or the coordinator, first saw the record, and takes the
lock only if that version is unchanged. The holder's lease therefore ends first, as long as clock rates differ by less
than the margin. Clock offsets do not matter.

Rule numbers such as L1 refer to design/protocol.md.
"""

from __future__ import annotations

from collections.abc import Iterable
from datetime import timedelta

import msgspec

from agi.core.dht.errors import UNREADABLE, FenceRejected, InvalidRequest, InvalidTTL
from agi.core.dht.protocol.formats.record import HEADER, hlc_of
from agi.core.dht.protocol.registers.fences import is_own_lock_token
from agi.core.dht.types import real_number

LEASE_MS_MIN = 100
LEASE_MS_MAX = 24 * 3600 * 1000
MARGIN = 1 / 8
"""The fraction of its lease by which a lock's holder gives up early. It covers two clocks that each drift by 5 %."""
RENEW_AFTER = 1 / 3
"""The fraction of the lease after which it is renewed, which leaves time for two failed renewals."""
HOLDER_BYTES_MAX = 256
CALLERS_MAX = 1024
"""A wait queue counts at most this many callers before a waiter, because no semaphore has more permits."""
_CALLERS_SEPARATOR = ":callers="
LEAVE_QUEUE = -1
"""The `timeout_ms` of a LockWait with which a waiter leaves the queue."""


class LockRecord(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The value of a lock's key. `holder` identifies one acquisition, and is empty if the lock is free. `token` is the
    fencing token, or 0 if that is the record's own version, as it is on acquisition. A free lock keeps its last
    holder's token."""

    holder: str
    lease_ms: int
    token: int = 0


class LockObservation(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The time at which a coordinator first saw a version of a lock. `clock` identifies the clock that was
    read (L2)."""

    clock: int
    version: int
    at_ms: int


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(LockRecord).decode
msgspec.msgpack.Decoder(LockObservation)  # Resolves its fields before other modules share it (runtime/decoders.py).


def pack_lock(record: LockRecord) -> bytes:
    return _encode(record)


def unpack_lock(value: bytes) -> LockRecord:
    """Decodes a lock record. Raises InvalidRequest if the value is not one."""
    try:
        record = _decode(value)
    except UNREADABLE:
        raise InvalidRequest("the lock's key contains a value that is not a lock") from None
    if not 0 <= record.lease_ms <= LEASE_MS_MAX or not 0 <= record.token < 1 << 63:
        raise InvalidRequest("the lock's key contains a value that is not a lock")
    return record


def lock_record_or_none(value: bytes | None) -> LockRecord | None:
    """Decodes a lock record, or returns None if the value is absent or not one."""
    try:
        return None if value is None else unpack_lock(value)
    except InvalidRequest:
        return None


def holder_of(value: bytes | None) -> str:
    """Returns the holder in a lock's value. It is empty if the lock is free, or the value is not a lock."""
    lock = lock_record_or_none(value)
    return "" if lock is None else lock.holder


def refusal_if_superseded(fence: tuple[bytes, int], record: bytes | None) -> FenceRejected | None:
    """Returns FenceRejected if the lock's record shows a later holder than the fencing token's (X16). A missing record
    passes, because the lock may belong to another store."""
    lock_key, token = fence
    latest = _latest_token(record)
    if latest > token:
        name = lock_key.decode(errors="replace")
        return FenceRejected(f"a later holder acquired {name} with token {latest}; got {token}")
    return None


def fence_refusal(fence: tuple[bytes, int], record: bytes | None) -> FenceRejected | None:
    """Like `refusal_if_superseded`, but also rejects a token that this store may have issued if the lock's record is
    missing or shows no holder's token, because a later holder cannot be ruled out then (L5)."""
    lock_key, token = fence
    if not _latest_token(record) and is_own_lock_token(token):  # A token that the application made up has no record.
        name = lock_key.decode(errors="replace")
        return FenceRejected(
            f"{name} was deleted, or released over a day ago, so token {token} is no longer valid. If the lock belongs "
            "to another store, set reclaim.trust_unknown_locks"
        )
    return refusal_if_superseded(fence, record)


def _latest_token(record: bytes | None) -> int:
    """Returns the fencing token of a lock's latest holder, or 0 if the record shows none. That is so if the lock is
    absent, or was only written by a withdrawn attempt to acquire it."""
    if record is None:
        return 0
    lock = lock_record_or_none(record[HEADER:])
    if lock is None:
        return 0
    if lock.token:
        return lock.token
    return hlc_of(record) if lock.holder else 0  # A newly acquired lock's token is the version of its record.


def lease_ms_of(ttl: object) -> int:
    """Converts a lock's TTL in seconds to whole milliseconds. Raises InvalidTTL."""
    seconds = ttl.total_seconds() if isinstance(ttl, timedelta) else real_number(ttl)
    if seconds is None:
        raise InvalidTTL(f"a lock's ttl must be a number of seconds; got {type(ttl).__name__}")
    if not LEASE_MS_MIN / 1000 <= seconds <= LEASE_MS_MAX / 1000:  # This also refuses NaN.
        raise InvalidTTL(
            f"a lock's ttl must be {LEASE_MS_MIN / 1000:g} to {LEASE_MS_MAX // 1000} seconds; got {ttl!r:.40}"
        )
    return round(seconds * 1000)


def holder_s(lease_ms: int) -> float:
    """Returns for how many seconds a lock's holder may rely on its lease, counted from when it sent the renewal. That
    is the lease minus a margin for clock drift."""
    return lease_ms / 1000 * (1 - MARGIN)


def group_name(waiter: str, callers: int) -> str:
    """Returns the name of a waiter that stands for several callers of a semaphore."""
    return f"{waiter}{_CALLERS_SEPARATOR}{callers}"


def count_waiting(holder: str, waiters: Iterable[str]) -> int:
    """Returns how many callers wait at a lock. The holder of a semaphore's waiter lock is itself waiting for a slot.

    >>> count_waiting("a", ["b", "c"]), count_waiting(group_name("a", 2), [group_name("b", 5)])
    (2, 7)
    """
    return sum(map(callers_of, {*waiters, holder} if _CALLERS_SEPARATOR in holder else {*waiters}))


def callers_of(waiter: str) -> int:
    """Returns how many callers a waiter stands for."""
    callers = waiter.rpartition(_CALLERS_SEPARATOR)[2]
    return int(callers) if _CALLERS_SEPARATOR in waiter and callers.isdecimal() else 1
