"""Subscribes to a range in order to invalidate cache entries (watch/cache_entries.py). Unlike a watch, it needs no
initial snapshot."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Protocol

from agi.core.dht.errors import DHTError
from agi.core.dht.watch.cache_entries import CacheEntries
from agi.core.dht.watch.reconcile import Reconciler
from agi.core.dht.watch.subscriptions import Feed, Subscription, WatchManager

IDLE_S = 10.0
"""After this long without a read of the client's cache, the client checks its cache subscription at each node only as
often as it checks an ordinary watch."""
PROBES = 3
"""How many times per staleness bound (`max_stale`) a client whose cache is in use asks each node to confirm that it has
reported all changes."""


class Reader(Protocol):
    """The cache that a subscription keeps valid.

    Attributes:
        kept: the entries to invalidate.
        used_at: the time of the last cache read.
        full: always false.
    """

    kept: CacheEntries
    used_at: float
    full: bool

    def on_change(self, key: bytes, version: int, value: bytes | None) -> None: ...

    def complete(self) -> None: ...

    def caught_up(self, since: float) -> None: ...

    def failed(self, error: DHTError) -> None:
        """Called when the subscription has failed, so the cache will be told of no further changes."""


class _Reports(Reconciler):
    """Passes each key change that a replica reports straight to the client's cache. Unlike a watch, it does not wait
    for a majority to confirm the change."""

    def __init__(self, kept: CacheEntries) -> None:
        super().__init__(lambda key: None, lambda key, version, value: None, lambda: 0)
        self._kept = kept

    def report(self, node: str, key: bytes, record: bytes | None, now: float, *, sure: bool = True) -> None:
        self._kept.on_change(key, record)

    def passed(self, node: str, span: tuple[bytes, bytes], keys: Iterable[bytes], now: float) -> None:
        self._kept.passed(span, keys)


class CacheSubscription(Subscription):
    """Subscribes to changes in a client cache's key range at all nodes, so that outdated entries are invalidated."""

    def __init__(self, owner: WatchManager, number: int, start: bytes, end: bytes, reader: Reader) -> None:
        super().__init__(owner, number, start, end, float("inf"))
        self.reconciler = _Reports(reader.kept)
        self.begun = True
        self._reader = reader

    @property
    def alike(self) -> object:
        return self.id  # No other watch can use its feeds.

    def check_s(self, now: float) -> float:
        usual_s = super().check_s(now)
        return min(usual_s, self._reader.kept.max_stale_s / PROBES) if now < self._reader.used_at + IDLE_S else usual_s

    def _catch_up(self, name: str, feed: Feed, now: float) -> None:
        """Treats a node's new change feed as up to date. Changes from before it do not matter, because cached values
        that relied on the node's previous feed are no longer served (C5)."""
        feed.synced, feed.whole_since = True, feed.renewed_at
