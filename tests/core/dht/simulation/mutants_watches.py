"""Watch and cache mutants. Each breaks one of the rules W1 to W12 and C1 to C5, as in mutants_core.py."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from typing import Any
from unittest import mock

from agi.core.dht.client.api.cache import CacheListener
from agi.core.dht.protocol.wire.messages import FRESH
from agi.core.dht.replica.replica import Replica
from agi.core.dht.ring.transition import majority
from agi.core.dht.watch import reconcile
from agi.core.dht.watch.cache_entries import CachedValue, CacheEntries, InFlightRead
from agi.core.dht.watch.feed_state import Feed
from agi.core.dht.watch.feeds import Feeds
from agi.core.dht.watch.manager import WatchManager
from agi.core.dht.watch.reconcile import NOTHING, Reconciler
from agi.core.dht.watch.subscriptions import Subscription


def _first_net_alone(bug: Any) -> AbstractContextManager[Any]:
    """Applies a mutant and also disables the recheck for writes that a read missed (W4), which would mask most
    cases."""
    planted = ExitStack()
    planted.enter_context(mock.patch.object(reconcile, "UNCONFIRMED_REREAD_S", float("inf")))
    planted.enter_context(mock.patch.object(Reconciler, "recheck", lambda self, now: None))
    planted.enter_context(bug)
    return planted


def repairs_unheard() -> AbstractContextManager[Any]:
    real = Replica.write

    def write(self: Replica, mode: Any, *request: Any, **more: Any) -> None:
        watching = self.feeds
        self.feeds = self.feeds if mode == FRESH else None
        try:
            real(self, mode, *request, **more)
        finally:
            self.feeds = watching

    return _first_net_alone(mock.patch.object(Replica, "write", write))


def one_replica_heard() -> AbstractContextManager[Any]:
    real = Subscription._nodes

    def nodes(self: Subscription) -> Any:
        return dict(sorted(real(self).items())[:1])

    return mock.patch.object(Subscription, "_nodes", nodes)


def one_report_is_told() -> AbstractContextManager[Any]:
    real = Reconciler.report
    begin = Reconciler.__init__

    def begun(self: Reconciler, _: Any, *more: Any) -> None:
        begin(self, lambda key: [["any"]], *more)

    def report(self: Reconciler, node: str, *about: Any, **more: Any) -> None:
        real(self, "any", *about, **more)

    patches = ExitStack()
    patches.enter_context(mock.patch.object(Reconciler, "__init__", begun))
    patches.enter_context(mock.patch.object(Reconciler, "report", report))
    return patches


def told_before_sync() -> AbstractContextManager[Any]:
    real = Replica.read

    def read(self: Replica, keys: list[bytes], done: Any, **more: Any) -> None:
        if getattr(done, "func", None) is None or done.func.__qualname__ != "Feeds._send" or self._committer is None:
            real(self, keys, done, **more)
            return
        overlay = self._committer.overlay
        done([overlay(key) or held for key, held in zip(keys, self.store.read(keys), strict=True)], None)

    return mock.patch.object(Replica, "read", read)


def full_set_dropped() -> AbstractContextManager[Any]:
    def bound(self: Feeds, feed: Any) -> None:
        if len(feed.dirty) > self.pace.keys_max:
            feed.dirty.clear()

    return mock.patch.object(Feeds, "_bound", bound)


def expiry_unnoticed() -> AbstractContextManager[Any]:
    return mock.patch.object(Reconciler, "expired", lambda self, now_ms, now: None)


def old_read_counts() -> AbstractContextManager[Any]:
    """A read that found nothing overrides changes reported after it began."""
    real = Reconciler.settled

    def settled(self: Reconciler, key: bytes, record: bytes | None, began: float) -> None:
        if key in self._delivered_at:
            self._delivered_at[key] = min(self._delivered_at[key], began)
        real(self, key, record, began)

    return mock.patch.object(Reconciler, "settled", settled)


def later_reports_lost() -> AbstractContextManager[Any]:
    """A read also decides what was reported after it began."""
    real = Reconciler.settled

    def settled(self: Reconciler, key: bytes, record: bytes | None, began: float) -> None:
        if key in self._heard_at:
            self._heard_at[key] = min(self._heard_at[key], began)
        real(self, key, record, began)

    return _first_net_alone(mock.patch.object(Reconciler, "settled", settled))


def reclaimed_unnoticed() -> AbstractContextManager[Any]:
    return mock.patch.object(Reconciler, "passed", lambda self, node, span, keys, now: None)


def gap_ignored() -> AbstractContextManager[Any]:
    real = Subscription._recover_gap

    def catch_up(self: Subscription, name: str, feed: Feed, now: float) -> None:
        if self.begun:
            feed.synced = True
            feed.whole_since = now
            feed.proven = now
        else:
            real(self, name, feed, now)

    return mock.patch.object(Subscription, "_recover_gap", catch_up)


def spared_unasked() -> AbstractContextManager[Any]:
    """The other nodes need not have answered since a node came back without its feed."""
    real = Subscription._recover_gap

    def catch_up(self: Subscription, name: str, feed: Feed, now: float) -> None:
        others = {other: other.proven for other in self.feeds.values() if other is not feed}
        for other in others:
            other.proven = float("inf")
        real(self, name, feed, now)
        for other, proven in others.items():
            other.proven = proven

    return mock.patch.object(Subscription, "_recover_gap", catch_up)


def joiner_counts_as_replica() -> AbstractContextManager[Any]:
    """W2: a joining node raises the number of nodes that a watch may do without."""
    return mock.patch.object(WatchManager, "spare", lambda self, nodes: majority(min(self.view.factor, nodes)) - 1)


def any_epoch_counts() -> AbstractContextManager[Any]:
    """W2: what a node listed while it was joining still counts after the join."""
    return mock.patch.object(Subscription, "_counts", lambda self, feed: feed.synced)


def sole_replica_spared() -> AbstractContextManager[Any]:
    """W9: a node skips its listing although no other node has its keys."""
    real = Subscription._recover_gap

    def catch_up(self: Subscription, name: str, feed: Feed, now: float) -> None:
        with mock.patch.object(WatchManager, "spare", return_value=1):
            real(self, name, feed, now)

    return mock.patch.object(Subscription, "_recover_gap", catch_up)


def listed_once() -> AbstractContextManager[Any]:
    """A lost listing request is retried without asking for the listing."""
    real = Subscription._probe

    def probe(self: Subscription, name: str, feed: Feed, now: float) -> None:
        wanted = feed.listing
        feed.listing = feed.listing and not feed.probe
        real(self, name, feed, now)
        feed.listing = wanted

    return mock.patch.object(Subscription, "_probe", probe)


def newcomers_unheard() -> AbstractContextManager[Any]:
    real = Subscription._nodes
    first: dict[Subscription, set[str]] = {}

    def nodes(self: Subscription) -> Any:
        found = real(self)
        known = first.setdefault(self, set(found))
        return {name: node for name, node in found.items() if name in known}

    return mock.patch.object(Subscription, "_nodes", nodes)


# --- caches


def own_writes_unseen() -> AbstractContextManager[Any]:
    return mock.patch.object(CacheEntries, "wrote", lambda self, keys: None)


def reports_ignored() -> AbstractContextManager[Any]:
    real = CacheEntries.on_change

    def on_change(self: CacheEntries, key: bytes, record: bytes | None) -> None:
        shown = self._entries.copy()
        real(self, key, record)
        self._entries = shown

    return mock.patch.object(CacheEntries, "on_change", on_change)


def shown_at_any_age() -> AbstractContextManager[Any]:
    real = CacheEntries.get

    def get(self: CacheEntries, key: bytes) -> Any:
        found = real(self, key)
        return found if found is not None else self._entries.get(key)

    return mock.patch.object(CacheEntries, "get", get)


def rests_on_any_majority() -> AbstractContextManager[Any]:
    """Any replicas count as witnesses, not only those that answered the read."""
    real = CacheListener.witnesses

    def witnesses(self: CacheListener, key: bytes, names: Any, watch_manager: Any) -> Any:
        return real(self, key, watch_manager.view.nodes, watch_manager)

    def get(self: CacheEntries, key: bytes) -> CachedValue | None:
        shown = self._entries.get(key)
        since = self._now() - self.max_stale_s
        if shown is None or shown.began >= since:
            return shown
        heard = [witness.proven >= since for witness, _ in shown.witnesses or ()]
        return shown if heard and sum(heard) >= majority(len(heard)) else None

    patches = ExitStack()
    patches.enter_context(mock.patch.object(CacheListener, "witnesses", witnesses))
    patches.enter_context(mock.patch.object(CacheEntries, "get", get))
    return patches


def fill_races() -> AbstractContextManager[Any]:
    """A read fills the cache, though something newer was reported since it began."""
    real = CacheEntries.end

    def end(self: CacheEntries, reading: InFlightRead, record: bytes | None, witnesses: Any, *rest: Any) -> None:
        reading.newest = NOTHING
        real(self, reading, record, witnesses, *rest)

    return mock.patch.object(CacheEntries, "end", end)


class _Unchanged:
    """A witness of which some attributes never change."""

    def __init__(self, witness: Any, **fixed: Any) -> None:
        self._witness = witness
        self.__dict__.update(fixed)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._witness, name)


def _rests_on(fixed: Callable[[InFlightRead], dict[str, Any]]) -> AbstractContextManager[Any]:
    real = CacheEntries.end

    def end(self: CacheEntries, reading: InFlightRead, record: bytes | None, witnesses: Any, *rest: Any) -> None:
        unchanged = None if witnesses is None else [_Unchanged(each, **fixed(reading)) for each in witnesses]
        real(self, reading, record, unchanged, *rest)

    return mock.patch.object(CacheEntries, "end", end)


def rests_on_forgetful() -> AbstractContextManager[Any]:
    """A node still counts as a witness after it has forgotten the client."""
    return _rests_on(lambda reading: {"name": 0, "renewed_at": 0.0})


def rests_on_old_epoch() -> AbstractContextManager[Any]:
    """A node still counts as a witness after a membership change."""
    return _rests_on(lambda reading: {"epoch": reading.epoch})
