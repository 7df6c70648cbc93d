"""Flow control for puts of large values: limits their bytes in flight at coordinators.

A node refuses what exceeds its send queue to a replica, or its queue for the disk, and the client would have to upload
those values again. So further puts wait here, and their timeouts pause for as long as those before them finish.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial

from agi.core.dht.client.batching.batch import Batch
from agi.core.dht.client.batching.flow_control import CountingSink
from agi.core.dht.types import BULK_VALUE_BYTES

WINDOW_BYTES = 48 << 20
"""Three quarters of what a node queues for a link or for its disk. One batch is always allowed, however large."""


class UploadWindow:
    """Admits one client's large puts in the order of their arrival. `send` sends a batch."""

    def __init__(self, send: Callable[[Batch], None], now: Callable[[], float]) -> None:
        self._send = send
        self._now = now
        self._waiting: deque[tuple[Batch, float]] = deque()
        """The batches that have to wait, each with the time that it had left on arrival."""
        self._in_flight_bytes = 0
        self._is_sending = False

    def queue_if_full(self, batch: Batch) -> bool:
        """Returns whether a batch of puts was queued. If not, it may be sent now."""
        if batch.has_upload_share:
            return False
        size = _size_of(batch)
        if size < BULK_VALUE_BYTES:
            return False
        if self._waiting or not self._has_room(size):
            self._waiting.append((batch, batch.deadline - self._now()))
            return True
        self._admit(batch, size)
        return False

    def batches(self) -> list[Batch]:
        return [batch for batch, _ in self._waiting]

    def withdraw_late(self, now: float) -> list[Batch]:
        """Removes and returns the queued batches whose deadline has passed."""
        late = [batch for batch, _ in self._waiting if batch.deadline <= now]
        if late:
            self._waiting = deque((batch, left_s) for batch, left_s in self._waiting if batch.deadline > now)
            self._send_waiting()
        return late

    def forget_all(self) -> None:
        self._waiting.clear()

    def _has_room(self, size: int) -> bool:
        return not self._in_flight_bytes or self._in_flight_bytes + size <= WINDOW_BYTES

    def _admit(self, batch: Batch, size: int) -> None:
        self._in_flight_bytes += size
        batch.has_upload_share = True
        batch.sink = CountingSink(batch.sink, len(batch.keys), partial(self._release, size))

    def _release(self, size: int, has_succeeded: bool) -> None:
        self._in_flight_bytes -= size
        if has_succeeded:
            now = self._now()
            for batch, left_s in self._waiting:
                batch.deadline = max(batch.deadline, now + left_s)
        self._send_waiting()

    def _send_waiting(self) -> None:
        if self._is_sending:  # If a batch ends synchronously, the loop below sends the next one.
            return
        self._is_sending = True
        try:
            while self._waiting and self._has_room(_size_of(self._waiting[0][0])):
                batch, _ = self._waiting.popleft()
                self._admit(batch, _size_of(batch))
                self._send(batch)
        finally:
            self._is_sending = False


def _size_of(batch: Batch) -> int:
    return sum(map(len, batch.values))
