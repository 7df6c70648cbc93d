"""What a worker reads of its queue before it chooses a job. jobs/lanes.py does the reading."""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple, Protocol

from agi.core.dht.protocol.registers.queues import QueueHead
from agi.core.dht.queues.keys import QueueKeys
from agi.core.dht.queues.operations import QueueSteps
from agi.core.dht.queues.settings import QueueSettings
from agi.core.dht.queues.store import QueueStore

STATE_VALID_S = 0.1
"""For this long after it began to read a queue's state, a worker may take jobs by that state."""


class QueueState(NamedTuple):
    """Everything that decides which job may start: the head records of the plain queue and of each lane that exists,
    the settings, and the encoded record of queues/tickets.py. `has_head` is whether the plain head is stored. The head
    record of the lane `unread` is that of an earlier state. The stored records of the `outdated` lanes have another
    `running_per_group` than the settings, whereas those in `heads` are corrected."""

    heads: dict[QueueSteps, QueueHead]
    settings: QueueSettings
    is_paused: bool = False
    tickets: bytes | None = None
    has_head: bool = False
    unread: QueueSteps | None = None
    outdated: Collection[QueueSteps] = ()

    @property
    def exists(self) -> bool:
        return self.has_head or len(self.heads) > 1 or self.settings != QueueSettings()


class StateReader(Protocol):
    """Reads a queue together with its lanes."""

    plain: QueueSteps

    async def read(self, unread: QueueSteps | None = None) -> QueueState: ...

    async def is_drained(self, now_ms: int, ignored: Collection[tuple[str, int]] = ()) -> bool: ...


async def has_gates(store: QueueStore, keys: QueueKeys) -> bool:
    return await store.first_key(keys.gates, f"{keys.gates}~") is not None
