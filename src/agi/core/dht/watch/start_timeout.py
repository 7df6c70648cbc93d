"""The timeout of a watch's initial snapshot. A watcher's own stall does not count against the nodes."""

from __future__ import annotations

from collections.abc import Iterable

from agi.core.dht.errors import DHTError, StorageCorrupt, Unavailable, from_wire
from agi.core.dht.protocol.wire.messages import (
    WireError,
)

STALL_S = 0.5
"""A longer gap between two ticks is a stall of the watcher itself, and does not count towards its timeout."""


class StartTimeout:
    """Decides when a watch that is still loading its initial snapshot has waited too long.

    Attributes:
        progress_at: when the snapshot last made progress.
        linked_at: when enough nodes were last connected to complete it.
        failing: the keys whose reads keep failing, each with the time of the first failure.
    """

    def __init__(self, timeout_s: float, now: float) -> None:
        self.progress_at = now
        self.linked_at = now
        self._checked_at = now
        self.failing: dict[bytes, float] = {}
        self._timeout_s = timeout_s
        self._unreadable: DHTError | None = None

    def read_failed(self, keys: Iterable[bytes], error: WireError, now: float) -> None:
        for key in keys:
            first_failed_at = self.failing.setdefault(key, now)
            if now > first_failed_at + self._timeout_s:
                cause = from_wire(*error)
                kind = StorageCorrupt if isinstance(cause, StorageCorrupt) else Unavailable
                self._unreadable = kind(f"the watch could not read its initial state: {cause}")
                return

    def check_reads(self, now: float) -> None:
        """Raises Unavailable or StorageCorrupt if a key has been unreadable for the whole timeout. Time in which this
        process was stalled counts towards no timeout, because it could not have seen progress then."""
        stalled_s = now - self._checked_at - STALL_S
        if stalled_s > 0:
            self.progress_at = min(now, self.progress_at + stalled_s)
            self.linked_at = min(now, self.linked_at + stalled_s)
            self.failing = {key: min(now, since + stalled_s) for key, since in self.failing.items()}
            self._unreadable = None
        self._checked_at = now
        if self._unreadable is not None:
            raise self._unreadable

    def has_expired(self, now: float) -> bool:
        """Returns whether the snapshot has made no progress, or has lacked nodes, for the whole timeout."""
        return now > min(self.progress_at, self.linked_at) + self._timeout_s
