"""What a worker knows of its queue, and which of the queue's lanes it asks for a job."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import TypeAlias

from agi.core.dht.protocol.registers.queues import QueueCommand, QueueHead
from agi.core.dht.queues.lanes import Lanes
from agi.core.dht.queues.operations import QueueSteps
from agi.core.dht.queues.settings import QueueSettings
from agi.core.dht.runtime.tasks import all_of

Heads: TypeAlias = dict[QueueSteps, QueueHead]
"""The head record of the plain queue and of each lane."""
_PRIORITY_RANKS = {"high": 0, "normal": 1, "": 1, "low": 2}
"""The order in which workers try the lanes. Jobs from `add`, which have no lane, rank as normal."""


class QueueView:
    """The lanes and settings of a queue, as of the last read.

    Args:
        changed: called when a read finds a new lane or changed settings.

    Attributes:
        known: the plain queue, and each lane that has been seen. A worker may have jobs in any of them.
        changes: how often `changed` has been called.
    """

    def __init__(self, lanes: Lanes, changed: Callable[[], None]) -> None:
        self.lanes = lanes
        self.known: list[QueueSteps] = [lanes.plain]
        self.settings = QueueSettings()
        self.changes = 0
        self._changed = changed
        self._read_at = -math.inf
        self._reads = self._applied = 0

    @property
    def has_lanes(self) -> bool:
        return len(self.known) > 1

    @property
    def age_s(self) -> float:
        return self.lanes.plain.store.boottime() - self._read_at

    async def read(self) -> Heads:
        """Reads the queue's state, and returns its head records."""
        self._reads = number = self._reads + 1
        heads, settings = await self.lanes.read()
        new = [steps for steps in heads if steps not in self.known]
        self.known += new
        is_changed = bool(new)
        if number > self._applied:  # The reply to an earlier read may arrive later.
            is_changed |= settings.limits != self.settings.limits
            self.settings, self._applied, self._read_at = settings, number, self.lanes.plain.store.boottime()
        if is_changed:
            self.changes += 1
            self._changed()
        return heads

    def lanes_with_work(self, heads: Heads, now_ms: int) -> list[QueueSteps]:
        """Returns the lanes with a waiting or due job, by priority. Those of equal priority take turns."""
        busy = {steps for steps, head in heads.items() if has_work(head, now_ms) or head.is_being_swept(now_ms)}
        ready = [steps for steps in self.known if steps in busy]
        return sorted(ready, key=lambda steps: _PRIORITY_RANKS[steps.keys.priority])

    def move_to_back(self, steps: QueueSteps) -> None:
        self.known = [*(each for each in self.known if each is not steps), steps]

    async def broadcast(self, command: QueueCommand) -> None:
        """Applies a command to every known head record."""
        if self.has_lanes:
            await all_of(steps.change(command) for steps in self.known)
        else:
            await self.lanes.plain.change(command)


def has_work(head: QueueHead, now_ms: int) -> bool:
    return head.ready > 0 or 0 < head.next_sweep_ms(now_ms) <= now_ms


def earliest_time(*times_ms: int) -> int:
    """Returns the earliest of the times, ignoring zeros, or 0 if there is none."""
    return min(filter(None, times_ms), default=0)
