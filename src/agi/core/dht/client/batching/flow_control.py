"""Flow control for reads of large values: limits the keys per request and the bytes in flight.

A node's reply is at most one frame. The client estimates value sizes from its recent reads, and splits a large batch
into parts that each fit a reply. A window limits the parts in flight and the rest are queued, so neither the links nor
this process buffer everything at once.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any

from agi.core.dht.client.batching.batch import Batch
from agi.core.dht.client.batching.bulk import renew_deadline
from agi.core.dht.client.batching.sinks import Sink
from agi.core.dht.errors import DHTError
from agi.core.dht.protocol.record_sizes import RecordSizes
from agi.core.dht.types import BATCH_BYTES_MAX

PACED_BYTES = BATCH_BYTES_MAX // 4
"""Read batches whose expected reply is smaller than this bypass flow control and are sent immediately."""
PART_BYTES = BATCH_BYTES_MAX - 64 * 1024
"""The target reply size when a large read is split into smaller batches. It is below the maximum reply size because
record sizes vary."""
WINDOW_BYTES = 4 * BATCH_BYTES_MAX
"""The maximum total size of the replies expected for in-flight reads. One batch is always allowed, however large."""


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


class Pacing:
    """Flow control for one client's reads: splits large reads into smaller batches, and limits the reply bytes in
    flight.

    Args:
        send: sends a batch.

    Attributes:
        sizes: the sizes of recently read records, from which reply sizes are estimated.
        in_flight: the expected reply bytes of the batches in flight.
    """

    def __init__(self, send: Callable[[Batch], None], sizes: RecordSizes) -> None:
        self._send = send
        self._waiting: deque[Batch] = deque()
        self._renewed: deque[Batch] = deque()
        """The batches of calls that get more time while they progress, latest progress last. They take turns with
        the others, because in one queue either kind could starve the other."""
        self._is_turn_of_renewed = False
        self._is_sending = False
        self._parts_in_flight = 0
        self.sizes = sizes
        self.in_flight = 0.0

    def queue_if_large(self, batch: Batch) -> bool:
        """Queues a read whose expected reply is large, to be sent in parts. Returns whether it did. A retry of such a
        part reuses its share of the in-flight byte limit."""
        keys = len(batch.keys)
        record_bytes = self.sizes.mean_bytes
        if keys * record_bytes < PACED_BYTES or batch.wants_summaries or isinstance(batch.sink, CountingSink):
            return False
        self._waiting.append(batch)
        self._send_waiting()
        return True

    def withdraw_late(self, now: float) -> list[Batch]:
        """Removes and returns the queued batches whose deadline has passed."""
        batches = self.batches()
        progressed = set(filter(renew_deadline, batches))
        renewed = progressed.union(self._renewed)
        in_time = [batch for batch in batches if batch.deadline > now]
        self._waiting = deque(batch for batch in in_time if batch not in renewed)
        renewed_in_time = [batch for batch in in_time if batch in renewed]
        renewed_in_time.sort(key=lambda batch: batch in progressed)
        self._renewed = deque(renewed_in_time)
        return [batch for batch in batches if batch.deadline <= now]

    def batches(self) -> list[Batch]:
        """Returns the read batches that flow control has queued and not yet sent."""
        return [*self._renewed, *self._waiting]

    def forget_all(self) -> None:
        self._waiting.clear()
        self._renewed.clear()

    def _next_queue(self) -> deque[Batch]:
        """Returns the queue whose turn it is, or the other one if that is empty."""
        if self._is_turn_of_renewed and self._renewed:
            return self._renewed
        if self._waiting:
            return self._waiting
        return self._renewed

    def _send_waiting(self) -> None:
        """Sends queued reads, part by part, until the window is full."""
        if self._is_sending:  # If a part completes synchronously, the loop below sends the next one.
            return
        self._is_sending = True
        try:
            while queue := self._next_queue():
                # Each part is split off only now, because the replies so far have corrected the estimate.
                keys_per_reply = max(1, int(PART_BYTES / max(1.0, self.sizes.mean_bytes)))
                count = min(len(queue[0].keys), keys_per_reply)
                expected_bytes = count * self.sizes.mean_bytes
                if self._parts_in_flight and self.in_flight + expected_bytes > WINDOW_BYTES:
                    break
                batch = queue.popleft()
                self._is_turn_of_renewed = queue is self._waiting
                if count < len(batch.keys):
                    queue.appendleft(batch.part(range(count, len(batch.keys))))
                    batch = batch.part(range(count))
                self._send_part(batch, expected_bytes)
        finally:
            self._is_sending = False

    def _send_part(self, batch: Batch, expected_bytes: float) -> None:
        renew_deadline(batch)
        self._parts_in_flight += 1
        self.in_flight += expected_bytes
        batch.sink = CountingSink(batch.sink, len(batch.keys), partial(self._part_ended, expected_bytes))
        self._send(batch)

    def _part_ended(self, expected_bytes: float, has_succeeded: bool) -> None:
        self._parts_in_flight -= 1
        if self._parts_in_flight:
            self.in_flight -= expected_bytes
        else:
            self.in_flight = 0.0  # Rounding errors must not accumulate.
        self._send_waiting()
