"""Marks say what a workload has started and what the store has acknowledged.

A workload appends them to a file, so the recorder puts them in one order with the store's file operations.
"""

from __future__ import annotations

from enum import StrEnum
from hashlib import sha256

import msgspec

MARKS_FILE = "marks"
CHUNKED_PREFIX = "large "
"""Keys with this prefix hold chunked values."""
EVENT_PREFIX = "event "
"""A key with this prefix stands for an event in the stream."""
JOB_PREFIX = "job "
"""A key with this prefix stands for a job in the queue."""


class Event(StrEnum):
    STEP_BEGAN = "step began"
    STEP_ENDED = "step ended"
    PROGRESS = "progress"
    CHECK_FROM = "check from"
    CHECK_UNTIL = "check until"
    POWER_LOSS = "power loss"


class Step(msgspec.Struct):
    """A call or a command, with its effect on the keys."""

    number: int
    name: str
    writes: dict[str, str | None] = {}
    """The digest of each key's new value, or None for a deletion. They take effect atomically."""
    increments: list[str] = []
    versions: dict[str, int] = {}
    """The versions that the call returned."""


class Mark(msgspec.Struct):
    event: Event
    step: Step | None = None
    is_durable: bool = False
    """Whether all steps that have ended must survive a power loss from now on."""
    token: int = 0
    """The highest fencing token so far."""
    settings: list[str] = []


DECODER = msgspec.json.Decoder(Mark)


def digest(value: bytes | None) -> str | None:
    """Returns a short text that identifies a value. A counter stays readable, so that it can be incremented."""
    if value is None:
        return None
    if value.isdigit():
        return value.decode()
    return f"{len(value)} bytes {sha256(value).hexdigest()[:6]}"


def job_key(body: bytes) -> str:
    return f"{JOB_PREFIX}{digest(body)}"
