"""Long polling for the console: holds a browser's request until the key changes.

All viewers of a key share one watch, which is closed soon after the last one leaves. Only a few requests are held,
because each occupies a connection that health probes may need. Other viewers poll every 2 s, as do all viewers if the
cluster does not support watches.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import Callable

from agi.core.dht.errors import DHTError, TimedOut
from agi.core.dht.watch.inbox import Inbox
from agi.core.dht.watch.ranges import of_key

WAIT_S = 4.0
"""How long a browser's request waits for a key to change. It is below the 8 s after which the console page gives up."""
SETTLE_S = 0.05
"""The delay between a key's change and the reply to the browser, so that the slowest replica has the write too."""
KEEP_S = 15.0
WAITING_MAX = 16

Follow = Callable[[bytes, bytes, Inbox], Callable[[], None]]
"""A function that starts watching a key range and delivers its changes to an `Inbox`. It returns a function that stops
the watch, and raises DHTError."""


class _KeyWatch(Inbox):
    """A watch on one key, shared by all browsers that display that key in the console.

    Attributes:
        name: a serial number that distinguishes this watch from a later one on the same key.
    """

    def __init__(self, name: int) -> None:
        super().__init__()
        self.name = name
        self.changes = 0
        self.used_at = 0.0
        self.end: Callable[[], None] = lambda: None

    @property
    def seen(self) -> str:
        """An opaque token that changes whenever the watched key does, or an empty string if the watch has failed."""
        return "" if self.error is not None else f"{self.name}.{self.changes}"

    def on_change(self, key: bytes, version: int, value: bytes | None) -> None:
        self.changes += 1
        self._news.set()

    def complete(self) -> None:
        """Called once the watch has delivered the key's initial state. It does nothing, because the browser fetches
        that state itself."""


class LongPolls:
    def __init__(self, follow: Follow) -> None:
        self._follow = follow
        self._watches: dict[bytes, _KeyWatch] = {}
        self._names = itertools.count(1)
        self._waiting = 0

    async def changed(self, key: bytes, seen: str) -> str:
        """Waits up to WAIT_S for the key to change from the state `seen`, a token from an earlier call.

        Returns immediately if `seen` is empty. The result is the current token, or an empty string if the caller must
        fall back to polling.
        """
        watch = self._watches.get(key)
        if watch is None:
            if len(self._watches) >= WAITING_MAX:
                return ""
            watch = self._begin(key)

        now = asyncio.get_running_loop().time
        watch.used_at = now()
        if seen and seen == watch.seen:
            if self._waiting >= WAITING_MAX:
                return ""

            self._waiting += 1
            try:
                with contextlib.suppress(TimedOut):
                    await watch.wait(lambda: watch.seen != seen, WAIT_S)
                    await asyncio.sleep(SETTLE_S)
            except DHTError:
                return ""
            finally:
                self._waiting -= 1
                watch.used_at = now()
        return watch.seen

    def _begin(self, key: bytes) -> _KeyWatch:
        watch = self._watches[key] = _KeyWatch(next(self._names))
        try:
            watch.end = self._follow(*of_key(key), watch)
        except DHTError as error:
            watch.failed(error)
        self._check(key, watch)
        return watch

    def _check(self, key: bytes, watch: _KeyWatch) -> None:
        """Closes the watch once it has no viewers. The next viewer then reopens it, even if it had failed."""
        loop = asyncio.get_running_loop()
        if watch.used_at and loop.time() > watch.used_at + KEEP_S:
            del self._watches[key]
            watch.end()
        else:
            loop.call_later(KEEP_S, self._check, key, watch)
