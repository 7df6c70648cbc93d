"""Sends commands to a queue's head record, and does the follow-up work that their replies ask for."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial

from agi.core.dht.protocol.formats.chunked_list import mark_as_moved, packed
from agi.core.dht.protocol.registers.queues import (
    ChunkStored,
    IndexRead,
    JobsDue,
    NextJobs,
    QueueAnswer,
    QueueCommand,
    QueueHead,
    head_of,
)
from agi.core.dht.queues.keys import QueueKeys
from agi.core.dht.queues.store import QueueStore

WAKE_UP_S = 60.0
REFRESH_WAKE_PREFIX = b"notice:"
"""A wake-up that starts with this also tells the worker to read the queue's settings and its jobs' records again."""
FOLLOW_UP_WAIT_S = 0.5
"""How long a producer waits for the wake-up or the spill that its addition has caused."""


class CommandSteps:
    """Access to one queue's head record, on which all other operations build.

    Attributes:
        not_idle: called with a worker's name after a command has removed that worker from the idle list.
        woke: called after a command has woken workers for waiting jobs.
    """

    def __init__(self, store: QueueStore, keys: QueueKeys) -> None:
        self.not_idle: Callable[[str], None] = lambda _: None
        self.woke: Callable[[], None] = lambda: None
        self.store = store
        self.keys = keys
        self._has_commanded = False
        self._follow_ups: dict[asyncio.Event, None] = {}

    async def pages(self, start: str, end: str, limit: int) -> AsyncIterator[list[tuple[str, bytes]]]:
        """Yields the keys and values of a range, up to `limit` at a time."""
        while start < end:
            found = await self.store.scan(start, end, limit)
            if not found:
                return
            yield found
            start = found[-1][0] + "\0"

    async def now_ms(self) -> int:
        """Returns the current time on the clock that decides when delayed jobs are due."""
        return (await self.change(JobsDue(0))).now_ms

    async def head(self) -> QueueHead:
        """Reads the head record. Raises InvalidRequest if its key contains something else."""
        return head_of((await self.store.get([self.keys.head]))[self.keys.head])

    async def change(self, command: QueueCommand) -> QueueAnswer:
        """Applies a command to the head record, and schedules the follow-up work that its reply asks for."""
        answer = await self.store.change(self.keys.head, command)
        self._has_commanded = True
        if isinstance(command, NextJobs) and (answer.taken or not command.waits):
            self.not_idle(command.worker)
        if answer.wake:
            self.follow_up(partial(self.wake, answer.wake))
            if answer.ready:
                self.woke()
        if answer.gone and not isinstance(command, IndexRead | ChunkStored):
            self.store.later(self.store.delete([self.keys.chunk_key(chunk) for chunk in answer.gone]))
        if answer.move:
            await self.follow_up(partial(self._move, answer)).wait()
        return answer

    def follow_up(self, work: Callable[[], Awaitable[None]]) -> asyncio.Event:
        """Runs work in the background, where its failure does not fail the caller. Returns an event that is set when it
        ends, or after FOLLOW_UP_WAIT_S."""
        ended = asyncio.Event()
        self._follow_ups[ended] = None

        def end() -> None:
            timer.cancel()
            ended.set()
            self._follow_ups.pop(ended, None)

        async def run() -> None:
            try:
                await work()
            finally:
                end()

        timer = asyncio.get_running_loop().call_later(FOLLOW_UP_WAIT_S, end)
        self.store.later(run())
        return ended

    async def finish_follow_ups(self) -> None:
        """Waits briefly for the wake-ups so far. A producer does this last, because its process may then exit."""
        for ended in list(self._follow_ups):
            await ended.wait()

    async def wake(self, workers: list[str], prefix: bytes = b"") -> None:
        await self.store.put({self.keys.wake_key(each): prefix + self.store.new_id() for each in workers}, WAKE_UP_S)

    async def _move(self, answer: QueueAnswer) -> None:
        """Spills inline jobs or segments from the head record to a chunk."""
        chunks, new = packed(answer.move, self.store.new_id)
        await self.store.put({self.keys.chunk_key(chunk): mark_as_moved(value) for chunk, value in chunks.items()})
        done = await self.change(ChunkStored(answer.moves, [run.named() for run in answer.move], new))
        if done.gone:  # Workers have taken all of these jobs in the meantime.
            await self.store.delete([self.keys.chunk_key(chunk) for chunk in chunks])
