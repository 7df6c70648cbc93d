"""The node side of watches: reports every record that this replica merges to the clients that watch its key.

A feed is one client's watch of one range at this node. It stores only the set of changed keys that the client has not
acknowledged, without values or change counts. When the client has capacity, the current records of some of those keys
are sent. A key that changed a thousand times in the meantime is therefore sent once.

When the set overflows, the feed discards it and scans its range once instead. A feed that must send the initial state
does the same. `ahead` lists the spans still to be scanned; changes there need no tracking, because the scan will reach
them. Together, the set and these spans miss nothing and use bounded memory, however slow the client is. The scan for
the initial state skips deleted and expired records, so that its cost depends on the number of live keys.

A cache needs no state, so its feed never scans. Its set may grow further, and if that overflows too, the feed takes a
new id, which invalidates the whole cache (C5).

A feed outlives its link by `keep_s`, so a client that reconnects in time misses nothing.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Collection, Coroutine, Iterable
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Any, Protocol

from agi.core.dht.errors import DHTError, InvalidRequest, Overloaded, StorageCorrupt, from_wire, to_wire
from agi.core.dht.observability.metrics import Metrics
from agi.core.dht.protocol.formats.record import FLAGS, HEADER, HELD, REGISTER, VALUE_OMITTED
from agi.core.dht.protocol.wire.messages import (
    Changes,
    Follow,
    Followed,
    Message,
    Took,
    Unfollow,
    WireError,
)
from agi.core.dht.runtime.clock import Clock
from agi.core.dht.storage.base import Page
from agi.core.dht.transport.base import Link
from agi.core.dht.transport.sessions import PeerSession, deliver
from agi.core.dht.watch.client_feed import Backlog, ClientFeed, KeyRange
from agi.core.dht.watch.ranges import Range, Ranges, is_range
from agi.core.dht.watch.reconcile import may_have_changed, stamp_of

FEEDS_MAX = 16_384
USUAL_CLIENTS = 1024
"""With more watching clients, FEEDS_MAX grows in proportion, because every rank of a job may watch the same keys."""
BATCH_BYTES = 256 * 1024
INLINE_BYTES = 4096
"""A watching client is sent only the header of a changed record that is larger than this. It reads the value separately
if it needs it."""
RETRY_S = 0.1
POLL_INTERVAL_S = 0.5


@dataclass(frozen=True, slots=True)
class FeedPace:
    """Flow control settings for the change notifications that a node sends to one watch (its feed).

    Attributes:
        keys_max: the maximum number of unsent changed keys that a feed tracks. Beyond that, it rescans its key range.
        cache_keys_max: extra keys beyond `keys_max`, shared equally among the cache feeds that need them.
        batch_keys: the maximum number of keys per message.
        window: the maximum number of keys sent but not yet acknowledged. A small batch counts as BATCH_LEAST keys.
        keep_s: how long a feed is kept after its client disconnects.
        again_s: the time after which unacknowledged batches are resent. Only a lossy connection needs this.
        lazy_s: how long a replica that is not needed for a majority delays its notifications, in order to batch them.
    """

    keys_max: int = 4096
    batch_keys: int = 256
    window: int = 2048
    keep_s: float = 30.0
    again_s: float = 10.0
    lazy_s: float = 0.25
    cache_keys_max: int = 1 << 18


class WatchedReplica(Protocol):
    """The part of the local replica that a node uses to report changed keys to watching clients.

    Attributes:
        feeds: the node's watches, which the replica notifies of every record that it stores. None if there are none.
    """

    feeds: Feeds | None

    def read(
        self, keys: list[bytes], done: Callable[[list[bytes | None], WireError | None], None], *, bytes_max: int
    ) -> None:
        """Reads the durable record of each key."""

    def unsettled(self) -> Collection[bytes]:
        """Returns the keys with writes that are accepted but not yet synced, so a scan may miss them."""

    def expiry_cutoff_ms(self) -> int:
        """Returns a cutoff time. Records that expired before it may have lost their values, so they count as expired
        whatever the reader's clock says (V4)."""

    async def scan(
        self, start: bytes, end: bytes, limit: int, bytes_max: int, done: Callable[[Page, WireError | None], None]
    ) -> None:
        """Reads a page of records in key order, tombstones included."""


class LivePage(Protocol):
    """A scan of one page that omits deleted and expired records (replica/live_scan.py)."""

    async def scan(self, done: Callable[[Page, WireError | None], None]) -> None: ...


class FeedTable(dict[tuple[Any, int], ClientFeed]):
    """A node's feeds by client and number, and the limit on them. A client counts until its last feed is dropped, even
    if it has disconnected."""

    def __init__(self) -> None:
        self.per_client: Counter[Any] = Counter()

    def check_room(self, client: Any) -> None:
        """Raises Overloaded if this client may not open another feed."""
        clients = len(self.per_client) + (client not in self.per_client)
        if len(self) >= FEEDS_MAX * max(1, clients / USUAL_CLIENTS):
            raise Overloaded(f"{len(self)} watches are already open at this node: close some, or add nodes")

    def add(self, feed: ClientFeed) -> None:
        self[feed.key] = feed
        self.per_client[feed.key[0]] += 1

    def remove(self, feed: ClientFeed) -> None:
        del self[feed.key]
        client, _ = feed.key
        self.per_client[client] -= 1
        if not self.per_client[client]:
            del self.per_client[client]


class Feeds:
    """Sends change notifications to all clients that watch keys at this node. Each watch has one `ClientFeed`.

    Args:
        epoch: returns the node's current topology epoch.
        is_prompt: returns whether this node reports changes of a key at once, rather than delaying them to batch them.
        is_sole_replica: returns whether no other node has a copy of this node's keys.
        live_page: creates a `LivePage` from a start and end key, limits in keys and bytes, and the current time.

    Attributes:
        rounds: how often a watch fell so far behind that its key range had to be rescanned.
    """

    def __init__(
        self,
        replica: WatchedReplica,
        clock: Clock,
        rng: random.Random,
        metrics: Metrics,
        own: Callable[[Coroutine[Any, Any, None], str], None],
        *,
        epoch: Callable[[], int],
        is_prompt: Callable[[bytes], bool],
        is_sole_replica: Callable[[], bool],
        live_page: Callable[[bytes, bytes, int, int, int], LivePage],
    ) -> None:
        self.pace = FeedPace()
        self.rounds = 0
        self._replica = replica
        self._clock = clock
        self._rng = rng
        self._metrics = metrics
        self._own = own
        self._epoch = epoch
        self._is_prompt = is_prompt
        self._is_sole_replica = is_sole_replica
        self._live_page = live_page
        self._ranges = Ranges()
        self._by_span: dict[KeyRange, Range] = {}
        self._feeds = FeedTable()
        self._by_link: dict[Link, dict[ClientFeed, None]] = {}
        self._may_time_out: dict[ClientFeed, None] = {}
        """The watches whose client is disconnected or has not acknowledged some changes. Only these can time out."""
        self._awake: dict[ClientFeed, None] = {}
        self._behind: set[ClientFeed] = set()
        """The feeds of caches that have more than `keys_max` unsent keys."""
        self._woken_at = 0.0
        self._checked_at = 0.0

    def __len__(self) -> int:
        return len(self._feeds)

    # --- the write path

    def changed(self, keys: Iterable[bytes]) -> None:
        """Queues these just-written keys for every watch that covers them, whether the write came from a client or from
        repair (W1)."""
        bounds = self._ranges.bounds
        inner = self._ranges.inner
        for key in keys:
            span = inner[bisect_right(bounds, key)]
            if span is None:
                continue
            prompt = self._is_prompt(key)
            while span is not None:
                for feed in span.watchers:
                    self._note(feed, key, prompt)
                span = span.outer

    def _note(self, feed: ClientFeed, key: bytes, prompt: bool) -> None:
        if feed.lost:  # The whole range will be scanned again.
            return
        if feed.ahead and not feed.reading and feed.will_pass(key):
            return
        feed.dirty[key] = None
        self._bound(feed)
        if prompt:
            self._wake(feed)
        elif not feed.has_lazy_timer:
            feed.has_lazy_timer = True
            asyncio.get_running_loop().call_later(self.pace.lazy_s, self._wake_late, feed)

    def _bound(self, feed: ClientFeed) -> None:
        """If a watch has too many unsent changed keys, discards them and rescans its key range instead, which bounds
        its memory (W7)."""
        if len(feed.dirty) <= self.pace.keys_max:
            return
        if not feed.listing:  # Never asked for the state of the range: a cache, or a watch that skipped it (W9).
            self._behind.add(feed)
            if len(feed.dirty) > self.pace.keys_max + self.pace.cache_keys_max // len(self._behind):
                self._renew(feed)
            return
        self.rounds += 1
        if feed.reading:
            feed.lost = True
            feed.dirty.clear()
        else:
            feed.rescan()

    def _renew(self, feed: ClientFeed) -> None:
        """Discards a feed's pending changes and gives it a new id, which tells the client that changes were lost."""
        self._behind.discard(feed)
        feed.name = self._rng.getrandbits(48)
        feed.dirty = {}
        feed.sent.clear()
        feed.asked = False
        feed.backlog = None
        self._send_message(feed, Followed(feed.key[1], feed.name))
        number = self._record_sent(feed, [])
        self._send_changes(feed, number, [], [])  # Tells the client where the batch numbers continue.

    def _wake_late(self, feed: ClientFeed) -> None:
        feed.has_lazy_timer = False
        self._wake(feed)

    # --- sending

    def _wake(self, feed: ClientFeed) -> None:
        if not self._awake:
            self._woken_at = self._clock.monotonic()
            asyncio.get_running_loop().call_soon(self._send_all)
        self._awake[feed] = None

    def _send_all(self) -> None:
        """Reads and sends the next batch of changes for each watch that is ready. Watches that need the same keys share
        a read."""
        awake = self._awake
        self._awake = {}
        batches: dict[tuple[bytes, ...], list[tuple[ClientFeed, int]]] = {}
        for feed in awake:
            is_blocked = feed.full or feed.sent.keys >= self.pace.window
            if feed.link is None or feed.reading or is_blocked:
                continue
            if feed.asked and feed.backlog is None:
                feed.backlog = Backlog(feed, self._replica.unsettled(), self._epoch())
            waiting = feed.dirty
            if feed.backlog is not None and feed.backlog.keys:
                waiting = feed.backlog.keys
            feed.is_scan_turn = not feed.is_scan_turn
            if feed.ahead and (feed.is_scan_turn or not waiting):
                feed.reading = True
                self._own(self._read_page(feed), "feed")
            elif waiting:
                keys = list(islice(waiting, self.pace.batch_keys))
                for key in keys:
                    feed.dirty.pop(key, None)
                if len(feed.dirty) <= self.pace.keys_max:
                    self._behind.discard(feed)
                number = self._record_sent(feed, keys)
                batches.setdefault(tuple(keys), []).append((feed, number))
            self._answer(feed)
        for batch, feeds in batches.items():
            keys = list(batch)
            self._replica.read(keys, partial(self._send, keys, feeds, self._woken_at), bytes_max=BATCH_BYTES)

    def _record_sent(self, feed: ClientFeed, keys: list[bytes], span: KeyRange | None = None) -> int:
        """Records a batch of changes as awaiting the watching client's acknowledgement, and returns its sequence
        number."""
        number = feed.sent.add(keys, span, self._clock.monotonic())
        if feed.backlog is not None:
            feed.backlog.note_sent(number, keys, span)
        self._may_time_out[feed] = None
        return number

    def _send(
        self,
        keys: list[bytes],
        feeds: list[tuple[ClientFeed, int]],
        since: float,
        records: list[bytes | None],
        error: WireError | None,
    ) -> None:
        """Sends a batch of changed records to the watching clients, now that they are durable (W6). Requeues the keys
        if the read failed."""
        if error is not None:
            for feed, number in feeds:
                if feed.sent.remove(number):
                    feed.dirty.update(dict.fromkeys(keys))
                    if feed.backlog is not None:
                        feed.backlog.note_lost(number)
                    self._bound(feed)
                asyncio.get_running_loop().call_later(RETRY_S, self._wake, feed)
            return
        wire_records = [_wire_record(record) for record in records]
        wire_records += [b""] * (len(keys) - len(records))  # The client reads the records that did not fit.
        self._metrics.watch_delay.observe(self._clock.monotonic() - since, len(feeds))
        for feed, number in feeds:
            self._send_changes(feed, number, keys, wire_records)

    def _send_changes(
        self,
        feed: ClientFeed,
        number: int,
        keys: list[bytes],
        records: list[bytes | None],
        span: KeyRange | None = None,
    ) -> None:
        self._metrics.watch_records += len(keys)
        if feed.session is not None and not feed.session.sees_transaction_state:  # The client then reads the key (X25).
            records = [_header_of(record) if record and record[FLAGS] & HELD else record for record in records]
        first = next(iter(feed.sent.batches), number)
        self._send_message(feed, Changes(feed.key[1], feed.name, number, keys, records, span, self._epoch(), first))
        if feed.dirty or feed.ahead or feed.asked:
            self._wake(feed)

    async def _read_page(self, feed: ClientFeed) -> None:
        """Reads the next page of a watch's key range, for its initial snapshot or after its set of changed keys
        overflowed."""
        start, end = feed.ahead[0]
        # These are merged, but a scan does not see them yet.
        feed.dirty.update(dict.fromkeys(key for key in self._replica.unsettled() if start <= key < end))
        limit = self.pace.batch_keys
        done = partial(self._send_page, feed, start, end)
        if feed.living:
            await self._live_page(start, end, limit, BATCH_BYTES, self._replica.expiry_cutoff_ms()).scan(done)
        else:
            await self._replica.scan(start, end, limit, BATCH_BYTES, done)

    def _send_page(self, feed: ClientFeed, start: bytes, end: bytes, page: Page, error: WireError | None) -> None:
        feed.reading = False
        if self._feeds.get(feed.key) is not feed:
            return  # The feed was closed in the meantime.
        if error is not None and self._is_sole_replica() and isinstance(from_wire(*error), StorageCorrupt):
            self._end(feed, error)
            return
        if error is not None:
            asyncio.get_running_loop().call_later(RETRY_S, self._wake, feed)
        else:
            keys = [key for key, _ in page.items]
            reached = _end_of_page(page, end)
            feed.ahead[0] = (reached, end)
            if reached >= end:
                del feed.ahead[0]
                if not feed.ahead and not feed.lost:  # Only the scan for the initial state may omit deletions.
                    feed.living = False
        if feed.lost:
            feed.lost = False
            feed.rescan()
        elif feed.ahead:
            feed.dirty = {key: None for key in feed.dirty if not feed.will_pass(key)}
        if error is None:
            number = self._record_sent(feed, keys, (start, reached))
            self._send_changes(feed, number, keys, [_wire_record(record) for _, record in page.items], (start, reached))

    def _answer(self, feed: ClientFeed) -> None:
        """Answers the client's progress request (probe) if all earlier changes have now been sent."""
        backlog = feed.backlog
        if not feed.asked or backlog is None:
            return
        if not backlog.keys and not backlog.spans:
            feed.asked = False
            self._send_message(feed, Followed(feed.key[1], feed.name, feed.probe, backlog.last, None, backlog.epoch))

    def _send_message(self, feed: ClientFeed, message: Message) -> None:
        if feed.link is not None and feed.session is not None:
            # A message that cannot be sent now is resent after a reconnect or after `again_s`.
            deliver(partial(feed.session.send, feed.link), message, peer=feed.link.peer)

    # --- clients

    def follow(self, session: PeerSession, link: Link, request: Follow) -> None:
        """Handles a client's Follow request by opening or resuming the change feed for its watch. Raises
        InvalidRequest, Overloaded."""
        feed = self._feeds.get((session.key, request.id))
        span = (request.start, request.end)
        if feed is None or (feed.range.start, feed.range.end) != span:
            feed = self._begin(session, request.id, span)
        if feed.link is not link:
            self._forget_link(feed)
            feed.session = session
            feed.link = link
            self._by_link.setdefault(link, {})[feed] = None
            feed.requeue_unacked()
        elif feed.full:
            feed.requeue_unacked()
        feed.full = False
        if request.lists and request.probe != feed.listing:  # The request may be a duplicate.
            feed.listing = request.probe
            feed.living = request.living
            feed.backlog = None
            if feed.reading:  # The page being read belongs to an earlier scan.
                feed.lost = True
                feed.dirty.clear()
            else:
                feed.ahead = []
                feed.rescan()
        self._bound(feed)
        if request.probe:
            if request.probe != feed.probe:  # A client has one probe at a time, and repeats it until it is answered.
                feed.probe = request.probe
                feed.backlog = None
            feed.asked = True
        # Count a page that is being read, although it has no batch number yet.
        last_batch = feed.sent.last + feed.reading
        link.send(Followed(request.id, feed.name, batch=last_batch, asked_at=request.asked_at))
        self._wake(feed)

    def _begin(self, session: PeerSession, number: int, span: KeyRange) -> ClientFeed:
        if not is_range(*span):
            raise InvalidRequest("a watch must cover exactly one key or prefix")
        self._feeds.check_room(session.key)
        self._drop(self._feeds.get((session.key, number)))
        around = self._by_span.get(span)
        if around is None:
            around = self._ranges.add(*span)
            self._by_span[span] = around
        feed = ClientFeed((session.key, number), self._rng.getrandbits(48), around)
        self._feeds.add(feed)
        around.watchers[feed] = None
        self._replica.feeds = self
        return feed

    def took(self, session: PeerSession, link: Link, request: Took) -> None:
        """Handles a watching client's acknowledgement of batches of changes, which makes room to send more."""
        feed = self._feeds.get((session.key, request.id))
        if feed is None or feed.name != request.feed:
            return
        confirmed = [number for number in feed.sent.batches if number <= request.batch]
        if confirmed:  # Otherwise the client still waits for the first of them, which may be lost.
            feed.sent.waits_since = self._clock.monotonic()
        for number in confirmed:
            feed.sent.remove(number)
            if feed.backlog is not None:
                feed.backlog.unacked.pop(number, None)
        if feed.full and not request.full:
            feed.requeue_unacked()
            self._bound(feed)
        feed.full = request.full
        if feed.dirty or feed.ahead or feed.asked:
            self._wake(feed)

    def unfollow(self, session: PeerSession, link: Link, request: Unfollow) -> None:
        self._drop(self._feeds.get((session.key, request.id)))

    def refuse(self, session: PeerSession, allows: Callable[[bytes, bytes], bool], error: DHTError) -> None:
        """Ends, with `error`, those of a client's watches whose key range it is no longer permitted to read (W13)."""
        gone = [feed for link in session.links for feed in self._by_link.get(link, ())]
        for feed in gone:
            if not allows(feed.range.start, feed.range.end):
                self._end(feed, to_wire(error))

    def _end(self, feed: ClientFeed, error: WireError) -> None:
        self._send_message(feed, Followed(feed.key[1], error=error))
        self._drop(feed)

    def link_closed(self, link: Link) -> None:
        for feed in self._by_link.pop(link, ()):
            feed.session = feed.link = None
            feed.left_at = self._clock.monotonic()
            self._may_time_out[feed] = None

    def tick(self, now: float) -> None:
        """Drops the watches of clients that have not reconnected in time, and resends unacknowledged changes."""
        if now < self._checked_at + POLL_INTERVAL_S or not self._may_time_out:
            return
        self._checked_at = now
        for feed in list(self._may_time_out):
            if feed.link is None:
                if now > feed.left_at + self.pace.keep_s:
                    self._drop(feed)
            elif not feed.sent.batches:
                del self._may_time_out[feed]
            elif not feed.full and now > feed.sent.waits_since + self.pace.again_s:
                feed.requeue_unacked()
                self._bound(feed)
                self._wake(feed)

    def _forget_link(self, feed: ClientFeed) -> None:
        if feed.link is None:
            return
        others = self._by_link.get(feed.link)
        if others is not None:
            others.pop(feed, None)
            if not others:
                del self._by_link[feed.link]

    def _drop(self, feed: ClientFeed | None) -> None:
        if feed is None:
            return
        self._forget_link(feed)
        feed.session = feed.link = None
        self._feeds.remove(feed)
        self._may_time_out.pop(feed, None)
        self._behind.discard(feed)
        around = feed.range
        del around.watchers[feed]
        if not around.watchers:
            del self._by_span[around.start, around.end]
            self._ranges.remove(around)
        if not self._feeds:
            self._replica.feeds = None


def _end_of_page(page: Page, end: bytes) -> bytes:
    """Returns the key at which a scan up to `end` continues after this page, or `end` if it is finished."""
    if page.complete:
        return end
    if page.next:
        return page.next
    if page.items:
        last_key, _ = page.items[-1]
        return last_key + b"\0"
    return end


def _wire_record(record: bytes | None) -> bytes | None:
    """Returns a record as it is sent to the client: whole, or only its header if it is large."""
    return record if record is None or len(record) <= INLINE_BYTES else _header_of(record)


def _header_of(record: bytes) -> bytes:
    """Returns a record's header. That of a register has no version, so its stamp follows, by which a cache knows
    whether the value has changed."""
    if record[FLAGS] & VALUE_OMITTED:
        return record
    header = record[:FLAGS] + bytes((record[FLAGS] | VALUE_OMITTED,)) + record[FLAGS + 1 : HEADER]
    with contextlib.suppress(StorageCorrupt):
        if record[FLAGS] & REGISTER and not may_have_changed(record):
            return header + stamp_of(record)
    return header
