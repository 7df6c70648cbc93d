"""The entries of a client-side cache, and the rules for when one may be served.

The replicas that answered a QUORUM read are its witnesses. Every write that is acknowledged later is on a majority, so
it reaches at least one of them, and each replica reports what it merges. A value may therefore be served as long as all
of its witnesses keep responding and none reports anything newer (C2 to C5).

A read that began less than `max_stale` ago needs no witnesses, because its value is within the staleness bound. If the
nodes do not report changes, values are served for that long. So are values with a TTL, up to their expiry, because no
replica reports that a value has expired.

Rules such as (C2) are in design/protocol.md.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Sequence
from math import inf
from typing import NamedTuple, Protocol

from agi.core.dht.protocol.formats.record import EXPIRES, FLAGS, HEADER, HELD, REGISTER, VALUE_OMITTED, expires_ms_of
from agi.core.dht.watch.reconcile import NOTHING, Stamp, is_newer, may_have_changed, stamp_of

ENTRY_BYTES = 500
"""The memory overhead of one cache entry in bytes, in addition to its key and value."""
UNKNOWN: Stamp = b"\xff" * 17
"""A placeholder version that sorts above all real ones. It means that the key has changed to an unknown state."""


class Witness(Protocol):
    """The client's subscription to one replica's key changes (its feed). A cached value stays valid while the replicas
    that returned it, its witnesses, keep reporting and report nothing newer.

    Attributes:
        name: the feed's id. A new id means that the node lost the feed, and with it any unreported changes.
        renewed_at: when the feed got this id.
        proven: the time up to which the node has reported all changes.
        epoch: the node's topology epoch at the time `proven`.
    """

    name: int
    renewed_at: float
    proven: float
    epoch: int


class InFlightRead:
    """A read whose result will be cached unless the key changes before the reply arrives.

    Attributes:
        newest: the key's newest version that any replica has reported since the read began.
        suspended_s: how long the client's machine had been suspended in total when the read began.
    """

    __slots__ = ("began", "epoch", "key", "newest", "suspended_s")

    def __init__(self, key: bytes, began: float, epoch: int, suspended_s: float) -> None:
        self.suspended_s = suspended_s
        self.key = key
        self.began = began
        self.epoch = epoch
        self.newest = NOTHING


class CachedValue(NamedTuple):
    """A value in the client's cache. `witnesses` lists the replicas that returned it and must report later changes, or
    is None if they are unknown. Each is paired with the id of its change subscription, so that a lost subscription is
    detected. `expires` is when its TTL ends, by the client's clock. `suspended_s` is copied from its
    `InFlightRead`."""

    value: bytes | None
    stamp: Stamp
    began: float
    epoch: int
    witnesses: Sequence[tuple[Witness, int]] | None
    expires: float
    suspended_s: float


class CacheEntries:
    """The entries of one cache.

    Args:
        max_stale_s: the staleness bound. Reads see every write that was acknowledged longer ago.
        now, boottime: the client's clock, without and with the time for which its machine was suspended.
    """

    def __init__(
        self, max_stale_s: float, bytes_max: int, now: Callable[[], float], boottime: Callable[[], float]
    ) -> None:
        self.max_stale_s = max_stale_s
        self._bytes_max = bytes_max
        self._bytes = 0
        self._now = now
        self._boottime = boottime
        self._entries: OrderedDict[bytes, CachedValue] = OrderedDict()  # A dict is slow to find its oldest entry.
        self._reading: dict[bytes, list[InFlightRead]] = {}
        self._ended: dict[bytes, tuple[float, Stamp, float]] = {}
        """Detects overlapping reads that disagree. For each key with reads in flight: when the last read ended, the
        version that it found, and when a read last found a different one."""

    def __len__(self) -> int:
        return len(self._entries)

    def get(self, key: bytes) -> CachedValue | None:
        """Returns the cached entry if it may be served now, or None if the key must be read. Thread-safe."""
        found = self._entries.get(key)
        if found is None:
            return None
        now = self._boottime() - found.suspended_s  # The monotonic time, plus any suspend since the read.
        since = now - self.max_stale_s
        if found.began >= since:
            return found if now < found.expires else None
        if found.witnesses is None:
            return None
        for witness, name in found.witnesses:
            if witness.name != name or witness.proven < since or witness.epoch != found.epoch:
                return None
        return found

    # --- reads

    def begin(self, key: bytes, epoch: int) -> InFlightRead:
        """Registers the start of a read. The caller must finish it with `end` or `failed`."""
        boottime = self._boottime()
        now = self._now()
        reading = InFlightRead(key, now, epoch, boottime - now)
        self._reading.setdefault(key, []).append(reading)
        return reading

    def failed(self, reading: InFlightRead) -> None:
        self._unregister(reading)

    def _unregister(self, reading: InFlightRead) -> None:
        in_flight = self._reading[reading.key]
        in_flight.remove(reading)
        if not in_flight:
            del self._reading[reading.key]
            self._ended.pop(reading.key, None)

    def end(
        self, reading: InFlightRead, record: bytes | None, witnesses: Collection[Witness] | None, cluster_ms: int = 0
    ) -> None:
        """Caches the result of a read, unless something newer was reported since it began, or an overlapping read found
        a different state (C3).

        Args:
            witnesses: the majority of replicas that answered, or None if they are unknown.
            cluster_ms: the time by the nodes' clocks, or 0 if it is unknown.
        """
        key = reading.key
        stamp = NOTHING if record is None else stamp_of(record)
        outdated = is_newer(reading.newest, stamp)
        ended_at, state, differed_at = self._ended.get(key, (-inf, stamp, -inf))
        if state != stamp:
            differed_at = ended_at
        if not outdated:
            self._ended[key] = self._now(), stamp, differed_at
        self._unregister(reading)
        if outdated:
            return
        self._drop(key)
        # If overlapping reads differ, it is unknown which one found the newer state.
        if differed_at >= reading.began:
            return
        if record is not None and len(record) - HEADER > self._bytes_max:  # It would only evict all other values.
            return
        expires = inf
        if record is not None and record[FLAGS] & EXPIRES:
            if not cluster_ms:
                return
            # `cluster_ms` lags by up to a round trip, so count from the start of the read.
            expires = reading.began + (expires_ms_of(record) - cluster_ms) / 1000
            witnesses = None
        if witnesses is not None and any(witness.renewed_at > reading.began for witness in witnesses):
            witnesses = None
        value = None if record is None else record[HEADER:]
        self._bytes += _size(key, value)
        names = None if witnesses is None else [(witness, witness.name) for witness in witnesses]
        self._entries[key] = CachedValue(
            value, stamp, reading.began, reading.epoch, names, expires, reading.suspended_s
        )
        while self._bytes > self._bytes_max:
            self._drop(next(iter(self._entries)))

    # --- changes

    def on_change(self, key: bytes, record: bytes | None) -> None:
        """Invalidates a key's cached value if a replica reports a newer or unknown state. One replica's report is
        enough (C2). `record` is None if the replica has no record, and empty if it did not send it."""
        stamp = _reported_stamp(record) if record else UNKNOWN
        found = self._entries.get(key)
        if found is not None and is_newer(stamp, found.stamp):
            self._drop(key)
        for reading in self._reading.get(key, ()):
            if is_newer(stamp, reading.newest):
                reading.newest = stamp

    def passed(self, span: tuple[bytes, bytes], listed: Iterable[bytes]) -> None:
        """Handles a replica's complete list of its keys in the key range `span`. Invalidates cached keys that are
        missing from it, because they may have been deleted and garbage-collected."""
        there = set(listed)
        start, end = span
        for key in [key for key in (*self._entries, *self._reading) if start <= key < end and key not in there]:
            self.on_change(key, None)

    def wrote(self, keys: Iterable[bytes]) -> None:
        """Invalidates keys that this client has written, so that it reads its own writes (C1)."""
        for key in keys:
            self.on_change(key, None)

    def clear(self) -> None:
        self._entries.clear()
        self._bytes = 0

    def _drop(self, key: bytes) -> None:
        found = self._entries.pop(key, None)
        if found is not None:
            self._bytes -= _size(key, found.value)


def _reported_stamp(record: bytes) -> Stamp:
    """Returns the state that a replica's report shows. A transaction rewrites the keys that it only reads, but with
    their versions unchanged (X13, X19)."""
    if record[FLAGS] & REGISTER and record[FLAGS] & VALUE_OMITTED and len(record) > HEADER:
        return record[HEADER:]
    if record[FLAGS] & HELD and (record[FLAGS] & VALUE_OMITTED or may_have_changed(record)):
        return UNKNOWN
    return stamp_of(record)


def _size(key: bytes, value: bytes | None) -> int:
    return len(key) + len(value or b"") + ENTRY_BYTES
