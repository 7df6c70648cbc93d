"""A subscription to one key range at every node that stores it.

It reports that it has caught up to a time only once enough nodes have sent all their earlier changes that every
acknowledged write is among them (W2), and each of those changes has been confirmed or ruled out (watch/reconcile.py).

The client subscribes to each node directly, just as it reads and writes directly. Each node tracks what it has yet to
report (watch/feeds.py), so a feed that the node has kept has no gaps. If the node had to create a new feed, it lists
its keys, unless the feeds of all other nodes were gap-free in the meantime (W9). For example, A last proved its
progress at time 10, and has a new feed from time 14. If B and C have had no gap since 10, and then answer probes sent
at 14 or later, one of them has reported each write of that interval.

Rules such as (W9) are in design/protocol.md.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from math import inf
from typing import Protocol

from agi.core.dht.errors import NotReady, Unavailable, from_wire
from agi.core.dht.protocol.wire.messages import (
    BATCH_LEAST,
    Changes,
    Follow,
    Followed,
    Message,
    Took,
    Unfollow,
    WireError,
)
from agi.core.dht.ring.transition import has_all_quorums, has_quorum, majority
from agi.core.dht.runtime.clock import Clock
from agi.core.dht.transport.base import Link
from agi.core.dht.watch.feed_state import Feed
from agi.core.dht.watch.interfaces import FollowedNode, RangeListener, View, WatchIntervals
from agi.core.dht.watch.ranges import of_key
from agi.core.dht.watch.reconcile import Reconciler
from agi.core.dht.watch.start_timeout import StartTimeout

WATCHES_MAX = 1024
"""The maximum number of watches of one `WatchManager`."""
REQUEST_INTERVAL_S = 0.3
REFUSED_BACKOFF_S = 2.0
"""Backoff before retrying a node that refused a watch. Its copy of the access permissions may have been out of date."""
ACKNOWLEDGE_AFTER_KEYS = 1024
"""A watching client acknowledges a node's changes after this many keys, half of what may be unacknowledged."""
READ_TIMEOUT_S = 1.0
"""The timeout of a watch's reads. It grows while they are slow, up to the client's timeout."""
READ_TIMEOUT_S_MAX = 60.0
DOUBTS_MAX = 4096
"""Maximum number of keys whose reported changes await confirmation by a majority of replicas."""
GONE_MAX = 4096
"""A watch that remembers this many deleted keys checks the nodes' progress more often, so it can forget them sooner."""
CONFIRM_WAIT_S = 1.0
"""After a node has lost its state for a watch, how long the client waits for the other nodes to confirm that no change
was missed. After that, the node must resend all watched keys."""


class SubscriptionOwner(Protocol):
    """What a subscription needs from its `WatchManager` (watch/manager.py), which documents the members."""

    view: View
    clock: Clock
    number: Callable[[], int]
    intervals: WatchIntervals
    listings: int
    spared: int

    def spare(self, nodes: int) -> int: ...

    def send(self, name: str, message: Message) -> bool: ...

    def wake(self, subscription: Subscription) -> None: ...

    def split_off_slow(self, subscription: Subscription) -> None: ...

    def read(self, subscription: Subscription, keys: list[bytes], now: float) -> None: ...

    def verify(self, subscription: Subscription, keys: list[bytes], now: float) -> None: ...


class Subscription:
    """Receives the changes of one key range from every node that stores it, and delivers them to one or more watches
    (listeners).

    Attributes:
        id: identifies the subscription in messages to and from the nodes.
        begun: the listeners have the initial snapshot.
        delivered_until: every write acknowledged before this time has been delivered.
        wanted: the value of `delivered_until` that a listener is waiting for.
        next_at: when `tick` must next be called.
        reading: the keys with a quorum read in flight.
        overdue: the keys whose read has timed out but may still be answered, each with the start of the oldest such
            read.
        starting: the timeout that applies until the watch has begun.
        read_timeout_s: the timeout of the next read.
    """

    def __init__(self, owner: SubscriptionOwner, number: int, start: bytes, end: bytes, timeout_s: float) -> None:
        self.id = number
        self.start = start
        self.end = end
        self._is_of_key = end == of_key(start)[1]
        self.listeners: dict[RangeListener, None] = {}
        self.reconciler = Reconciler(owner.view.replicas, self.deliver, owner.view.now_ms)
        self.feeds: dict[str, Feed] = {}
        self.begun = False
        self.delivered_until = -inf
        self.wanted = -inf
        self.next_at = -inf
        self._next_wanted = -inf
        """The time that the current round of a catch-up must reach. Later calls do not postpone it."""
        self.reading: set[bytes] = set()
        self.overdue: dict[bytes, float] = {}
        self.starting = StartTimeout(timeout_s, owner.clock.monotonic())
        self.timeout_s = timeout_s
        self.read_timeout_s = READ_TIMEOUT_S
        self._owner = owner
        self._until: float | None = None
        """The next value of `delivered_until`, while the reconciler still awaits keys."""
        self._stopped = False
        """Whether a node has been told to pause, because a buffer was full."""

    @property
    def full(self) -> bool:
        for listener in self.listeners:
            if listener.full:
                return True
        return len(self.reconciler.heard) >= DOUBTS_MAX

    def _all_listeners_full(self) -> bool:
        return bool(self.listeners) and all(listener.full for listener in self.listeners)

    def deliver(self, key: bytes, version: int, value: bytes | None) -> None:
        self.starting.failing.pop(key, None)
        for listener in list(self.listeners):
            listener.on_change(key, version, value)

    def resume(self) -> None:
        """Asks the nodes to resume sending changes, if a full buffer paused the watch and now has room."""
        if self._stopped:
            self._owner.split_off_slow(self)  # Some listeners may still be full.
        if self._stopped and not self.full:
            self._stopped = False
            now = self._owner.clock.monotonic()
            for name, feed in self.feeds.items():
                if feed.link is None:
                    continue
                if feed.synced:
                    self._probe(name, feed, now)
                else:  # The answer to a plain probe would not cover the feed's gap (W9).
                    self._request_listing(name, feed, now)
            self._owner.wake(self)

    @property
    def alike(self) -> object:
        """A value that is equal for subscriptions that may be merged into one. By default it is the watched key
        range."""
        return self.start, self.end

    def check_s(self, now: float) -> float:
        """Returns how many seconds may pass before each node is asked again to confirm that it has sent all changes."""
        return self._owner.intervals.check_s if self.reconciler.gone < GONE_MAX else REQUEST_INTERVAL_S

    # --- the feeds

    def _nodes(self) -> Mapping[str, FollowedNode]:
        """Returns the nodes to subscribe to: the replicas of a single key, or all nodes for a prefix."""
        nodes = self._owner.view.nodes
        if not self._is_of_key:
            return nodes
        sets = self._owner.view.replicas(self.start)
        if sets is None:
            return nodes
        return {name: nodes[name] for names in sets for name in names if name in nodes}

    def tick(self, now: float) -> None:
        """Subscribes at nodes, checks their progress and starts due reads. Raises the error that ends the watch."""
        nodes = self._nodes()
        self.resume()
        for name in [name for name in self.feeds if name not in nodes]:
            del self.feeds[name]  # Its keys have moved, and their new replicas report them.
            self._owner.send(name, Unfollow(self.id))
        check_s = self.check_s(now)
        needed_since = max((feed.renewed_at for feed in self.feeds.values() if not feed.synced), default=-inf)
        if self.wanted > self.delivered_until:
            needed_since = max(needed_since, self.wanted)
        self.next_at = inf
        for name, node in nodes.items():
            feed = self.feeds.get(name)
            if feed is None:
                feed = Feed()
                self.feeds[name] = feed
            self._check_feed(name, node, feed, now, check_s, needed_since)
        refused = [feed.refused for feed in self.feeds.values() if feed.refused is not None]
        # A joining node counts here, because it may refuse only until it has received the roles.
        if len(refused) >= majority(min(self._owner.view.factor, len(nodes))):
            raise refused[0]
        self._advance(now, by_ring=True)
        if not self.begun:
            self._check_progress(now)
        self.settle(now)

    def _check_feed(
        self, name: str, node: FollowedNode, feed: Feed, now: float, check_s: float, needed_since: float
    ) -> None:
        """Sends what is due at one node: the subscription, a probe or an acknowledgement. The node must have confirmed
        its progress within the last `check_s`, and since the time `needed_since`."""
        if not node.links:
            feed.link = None
            self._owner.view.need(name)
        elif feed.link is not node.links[0]:
            self._subscribe(name, feed, now)
        elif not self._stopped:
            self._probe_if_due(name, feed, now, check_s, needed_since)
        if now >= feed.due_at:
            self._acknowledge(name, feed)
        self.next_at = min(self.next_at, feed.due_at)

    def _subscribe(self, name: str, feed: Feed, now: float) -> None:
        backoff_s = REQUEST_INTERVAL_S if feed.refused is None else REFUSED_BACKOFF_S
        if now >= feed.asked_at + backoff_s:
            feed.asked_at = now
            self._owner.send(name, Follow(self.id, self.start, self.end))
        self.next_at = min(self.next_at, feed.asked_at + REQUEST_INTERVAL_S)

    def _probe_if_due(self, name: str, feed: Feed, now: float, check_s: float, needed_since: float) -> None:
        is_listener_waiting = not self.begun or self.wanted > self.delivered_until
        must_count_again = is_listener_waiting and not self._counts(feed)
        is_unfinished = not feed.synced or feed.probe != 0
        is_proof_old = now >= feed.proven + check_s or feed.proven < needed_since
        if is_unfinished or is_proof_old or must_count_again:
            if now >= feed.asked_at + min(REQUEST_INTERVAL_S, check_s):
                if feed.synced:
                    self._probe(name, feed, now)
                else:
                    self._recover_gap(name, feed, now)
            self.next_at = min(self.next_at, now)
        self.next_at = min(self.next_at, feed.proven + check_s)

    def _counts(self, feed: Feed) -> bool:
        """Whether a node counts toward the replicas that a watch must hear from to see every write (W2). It does not if
        it last replied under another topology: it may have been joining and empty."""
        return feed.synced and (not feed.proven_epoch or self._owner.view.is_at(feed.proven_epoch))

    def _cover_all_writes(self, names: Collection[str]) -> bool:
        """Whether every write in the watched range reaches one of these nodes (W2). Any number of other nodes may be
        missing, such as a whole zone, if each key has a majority without them."""
        if len(self.feeds) - len(names) <= self._owner.spare(len(self.feeds)):
            return True
        if (ring := self._owner.view.ring) is None:
            return False
        up = frozenset(names)
        if self._is_of_key:
            return has_quorum(ring.replicas(self.start), up)
        return has_all_quorums(ring, up)

    def _time_reached_by_quorum(self, times: Mapping[str, float], names: Collection[str]) -> float:
        """Returns the latest time that enough nodes have reached (W2), given each node's time. Enough means either all
        nodes except the number that may be missing (`spare`), or all nodes in `names`, provided that every write
        reaches one of them."""
        may_be_missing = min(self._owner.spare(len(times)), len(times) - 1)
        by_count = sorted(times.values())[may_be_missing]
        by_name = min((times[name] for name in names), default=-inf)
        if by_name > by_count and self._cover_all_writes(names):
            return by_name
        return by_count

    def _linked_nodes(self) -> list[str]:
        return [name for name, feed in self.feeds.items() if feed.link is not None]

    def _probe(self, name: str, feed: Feed, now: float) -> None:
        """Sends or resends a probe, which the node answers once it has sent all earlier changes."""
        feed.asked_at = now
        if not feed.probe:
            feed.probe = self._owner.number()
            feed.probe_at = now
        self._owner.send(name, Follow(self.id, self.start, self.end, feed.listing, feed.probe, not self.begun, now))

    def _recover_gap(self, name: str, feed: Feed, now: float) -> None:
        """Recovers the changes that a watch may have missed before a node started, or restarted, sending them (W9).

        Every acknowledged write is on a majority, so if all other nodes were reporting throughout that time, nothing
        was missed. Otherwise the node resends all watched keys, as a sole replica always does.
        """
        may_skip_listing = not feed.listing and self._owner.intervals.spares and self._owner.spare(len(self.feeds))
        if may_skip_listing:
            others = [other for each, other in self.feeds.items() if each != name]
            cover_start_of_gap = all(other.synced and other.whole_since <= feed.proven for other in others)
            if others and cover_start_of_gap:
                cover_end_of_gap = all(other.proven >= feed.renewed_at and self._counts(other) for other in others)
                if cover_end_of_gap:
                    feed.proven_epoch = max(other.proven_epoch for other in others)
                    feed.synced = True
                    feed.whole_since = feed.renewed_at
                    feed.proven = feed.renewed_at
                    self._owner.spared += 1
                    return
                if now < feed.renewed_at + CONFIRM_WAIT_S:
                    return
        self._request_listing(name, feed, now)

    def _request_listing(self, name: str, feed: Feed, now: float) -> None:
        """Sends or resends a probe that the node answers once it has listed all watched keys."""
        if not feed.listing:
            feed.listing = True
            feed.probe = 0
            self._owner.listings += 1
        self._probe(name, feed, now)

    def _acknowledge(self, name: str, feed: Feed) -> None:
        feed.due_at = inf
        feed.unacked_keys = 0
        self._owner.send(name, Took(self.id, feed.name, feed.received.taken))

    # --- delivery progress

    def catch_up(self, since: float) -> None:
        """Asks all nodes now to confirm that they have sent every change made before the time `since`."""
        if self.begun and self.delivered_until >= self.wanted:
            self._next_wanted = since
        self.wanted = max(self.wanted, since)
        self.continue_catch_up(since)

    def continue_catch_up(self, now: float) -> None:
        if self.delivered_until >= self.wanted:
            return
        self._advance(now)
        for name, feed in self.feeds.items():
            is_live = feed.link is not None and feed.synced
            if is_live and not feed.probe and feed.proven < self.wanted:
                self._probe(name, feed, now)

    def _advance(self, now: float, *, by_ring: bool = False) -> None:
        """Advances `delivered_until`, the time before which every acknowledged write has been delivered to the watch.
        That requires enough nodes to have sent all earlier changes (W2), and each of those changes to be confirmed or
        ruled out.

        Args:
            by_ring: also check whether the nodes that have answered so far are enough. That visits the whole ring, so
                it is too slow to do for each message.
        """
        if self.begun and self.delivered_until >= self.wanted:
            return
        if self._until is None and self.feeds:
            proven = {name: feed.proven if self._counts(feed) else -inf for name, feed in self.feeds.items()}
            answered: list[str] = []
            if by_ring:
                answered = [
                    name for name, at in proven.items() if at >= self._next_wanted and at > self.delivered_until
                ]
            until = self._time_reached_by_quorum(proven, answered)
            if until > self.delivered_until and until >= self._next_wanted:
                self.reconciler.recheck(now)
                self.reconciler.await_reports(until)
                self._until = until
        if self._until is None or self.reconciler.awaited:
            return
        self.delivered_until = self._until
        self._next_wanted = self.wanted
        self._until = None
        self.starting.failing.clear()
        begins = not self.begun
        self.begun = True
        for listener in list(self.listeners):
            if begins:
                listener.complete()
            listener.caught_up(self.delivered_until)

    def _check_progress(self, now: float) -> None:
        """Raises Unavailable if the initial snapshot has made no progress, or has lacked nodes, for the whole
        timeout."""
        self.starting.check_reads(now)
        if self._all_listeners_full():
            self.starting.failing.clear()  # No reads are retried meanwhile.
        counted = [name for name, feed in self.feeds.items() if self._counts(feed)]
        linked = self._linked_nodes()
        if self._stopped or self._cover_all_writes(counted):
            self.starting.progress_at = now
        if self._all_listeners_full() or self._cover_all_writes(linked):
            self.starting.linked_at = now
        if self.starting.has_expired(now):
            missing = [name for name in self.feeds if name not in counted or name not in linked]
            raise Unavailable(f"too few nodes responded to the watch; missing: {', '.join(missing)}")
        self.next_at = min(self.next_at, now)

    # --- messages

    def take_followed(self, node: FollowedNode, link: Link, message: Followed) -> None:
        feed = self.feeds.get(node.node_id)
        if feed is None or link not in node.links:
            return
        if message.error is not None:
            error = from_wire(*message.error)
            feed.link = None
            feed.refused = None if isinstance(error, NotReady) else error
            return
        now = self._owner.clock.monotonic()
        feed.refused = None
        if not feed.name:  # Connecting to all nodes of a large cluster may take longer than the timeout.
            self.starting.linked_at = now
        if message.feed != feed.name:
            feed.renew(message.feed, now)
        if feed.link is not link:
            feed.answer = None  # A reply may have been lost on the previous link. The node will resend it.
        feed.link = link
        if message.asked_at is not None and feed.barrier is None:
            feed.barrier = message.batch, message.asked_at
            feed.check_barrier()
        if message.probe and message.probe == feed.probe:
            feed.answer = message.batch
            feed.epoch = message.epoch
            self._check_answer(feed)
        elif not feed.synced and not feed.probe:
            self._recover_gap(node.node_id, feed, now)

    def _check_answer(self, feed: Feed) -> None:
        """Completes the probe once its answer, and every batch that precedes the answer, has been processed."""
        if feed.answer is None or feed.received.taken < feed.answer:
            return
        feed.answer = None
        feed.probe = 0
        feed.proven = feed.probe_at
        feed.proven_epoch = feed.epoch
        if not feed.synced:
            feed.synced = True
            feed.listing = False
            feed.whole_since = -inf  # The listing covers everything that the node ever merged.
            self.starting.progress_at = self._owner.clock.monotonic()

    def take_changes(self, node: FollowedNode, message: Changes) -> None:
        feed = self.feeds.get(node.node_id)
        if feed is None or feed.name != message.feed:
            return
        if self.full:
            self._owner.split_off_slow(self)
        if self.full:  # The node sends it again.
            self._stopped = True
            self._owner.send(node.node_id, Took(self.id, feed.name, feed.received.taken, True))
            return
        now = self._owner.clock.monotonic()
        if not self.begun and not self._counts(feed):  # The initial snapshot still needs this node's changes.
            self.starting.progress_at = now
        if feed.received.skip_to(message.first):
            feed.answer = None
        for batch in feed.received.add(message):
            self._take_batch(node.node_id, batch, now)
        feed.check_barrier()
        self._check_answer(feed)
        feed.unacked_keys += max(len(message.keys), BATCH_LEAST)
        if feed.unacked_keys >= ACKNOWLEDGE_AFTER_KEYS:
            self._acknowledge(node.node_id, feed)
        else:
            feed.due_at = min(feed.due_at, now + self._owner.intervals.took_s)
        self.settle(now)

    def _take_batch(self, name: str, batch: Changes, now: float) -> None:
        reconciler = self.reconciler
        sure = self._owner.view.is_at(batch.epoch)
        for key, record in zip(batch.keys, batch.records, strict=True):
            reconciler.report(name, key, record, now, sure=sure)
        if batch.span is not None:
            reconciler.passed(name, batch.span, batch.keys, now)

    # --- quorum reads and timers

    def settle(self, now: float) -> None:
        """Starts the quorum reads that are due for unconfirmed or expired keys, and forgets old deletions."""
        reconciler = self.reconciler
        owner = self._owner
        if reconciler.next_expiry_ms < inf:
            now_ms = owner.view.now_ms()
            reconciler.expired(now_ms, now)
            self.next_at = min(self.next_at, now + max(0.0, reconciler.next_expiry_ms - now_ms) / 1000)
        if (reconciler.due or reconciler.overruled) and not self._all_listeners_full():
            self.next_at = min(self.next_at, now)
            to_read = [key for key in reconciler.to_read(now) if key not in self.reading]
            if to_read:
                owner.read(self, to_read, now)
            if to_verify := reconciler.keys_to_verify(now):
                owner.verify(self, to_verify, now)
        if self.overdue:
            undecided = (key for key in self.overdue if key in reconciler.due or key in reconciler.overruled)
            self.overdue = {key: self.overdue[key] for key in undecided}
        if reconciler.gone:
            fresh = {name: max(feed.proven, feed.fresh_since) for name, feed in self.feeds.items()}
            # A minority of replicas cannot cause an older state to be delivered.
            fresh_since = self._time_reached_by_quorum(fresh, self._linked_nodes())
            reconciler.forget(fresh_since, self.reading, self.overdue)

    def read_failed(self, keys: list[bytes], error: WireError, now: float) -> None:
        """Records failed reads. Fails a watch that is still starting if a key has been unreadable for the whole
        timeout."""
        if not self.begun:
            self.starting.read_failed((key for key in keys if key in self.reconciler.due), error, now)

    def note_read_duration(self, took_s: float) -> None:
        """Adapts the read timeout to the duration of a read that has finished or timed out."""
        wanted_s = max(2 * took_s, 0.75 * self.read_timeout_s)
        self.read_timeout_s = max(READ_TIMEOUT_S, min(wanted_s, self.timeout_s, READ_TIMEOUT_S_MAX))
