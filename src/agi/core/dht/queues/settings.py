"""The settings that all workers of a queue share: its limits, and when its schedules are due."""

from __future__ import annotations

import msgspec

from agi.core.dht.errors import UNREADABLE, InvalidRequest
from agi.core.dht.protocol.registers.queues import GROUPS_MARK
from agi.core.dht.runtime.decoders import msgpack_decoder


class QueueLimits(msgspec.Struct, array_like=True, frozen=True):
    """The limits of a queue, across all of its workers. None means no limit.

    Attributes:
        running: how many jobs may run at a time.
        per_second: how many jobs may start per second.
        running_per_group: how many jobs of one group and priority may run at a time.
    """

    running: int | None = None
    per_second: float | None = None
    running_per_group: int | None = None

    def __bool__(self) -> bool:
        return needs_tickets(self) or self.running_per_group is not None


def needs_tickets(limits: QueueLimits) -> bool:
    """Returns whether the workers enforce any of the limits (J4). The head records enforce `running_per_group`."""
    return limits.running is not None or limits.per_second is not None


class QueueSettings(msgspec.Struct, array_like=True, frozen=True):
    """The record of a queue's settings.

    Attributes:
        ticks: when each schedule is next due, in milliseconds since the Unix epoch, by name.
    """

    limits: QueueLimits = QueueLimits()
    ticks: dict[str, int] = {}

    def encode(self) -> bytes | None:
        """Encodes the settings. Returns None if nothing is set, so that the key is deleted."""
        limits = self.limits
        if limits.running_per_group is not None:
            return GROUPS_MARK + msgspec.msgpack.encode(self)
        stored = (limits.running, limits.per_second), self.ticks
        return msgspec.msgpack.encode(stored) if limits or self.ticks else None


_decode = msgpack_decoder(QueueSettings)


def settings_of(value: bytes | None) -> QueueSettings:
    """Decodes a queue's settings. Raises InvalidRequest if the value is something else."""
    try:
        return QueueSettings() if value is None else _decode(value.removeprefix(GROUPS_MARK))
    except UNREADABLE:
        raise InvalidRequest("the queue's settings key contains a value that is not its settings") from None
