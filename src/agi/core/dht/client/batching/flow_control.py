"""Flow control for reads of large values: limits the keys per request and the bytes in flight.

A node's reply is at most one frame. The client estimates value sizes from its recent reads, and splits a large batch
into parts that each fit a reply. A window limits the parts in flight and the rest are queued, so neither the links nor
this process buffer everything at once.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from agi.core.dht.client.batching.batch import Batch
from agi.core.dht.client.batching.bulk import renew_deadline
from agi.core.dht.client.batching.byte_window import ByteWindow, CountingSink
from agi.core.dht.protocol.record_sizes import RecordSizes
from agi.core.dht.types import BATCH_BYTES_MAX

PACED_BYTES = BATCH_BYTES_MAX // 4
"""Read batches whose expected reply is smaller than this bypass flow control and are sent immediately."""
PART_BYTES = BATCH_BYTES_MAX - 64 * 1024
"""The target reply size when a large read is split into smaller batches. It is below the maximum reply size because
record sizes vary."""
WINDOW_BYTES = 4 * BATCH_BYTES_MAX
"""The maximum total size of the replies expected for in-flight reads."""


class Pacing(ByteWindow):
    """Flow control for one client's reads: splits large reads into smaller batches, and limits the expected bytes of
    their replies.

    Attributes:
        sizes: the sizes of recently read records, from which reply sizes are estimated.
    """

    def __init__(self, send: Callable[[Batch], None], sizes: RecordSizes) -> None:
        self.sizes = sizes
        self._waiting: deque[Batch] = deque()
        self._renewed: deque[Batch] = deque()
        """The batches of calls that get more time while they progress, latest progress last. They take turns with
        the others, because in one queue either kind could starve the other."""
        self._is_turn_of_renewed = False
        super().__init__(send, WINDOW_BYTES, self._renewed, self._waiting)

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
        batches = self.batches()
        progressed = set(filter(renew_deadline, batches))
        if progressed:
            renewed = progressed.union(self._renewed)
            self.forget_all()
            for batch in sorted(batches, key=progressed.__contains__):
                (self._renewed if batch in renewed else self._waiting).append(batch)
        return super().withdraw_late(now)

    def _next_queue(self) -> deque[Batch]:
        """Returns the queue whose turn it is, or the other one if that is empty."""
        if self._is_turn_of_renewed and self._renewed:
            return self._renewed
        if self._waiting:
            return self._waiting
        return self._renewed

    def _admit_next(self) -> Batch | None:
        """Splits each part off only now, because the replies so far have corrected the estimate."""
        if not (queue := self._next_queue()):
            return None
        keys_per_reply = max(1, int(PART_BYTES / max(1.0, self.sizes.mean_bytes)))
        count = min(len(queue[0].keys), keys_per_reply)
        expected_bytes = int(count * self.sizes.mean_bytes)
        if not self._has_room(expected_bytes):
            return None
        batch = queue.popleft()
        self._is_turn_of_renewed = queue is self._waiting
        if count < len(batch.keys):
            queue.appendleft(batch.part(range(count, len(batch.keys))))
            batch = batch.part(range(count))
        renew_deadline(batch)
        self._admit(batch, expected_bytes)
        return batch
