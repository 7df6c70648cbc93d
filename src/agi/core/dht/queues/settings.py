"""The settings that all workers of a queue share: its limits, and when its schedules are due."""

from __future__ import annotations

import msgspec

from agi.core.dht.errors import UNREADABLE, InvalidRequest
from agi.core.dht.runtime.decoders import msgpack_decoder


class QueueLimits(msgspec.Struct, array_like=True, frozen=True):
    """The limits of a queue, across all of its workers. None means no limit.

    Attributes:
        running: how many jobs may run at a time.
        per_second: how many jobs may start per second.
    """

    running: int | None = None
    per_second: float | None = None

    def __bool__(self) -> bool:
        return self.running is not None or self.per_second is not None


class QueueSettings(msgspec.Struct, array_like=True, frozen=True):
    """The record of a queue's settings.

    Attributes:
        ticks: when each schedule is next due, in milliseconds since the Unix epoch, by name.
    """

    limits: QueueLimits = QueueLimits()
    ticks: dict[str, int] = {}

    def encode(self) -> bytes | None:
        """Encodes the settings. Returns None if nothing is set, so that the key is deleted."""
        return msgspec.msgpack.encode(self) if self.limits or self.ticks else None


_decode = msgpack_decoder(QueueSettings)


def settings_of(value: bytes | None) -> QueueSettings:
    """Decodes a queue's settings. Raises InvalidRequest if the value is something else."""
    try:
        return QueueSettings() if value is None else _decode(value)
    except UNREADABLE:
        raise InvalidRequest("the queue's settings key contains a value that is not its settings") from None
