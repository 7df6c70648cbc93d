"""Keyspace notifications on __keyspace@0__:KEY and __keyevent@0__:EVENT, as with Redis's `notify-keyspace-events`.

They are derived from a watch, which reports each key's latest state, whichever client wrote it. The event therefore
reflects the value's type or a new expiry rather than the command, and rapid changes to a key may be coalesced. The port
watches only while there are subscribers.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import re
from collections.abc import Awaitable, Callable

import structlog

from agi.core.dht.client import DHTClient
from agi.core.dht.client.api.base import core_of
from agi.core.dht.errors import DHTError
from agi.core.dht.redis.engine.pubsub import Channels, Subscriber
from agi.core.dht.redis.engine.watches import watching
from agi.core.dht.redis.model.glob import literal
from agi.core.dht.redis.model.values import OWN_PREFIXES, key_of, kind_stored, prefix_of
from agi.core.dht.redis.resp.replies import RedisError
from agi.core.dht.watch.inbox import WatchEvent

_log = structlog.get_logger("agi.core.dht.redis.engine.keyspace_events")

BEGIN_S = 10.0
"""How long a subscription to keyspace notifications waits for the underlying watch to start. Once it has, no later
change is missed."""
BACKOFF_S = 5.0
"""The backoff before a failed watch is restarted."""
EARLY_MS = 100
"""The tolerance for clock skew when expiry times are compared. A key that disappears up to this long before its expiry
is reported as expired rather than deleted."""
EVENTS = {
    "string": (b"set", "$"), "hash": (b"hset", "h"), "list": (b"rpush", "l"), "set": (b"sadd", "s"),
    "zset": (b"zadd", "z"), "stream": (b"xadd", "t"),
}  # fmt: skip
"""For each value type: the event for a write, and the `notify-keyspace-events` flag that enables it."""
_ALL = "g$lshztxed"
_DATABASE = re.compile(r"resp:db(\d+):")
_SUBSCRIBED = re.compile(rb"__key(?:space|event)@(\d+)__:")


class KeyspaceNotifier:
    """Publishes Redis keyspace notifications to the subscribers connected to this node.

    Args:
        proxy: the id of the node that watches keys on behalf of this process, or empty if the process watches them
            itself (redis/engine/watches.py).
    """

    def __init__(self, client: Callable[[], Awaitable[DHTClient]], channels: Channels, proxy: str = "") -> None:
        self._flags: dict[str, str] = {}
        """Each user's `notify-keyspace-events` flags."""
        self._client = client
        self._channels = channels
        self._proxy = proxy
        self._watches: dict[str, tuple[asyncio.Task[None], asyncio.Event]] = {}

    def flags_of(self, user: str) -> str:
        return self._flags.get(user, "AKE")

    def allow(self, user: str, flags: str) -> None:
        """Sets a user's `notify-keyspace-events` flags. Raises RedisError."""
        if set(flags) - set("AKEmn" + _ALL):
            raise RedisError("ERR CONFIG SET failed (possibly related to argument 'notify-keyspace-events')")
        self._flags[user] = "".join(letter for letter in f"A{_ALL}KEmn" if letter in flags)  # In Redis's order.

    async def begin(self) -> None:
        """Starts a watch for each database that has subscribers."""
        for prefix in self._wanted():
            if prefix not in self._watches:
                began = asyncio.Event()
                watch = self._watch(prefix, began)
                self._watches[prefix] = asyncio.get_running_loop().create_task(watch, name="notices"), began
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(BEGIN_S):
                    await self._watches[prefix][1].wait()

    def _wanted(self) -> set[str]:
        """Returns the key prefixes of the databases that have subscribers. The prefix of database 0 is empty."""
        words = [word for kind in ("", "p") for word in self._channels.subscribers[kind] if word.startswith(b"__key")]
        if any(self._flags.values()):  # As in Redis, patterns such as * get notifications only once flags were set.
            words += [word for word in self._channels.subscribers["p"] if b"__key".startswith(literal(word))]
        named = [_SUBSCRIBED.match(word) for word in words]
        return {prefix_of(int(found[1])) if found else "" for found in named}

    async def _watch(self, prefix: str, began: asyncio.Event) -> None:
        """Watches the keys of one Redis database, which start with `prefix`, and publishes a notification for each
        change until no subscriber is left."""
        expiries: dict[str, int] = {}
        try:
            while prefix in self._wanted():
                try:
                    client, in_snapshot = await self._client(), True
                    async with watching(client, self._proxy, prefix=prefix) as watch:
                        while True:
                            event = await watch.next()
                            if prefix not in self._wanted():
                                return
                            if event.complete:
                                async for entry in client.iterate(prefix):
                                    if entry.ttl_seconds:
                                        expiries[entry.key] = int(1000 * (entry.updated_at + entry.ttl_seconds))
                                in_snapshot = False
                                began.set()
                            elif not in_snapshot:
                                await self._notify(client, event, expiries)
                except DHTError as error:
                    _log.warning("notices_interrupted", reason=error.message, effect="some notifications are missing")
                    began.set()
                    await asyncio.sleep(BACKOFF_S)
        finally:
            del self._watches[prefix]

    async def _notify(self, client: DHTClient, event: WatchEvent, expiries: dict[str, int]) -> None:
        found = _DATABASE.match(event.key)
        if found is None and event.key.startswith(OWN_PREFIXES):
            return
        database, prefix = (int(found[1]), found[0]) if found else (0, "")
        before = expiries.pop(event.key, 0)
        if event.value is not None:
            events = [EVENTS.get(kind_stored(event.value), EVENTS["string"])]
            entry = await client.get_entry(event.key)
            if entry is not None and entry.expires_at:
                expiries[event.key] = entry.expires_at
                if abs(entry.expires_at - before) > EARLY_MS:
                    events.append((b"expire", "g"))
        else:
            events = [
                (b"expired", "x") if before and before - EARLY_MS <= core_of(client).nodes_ms() else (b"del", "g")
            ]
        key = key_of(event.key, prefix)
        for title, letter in events:
            for flag, about, named, payload in (("K", b"space", key, title), ("E", b"event", title, key)):
                channel = b"__key%b@%d__:%b" % (about, database, named)
                subscribers = self._channels.subscribers_of(channel)
                gets = await asyncio.gather(
                    *(self._gets(subscriber, {flag, letter}, event.key) for subscriber in subscribers)
                )
                self._channels.deliver("", channel, payload, set(itertools.compress(subscribers, gets)))

    async def _gets(self, subscriber: Subscriber, letters: set[str], name: str) -> bool:
        """Returns whether a subscriber has enabled this kind of notification and may read the key."""
        return letters <= set(self.flags_of(subscriber.user).replace("A", _ALL)) and await subscriber.may_read(name)

    async def close(self) -> None:
        for task, _ in list(self._watches.values()):
            task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await task
