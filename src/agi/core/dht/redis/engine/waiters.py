"""Wait queues for clients that are blocked on a list, sorted set or stream.

Each key has a FIFO queue. A push wakes all of its clients in order, and their pops are then batched. A client that
prefers another key pops alone. Only the first client in the queue polls without being woken.

A push through this port wakes the clients directly, and a watch on the key reports all other pushes. The watch lingers
after the last client leaves, because most clients soon block again.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator

import structlog

from agi.core.dht.client import DHTClient
from agi.core.dht.errors import DHTError, TimedOut
from agi.core.dht.redis.engine.watches import watching

_log = structlog.get_logger("agi.core.dht.redis.engine.waiters")

WATCHES_MAX = 1000
PROXIED_WATCHES_MAX = 64
"""The maximum number of keys watched on behalf of blocked clients. Further keys are polled 4 times a second. The second
limit applies if the node runs the watches for this process, as it does with TLS, because a node serves only a few
hundred concurrent queries."""
LINGER_S = 30.0
BACKOFF_S = 10.0
"""After a watch on a key fails, how long blocked clients rely on polling before any new watch is started."""


class Waiter:
    """A Redis client in a blocking command such as BLPOP, as an entry in the wait queues of its keys.

    Attributes:
        waits: whether it has found its keys empty and is blocked.
        checking: whether it is currently trying to pop or read from its keys.
        found_nothing: whether that attempt found the keys empty. It is False for a value of another type, which a
            client behind it may want.
        late: the keys for which it has yet to wake the clients behind it.
        slow: the keys from which it pops in a transaction, so slowly that the clients behind it could overtake it.
    """

    def __init__(self, names: Iterable[str], slow: Iterable[str]) -> None:
        self.names = frozenset(names)
        self.slow = frozenset(slow)
        self.waits = self.checking = self.found_nothing = self.reads_stream = False
        self.late: set[str] = set()
        self._called: set[str] = set()
        self._call = asyncio.Event()

    def call(self, *names: str) -> None:
        """Wakes the client to check these keys."""
        self._called.update(names)
        self._call.set()

    async def wait(self, seconds: float) -> set[str] | None:
        """Waits to be woken. Returns the keys to check, or None on timeout."""
        try:
            async with asyncio.timeout(seconds):
                await self._call.wait()
        except TimeoutError:
            return None
        self._call.clear()
        called = self._called
        self._called = set()
        return called


class Waiters:
    """Keeps a FIFO queue of blocked Redis clients for each key, and wakes them when the key receives data.

    Args:
        client: returns the `DHTClient` that watches the keys. A woken connection reads with its own user's permissions.
        proxy: the id of the node that watches keys on behalf of this process, or empty if the process watches them
            itself (redis/engine/watches.py).
    """

    def __init__(self, client: Callable[[], Awaitable[DHTClient]], proxy: str = "") -> None:
        self._client = client
        self._proxy = proxy
        self._most = PROXIED_WATCHES_MAX if proxy else WATCHES_MAX
        self._queues: dict[str, dict[Waiter, None]] = {}
        self._watches: dict[str, asyncio.Task[None]] = {}
        self._watched: set[str] = set()
        """The keys whose watch is established, so that every push is reported."""
        self._backoff_until = 0.0

    def __len__(self) -> int:
        """The number of blocked clients."""
        return len({waiter for line in self._queues.values() for waiter in line if waiter.waits})

    @contextlib.contextmanager
    def enqueue(self, names: Iterable[str], slow: Iterable[str]) -> Iterator[Waiter]:
        waiter = Waiter(names, slow)
        for name in waiter.names:
            self._queues.setdefault(name, {})[waiter] = None
        try:
            yield waiter
        finally:
            self.wake_waiters_behind(waiter, waiter.late)
            for name in waiter.names:
                line = self._queues[name]
                del line[waiter]
                if line:
                    next(iter(line)).call()  # The new first waiter takes over polling.
                else:
                    del self._queues[name]

    def turns(self, waiter: Waiter) -> set[str]:
        """Returns the keys for which no blocked client is ahead of this waiter."""
        firsts = {name: next(iter(self._queues[name])) for name in waiter.names}
        return {name for name, first in firsts.items() if first is waiter or not first.waits}

    def wake(self, name: str) -> None:
        self._call(name, self._queues.get(name, ()))

    def _call(self, name: str, waiters: Iterable[Waiter]) -> None:
        """Wakes the clients blocked on a key, in FIFO order. Stops at a client that is already checking its keys, or
        pops slowly (`Waiter.slow`). That client wakes the rest later."""
        for waiter in waiters:
            waiter.call(name)
            if waiter.checking or name in waiter.slow:
                waiter.late.add(name)
                return

    def wake_waiters_behind(self, waiter: Waiter, names: Iterable[str]) -> None:
        """Wakes the clients queued behind this one on these keys."""
        for name in names:
            line = list(self._queues[name])
            self._call(name, line[line.index(waiter) + 1 :])

    def watch(self, names: Iterable[str]) -> bool:
        """Starts watches on these keys. Returns whether all are established; until then the caller must poll."""
        notified = True
        for name in names:
            notified = notified and name in self._watched
            if name not in self._watches and len(self._watches) < self._most and time.monotonic() > self._backoff_until:
                self._watches[name] = asyncio.get_running_loop().create_task(self._watch(name), name="watch")
        return notified

    async def _watch(self, name: str) -> None:
        """Wakes a key's waiters on each push, and when their stream is deleted. Stops after LINGER_S without a
        change, if no client is waiting."""
        try:
            client = await self._client()
            async with watching(client, self._proxy, key=name) as watch:
                while True:
                    try:
                        event = await watch.next(LINGER_S)
                    except TimedOut:
                        if name not in self._queues:
                            return
                        continue
                    if event.complete:
                        self._watched.add(name)
                    if event.value is not None or any(each.reads_stream for each in self._queues.get(name, ())):
                        self.wake(name)
        except DHTError as error:
            self._backoff_until = time.monotonic() + BACKOFF_S
            _log.info("list_not_watched", key=name, reason=error.message, effect="the key is polled 4 times a second")
        finally:
            del self._watches[name]
            self._watched.discard(name)
            self.wake(name)  # The waiters fall back to polling.
