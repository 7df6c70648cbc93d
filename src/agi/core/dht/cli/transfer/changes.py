"""Finds out whether a dump is one state of the store, by a double collect: if a second scan finds the same versions as
the dump did, no key changed between its two reads, so the dump is the state between the two scans.

Scans cannot see a key that comes and goes between them, so a subscription also reports writes as they happen.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Iterable

import xxhash

from agi.core.dht.client.api.parts import PartsStore
from agi.core.dht.client.core.base import ClientCore
from agi.core.dht.errors import DHTError, StorageCorrupt
from agi.core.dht.parts import is_part
from agi.core.dht.parts.reserved import PROCESS_PREFIXES, is_internal
from agi.core.dht.protocol.formats.record import FLAGS, HEADER, VALUE_OMITTED, hlc_of, is_live
from agi.core.dht.protocol.hlc import physical_ms
from agi.core.dht.protocol.registers.consensus import as_plain, is_register
from agi.core.dht.queues.keys import KEYS
from agi.core.dht.types import LOCK_PREFIX, Entry
from agi.core.dht.watch.invalidation import ChangeListener, ChangeSubscription
from agi.core.dht.watch.ranges import of_prefix

_PRECISION_BITS = 10
_SKIPPED = (LOCK_PREFIX.decode(), *PROCESS_PREFIXES)


def _is_checked(key: str) -> bool:
    """Locks and Redis ports renew their keys by themselves, and a queue's dump has a guarantee of its own (Q17)."""
    return not key.startswith(_SKIPPED) and not (key.startswith((KEYS, "journal::")) and is_internal(key))


class Versions:
    """A digest of the keys and versions that a scan has read.

    Keys are summed by their remaining lifetime, so that those that may have expired can be left out afterwards. The
    lifetime is rounded down like a float, which bounds the number of sums.
    """

    def __init__(self, began_ms: int) -> None:
        self._began_ms = began_ms
        self._sums: Counter[int | None] = Counter()
        self.newest = 0, ""
        """The highest version, and its key."""

    def add(self, entries: Iterable[Entry]) -> None:
        for entry in entries:
            if _is_checked(entry.key):
                self._sums[self._lifetime_ms(entry)] += xxhash.xxh3_64_intdigest(entry.key.encode(), entry.version)
                self.newest = max(self.newest, (entry.version, entry.key))

    def alive_at(self, time_ms: int) -> dict[int | None, int]:
        passed_ms = time_ms - self._began_ms
        return {lifetime: total for lifetime, total in self._sums.items() if lifetime is None or lifetime > passed_ms}

    def _lifetime_ms(self, entry: Entry) -> int | None:
        if entry.expires_ms is None:
            return None
        lifetime = max(0, entry.expires_ms - self._began_ms)
        dropped = max(0, lifetime.bit_length() - _PRECISION_BITS)
        return lifetime >> dropped << dropped


class ChangeCheck(ChangeListener):
    """Checks one dump. Its methods must run in the client's event loop.

    Attributes:
        dumped: receives the pages that the dump reads.
        example: a key that has changed, if one is known.
    """

    def __init__(self, core: ClientCore, prefix: str) -> None:
        self._core = core
        self._prefix = prefix
        self._began_ms = self._began_version_ms = 0
        self.dumped = Versions(0)
        self.example = ""

    async def begin(self) -> None:
        self._began_ms = self._core.time.expiry_ms()
        self._began_version_ms = self._core.time.version_ms()
        self.dumped = Versions(self._began_ms)
        with contextlib.suppress(DHTError):  # The second scan does not depend on it.
            watches = self._core.subscriptions()
            watches.begin(ChangeSubscription(watches, watches.number(), *of_prefix(self._prefix.encode()), self), self)
            watches.send_first_requests(self)

    async def has_changed(self, store: PartsStore) -> bool:
        """Scans again with `store`, unless a change is known already. Raises the errors of a scan."""
        current = Versions(self._began_ms)
        cursor = store.start_scan(self._prefix)
        while cursor.has_pages and not self.example:
            current.add(await store.next_page(cursor))
            if current.newest > self.dumped.newest:
                self.example = current.newest[1]
        now_ms = self._core.time.expiry_bound_ms()
        return bool(self.example) or current.alive_at(now_ms) != self.dumped.alive_at(now_ms)

    def on_report(self, key: bytes, record: bytes | None) -> None:
        if not self.example and is_register(record) and not record[FLAGS] & VALUE_OMITTED:
            with contextlib.suppress(StorageCorrupt):
                record = as_plain(key, record)
        if self.example or record is None or not is_live(record, self._began_ms):
            return
        name = key.decode(errors="replace")
        is_new = physical_ms(hlc_of(record)) > self._began_version_ms  # Repair reports old records.
        if is_new and _is_checked(name) and not is_part(name, record[HEADER:]):
            self.example = name

    def on_gap(self) -> None:
        """The second scan covers it."""

    def failed(self, error: DHTError) -> None:
        """The second scan covers it."""
