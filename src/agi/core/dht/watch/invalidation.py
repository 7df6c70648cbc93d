"""Subscriptions that only tell their listener which keys to read again. Unlike watches, they need no initial snapshot.

They keep caches valid (watch/cache_entries.py), and report the ends of jobs (client/jobs/follower.py).
"""

from __future__ import annotations

import abc
from collections.abc import Iterable

from agi.core.dht.errors import DHTError
from agi.core.dht.watch.cache_entries import CacheEntries
from agi.core.dht.watch.feed_state import Feed
from agi.core.dht.watch.manager import WatchManager
from agi.core.dht.watch.reconcile import Reconciler
from agi.core.dht.watch.subscriptions import Subscription

IDLE_S = 10.0
"""After this long without a read of the client's cache, the client checks its cache subscription at each node only as
often as it checks an ordinary watch."""
PROBES = 3
"""How many times per staleness bound (`max_stale`) a client whose cache is in use asks each node to confirm that it has
reported all changes."""


class ChangeListener(abc.ABC):
    """Receives each replica's reports as they come. It never gets the callbacks of a watch, except for `failed`."""

    full = False

    @abc.abstractmethod
    def on_report(self, key: bytes, record: bytes | None) -> None:
        """Called with a record that one replica has stored, which a majority may not have."""

    @abc.abstractmethod
    def on_gap(self) -> None:
        """Called when a node starts reporting. What it stored before is never reported."""

    @abc.abstractmethod
    def failed(self, error: DHTError) -> None:
        """Called when the subscription has failed, so that no further changes are reported."""

    def on_listing(self, span: tuple[bytes, bytes], keys: Iterable[bytes]) -> None:
        """Called with all keys that a node has in a range, after it has lost track of their changes."""
        self.on_gap()

    def on_change(self, key: bytes, version: int, value: bytes | None) -> None:
        """Unused, like `complete` and `caught_up`."""
        return

    def complete(self) -> None:
        return

    def caught_up(self, since: float) -> None:
        return


class CacheReader(ChangeListener):
    """The cache that a subscription keeps valid.

    Attributes:
        kept: the entries to invalidate.
        used_at: the time of the last cache read.
    """

    def __init__(self, kept: CacheEntries) -> None:
        self.kept = kept
        self.used_at = float("-inf")

    def on_report(self, key: bytes, record: bytes | None) -> None:
        self.kept.on_change(key, record)

    def on_listing(self, span: tuple[bytes, bytes], keys: Iterable[bytes]) -> None:
        self.kept.passed(span, keys)

    def on_gap(self) -> None:
        """Does nothing, because cached values that relied on the node's previous feed are no longer served (C5)."""


class _Reports(Reconciler):
    """Passes each key change that a replica reports straight to the listener. Unlike a watch, it does not wait for a
    majority to confirm the change."""

    def __init__(self, listener: ChangeListener) -> None:
        super().__init__(lambda key: None, lambda key, version, value: None, lambda: 0)
        self._listener = listener

    def report(self, node: str, key: bytes, record: bytes | None, now: float, *, sure: bool = True) -> None:
        self._listener.on_report(key, record)

    def passed(self, node: str, span: tuple[bytes, bytes], keys: Iterable[bytes], now: float) -> None:
        self._listener.on_listing(span, keys)


class ChangeSubscription(Subscription):
    """Subscribes a `ChangeListener` to a key range at the nodes that store it."""

    def __init__(self, owner: WatchManager, number: int, start: bytes, end: bytes, listener: ChangeListener) -> None:
        super().__init__(owner, number, start, end, float("inf"))
        self.reconciler = _Reports(listener)
        self.begun = True
        self._listener = listener

    @property
    def alike(self) -> object:
        return self.id  # No other watch can use its feeds.

    def _recover_gap(self, name: str, feed: Feed, now: float) -> None:
        """Treats a node's new change feed as up to date, and leaves the changes from before it to the listener."""
        feed.synced = True
        feed.whole_since = feed.renewed_at
        self._listener.on_gap()


class CacheSubscription(ChangeSubscription):
    """The subscription of a client's cache, which checks the nodes often enough for the cache's staleness bound."""

    _listener: CacheReader

    def check_s(self, now: float) -> float:
        usual_s = super().check_s(now)
        cache = self._listener
        return min(usual_s, cache.kept.max_stale_s / PROBES) if now < cache.used_at + IDLE_S else usual_s
