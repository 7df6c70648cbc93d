"""The watcher side of watches: subscribes to key ranges at the nodes, for one client or one node's gRPC callers.

The client subscribes to each node directly, just as it reads and writes directly. Each node tracks what it has yet to
report (watch/feeds.py), so a feed that the node has kept has no gaps. If the node had to create a new feed, it lists
its keys, unless the feeds of all other nodes were gap-free in the meantime (W9).

Watches of the same range share their feeds once they have delivered the same state. A watch that falls behind gets its
own feeds again, so that it does not delay the others. Rules such as (W9) are in docs/protocol.md.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from math import inf
from typing import NamedTuple, Protocol

from agi.core.dht.errors import DHTError, NotReady, Overloaded, TransportError, Truncated, Unavailable, from_wire
from agi.core.dht.protocol.wire.messages import (
    BATCH_LEAST,
    Changes,
    Follow,
    Followed,
    Get,
    GetReply,
    Message,
    Took,
    Unfollow,
    WireError,
)
from agi.core.dht.ring import Ring
from agi.core.dht.ring.transition import JointRing, has_all_quorums, has_quorum, majority
from agi.core.dht.runtime.clock import Clock
from agi.core.dht.transport.base import Link
from agi.core.dht.types import Consistency
from agi.core.dht.watch.ranges import of_key
from agi.core.dht.watch.reconcile import READ_KEYS, VERIFY_INTERVAL_S, Reconciler, Sets

WATCHES_MAX = 1024
REQUEST_INTERVAL_S = 0.3
REFUSED_BACKOFF_S = 2.0
"""Backoff before retrying a node that refused a watch. Its copy of the access permissions may have been out of date."""
TOOK_EACH = 1024
"""A watching client acknowledges a node's changes after this many keys, half of what may be unacknowledged."""
READ_TIMEOUT_S = 1.0
"""The timeout of a watch's reads. It grows while they are slow, up to the client's timeout."""
READ_TIMEOUT_S_MAX = 60.0
STALL_S = 0.5
"""A longer gap between two ticks is a stall of the watcher itself, and does not count towards its timeout."""
LATE_REPLY_GRACE_S = 600.0
"""How long the reply to a read that has timed out is still accepted. It may be large, and the link slow."""
DOUBTS_MAX = 4096
"""Maximum number of keys whose reported changes await confirmation by a majority of replicas."""
GONE_MAX = 4096
"""A watch that remembers this many deleted keys checks the nodes' progress more often, so it can forget them sooner."""
CONFIRM_WAIT_S = 1.0
"""After a node has lost its state for a watch, how long the client waits for the other nodes to confirm that no change
was missed. After that, the node must resend all watched keys."""


@dataclass(frozen=True, slots=True)
class WatchIntervals:
    """Timing and buffer settings for watches.

    Attributes:
        check_s: how often the client checks that each node is still serving the watch.
        took_s: the maximum delay before the client acknowledges a batch of changes.
        spares: whether a node that lost its state for a watch may skip resending all keys if the other nodes missed
            nothing.
        ready_max: the events buffered for a slow application. The rest wait at the nodes, which store only keys.
    """

    check_s: float = 15.0
    took_s: float = 2.0
    spares: bool = True
    ready_max: int = 1024


class FollowedNode(Protocol):
    """A node that a watcher can subscribe to.

    Attributes:
        links: the open links to it, if any.
    """

    node_id: str
    links: list[Link]


class View(Protocol):
    """What a watch needs from its client or node: the cluster's members, each key's replicas, and a way to read
    keys."""

    @property
    def nodes(self) -> Mapping[str, FollowedNode]: ...

    @property
    def factor(self) -> int: ...

    @property
    def replica_count(self) -> int:
        """How many replicas every key is known to have, which may be just one. Joining nodes do not count."""

    @property
    def ring(self) -> Ring | JointRing | None:
        """The ring that maps keys to replicas. It is None while nodes are lost, and may be None if every node has every
        key."""

    def need(self, name: str) -> None:
        """Requests a connection to a node that has no links."""

    def is_at(self, epoch: int) -> bool:
        """Whether a node at this topology epoch assigns keys to the same replicas as this watcher does."""

    def now_ms(self) -> int:
        """Returns the time by which the nodes expire records."""

    def replicas(self, key: bytes) -> Sets | None:
        """Returns a key's replica sets (two while its ownership is moving), or None if they are unknown."""

    def read(self, request: Get) -> bool:
        """Sends a read to a coordinator, or returns False. The reply goes to `WatchManager.take_read`."""


class RangeListener(Protocol):
    """The callbacks through which a watch delivers the changes in its key range."""

    @property
    def full(self) -> bool:
        """Whether the listener's buffer is full, so that delivery must pause."""

    def on_change(self, key: bytes, version: int, value: bytes | None) -> None: ...

    def complete(self) -> None:
        """Called once the initial snapshot of the watched range has been delivered."""

    def caught_up(self, since: float) -> None:
        """Called once every write acknowledged before `since`, by this client's clock, has been delivered."""

    def failed(self, error: DHTError) -> None:
        """The watch failed; no further events follow."""


class ReorderBuffer:
    """Puts a feed's batches of changes in the order in which the node sent them (W10).

    Attributes:
        taken: the number of the last batch that was passed on or skipped.
    """

    __slots__ = ("_early", "taken")

    def __init__(self) -> None:
        self.taken = 0
        self._early: dict[int, Changes] = {}

    def skip_to(self, first: int) -> bool:
        """Stops waiting for the batches before `first`, which the node will not resend. Returns whether any were
        missing."""
        if first - 1 <= self.taken:
            return False
        self.taken = first - 1
        return True

    def add(self, message: Changes) -> Iterator[Changes]:
        """Takes a batch, and yields those that are now in order."""
        self._early[message.batch] = message
        while (batch := self._early.pop(self.taken + 1, None)) is not None:
            self.taken += 1
            yield batch
        if self._early:
            self._early = {number: batch for number, batch in self._early.items() if number > self.taken}


class Feed:
    """The client's state for one watch at one node, whose stream of changes is called a feed. A probe asks the node to
    reply once it has sent all earlier changes. Times are by the client's clock.

    Attributes:
        link: the connection on which the node has replied.
        name: the node's id for the feed. A new id means that the previous feed was lost.
        whole_since, proven: every change that the node stored between these times has been received.
        renewed_at: when the node created the current feed.
        epoch: the node's topology epoch in its last reply.
        proven_epoch: the epoch of the reply that set `proven`.
        synced: any changes from before the feed was created are accounted for.
        listing: the node has been asked to resend all watched keys.
        probe, probe_at: the id of the outstanding probe, and when it was first sent.
        answer: the number of the batch that must be processed before the probe counts as answered.
        fresh_since: every batch that is still to be processed was read after this time. Unlike `proven`, it advances
            however far the watch is behind.
        barrier: a batch number, and the value of `fresh_since` once that batch is processed.
        received: the batches of changes that have arrived.
        refused: the error with which the node refused the watch.
    """

    __slots__ = (
        "answer", "asked_at", "barrier", "due_at", "epoch", "fresh_since", "link", "listing", "name", "probe",
        "probe_at", "proven", "proven_epoch", "received", "refused", "renewed_at", "synced", "unconfirmed",
        "whole_since",
    )  # fmt: skip

    def __init__(self) -> None:
        self.link: Link | None = None
        self.refused: DHTError | None = None
        self.asked_at = self.probe_at = self.proven = self.renewed_at = self.fresh_since = -inf
        self.barrier: tuple[int, float] | None = None
        self.whole_since = inf
        self.synced = self.listing = False
        self.answer: int | None = None
        self.name = self.epoch = self.proven_epoch = self.probe = self.unconfirmed = 0
        self.received = ReorderBuffer()
        self.due_at = inf

    def renew(self, name: int, now: float) -> None:
        """Starts over with a new stream of changes, identified by `name`, because the node has lost its state for the
        watch."""
        self.name = name
        self.renewed_at = now
        self.synced = self.listing = False
        self.probe = 0
        self.answer = self.barrier = None
        self.received = ReorderBuffer()


class StartTimeout:
    """Decides when a watch that is still loading its initial snapshot has waited too long.

    Attributes:
        progress_at: when the snapshot last made progress.
        linked_at: when enough nodes were last connected to complete it.
        failing: the keys whose reads keep failing, each with the time of the first failure.
    """

    def __init__(self, timeout_s: float, now: float) -> None:
        self.progress_at = self.linked_at = self._checked_at = now
        self.failing: dict[bytes, float] = {}
        self._timeout_s = timeout_s
        self._unreadable: Unavailable | None = None

    def read_failed(self, keys: Iterable[bytes], error: WireError, now: float) -> None:
        if any(now > self.failing.setdefault(key, now) + self._timeout_s for key in keys):
            self._unreadable = Unavailable(f"the watch could not read its initial state: {from_wire(*error)}")

    def check_reads(self, now: float) -> None:
        """Raises Unavailable if a key has been unreadable for the whole timeout. Time in which this process was stalled
        counts towards no timeout, because it could not have seen progress then."""
        if (stalled_s := now - self._checked_at - STALL_S) > 0:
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

    def __init__(self, owner: WatchManager, number: int, start: bytes, end: bytes, timeout_s: float) -> None:
        self.id = number
        self.start = start
        self.end = end
        self._is_of_key = end == of_key(start)[1]
        self.listeners: dict[RangeListener, None] = {}
        self.reconciler = Reconciler(owner.view.replicas, self._deliver, owner.view.now_ms)
        self.feeds: dict[str, Feed] = {}
        self.begun = False
        self.delivered_until = self.wanted = self.next_at = -inf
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

    @property
    def full(self) -> bool:
        for listener in self.listeners:
            if listener.full:
                return True
        return len(self.reconciler.heard) >= DOUBTS_MAX

    def _all_listeners_full(self) -> bool:
        return bool(self.listeners) and all(listener.full for listener in self.listeners)

    def _deliver(self, key: bytes, version: int, value: bytes | None) -> None:
        self.starting.failing.pop(key, None)
        for listener in list(self.listeners):
            listener.on_change(key, version, value)

    def resume(self) -> None:
        """Asks the nodes to resume sending changes, if a full buffer paused the watch and now has room."""
        if self._stopped:
            self._owner.part(self)  # Some listeners may still be full.
        if self._stopped and not self.full:
            self._stopped = False
            now = self._owner.clock.monotonic()
            for name, feed in self.feeds.items():
                if feed.link is not None and feed.synced:
                    self._probe(name, feed, now)
                elif feed.link is not None:  # The answer to a plain probe would not cover the feed's gap (W9).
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
        if not self._is_of_key or (sets := self._owner.view.replicas(self.start)) is None:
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
                feed = self.feeds[name] = Feed()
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
        if not node.links:
            feed.link = None
            self._owner.view.need(name)
        elif feed.link is not node.links[0]:
            if now >= feed.asked_at + (REQUEST_INTERVAL_S if feed.refused is None else REFUSED_BACKOFF_S):
                feed.asked_at = now
                self._owner.send(name, Follow(self.id, self.start, self.end))
            self.next_at = min(self.next_at, feed.asked_at + REQUEST_INTERVAL_S)
        elif not self._stopped:
            outdated = (not self.begun or self.wanted > self.delivered_until) and not self._counts(feed)
            if not feed.synced or feed.probe or now >= feed.proven + check_s or feed.proven < needed_since or outdated:
                if now >= feed.asked_at + min(REQUEST_INTERVAL_S, check_s):
                    if feed.synced:
                        self._probe(name, feed, now)
                    else:
                        self._catch_up(name, feed, now)
                self.next_at = min(self.next_at, now)
            self.next_at = min(self.next_at, feed.proven + check_s)
        if now >= feed.due_at:
            self._confirm(name, feed)
        self.next_at = min(self.next_at, feed.due_at)

    def _counts(self, feed: Feed) -> bool:
        """Whether a node counts toward the replicas that a watch must hear from to see every write (W2). It does not if
        it last replied under another topology: it may have been joining and empty. Nodes before 0.6 send no epoch."""
        return feed.synced and (not feed.proven_epoch or self._owner.view.is_at(feed.proven_epoch))

    def _cover_all_writes(self, names: Collection[str]) -> bool:
        """Whether every write in the watched range reaches one of these nodes (W2). Any number of other nodes may be
        missing, such as a whole zone, if each key has a majority without them."""
        if len(self.feeds) - len(names) <= self._owner.spare(len(self.feeds)):
            return True
        if (ring := self._owner.view.ring) is None:
            return False
        up = frozenset(names)
        return has_quorum(ring.replicas(self.start), up) if self._is_of_key else has_all_quorums(ring, up)

    def _time_reached_by_quorum(self, times: Mapping[str, float], names: Collection[str]) -> float:
        """Returns the latest time that enough nodes have reached (W2), given each node's time. Enough means either all
        nodes except the number that may be missing (`spare`), or all nodes in `names`, provided that every write
        reaches one of them."""
        by_count = sorted(times.values())[min(self._owner.spare(len(times)), len(times) - 1)]
        by_name = min((times[name] for name in names), default=-inf)
        return by_name if by_name > by_count and self._cover_all_writes(names) else by_count

    def _linked_nodes(self) -> list[str]:
        return [name for name, feed in self.feeds.items() if feed.link is not None]

    def _probe(self, name: str, feed: Feed, now: float) -> None:
        """Sends or resends a probe, which the node answers once it has sent all earlier changes."""
        feed.asked_at = now
        if not feed.probe:
            feed.probe = self._owner.number()
            feed.probe_at = now
        self._owner.send(name, Follow(self.id, self.start, self.end, feed.listing, feed.probe, not self.begun, now))

    def _catch_up(self, name: str, feed: Feed, now: float) -> None:
        """Recovers the changes that a watch may have missed before a node started, or restarted, sending them (W9).

        Every acknowledged write is on a majority, so if all other nodes were reporting throughout that time, nothing
        was missed. Otherwise the node resends all watched keys, as a sole replica always does.
        """
        if not feed.listing and self._owner.intervals.spares and self._owner.spare(len(self.feeds)):
            others = [other for each, other in self.feeds.items() if each != name]
            if others and all(other.synced and other.whole_since <= feed.proven for other in others):
                if all(other.proven >= feed.renewed_at and self._counts(other) for other in others):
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

    def _confirm(self, name: str, feed: Feed) -> None:
        feed.due_at = inf
        feed.unconfirmed = 0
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
            if feed.link is not None and feed.synced and not feed.probe and feed.proven < self.wanted:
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
            answered = (
                [name for name, at in proven.items() if at >= self._next_wanted and at > self.delivered_until]
                if by_ring
                else []
            )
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
            self._check_barrier(feed)
        if message.probe and message.probe == feed.probe:
            feed.answer = message.batch
            feed.epoch = message.epoch
            self._check_answer(feed)
        elif not feed.synced and not feed.probe:
            self._catch_up(node.node_id, feed, now)

    def _check_barrier(self, feed: Feed) -> None:
        if feed.barrier is not None and feed.received.taken >= feed.barrier[0]:
            feed.fresh_since = max(feed.fresh_since, feed.barrier[1])
            feed.barrier = None

    def _check_answer(self, feed: Feed) -> None:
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
            self._owner.part(self)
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
        self._check_barrier(feed)
        self._check_answer(feed)
        feed.unconfirmed += max(len(message.keys), BATCH_LEAST)
        if feed.unconfirmed >= TOOK_EACH:
            self._confirm(node.node_id, feed)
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
            keys = [key for key in reconciler.to_read(now) if key not in self.reading]
            if keys:
                owner.read(self, keys, now)
            if keys := reconciler.keys_to_verify(now):
                owner.verify(self, keys, now)
        if self.overdue:
            undecided = (key for key in self.overdue if key in reconciler.due or key in reconciler.overruled)
            self.overdue = {key: self.overdue[key] for key in undecided}
        if reconciler.gone:
            fresh = {name: max(feed.proven, feed.fresh_since) for name, feed in self.feeds.items()}
            # A minority of replicas cannot cause an older state to be delivered.
            reconciler.forget(self._time_reached_by_quorum(fresh, self._linked_nodes()), self.reading, self.overdue)

    def read_failed(self, keys: list[bytes], error: WireError, now: float) -> None:
        """Records failed reads. Fails a watch that is still starting if a key has been unreadable for the whole
        timeout."""
        if not self.begun:
            self.starting.read_failed((key for key in keys if key in self.reconciler.due), error, now)

    def note_read_duration(self, took_s: float) -> None:
        """Adapts the read timeout to the duration of a read that has finished or timed out."""
        wanted_s = max(2 * took_s, 0.75 * self.read_timeout_s)
        self.read_timeout_s = max(READ_TIMEOUT_S, min(wanted_s, self.timeout_s, READ_TIMEOUT_S_MAX))


class _Read(NamedTuple):
    """A subscription's quorum read. Unless it is answered by `until`, its keys are read again."""

    subscription: Subscription
    keys: list[bytes]
    began: float
    until: float


class WatchManager:
    """Manages all watches of one client, and their subscriptions at the nodes.

    Args:
        number: generates message ids.

    Attributes:
        reads: the number of quorum reads needed because the nodes' notifications did not establish a key's state.
        listings, spared: how often a node had to send all keys of a watched range, and how often that was avoided.
        shared, parted: how many watches joined another's subscription, and how many slow ones were split off again.
    """

    def __init__(self, view: View, clock: Clock, number: Callable[[], int]) -> None:
        self.view = view
        self.clock = clock
        self.number = number
        self.intervals = WatchIntervals()
        self.reads = self.listings = self.spared = self.shared = self.parted = 0
        self._ranges: dict[int, Subscription] = {}
        self._alike: dict[object, dict[Subscription, None]] = {}
        self._of: dict[RangeListener, Subscription] = {}
        self._exempt: set[RangeListener] = set()
        self._reading: dict[int, _Read] = {}
        self._overdue: dict[int, _Read] = {}
        self._verifying: dict[int, _Read] = {}
        self._next_at = inf
        self.on_wake: Callable[[], object] = bool
        """Called when `tick` has work before `next_at`."""

    @property
    def next_at(self) -> float:
        return self._next_at

    def __len__(self) -> int:
        return len(self._ranges)

    # --- listeners

    def open(
        self, start: bytes, end: bytes, listener: RangeListener, timeout_s: float, *, exempt: bool = False
    ) -> None:
        """Subscribes a listener to a range. Raises Overloaded.

        Args:
            exempt: the watch does not count towards WATCHES_MAX, because the caller has its own limit.
        """
        if exempt:
            self._exempt.add(listener)
        self.begin(Subscription(self, self.number(), start, end, timeout_s), listener)

    def begin(self, subscription: Subscription, listener: RangeListener) -> None:
        """Starts a prepared subscription for this listener. Raises Overloaded."""
        if listener not in self._exempt and len(self._of) - len(self._exempt) >= WATCHES_MAX:
            raise Overloaded(f"this client has {WATCHES_MAX} watches already: close some, or watch a common prefix")
        self._add(subscription, [listener])

    def send_first_requests(self, listener: RangeListener) -> None:
        """Sends a new watch's first requests without waiting for the next tick."""
        self._tick(self._of[listener], self.clock.monotonic())

    def _add(self, subscription: Subscription, listeners: list[RangeListener]) -> None:
        self._ranges[subscription.id] = subscription
        self._alike.setdefault(subscription.alike, {})[subscription] = None
        for listener in listeners:
            subscription.listeners[listener] = None
            self._of[listener] = subscription
        self.wake(subscription)

    def close(self, listener: RangeListener) -> None:
        self._exempt.discard(listener)
        subscription = self._of.pop(listener, None)
        if subscription is not None:
            del subscription.listeners[listener]
            if not subscription.listeners:
                self._drop(subscription)

    def has_room(self, listener: RangeListener) -> None:
        """Resumes delivery to a listener that is no longer full."""
        if (subscription := self._of.get(listener)) is not None:
            subscription.resume()
            self.wake(subscription)

    def expiry_of(self, listener: RangeListener, key: bytes) -> int:
        """Returns the expiry time of the value last delivered to a listener for this key, or 0."""
        subscription = self._of.get(listener)
        return 0 if subscription is None else subscription.reconciler.expiry_of(key)

    def catch_up(self, listener: RangeListener) -> float:
        """Returns the current time, and calls the listener's `caught_up` once all earlier writes are delivered."""
        now = self.clock.monotonic()
        if (subscription := self._of.get(listener)) is not None:
            subscription.catch_up(now)
            self.wake(subscription)
        return now

    def _drop(self, subscription: Subscription) -> None:
        del self._ranges[subscription.id]
        alike = self._alike[subscription.alike]
        del alike[subscription]
        if not alike:
            del self._alike[subscription.alike]
        for name in subscription.feeds:
            self.send(name, Unfollow(subscription.id))
        for reads in (self._reading, self._overdue, self._verifying):
            for number in [number for number, read in reads.items() if read.subscription is subscription]:
                del reads[number]

    def _fail(self, subscription: Subscription, error: DHTError) -> None:
        for listener in list(subscription.listeners):
            self.close(listener)
            listener.failed(error)

    def part(self, subscription: Subscription) -> None:
        """Moves the watches with full buffers to a subscription of their own, so that they do not delay others."""
        slow = [listener for listener in subscription.listeners if listener.full]
        if not 0 < len(slow) < len(subscription.listeners):
            return
        for listener in slow:
            del subscription.listeners[listener]
        own = Subscription(self, self.number(), subscription.start, subscription.end, subscription.timeout_s)
        own.wanted = subscription.wanted
        self.parted += len(slow)
        own.reconciler = subscription.reconciler.copy(own._deliver)
        own.begun = True
        self._add(own, slow)

    def _join(self, subscription: Subscription) -> None:
        """Merges this subscription into another for the same range, if both have delivered the same state."""
        for other in self._alike[subscription.alike]:
            if other is subscription or not other.begun or other.full or subscription.full:
                continue
            if other.reconciler.agrees(subscription.reconciler):
                other.reconciler.learn(subscription.reconciler)
                self.shared += len(subscription.listeners)
                other.wanted = max(other.wanted, subscription.wanted)
                for listener in subscription.listeners:
                    other.listeners[listener] = None
                    self._of[listener] = other
                self._drop(subscription)
                return

    # --- time

    def tick(self, now: float) -> None:
        if now < self._next_at:
            return
        for subscription in [each for each in self._ranges.values() if each.next_at <= now]:
            self._tick(subscription, now)
            if subscription.begun and subscription.next_at > now and subscription.id in self._ranges:
                self._join(subscription)
        self._time_out_reads(now)
        self._next_at = min((each.next_at for each in self._ranges.values()), default=inf)

    def _tick(self, subscription: Subscription, now: float) -> None:
        try:
            subscription.tick(now)
        except DHTError as error:
            self._fail(subscription, error)

    def wake(self, subscription: Subscription) -> None:
        subscription.next_at = self._next_at = -inf
        self.on_wake()

    def wake_all(self) -> None:
        """Rechecks all subscriptions because the members or their links have changed."""
        for subscription in self._ranges.values():
            self.wake(subscription)

    def end(self, error: DHTError) -> None:
        """Fails all watches with this error."""
        for subscription in list(self._ranges.values()):
            self._fail(subscription, error)

    # --- the cluster

    def spare(self, nodes: int) -> int:
        """Returns how many replicas of a key a watch can do without and still see every write: a quorum minus one
        (W2)."""
        return majority(min(self.view.replica_count, nodes)) - 1

    def send(self, name: str, message: Message) -> bool:
        """Sends a watch message, unless the node is disconnected."""
        node = self.view.nodes.get(name)
        if node is None or not node.links:
            return False
        try:
            node.links[0].send(message)
        except (TransportError, Overloaded):
            return False
        return True

    # --- messages

    def take(self, node: FollowedNode, link: Link, message: Changes | Followed) -> None:
        subscription = self._ranges.get(message.id)
        if subscription is None:
            if not isinstance(message, Followed) or message.error is None:
                self.send(node.node_id, Unfollow(message.id))  # The earlier Unfollow was lost.
            return
        self.wake(subscription)
        if isinstance(message, Changes):
            subscription.take_changes(node, message)
        else:
            subscription.take_followed(node, link, message)
        subscription.continue_catch_up(self.clock.monotonic())

    def read(self, subscription: Subscription, keys: list[bytes], now: float) -> None:
        """Reads these keys at QUORUM, including their tombstones."""
        number = self.number()
        timeout_s = subscription.read_timeout_s
        if self.view.read(Get(number, Consistency.QUORUM, int(timeout_s * 1000), keys, dead=True)):
            self.reads += 1
            subscription.reading.update(keys)
            self._reading[number] = _Read(subscription, keys, now, now + timeout_s + 0.1)

    def verify(self, subscription: Subscription, keys: list[bytes], now: float) -> None:
        """Reads these keys at ALL. Nothing waits for the result, because the read fails while any replica is down."""
        number = self.number()
        if self.view.read(Get(number, Consistency.ALL, int(VERIFY_INTERVAL_S * 1000), keys)):
            self.reads += 1
            self._verifying[number] = _Read(subscription, keys, now, now + VERIFY_INTERVAL_S)

    def _on_verify_reply(self, read: _Read, reply: GetReply) -> None:
        if reply.error is None:
            now = self.clock.monotonic()
            failed = dict(reply.errors or ())
            for place, key in enumerate(read.keys):
                if place not in failed:
                    read.subscription.reconciler.verified(key, read.began, now)
            self.wake(read.subscription)

    def take_read(self, reply: GetReply) -> bool:
        """Passes a read's reply to the watch that issued the read. Returns False if no watch is waiting for it."""
        if reply.id in self._verifying:
            self._on_verify_reply(self._verifying.pop(reply.id), reply)
            return True
        is_late = reply.id in self._overdue
        read = (self._overdue if is_late else self._reading).pop(reply.id, None)
        if read is None:
            return False
        subscription, keys, began, _ = read
        now = self.clock.monotonic()
        reconciler = subscription.reconciler
        overdue = subscription.overdue
        subscription.note_read_duration(now - began)
        if not is_late:
            subscription.reading.difference_update(keys)
        if reply.error is not None or len(reply.records) != len(keys):
            for key in () if is_late else keys:
                reconciler.failed(key, now)
            if reply.error is not None:
                subscription.read_failed(keys, reply.error, now)
            return True
        failed = dict(reply.errors or ())
        for place, (key, record) in enumerate(zip(keys, reply.records, strict=True)):
            if is_late and began < overdue.get(key, inf):
                continue  # Another read has settled the key, and a deletion may since have been forgotten.
            if place not in failed:
                overdue.pop(key, None)
                subscription.starting.failing.pop(key, None)
                reconciler.settled(key, record, began)
            elif failed[place][0] != Truncated.code:  # The others stay due.
                reconciler.failed(key, now)
                subscription.read_failed([key], failed[place], now)
        self.wake(subscription)
        subscription.continue_catch_up(now)
        if len(keys) + len(reconciler.due) > READ_KEYS and subscription.id in self._ranges:
            subscription.settle(now)  # One read per tick would work off a backlog at only 5,000 keys per second.
        return True

    def _time_out_reads(self, now: float) -> None:
        """Times out unanswered reads, so that keys that are still due are read again. A late reply is still used if it
        arrives before the reply to the retry."""
        for number in [number for number, read in self._reading.items() if now > read.until]:
            subscription, keys, began, until = self._overdue[number] = self._reading.pop(number)
            subscription.note_read_duration(until - began)
            subscription.reading.difference_update(keys)
            for key in keys:
                subscription.overdue.setdefault(key, began)
        for reads in (self._overdue, self._verifying):
            for number in [number for number, read in reads.items() if now > read.until + LATE_REPLY_GRACE_S]:
                del reads[number]
