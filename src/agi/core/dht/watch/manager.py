"""All watches of one client, or of one node's gRPC callers: routes messages and quorum reads to their subscriptions.

Watches of the same range share one subscription (watch/subscriptions.py) once they have delivered the same state. A
watch that falls behind gets its own subscription again, so that it does not delay the others.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from typing import NamedTuple

from agi.core.dht.errors import DHTError, Overloaded, TransportError, Truncated
from agi.core.dht.protocol.wire.messages import (
    Changes,
    Followed,
    Get,
    GetReply,
    Message,
    Unfollow,
)
from agi.core.dht.ring.transition import majority
from agi.core.dht.runtime.clock import Clock
from agi.core.dht.transport.base import Link
from agi.core.dht.types import Consistency
from agi.core.dht.watch.interfaces import FollowedNode, RangeListener, View, WatchIntervals
from agi.core.dht.watch.reconcile import READ_KEYS, VERIFY_INTERVAL_S
from agi.core.dht.watch.subscriptions import WATCHES_MAX, Subscription

LATE_REPLY_GRACE_S = 600.0
"""How long the reply to a read that has timed out is still accepted. It may be large, and the link slow."""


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
        self.reads = 0
        self.listings = 0
        self.spared = 0
        self.shared = 0
        self.parted = 0
        self.recreations = 0
        self._ranges: dict[int, Subscription] = {}
        self._alike: dict[object, dict[Subscription, None]] = {}
        """The subscriptions that may be merged, by `Subscription.alike`."""
        self._subscription_of: dict[RangeListener, Subscription] = {}
        self._exempt: set[RangeListener] = set()
        self._reading: dict[int, _Read] = {}
        self._overdue: dict[int, _Read] = {}
        """The quorum reads that have timed out, but whose replies are still accepted."""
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
        if listener not in self._exempt and len(self._subscription_of) - len(self._exempt) >= WATCHES_MAX:
            raise Overloaded(f"this client has {WATCHES_MAX} watches already: close some, or watch a common prefix")
        self._add(subscription, [listener])

    def send_first_requests(self, listener: RangeListener) -> None:
        """Sends a new watch's first requests without waiting for the next tick."""
        self._tick(self._subscription_of[listener], self.clock.monotonic())

    def _add(self, subscription: Subscription, listeners: list[RangeListener]) -> None:
        self._ranges[subscription.id] = subscription
        self._alike.setdefault(subscription.alike, {})[subscription] = None
        for listener in listeners:
            subscription.listeners[listener] = None
            self._subscription_of[listener] = subscription
        self.wake(subscription)

    def close(self, listener: RangeListener) -> None:
        self._exempt.discard(listener)
        subscription = self._subscription_of.pop(listener, None)
        if subscription is not None:
            del subscription.listeners[listener]
            if not subscription.listeners:
                self._drop(subscription)

    def resume(self, listener: RangeListener) -> None:
        """Resumes delivery to a listener that is no longer full."""
        if (subscription := self._subscription_of.get(listener)) is not None:
            subscription.resume()
            self.wake(subscription)

    def expiry_of(self, listener: RangeListener, key: bytes) -> int:
        """Returns the expiry time of the value last delivered to a listener for this key, or 0."""
        subscription = self._subscription_of.get(listener)
        return 0 if subscription is None else subscription.reconciler.expiry_of(key)

    def catch_up(self, listener: RangeListener) -> float:
        """Returns the current time, and calls the listener's `caught_up` once all earlier writes are delivered."""
        now = self.clock.monotonic()
        if (subscription := self._subscription_of.get(listener)) is not None:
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

    def split_off_slow(self, subscription: Subscription) -> None:
        """Moves the watches with full buffers to a subscription of their own, so that they do not delay others."""
        slow = [listener for listener in subscription.listeners if listener.full]
        if not 0 < len(slow) < len(subscription.listeners):
            return
        for listener in slow:
            del subscription.listeners[listener]
        own = Subscription(self, self.number(), subscription.start, subscription.end, subscription.timeout_s)
        own.wanted = subscription.wanted
        self.parted += len(slow)
        own.reconciler = subscription.reconciler.copy(own.deliver)
        own.begun = True
        self._add(own, slow)

    def _merge_if_alike(self, subscription: Subscription) -> None:
        """Merges this subscription into another for the same range, if both have delivered the same state."""
        for other in self._alike[subscription.alike]:
            if other is subscription or not other.begun:
                continue
            if other.full or subscription.full:
                continue
            if other.reconciler.agrees(subscription.reconciler):
                other.reconciler.learn(subscription.reconciler)
                self.shared += len(subscription.listeners)
                other.wanted = max(other.wanted, subscription.wanted)
                for listener in subscription.listeners:
                    other.listeners[listener] = None
                    self._subscription_of[listener] = other
                self._drop(subscription)
                return

    # --- time

    def tick(self, now: float) -> None:
        if now < self._next_at:
            return
        for subscription in [each for each in self._ranges.values() if each.next_at <= now]:
            self._tick(subscription, now)
            if subscription.begun and subscription.next_at > now and subscription.id in self._ranges:
                self._merge_if_alike(subscription)
        self._time_out_reads(now)
        self._next_at = min((each.next_at for each in self._ranges.values()), default=inf)

    def _tick(self, subscription: Subscription, now: float) -> None:
        try:
            subscription.tick(now)
        except DHTError as error:
            self._fail(subscription, error)

    def wake(self, subscription: Subscription) -> None:
        subscription.next_at = -inf
        self._next_at = -inf
        self.on_wake()

    def wake_all(self) -> None:
        """Rechecks all subscriptions because the members or their links have changed."""
        for subscription in self._ranges.values():
            self.wake(subscription)

    def forget_versions(self) -> None:
        """Restarts the order of versions, because the cluster was recreated."""
        self.recreations += 1
        for subscription in self._ranges.values():
            subscription.reconciler.forget_versions(self.clock.monotonic())
        self.wake_all()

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
        subscription = read.subscription
        now = self.clock.monotonic()
        subscription.note_read_duration(now - read.began)
        if not is_late:
            subscription.reading.difference_update(read.keys)
        if reply.error is not None or len(reply.records) != len(read.keys):
            if not is_late:  # The keys of a late read have been retried already.
                for key in read.keys:
                    subscription.reconciler.failed(key, now)
            if reply.error is not None:
                subscription.read_failed(read.keys, reply.error, now)
            return True
        self._take_records(read, reply, now, is_late=is_late)
        self.wake(subscription)
        subscription.continue_catch_up(now)
        has_backlog = len(read.keys) + len(subscription.reconciler.due) > READ_KEYS
        if has_backlog and subscription.id in self._ranges:
            subscription.settle(now)  # One read per tick would work off a backlog at only 5,000 keys per second.
        return True

    def _take_records(self, read: _Read, reply: GetReply, now: float, *, is_late: bool) -> None:
        subscription = read.subscription
        reconciler = subscription.reconciler
        overdue = subscription.overdue
        errors = dict(reply.errors or ())
        for place, (key, record) in enumerate(zip(read.keys, reply.records, strict=True)):
            if is_late and read.began < overdue.get(key, inf):
                continue  # Another read has settled the key, and a deletion may since have been forgotten.
            if place not in errors:
                overdue.pop(key, None)
                subscription.starting.failing.pop(key, None)
                reconciler.settled(key, record, read.began)
            elif errors[place][0] != Truncated.code:  # Truncated keys stay due.
                reconciler.failed(key, now)
                subscription.read_failed([key], errors[place], now)

    def _time_out_reads(self, now: float) -> None:
        """Times out unanswered reads, so that keys that are still due are read again. A late reply is still used if it
        arrives before the reply to the retry."""
        for number in [number for number, read in self._reading.items() if now > read.until]:
            read = self._reading.pop(number)
            self._overdue[number] = read
            subscription = read.subscription
            subscription.note_read_duration(read.until - read.began)
            subscription.reading.difference_update(read.keys)
            for key in read.keys:
                subscription.overdue.setdefault(key, read.began)
        for reads in (self._overdue, self._verifying):
            for number in [number for number, read in reads.items() if now > read.until + LATE_REPLY_GRACE_S]:
                del reads[number]
