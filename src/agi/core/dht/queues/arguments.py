"""Validates the arguments of the calls of a queue. Each function raises InvalidRequest or one of its subclasses."""

from __future__ import annotations

import math
from datetime import timedelta

from agi.core.dht.errors import InvalidKey, InvalidRequest, InvalidTTL
from agi.core.dht.queues.keys import PRIORITIES
from agi.core.dht.queues.settings import QueueLimits
from agi.core.dht.types import encode_key, real_number, whole_number

DELAY_S_MAX = 366 * 86400.0
RUNNING_MAX = 4096
"""The highest limit on running jobs that `set_limits` accepts."""
GROUP_BYTES_MAX = 128
PER_SECOND_MIN = 1 / 86400
PER_SECOND_MAX = 10_000


def in_seconds(value: object) -> float | None:
    return value.total_seconds() if isinstance(value, timedelta) else real_number(value)


def seconds_of(what: str, value: object, least: float = 0) -> float:
    seconds = in_seconds(value)
    if seconds is None or not least <= seconds <= DELAY_S_MAX:
        raise InvalidRequest(f"{what} must be between {least:g} and {DELAY_S_MAX:g} seconds; got {value!r:.40}")
    return float(seconds)


def timeout_of(value: object) -> float:
    return math.inf if value is None else seconds_of("timeout", value)


def result_ttl_of(value: object) -> float:
    try:
        return seconds_of("result_ttl", value, least=1)
    except InvalidRequest as error:
        raise InvalidTTL(error.message) from None


def priority_of(value: object) -> str:
    if not isinstance(value, str) or value not in PRIORITIES:
        raise InvalidRequest(f"priority must be 'high', 'normal' or 'low'; got {value!r:.40}")
    return value


def idempotency_key_of(value: object) -> str:
    if not isinstance(value, str):
        raise InvalidKey(f"a job's idempotency key must be a str; got {value!r:.40}")
    if value:
        encode_key(value)
    return value


def checked_group(value: object) -> str:
    if not isinstance(value, str):
        raise InvalidRequest(f"group must be a str; got {value!r:.40}")
    try:
        encoded = value.encode()
    except UnicodeEncodeError as error:
        raise InvalidRequest(f"group must be valid Unicode: {error.reason}") from None
    if len(encoded) > GROUP_BYTES_MAX:
        raise InvalidRequest(f"group must be at most {GROUP_BYTES_MAX} bytes; got {len(encoded)}")
    return encoded.decode()  # A subclass, such as an enum, becomes a plain str.


def _count_of(what: str, value: object) -> int | None:
    count = whole_number(value)
    if value is not None and (count is None or not 1 <= count <= RUNNING_MAX):
        raise InvalidRequest(f"{what} must be between 1 and {RUNNING_MAX}, or None; got {value!r:.40}")
    return count


def limits_of(running: object, per_second: object, running_per_group: object = None) -> QueueLimits:
    count = _count_of("running", running)
    rate = real_number(per_second)
    if per_second is not None and (rate is None or not PER_SECOND_MIN <= rate <= PER_SECOND_MAX):
        raise InvalidRequest(
            f"per_second must be between one a day and {PER_SECOND_MAX}, or None; got {per_second!r:.40}"
        )
    return QueueLimits(count, None if rate is None else float(rate), _count_of("running_per_group", running_per_group))
