"""A node's state for one watch of one client, which watch/feeds.py drives.

Until the client acknowledges a change, its key is in the set of changed keys, in a span that is still to be scanned, or
in a batch that was sent. A batch that may have been lost returns to the set or the spans.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, TypeAlias

from agi.core.dht.protocol.wire.messages import (
    BATCH_LEAST,
)
from agi.core.dht.transport.base import Link
from agi.core.dht.transport.sessions import PeerSession
from agi.core.dht.watch.ranges import Range

KeyRange: TypeAlias = tuple[bytes, bytes]


class Backlog:
    """The changes that a feed must send before it answers a client's progress request (probe): those that were unsent
    or unacknowledged when it began to process the probe. Later changes and overflows add nothing, so the probe is
    answered even if the client never catches up with the writers.

    Attributes:
        keys, spans: the keys and key ranges that remain. The keys are sent before any others.
        unacked: the keys and ranges in each unacknowledged batch, which return to the backlog if the batch is lost.
        last: the number of the last batch that the client needs.
        epoch: the node's topology epoch at the start.
    """

    __slots__ = ("epoch", "keys", "last", "spans", "unacked")

    def __init__(self, feed: ClientFeed, unsettled: Iterable[bytes], epoch: int) -> None:
        self.keys = feed.dirty.copy()
        self.spans = feed.ahead.copy()
        if feed.ahead:  # The scan may miss these.
            self.keys.update(dict.fromkeys(filter(feed.will_pass, unsettled)))
        self.unacked: dict[int, tuple[list[bytes], list[KeyRange]]] = {}
        for number, (keys, span) in feed.sent.batches.items():
            self.unacked[number] = ([], [span]) if span else (keys, [])
        self.last = feed.sent.last
        self.epoch = epoch

    def note_sent(self, number: int, keys: list[bytes], span: KeyRange | None) -> None:
        if span is None:
            keys = [key for key in keys if key in self.keys]
            spans = []
            for key in keys:
                del self.keys[key]
        else:
            low, high = span
            keys = []
            spans = _non_empty_spans((max(start, low), min(end, high)) for start, end in self.spans)
            below = _non_empty_spans((start, min(end, low)) for start, end in self.spans)
            above = _non_empty_spans((max(start, high), end) for start, end in self.spans)
            self.spans = below + above
        if keys or spans:
            self.unacked[number] = (keys, spans)
            self.last = number

    def note_lost(self, number: int) -> None:
        keys, spans = self.unacked.pop(number, ([], []))
        self.keys.update(dict.fromkeys(keys))
        self.spans += spans


class SendWindow:
    """The batches of changes that a feed has sent, and that its client has not acknowledged yet.

    Attributes:
        batches: each batch's keys and, for a scan page, the key range that it covers, by sequence number.
        keys: the number of keys in those batches. A small batch counts as BATCH_LEAST.
        last: the sequence number of the last batch that was sent.
        waits_since: when the oldest batch began to wait for its acknowledgement.
    """

    __slots__ = ("batches", "keys", "last", "waits_since")

    def __init__(self) -> None:
        self.batches: dict[int, tuple[list[bytes], KeyRange | None]] = {}
        self.keys = 0
        self.last = 0
        self.waits_since = 0.0

    def add(self, keys: list[bytes], span: KeyRange | None, now: float) -> int:
        """Adds the next batch, and returns its sequence number."""
        if not self.batches:
            self.waits_since = now
        self.last += 1
        self.batches[self.last] = keys, span
        self.keys += max(len(keys), BATCH_LEAST)
        return self.last

    def remove(self, number: int) -> bool:
        """Removes a batch, and returns whether it was still there."""
        batch = self.batches.pop(number, None)
        if batch is None:
            return False
        keys, _ = batch
        self.keys -= max(len(keys), BATCH_LEAST)
        return True

    def clear(self) -> dict[int, tuple[list[bytes], KeyRange | None]]:
        """Removes and returns all batches."""
        batches = self.batches
        self.batches = {}
        self.keys = 0
        return batches


class ClientFeed:
    """A node's state for one watch of one client: the changes that it still has to send, and those awaiting
    acknowledgement.

    Attributes:
        key: the client's session key, and the client's id for the watch.
        name: a random id. A new id tells the client that the node lost this state, so changes may have been missed.
        dirty: the changed keys that have not been sent yet, oldest first.
        sent: the unacknowledged batches.
        ahead: the key ranges still to be scanned, for the initial snapshot or because `dirty` overflowed.
        living: that scan may omit deleted and expired records.
        reading: a page of that scan is being read, so the scan's position is unknown.
        lost: `dirty` overflowed during that read, so the scan restarts after the page.
        full: the client cannot accept more changes for now.
        is_scan_turn: the next batch is a page of the scan, which alternates with the changed keys.
        has_lazy_timer: a timer will wake the feed for changes that are reported lazily.
        listing: the last probe that asked for a scan of the whole range; 0 if none did.
        probe: the number of the client's last request to be told once all earlier changes are sent.
        asked: the client is waiting for the answer.
        backlog: what must be sent before the answer, or None until the probe is processed. It is kept after the
            answer, because the client repeats the probe if it had to drop a batch.
    """

    __slots__ = (
        "ahead", "asked", "backlog", "dirty", "full", "has_lazy_timer", "is_scan_turn", "key", "left_at", "link",
        "listing", "living", "lost", "name", "probe", "range", "reading", "sent", "session",
    )  # fmt: skip

    def __init__(self, key: tuple[Any, int], name: int, span: Range) -> None:
        self.key = key
        self.name = name
        self.range = span
        self.session: PeerSession | None = None
        self.link: Link | None = None
        self.left_at = 0.0
        self.dirty: dict[bytes, None] = {}
        self.sent = SendWindow()
        self.ahead: list[KeyRange] = []
        self.living = False
        self.reading = False
        self.lost = False
        self.full = False
        self.is_scan_turn = False
        self.has_lazy_timer = False
        self.listing = 0
        self.probe = 0
        self.asked = False
        self.backlog: Backlog | None = None

    def will_pass(self, key: bytes) -> bool:
        """Whether the scan has yet to reach a key."""
        return any(start <= key < end for start, end in self.ahead)

    def rescan(self) -> None:
        """Discards the changed keys and scans the whole range instead. A scan in progress continues and wraps around,
        so that a client that is always behind still reaches the end of the range."""
        start = self.range.start
        end = self.range.end
        at = self.ahead[0][0] if self.ahead else start
        self.dirty.clear()
        self.ahead = [(at, end), (start, at)] if at > start else [(start, end)]

    def requeue_unacked(self) -> None:
        """Queues the changes that the watching client has not acknowledged, so that they are sent again."""
        for number, (keys, span) in self.sent.clear().items():
            if span is not None:
                self.ahead.append(span)
            else:
                self.dirty.update(dict.fromkeys(keys))
            if self.backlog is not None:
                self.backlog.note_lost(number)


def _non_empty_spans(spans: Iterable[KeyRange]) -> list[KeyRange]:
    return [(start, end) for start, end in spans if start < end]
