"""Limits the bytes that a client has in flight. Its large reads and its large puts each have such a window."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any

from agi.core.dht.client.batching.batch import Batch
from agi.core.dht.client.batching.sinks import Sink
from agi.core.dht.errors import DHTError


class CountingSink:
    """Forwards the results of a batch. Once it has all of them, calls `ended` with whether the last ones succeeded."""

    __slots__ = ("_ended", "_left", "_sink")

    def __init__(self, sink: Sink, keys: int, ended: Callable[[bool], None]) -> None:
        self._sink = sink
        self._left = keys
        self._ended = ended

    def ok(self, positions: Sequence[int] | None, results: Sequence[Any]) -> None:
        self._sink.ok(positions, results)
        self._count(len(results), True)

    def fail(self, positions: Iterable[int], error: DHTError) -> None:
        failed = list(positions)
        self._sink.fail(failed, error)
        self._count(len(failed), False)

    def _count(self, keys: int, has_succeeded: bool) -> None:
        was_in_flight = self._left > 0
        self._left -= keys
        if was_in_flight and self._left <= 0:
            self._ended(has_succeeded)


class ByteWindow(ABC):
    """Sends waiting batches as soon as their bytes fit. One batch is always allowed, however large.

    Args:
        send: sends a batch.
        queues: the FIFO queues in which the batches wait.

    Attributes:
        in_flight: the bytes of the batches in flight.
    """

    def __init__(self, send: Callable[[Batch], None], bytes_max: int, *queues: deque[Batch]) -> None:
        self.in_flight = 0
        self._send = send
        self._bytes_max = bytes_max
        self._queues = queues
        self._is_sending = False

    def batches(self) -> list[Batch]:
        """Returns the waiting batches."""
        return [batch for queue in self._queues for batch in queue]

    def withdraw_late(self, now: float) -> list[Batch]:
        """Removes and returns the waiting batches whose deadline has passed."""
        late = [batch for batch in self.batches() if batch.deadline <= now]
        if late:
            for queue in self._queues:
                in_time = [batch for batch in queue if batch.deadline > now]
                queue.clear()
                queue.extend(in_time)
            self._send_waiting()
        return late

    def forget_all(self) -> None:
        for queue in self._queues:
            queue.clear()

    @abstractmethod
    def _admit_next(self) -> Batch | None:
        """Takes the next batch from its queue and admits it, unless there is none or it does not fit."""

    def _has_room(self, size: int) -> bool:
        return not self.in_flight or self.in_flight + size <= self._bytes_max

    def _admit(self, batch: Batch, size: int) -> None:
        self.in_flight += size
        batch.sink = CountingSink(batch.sink, len(batch.keys), partial(self._release, size))

    def _release(self, size: int, has_succeeded: bool) -> None:
        self.in_flight -= size
        self._send_waiting()

    def _send_waiting(self) -> None:
        if self._is_sending:  # If a batch ends synchronously, the loop below sends the next one.
            return
        self._is_sending = True
        try:
            while (batch := self._admit_next()) is not None:
                self._send(batch)
        finally:
            self._is_sending = False
