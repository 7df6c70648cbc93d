"""A rate limit: a token bucket in one register, whose coordinator tells each reservation how long to wait (U1 to U4).

The bucket stores amounts, and each command carries its own rate and burst, so a changed limit needs no migration.
Times are in microseconds on the coordinator's clock.
"""

from __future__ import annotations

import contextlib
import math
from typing import Annotated, TypeAlias

import msgspec
from msgspec.structs import replace

from agi.core.dht.errors import UNREADABLE, InvalidRequest

PREFIX = "rate-limit:"
MARK = b"\0agi.dht.rate\1"
US_PER_S = 1_000_000
RATE_MIN = 1e-6
AMOUNT_MAX = 1e15
WAIT_US_MAX = 366 * 86_400 * US_PER_S

_Amount: TypeAlias = Annotated[float, msgspec.Meta(ge=0, le=AMOUNT_MAX)]
_Duration: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=WAIT_US_MAX)]
_Time: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=1 << 56)]


class Bucket(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The stored state of a limit. An absent key stands for a full bucket.

    Attributes:
        used: how much of the burst is spent at the time `at_us`.
        last_due_us: when the last reservation that had to wait is due. Unlike `at_us`, it does not hold up a caller
            merely because the previous coordinator's clock was ahead.
    """

    used: _Amount = 0.0
    at_us: _Time = 0
    last_due_us: _Time = 0
    paused_until_us: _Time = 0


class _Command(msgspec.Struct, array_like=True, frozen=True, gc=False):
    per_second: Annotated[float, msgspec.Meta(ge=RATE_MIN, le=AMOUNT_MAX)]


class Reserve(_Command, frozen=True, tag=0):
    """Its result is the wait. If that exceeds `timeout_us`, nothing is reserved and the result is negated."""

    burst: _Amount
    amount: _Amount
    timeout_us: _Duration


class Correct(_Command, frozen=True, tag=1):
    """Charges an amount without waiting, or returns it if it is negative."""

    amount: Annotated[float, msgspec.Meta(ge=-AMOUNT_MAX, le=AMOUNT_MAX)]


class Pause(_Command, frozen=True, tag=2):
    duration_us: _Duration


Command: TypeAlias = Reserve | Correct | Pause

encode = msgspec.msgpack.Encoder().encode
_decode_command = msgspec.msgpack.Decoder(Command).decode
_decode_bucket = msgspec.msgpack.Decoder(Bucket).decode


def bucket_of(value: bytes | None) -> Bucket:
    """Decodes a limit's stored value. Raises InvalidRequest if it is something else."""
    if value is None:
        return Bucket()
    if value.startswith(MARK):
        with contextlib.suppress(*UNREADABLE):
            return _decode_bucket(value[len(MARK) :])
    raise InvalidRequest(f"the key of this name under {PREFIX!r} holds something other than a rate limit")


def apply_encoded(value: bytes | None, encoded: bytes, now_ms: int) -> tuple[bytes, int, int]:
    """Returns a limit's value after a command, its expiry time in ms, and the result. Raises InvalidRequest."""
    try:
        command = _decode_command(encoded)
    except UNREADABLE as error:
        raise InvalidRequest(f"the rate limit's command is malformed: {error}") from None
    bucket, result = apply(bucket_of(value), command, 1000 * now_ms)
    expires_ms = max(_whole_at_us(bucket, command.per_second) // 1000, now_ms) + 1
    return MARK + encode(bucket), expires_ms, result


def apply(bucket: Bucket, command: Command, now_us: int) -> tuple[Bucket, int]:
    """Returns the bucket after a command, and the command's result."""
    if isinstance(command, Reserve):
        return _reserve(bucket, command, now_us)
    if isinstance(command, Pause):
        return replace(bucket, paused_until_us=max(bucket.paused_until_us, now_us + command.duration_us)), 0
    bucket = _refilled(bucket, command.per_second, now_us)
    return replace(bucket, used=_clamped(bucket.used + command.amount)), 0


def _reserve(bucket: Bucket, command: Reserve, now_us: int) -> tuple[Bucket, int]:
    rate = command.per_second
    start_us = _earliest_start_us(bucket, now_us)
    at_start = _refilled(bucket, rate, start_us)
    refill_us = _refill_us(at_start.used + command.amount - command.burst, rate)
    due_us = start_us + refill_us
    wait_us = due_us - now_us
    if wait_us > command.timeout_us:
        return bucket, -wait_us
    used = _clamped(at_start.used + command.amount - rate * refill_us / US_PER_S)
    return Bucket(used, at_start.at_us + refill_us, due_us if wait_us else 0, bucket.paused_until_us), wait_us


def _earliest_start_us(bucket: Bucket, now_us: int) -> int:
    """Neither a returned amount nor a higher rate lets a reservation overtake one that waits (U2)."""
    return max(now_us, bucket.last_due_us, bucket.paused_until_us)


def _refilled(bucket: Bucket, per_second: float, until_us: int) -> Bucket:
    if until_us <= bucket.at_us:
        return bucket
    used = bucket.used - per_second * (until_us - bucket.at_us) / US_PER_S
    return replace(bucket, used=max(0.0, used), at_us=until_us)


def _clamped(used: float) -> float:
    return min(max(0.0, used), AMOUNT_MAX)


def _refill_us(amount: float, per_second: float) -> int:
    """The rounding error stays in the bucket, so it does not add up. An endless wait is one above every timeout."""
    return min(round(max(0.0, amount) / per_second * US_PER_S), WAIT_US_MAX + 1)


def _whole_at_us(bucket: Bucket, per_second: float) -> int:
    """Returns the time from which the bucket equals an absent one (U4)."""
    refill_us = min(math.ceil(bucket.used / per_second * US_PER_S), 100 * WAIT_US_MAX)
    return max(bucket.at_us + refill_us, bucket.paused_until_us)
