"""The slots in which a client or a node sends its additions (protocol/registers/slot_table.py)."""

from __future__ import annotations

import asyncio
import math
import os
from collections.abc import Awaitable, Callable
from weakref import WeakValueDictionary

import msgspec

from agi.core.dht.errors import Overloaded
from agi.core.dht.protocol.registers.queues import AddJobs, QueueAnswer, QueueCommand
from agi.core.dht.protocol.registers.slot_table import RESEND_S, Slot

SLOTS_MAX = 512
"""How many additions to one queue may be in flight. Further ones wait, so that one process cannot fill the queue's slot
table."""


def resend_limit_s(command: QueueCommand) -> float:
    """Returns for how long the head record recognizes a copy of a command (Q2)."""
    return RESEND_S if isinstance(command, AddJobs) else math.inf


class SlotPool:
    """Assigns each addition of jobs a deduplication slot (protocol/registers/slot_table.py), which it keeps for as long
    as it may be retried.

    Args:
        new_id: returns 8 random bytes.
    """

    def __init__(self, new_id: Callable[[], bytes]) -> None:
        self._new_id = new_id
        self._pid = os.getpid()
        self._free: list[Slot] = []
        self._limits: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()

    async def send(
        self,
        head: str,
        command: QueueCommand,
        retry_s: float,
        send: Callable[[QueueCommand, float], Awaitable[QueueAnswer]],
    ) -> QueueAnswer:
        """Calls `send` with the command and the remaining part of `retry_s`. A command that adds jobs first gets a
        slot. Raises Overloaded if no slot becomes free within `retry_s`."""
        if not isinstance(command, AddJobs):
            return await send(command, retry_s)
        if self._pid != os.getpid():  # Two processes in one slot would suppress each other's additions.
            self._pid = os.getpid()
            self._free = []
            self._limits = WeakValueDictionary()
        if (limit := self._limits.get(head)) is None:
            limit = self._limits[head] = asyncio.Semaphore(SLOTS_MAX)
        loop = asyncio.get_running_loop()
        free = self._free
        until = loop.time() + retry_s
        try:
            async with asyncio.timeout(retry_s if retry_s < math.inf else None):
                await limit.acquire()
        except TimeoutError:
            raise Overloaded(
                f"at most {SLOTS_MAX} additions to a queue can be in flight, and this one has waited {retry_s:g} s for "
                "its turn: use add_many or fewer callers"
            ) from None
        slot = free.pop() if free else Slot(int.from_bytes(self._new_id()), 1)
        try:
            return await send(msgspec.structs.replace(command, slot=slot), until - loop.time())
        finally:
            free.append(Slot(slot.id, slot.sequence + 1))
            limit.release()
