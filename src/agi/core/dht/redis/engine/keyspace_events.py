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
from collections.abc import Awaitable, Callable, Iterator
from typing import NamedTuple

import structlog

from agi.core.dht.client import DHTClient
from agi.core.dht.errors import DHTError
from agi.core.dht.redis.engine.pubsub import Channels, Subscriber, push_to
from agi.core.dht.redis.engine.watches import PolledEvent, ProxiedWatch
from agi.core.dht.redis.model.glob import literal
from agi.core.dht.redis.model.values import OWN_PREFIXES, key_of, kind_stored, prefix_of
from agi.core.dht.redis.resp.replies import RedisError

_log = structlog.get_logger("agi.core.dht.redis.engine.keyspace_events")

BEGIN_S = 10.0
"""How long a subscription to keyspace notifications waits for the underlying watch to start. Once it has, no later
change is missed."""
BACKOFF_S = 5.0
"""The backoff before a failed watch is restarted."""
BATCH = 1000
"""The most permission checks that run at once."""
EXPIRY_TOLERANCE_MS = 100
"""A write that changes a key's expiry by at most this much does not count as setting a new expiry."""
EVENTS = {
    "string": (b"set", "$"), "hash": (b"hset", "h"), "list": (b"rpush", "l"), "set": (b"sadd", "s"),
    "zset": (b"zadd", "z"), "stream": (b"xadd", "t"),
}  # fmt: skip
"""For each value type: the event for a write, and the `notify-keyspace-events` flag that enables it."""
_ALL = "g$lshztxed"
_DATABASE = re.compile(r"resp:db(\d+):")
_SUBSCRIBED = re.compile(rb"__key(?:space|event)@(\d+)__:")


class _Notice(NamedTuple):
    """A keyspace event for the key `name`, with the `notify-keyspace-events` flag that enables it."""

    name: str
    event: bytes
    flag: str


class KeyspaceNotifier:
    """Publishes Redis keyspace notifications to the subscribers connected to this node.

    Args:
        proxy: the id of the node that watches keys on behalf of this process. Unlike a client's watch, it reports
            expiry times (redis/engine/watches.py).
    """

    def __init__(self, client: Callable[[], Awaitable[DHTClient]], channels: Channels, proxy: str) -> None:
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
        return set(map(_prefix_to_watch, words))

    async def _watch(self, prefix: str, began: asyncio.Event) -> None:
        """Watches the keys of one Redis database, which start with `prefix`, and publishes a notification for each
        change until no subscriber is left."""
        try:
            while prefix in self._wanted():
                try:
                    async with ProxiedWatch(await self._client(), self._proxy, prefix=prefix) as watch:
                        expiries: dict[str, int] = {}
                        while True:
                            event = await watch.next()
                            if event.complete:
                                break
                            if event.expires_ms and event.value is not None:
                                expiries[event.key] = event.expires_ms
                        began.set()
                        while events := await watch.next_batch():
                            if prefix not in self._wanted():
                                break
                            await self._publish(prefix, list(_notices(events, expiries)))
                        began.clear()  # A client that subscribes while this watch closes must wait for the next.
                except DHTError as error:
                    _log.warning("notices_interrupted", reason=error.message, effect="some notifications are missing")
                    began.set()
                    await asyncio.sleep(BACKOFF_S)
        finally:
            began.set()
            del self._watches[prefix]

    async def _publish(self, prefix: str, notices: list[_Notice]) -> None:
        """Sends notifications to the subscribers that may read their keys."""
        reads = list({(each, notice.name) for notice in notices for each, _ in self._recipients(prefix, notice)})
        allowed: set[tuple[Subscriber, str]] = set()
        for first in range(0, len(reads), BATCH):
            some = reads[first : first + BATCH]
            allowed.update(itertools.compress(some, await asyncio.gather(*(who.may_read(name) for who, name in some))))
        for notice in notices:
            for subscriber, words in list(self._recipients(prefix, notice)):
                if (subscriber, notice.name) in allowed:
                    push_to([subscriber], words)

    def _recipients(self, prefix: str, notice: _Notice) -> Iterator[tuple[Subscriber, list[bytes]]]:
        """Yields the subscribers that have enabled a notification, each with its message. Only subscriptions whose key
        prefix is `prefix` count. Otherwise the watch of the empty prefix, which sees all databases, would cause
        duplicates."""
        found = _DATABASE.match(notice.name)
        database, key = (int(found[1]), key_of(notice.name, found[0])) if found else (0, key_of(notice.name))
        for flag, about, named, payload in (("K", b"space", key, notice.event), ("E", b"event", notice.event, key)):
            for word, begins, subscribers in self._channels.matching("", b"__key%b@%d__:%b" % (about, database, named)):
                for subscriber in subscribers if _prefix_to_watch(word) == prefix else ():
                    if {flag, notice.flag} <= set(self.flags_of(subscriber.user).replace("A", _ALL)):
                        yield subscriber, [*begins, payload]

    async def close(self) -> None:
        for task, _ in list(self._watches.values()):
            task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await task


def _prefix_to_watch(subscription: bytes) -> str:
    """Returns the key prefix to watch for a channel or pattern. It is empty for database 0, and for all databases."""
    found = _SUBSCRIBED.match(subscription)
    return prefix_of(int(found[1])) if found else ""


def _notices(events: list[PolledEvent], expiries: dict[str, int]) -> Iterator[_Notice]:
    """Converts watch events to notifications, and updates the keys' `expiries`."""
    for name, value, _, is_complete, expires_ms in events:
        before = expiries.pop(name, 0)
        if is_complete or (name.startswith(OWN_PREFIXES) and not _DATABASE.match(name)):
            continue
        if value is None:
            yield _Notice(name, b"expired", "x") if expires_ms else _Notice(name, b"del", "g")
            continue
        yield _Notice(name, *EVENTS.get(kind_stored(value), EVENTS["string"]))
        if expires_ms:
            expiries[name] = expires_ms
            if abs(expires_ms - before) > EXPIRY_TOLERANCE_MS:
                yield _Notice(name, b"expire", "g")
