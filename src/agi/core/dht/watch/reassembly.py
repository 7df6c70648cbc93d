"""Replaces the manifests in a watch's events with their values (parts/reassembly.py)."""

from __future__ import annotations

import asyncio
from collections import deque
from math import inf

from agi.core.dht.errors import DHTError, StorageCorrupt, Unavailable
from agi.core.dht.parts import large
from agi.core.dht.parts.reassembly import MANIFESTS, Oversized, ReadRecords, reassemble
from agi.core.dht.protocol.formats.record import hlc_of
from agi.core.dht.watch.inbox import Events, Inbox, WatchEvent
from agi.core.dht.watch.manager import WatchManager

RETRY_S = 0.2


class OmittedValue(bytes):
    """A placeholder for a value that exceeds the size limit of a gRPC watch."""


class Reassembler:
    """Passes a subscription's changes to an inbox, replacing each manifest with its value. While the parts of a value
    are being read, later changes are queued to preserve their order.

    Args:
        read: reads the parts. Without it, manifests pass through too.
        timeout_s: how long the reads of a value in the initial snapshot may keep failing.
        limited: whether values over 8 MiB are delivered as an `OmittedValue`.
    """

    def __init__(
        self, manager: WatchManager, inbox: Inbox, read: ReadRecords | None, timeout_s: float, *, limited: bool = False
    ) -> None:
        self._manager = manager
        self._inbox = inbox
        self._read = read
        self._limited = limited
        self._retry_for_s = timeout_s
        self._queue = Events()
        self._queue.most = manager.intervals.ready_max
        inbox.most = manager.intervals.ready_max
        self._task: asyncio.Task[None] | None = None
        self._is_queueing = False
        self._taken = 0
        self._catch_ups: deque[tuple[int, float]] = deque(maxlen=inbox.most)
        """The calls of `caught_up` that wait for queued events, each with the value that `_taken` must reach."""
        self._ahead: dict[str, tuple[int, float]] = {}
        """The versions that were delivered before the subscription reported them, each with the time of its read."""
        self._recreations = manager.recreations

    @property
    def full(self) -> bool:
        return self._inbox.full or self._queue.full

    def on_change(self, key: bytes, version: int, value: bytes | None) -> None:
        needs_reassembly = self._read is not None and value is not None and value.startswith(MANIFESTS)
        if self._is_queueing or needs_reassembly:
            self._queue.on_change(key, version, value)
            self._start()
        else:
            self._inbox.on_change(key, version, value)

    def complete(self) -> None:
        if self._is_queueing:
            self._queue.complete()
            self._start()
        else:
            self._forward_complete()

    def caught_up(self, since: float) -> None:
        if self._task is None and not self._queue:
            self._forward_caught_up(since)
        else:
            self._catch_ups.append((self._taken + len(self._queue), since))

    def failed(self, error: DHTError) -> None:
        self.close()
        self._inbox.failed(error)

    def catch_up(self) -> float:
        """Returns the current time, and calls the inbox's `caught_up` once all earlier writes are delivered."""
        return self._manager.catch_up(self)

    def resume(self) -> None:
        """Continues the delivery once the inbox is no longer full."""
        if self._is_queueing:
            self._start()
        self._manager.resume(self)

    def close(self) -> None:
        self._manager.close(self)
        self._queue = Events()
        if self._task is not None:
            self._task.cancel()

    def _start(self) -> None:
        self._is_queueing = True
        if self._task is None:
            self._task = asyncio.get_running_loop().create_task(self._forward(), name="reassemble")

    async def _forward(self) -> None:
        try:
            while self._queue and not self._inbox.full:
                self._taken += 1
                await self._deliver(self._queue.take())
                while self._catch_ups and self._catch_ups[0][0] <= self._taken:
                    _, since = self._catch_ups.popleft()
                    self._forward_caught_up(since)
                if self._queue.clear_full_if_drained():
                    self._manager.resume(self)
        except DHTError as error:
            self.failed(error)
        finally:
            self._task = None
            self._is_queueing = bool(self._queue or self._ahead)

    def _forward_complete(self) -> None:
        self._retry_for_s = inf  # A running watch survives node failures.
        self._inbox.complete()

    def _forward_caught_up(self, since: float) -> None:
        """Tells the inbox that it has caught up to `since`. First delivers a deletion for each value that was read and
        delivered ahead of the subscription (`_ahead`) by then: the subscription would have reported the value by now if
        it still existed."""
        for key in [key for key, (_, read_at) in self._ahead.items() if read_at <= since]:
            version, _ = self._ahead.pop(key)
            self._inbox.on_change(key.encode(), version, None)
        self._inbox.caught_up(since)

    async def _deliver(self, event: WatchEvent) -> None:
        key, value, version, is_complete = event
        if is_complete:
            self._forward_complete()
            return
        if self._recreations != self._manager.recreations:
            self._recreations = self._manager.recreations
            self._ahead = {each: (0, read_at) for each, (_, read_at) in self._ahead.items()}
        ahead, _ = self._ahead.get(key, (0, 0.0))
        if version < ahead:
            if value is None:  # The subscription would not report another deletion after this one.
                self.catch_up()
            return
        self._ahead.pop(key, None)
        if value is not None:
            if version == ahead:
                return
            header, value = await self._reassemble(key, value)
            if value is None:  # Its deletion is about to be reported.
                return
            if header:
                version = hlc_of(header)
                self._ahead[key] = version, self._manager.clock.monotonic()
        self._inbox.on_change(key.encode(), version, value)

    async def _reassemble(self, key: str, manifest: bytes) -> tuple[bytes, bytes | None]:
        """Reassembles a value, retrying failed reads. Raises Unavailable if the watch is still starting and the reads
        fail for its whole timeout."""
        assert self._read is not None
        until = inf
        while True:
            try:
                return await reassemble(self._read, key, manifest, limited=self._limited)
            except Oversized:
                return b"", OmittedValue()
            except StorageCorrupt:
                # Returned as is, a chunk manifest would pass for a value. Decoders reject a collection's manifest.
                if manifest.startswith(large.MARK):
                    raise
                return b"", manifest
            except DHTError as error:
                if not error.retryable:
                    raise
                now = self._manager.clock.monotonic()
                until = min(until, now + self._retry_for_s)
                if now >= until:
                    raise Unavailable(f"the watch could not read its initial state: {error}") from None
            await asyncio.sleep(RETRY_S)
