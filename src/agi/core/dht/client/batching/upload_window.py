"""Flow control for puts of large values: limits their bytes in flight at coordinators.

A node refuses what exceeds its send queue to a replica, or its queue for the disk, and the client would have to upload
those values again. So further puts wait here, and their timeouts pause for as long as those before them finish.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from agi.core.dht.client.batching.batch import Batch
from agi.core.dht.client.batching.byte_window import ByteWindow
from agi.core.dht.types import BULK_VALUE_BYTES

WINDOW_BYTES = 48 << 20
"""Three quarters of what a node queues for a link or for its disk."""


class UploadWindow(ByteWindow):
    """Admits one client's large puts in the order of their arrival."""

    def __init__(self, send: Callable[[Batch], None], now: Callable[[], float]) -> None:
        self._now = now
        self._waiting: deque[Batch] = deque()
        self._left_s: dict[Batch, float] = {}
        """The time that each waiting batch had left on arrival."""
        super().__init__(send, WINDOW_BYTES, self._waiting)

    def queue_if_full(self, batch: Batch) -> bool:
        """Returns whether a batch of puts was queued. If not, it may be sent now."""
        if batch.has_upload_share:
            return False
        size = _size_of(batch)
        if size < BULK_VALUE_BYTES:
            return False
        if self._waiting or not self._has_room(size):
            self._waiting.append(batch)
            self._left_s[batch] = batch.deadline - self._now()
            return True
        self._admit(batch, size)
        return False

    def _admit_next(self) -> Batch | None:
        if not self._waiting or not self._has_room(size := _size_of(self._waiting[0])):
            return None
        batch = self._waiting.popleft()
        self._admit(batch, size)
        return batch

    def _admit(self, batch: Batch, size: int) -> None:
        batch.has_upload_share = True
        super()._admit(batch, size)

    def _release(self, size: int, has_succeeded: bool) -> None:
        self._left_s = {batch: self._left_s[batch] for batch in self._waiting}
        if has_succeeded:
            now = self._now()
            for batch, left_s in self._left_s.items():
                batch.deadline = max(batch.deadline, now + left_s)
        super()._release(size, has_succeeded)


def _size_of(batch: Batch) -> int:
    return sum(map(len, batch.values))
