"""This port's pub/sub subscriptions, and the encoding of messages between nodes.

Redis has three kinds of subscription, identified here by the prefix of `message` and `subscribe`: "" for channels, `p`
for patterns and `s` for shard channels.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Protocol

from agi.core.dht.protocol.access import ENDS_CHANNEL
from agi.core.dht.redis.model.glob import glob
from agi.core.dht.redis.model.values import key_of, name_of
from agi.core.dht.redis.resp.replies import Push, RedisError, encode

PREFIXES = {"": "resp:channel:", "s": "resp:shard:"}
"""The key prefixes under which ordinary ("") and shard ("s") channels count as keys for access control. Publishing
needs write permission on a channel's key, and subscribing needs read permission."""
MESSAGE_BYTES_MAX = 8 * 1024 * 1024
SUBSCRIPTIONS_MAX = 100_000
BEHIND_BYTES = 8 << 20
CAUGHT_UP_BYTES = 6 << 20
CATCH_UP_S = 2.0
POLL_S = 0.01
"""Publishers wait for a subscriber that has BEHIND_BYTES of unread messages, until it is down to CAUGHT_UP_BYTES. After
CATCH_UP_S they stop waiting for that subscriber, until it has read everything."""


class Subscriber(Protocol):
    """A Redis client's connection, as pub/sub sees it.

    Attributes:
        version: the RESP version, 2 or 3.
        subscribed: its channels (under ""), patterns ("p") and shard channels ("s"), each in the order of subscription.
        user: the user name.
    """

    version: int
    subscribed: dict[str, dict[bytes, None]]

    @property
    def user(self) -> str: ...

    def push(self, data: bytes) -> None:
        """Sends an out-of-band message to the client."""

    async def may_read(self, name: str) -> bool:
        """Returns whether the connection's user may read this store key."""


@dataclass(slots=True)
class Backlog:
    """A connection's unread output, and the time until which publishers wait for it (0 if they are not waiting)."""

    size: Callable[[], int]
    until: float = 0.0


class Channels:
    def __init__(self) -> None:
        self.backlogs: dict[Subscriber, Backlog] = {}
        """The connections whose write buffers are backed up."""
        self.subscribers: dict[str, dict[bytes, dict[Subscriber, None]]] = {"": {}, "p": {}, "s": {}}
        """The subscribed connections, first by kind ("" for channels, "p" for patterns, "s" for shard channels) and
        then by channel or pattern."""
        self._tests: dict[bytes, re.Pattern[bytes]] = {}

    def add(self, subscriber: Subscriber, kind: str, word: bytes) -> None:
        """Adds a subscription. Raises RedisError."""
        mine = subscriber.subscribed[kind]
        if word not in mine and len(mine) >= SUBSCRIPTIONS_MAX:
            raise RedisError(f"ERR a connection may have at most {SUBSCRIPTIONS_MAX} subscriptions of each kind")
        mine[word] = None
        self.subscribers[kind].setdefault(word, {})[subscriber] = None
        if kind == "p" and word not in self._tests:
            self._tests[word] = glob(word)

    def remove(self, subscriber: Subscriber, kind: str, word: bytes) -> None:
        if word not in subscriber.subscribed[kind]:
            return
        del subscriber.subscribed[kind][word]
        left = self.subscribers[kind][word]
        del left[subscriber]
        if not left:
            del self.subscribers[kind][word]
            if kind == "p":
                del self._tests[word]

    def leave(self, subscriber: Subscriber) -> None:
        """Removes all subscriptions of a connection."""
        for kind, words in subscriber.subscribed.items():
            for word in list(words):
                self.remove(subscriber, kind, word)

    def matching(self, kind: str, channel: bytes) -> Iterator[tuple[bytes, list[bytes], list[Subscriber]]]:
        """Yields the local subscriptions that receive a message on this channel: the direct one, then each matching
        pattern. Each is a tuple of the channel or pattern, the reply elements that precede the message, and the
        subscribers."""
        yield channel, [f"{kind}message".encode(), channel], list(self.subscribers[kind].get(channel, ()))
        if not kind:
            for pattern, test in list(self._tests.items()):
                if test.match(channel):
                    yield pattern, [b"pmessage", pattern, channel], list(self.subscribers["p"][pattern])

    def deliver(self, kind: str, channel: bytes, message: bytes) -> int:
        """Sends a message to a channel's subscribers on this node. Returns the number of deliveries."""
        return sum(push_to(subscribers, [*begins, message]) for _, begins, subscribers in self.matching(kind, channel))

    async def wait_for_readers(self) -> None:
        """Waits up to CATCH_UP_S for subscribers with a backlog, so that a publisher cannot outrun them."""
        now = asyncio.get_running_loop().time
        behind = [
            (subscriber, backlog)
            for subscriber, backlog in self.backlogs.items()
            if backlog.size() > BEHIND_BYTES and any(subscriber.subscribed.values())
        ]
        for _, backlog in behind:
            backlog.until = backlog.until or now() + CATCH_UP_S
        for subscriber, backlog in behind:
            while now() < backlog.until:
                if subscriber in self.backlogs and backlog.size() > CAUGHT_UP_BYTES:
                    await asyncio.sleep(POLL_S)
                else:
                    backlog.until = 0.0


def push_to(subscribers: list[Subscriber], words: list[bytes]) -> int:
    encoded: dict[int, bytes] = {}
    for subscriber in subscribers:
        if subscriber.version not in encoded:
            encoded[subscriber.version] = encode(Push(words), subscriber.version)
        subscriber.push(encoded[subscriber.version])
    return len(subscribers)


def packed(kind: str, channel: bytes, message: bytes) -> bytes:
    """Encodes a message for forwarding between nodes. Raises RedisError."""
    if len(message) > MESSAGE_BYTES_MAX:
        raise RedisError(f"ERR message must be at most {MESSAGE_BYTES_MAX >> 20} MiB; got {len(message)} bytes")
    return name_of(channel, PREFIXES[kind]).encode() + ENDS_CHANNEL + message


def unpacked(heard: bytes) -> tuple[str, bytes, bytes] | None:
    """Decodes a forwarded message into (kind, channel, message). Returns None if it is not from a Redis port."""
    name, _, message = heard.partition(ENDS_CHANNEL)
    for kind, prefix in PREFIXES.items():
        if name.startswith(prefix.encode()):
            return kind, key_of(name.decode("utf-8", "replace"), prefix), message
    return None
