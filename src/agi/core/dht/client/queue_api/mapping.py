"""The flow control of `Queue.map`: when it takes an input, and when it yields a result."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections import deque
from collections.abc import AsyncIterable, AsyncIterator, Callable, Iterable, Iterator
from typing import Any

from agi.core.dht.client.jobs.batches import BULK_BYTES, BULK_JOBS
from agi.core.dht.client.jobs.submissions import BATCH_JOBS, checked_job_body
from agi.core.dht.client.queue_api.handles import READ_TIMEOUT_MIN_S, result_of
from agi.core.dht.client.queue_api.map_jobs import MapJobs
from agi.core.dht.client.queue_api.map_outcomes import MapOutcomes
from agi.core.dht.errors import TimedOut
from agi.core.dht.runtime.tasks import cancel_all

_CONTAINERS: tuple[type, ...] = (list, set, dict, deque, type({}.keys()), type({}.values()), type({}.items()))
SLICE_S = 0.02
"""How long inputs may be taken in a row while that holds up other work."""


def inputs_of(bodies: Iterable[Any]) -> Iterator[Any]:
    """Iterates over a copy of a container, which the caller's loop may then change, as with `Executor.map`."""
    return iter(list(bodies) if isinstance(bodies, _CONTAINERS) else bodies)


class MapWindow:
    """Keeps up to `size` jobs outstanding, and returns their results in order. A blocking caller may read its
    attributes and call `add`, `mark_read` and `make_room` in its own thread.

    Args:
        seconds: the time for all results, from the first step on.

    Attributes:
        wants_input: whether there is room for a body. A full window first waits for room for several, because a batch
            costs little more than one job.
    """

    def __init__(self, jobs: MapJobs, size: int, seconds: float) -> None:
        self.wants_input = True
        self._jobs = jobs
        self._size = size
        self._seconds = seconds
        self._until: float | None = None
        self._outstanding = 0
        self._unsent_max = 2 * BATCH_JOBS
        self._has_all_inputs = False
        self._changed = asyncio.Event()
        self._outcomes = MapOutcomes(jobs, self._left_s, self._changed.set)
        jobs.changed = self._on_change

    @property
    def is_finished(self) -> bool:
        return self._has_all_inputs and not self._outstanding

    @property
    def has_result(self) -> bool:
        return bool(self._outcomes.queue) and self._outcomes.queue[0].done()

    def add(self, body: bytes) -> bool:
        """Buffers a body, and returns whether the caller must now call `submit`. Otherwise a submission is in progress
        and takes it along, which saves a blocking caller a switch of threads."""
        self._jobs.unsent.append(body)
        self._outstanding += 1
        self.wants_input = self._outstanding < self._size
        fits_in_bulk = len(body) * BULK_JOBS <= BULK_BYTES
        self._unsent_max = 3 * BULK_JOBS if fits_in_bulk else 2 * BATCH_JOBS
        return not 1 < len(self._jobs.unsent) < self._unsent_max or self._jobs.error is not None

    async def submit(self) -> None:
        """Submits the buffered bodies in the background, and waits if there are too many."""
        self._check()
        if not self._left_s():
            raise self._timed_out()
        self._jobs.start_submitting()
        await self._wait_for(lambda: len(self._jobs.unsent) < self._unsent_max)

    async def end_input(self) -> None:
        self._has_all_inputs = True
        self.wants_input = False
        self._changed.set()

    async def next_result(self) -> Any:
        await self._wait_for(lambda: bool(self._outcomes.queue))
        handle = self._jobs.handles[0]
        first = self._outcomes.queue[0]
        if not first.done():
            await asyncio.wait([first])  # It has the deadline.
        self._check()
        if isinstance(first.exception(), TimedOut):
            raise self._timed_out()
        async with self._deadline(least_s=READ_TIMEOUT_MIN_S):
            record = first.result()
            result = await result_of(handle, record)
        self._check()
        self._outcomes.take_first(record)
        return result

    def mark_read(self) -> None:
        """Lets the last result be deleted. Call it once nothing can keep the result from the caller's loop."""
        self._jobs.delete_taken()

    def make_room(self) -> None:
        """Frees a result's place once the caller's loop has handled it, because the next input may depend on that."""
        self._outstanding -= 1
        is_flowing = self._outcomes.is_polling and self.has_result
        batch_jobs = BULK_JOBS if is_flowing else BATCH_JOBS  # Before a pause, a larger gap would leave workers idle.
        if not self._has_all_inputs and self._size - self._outstanding > min(batch_jobs, self._size // 8):
            self.wants_input = True

    async def close(self) -> None:
        await self._jobs.close()

    async def results(self, bodies: Iterator[Any] | AsyncIterable[Any]) -> AsyncIterator[Any]:
        feeder = asyncio.create_task(self._feed(bodies), name="input of map")
        try:
            while True:
                await self._wait_for(lambda: bool(self._outcomes.queue) or self.is_finished)
                if self.is_finished:
                    return
                result = await self.next_result()
                self.mark_read()
                yield result
                self.make_room()
                self._changed.set()
                if not self._outstanding:
                    await asyncio.sleep(0)  # If the input turns out to have ended, the deadline no longer matters.
        finally:
            self._jobs.end()
            await cancel_all([feeder])
            await self.close()

    async def _feed(self, bodies: Iterator[Any] | AsyncIterable[Any]) -> None:
        try:
            async for body in bodies if isinstance(bodies, AsyncIterable) else self._paced(bodies):
                if self.add(checked_job_body(self._jobs.context.codecs.encode_body(body))):
                    await self.submit()
                while not self.wants_input:  # This waits for the caller's loop, whose next step has the deadline.
                    self._check()
                    self._changed.clear()
                    await self._changed.wait()
                self._check()
            await self.end_input()
        except (Exception, asyncio.CancelledError) as error:  # noqa: BLE001  # The iteration raises it.
            self._jobs.end(error)

    async def _paced(self, bodies: Iterator[Any]) -> AsyncIterator[Any]:
        """Yields the bodies of a plain iterator. A slow one blocks the event loop, so this pauses to submit them."""
        now = self._jobs.context.submitter.manager.core.clock.monotonic
        began = now()
        blocked_s = 0.0
        for body in bodies:
            blocked_s += now() - began
            yield body
            if blocked_s > SLICE_S:
                await self._wait_for(lambda: not self._jobs.unsent)
                blocked_s = 0.0
            began = now()

    def _on_change(self) -> None:
        self._changed.set()
        self._outcomes.update()

    async def _wait_for(self, condition: Callable[[], bool]) -> None:
        while self._jobs.error is None and not condition():
            self._changed.clear()
            async with self._deadline():
                await self._changed.wait()
        self._check()

    def _check(self) -> None:
        if self._jobs.error is not None:
            raise self._jobs.error

    @contextlib.asynccontextmanager
    async def _deadline(self, least_s: float = 0.0) -> AsyncIterator[None]:
        try:
            async with asyncio.timeout(None if self._seconds == math.inf else max(self._left_s(), least_s)) as limit:
                yield
        except TimeoutError:
            if not limit.expired():
                raise
            raise self._timed_out() from None

    def _left_s(self) -> float:
        now = asyncio.get_running_loop().time()
        if self._until is None:
            self._until = now + self._seconds
        return max(0.0, self._until - now)

    def _timed_out(self) -> TimedOut:
        return TimedOut(f"map() did not finish within {self._seconds:g} s")
