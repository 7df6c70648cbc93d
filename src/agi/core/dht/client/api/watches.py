"""The `DHTClient` methods that watch keys for changes. watch/reader.py has the objects that they return."""

from __future__ import annotations

from agi.core.dht.client.api.base import CallGroup
from agi.core.dht.errors import InvalidRequest
from agi.core.dht.parts.large import hidden_prefixes
from agi.core.dht.types import encode_key
from agi.core.dht.watch.inbox import Events
from agi.core.dht.watch.ranges import of_key, of_prefix
from agi.core.dht.watch.reader import CopiedValues, LiveCopy, Watch


class WatchCalls(CallGroup):
    """The methods of `DHTClient` that report changes."""

    def watch(self, key: str | None = None, *, prefix: str | None = None) -> Watch:
        """Watches a key, or all keys with a prefix, for changes. An empty prefix matches all keys.

        The watch yields a snapshot of the current state, then an event with `complete` set, and then each newer state.
        Intermediate states may be skipped if the application falls behind. A later QUORUM read returns the delivered
        state or a newer one. The watch survives lost connections and node failures (docs/watch.md).

        The snapshot is a scan in key order, so it does not complete while writers add keys ahead of it faster than the
        application takes them.

        If 4,096 watched keys have changes that cannot be confirmed because most of their replicas are down, the whole
        watch pauses until those keys have a quorum again.

        Raises InvalidKey immediately. From the first `await` on it may raise AccessDenied, IdentityRefused, Overloaded
        (1,024 watches are open), ClientClosed, StorageCorrupt and, until the snapshot is complete, Unavailable.
        """
        if (key is None) == (prefix is None):
            raise InvalidRequest("watch needs exactly one of `key` and `prefix`")
        span = of_key(encode_key(key)) if key is not None else _prefixed(prefix)
        return Watch(self._core, span, Events())

    def copy(self, prefix: str) -> LiveCopy:
        """Returns a mapping of all keys with a prefix to their values, which stays up to date while it is open. Open it
        with `async with`; it is fully loaded when the block begins (docs/watch.md). Raises the same errors as
        `watch`."""
        return LiveCopy(self._core, _prefixed(prefix), CopiedValues(hidden_prefixes(prefix)))


def _prefixed(prefix: object) -> tuple[bytes, bytes]:
    return of_prefix(encode_key(prefix) if prefix != "" else b"")
