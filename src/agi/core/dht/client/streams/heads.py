"""Follows the head records of any number of streams for one client.

The first streams get a watch each, whose reports carry the new events. Further streams share one subscription to their
common prefix, which says which heads to read. If the user may not read that prefix, or it has too much other traffic,
those heads are polled instead.

Only the newest head of a stream is kept, and each follower reads the chunks that it needs, so none waits for another.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Iterator
from itertools import islice

from agi.core.dht.client.core.base import ClientCore, ReadKind
from agi.core.dht.errors import DHTError
from agi.core.dht.protocol.formats.record import FLAGS, HEADER, VALUE_OMITTED, hlc_of
from agi.core.dht.protocol.formats.streams import StreamHead, head_of
from agi.core.dht.protocol.registers.consensus import state_of
from agi.core.dht.runtime.retry import is_transient
from agi.core.dht.runtime.tasks import cancel_all
from agi.core.dht.types import Consistency
from agi.core.dht.watch.invalidation import ChangeListener, ChangeSubscription
from agi.core.dht.watch.ranges import of_key, of_prefix

WATCHED_MAX = 256
"""How many streams get a watch of their own. These do not count towards the client's limit on watches."""
POLL_S = 0.5
"""How often the other heads are read if they have no subscription."""
SWEEP_S = 5.0
"""How often they are read if they have one, which does not report an expiry."""
READ_KEYS = 500
READ_TIMEOUT_S = 2.0
RESUBSCRIBE_S = 60.0
FOREIGN_REPORTS_PER_HEAD = 30
"""Polling is cheaper than a subscription with this many reports of other streams per sweep and followed head."""


class FollowedHead:
    """The newest known head record of a stream. It is also the listener of the stream's watch.

    Attributes:
        head: None if the record is absent or cannot be read. A follower then reads it, to get the error.
        followers: an event for each follower, which is set after each change.
    """

    full = False

    def __init__(self, owner: HeadFollower, key: bytes) -> None:
        self.key = key
        self.head: StreamHead | None = None
        self.version = -1
        self.followers: dict[asyncio.Event, None] = {}
        self._owner = owner

    def on_change(self, key: bytes, version: int, value: bytes | None) -> None:
        self.version = version
        self.head = None
        if value is not None:
            with contextlib.suppress(DHTError):
                self.head = head_of(value)
        for follower in self.followers:
            follower.set()

    def complete(self) -> None:
        if self.version < 0:  # The stream may have been deleted just before the watch began.
            self.on_change(self.key, 0, None)

    def caught_up(self, since: float) -> None:
        return

    def failed(self, error: DHTError) -> None:
        self._owner.share(self)


class HeadFollower:
    """Serves every `Stream.follow` of one client."""

    def __init__(self, core: ClientCore) -> None:
        self._core = core
        self._heads: dict[bytes, FollowedHead] = {}
        self._watched: set[FollowedHead] = set()
        self._shared = _SharedHeads(core)

    @contextlib.contextmanager
    def following(self, key: bytes, changed: asyncio.Event) -> Iterator[FollowedHead]:
        """Sets the event whenever the head record may have changed, and once at the start."""
        followed = self._heads.get(key)
        if followed is None:
            followed = self._start(key)
        elif followed.version >= 0:
            changed.set()
        followed.followers[changed] = None
        try:
            yield followed
        finally:
            del followed.followers[changed]
            if not followed.followers:
                self._stop(followed)

    def _start(self, key: bytes) -> FollowedHead:
        watches = self._core.subscriptions()
        followed = self._heads[key] = FollowedHead(self, key)
        if len(self._watched) < WATCHED_MAX:
            self._watched.add(followed)
            watches.open(*of_key(key), followed, self._core.timeout_s, exempt=True)
            watches.send_first_requests(followed)
        else:
            self._shared.add(followed)
        return followed

    def _stop(self, followed: FollowedHead) -> None:
        del self._heads[followed.key]
        self._watched.discard(followed)
        self._shared.remove(followed)
        if self._core.session is not None:
            self._core.session.watch_manager.close(followed)

    def share(self, followed: FollowedHead) -> None:
        """Follows a head without the watch, which has failed. A node may have too many, for example."""
        self._watched.discard(followed)
        if self._core.connected:
            self._shared.add(followed)
        else:
            followed.on_change(followed.key, 0, None)

    async def close(self) -> None:
        """Stops reading. Call it once the session is closed, so that the followers raise ClientClosed."""
        await self._shared.close()
        for followed in self._heads.values():
            followed.on_change(followed.key, 0, None)


class _SharedHeads(ChangeListener):
    """The heads without a watch, and the task that reads them in batches."""

    def __init__(self, core: ClientCore) -> None:
        self._core = core
        self._heads: dict[bytes, FollowedHead] = {}
        self._stale: dict[bytes, None] = {}
        """The heads to read next."""
        self._unswept: list[bytes] = []
        self._swept_at = -math.inf
        self._prefix = b""
        self._subscribed_prefix: bytes | None = None
        self._subscribe_at = -math.inf
        self._foreign_reports = 0
        self._has_work = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    def add(self, followed: FollowedHead) -> None:
        key = followed.key
        if not self._heads:
            self._prefix = key
        while not key.startswith(self._prefix):
            self._prefix = self._prefix[:-1]
        self._heads[key] = followed
        self._read_soon(key)
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._run(), name="stream heads")

    def remove(self, followed: FollowedHead) -> None:
        self._heads.pop(followed.key, None)
        self._stale.pop(followed.key, None)
        self._has_work.set()

    async def close(self) -> None:
        await cancel_all([] if self._task is None else [self._task])

    def _read_soon(self, key: bytes) -> None:
        self._stale[key] = None
        self._has_work.set()

    # --- the subscription

    def on_report(self, key: bytes, record: bytes | None) -> None:
        if (followed := self._heads.get(key)) is None:
            self._foreign_reports += 1
        elif key not in self._stale and not _is_known(record, followed.version):
            self._read_soon(key)

    def on_gap(self) -> None:
        self._swept_at = -math.inf
        self._has_work.set()

    def failed(self, error: DHTError) -> None:
        self._poll_for_a_while()

    def _poll_for_a_while(self) -> None:
        self._unsubscribe()
        self._subscribe_at = self._core.clock.monotonic() + RESUBSCRIBE_S

    def _subscribe(self) -> None:
        self._unsubscribe()
        watches = self._core.subscriptions()
        try:
            watches.begin(ChangeSubscription(watches, watches.number(), *of_prefix(self._prefix), self), self)
        except DHTError as error:
            self.failed(error)
        else:
            self._subscribed_prefix = self._prefix
            watches.send_first_requests(self)

    def _unsubscribe(self) -> None:
        self._subscribed_prefix = None
        if self._core.session is not None:
            self._core.session.watch_manager.close(self)

    # --- reads

    async def _run(self) -> None:
        try:
            while self._heads and self._core.connected:
                self._has_work.clear()
                if keys := self._next_keys():
                    await self._read(keys)
                    continue
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(self._sweep_at() - self._core.clock.monotonic()):
                        await self._has_work.wait()
        finally:
            self._unsubscribe()

    def _sweep_at(self) -> float:
        return self._swept_at + (POLL_S if self._subscribed_prefix is None else SWEEP_S)

    def _next_keys(self) -> list[bytes]:
        now = self._core.clock.monotonic()
        if self._foreign_reports > FOREIGN_REPORTS_PER_HEAD * max(len(self._heads), READ_KEYS):
            self._foreign_reports = 0
            self._poll_for_a_while()
        if self._subscribed_prefix != self._prefix and now >= self._subscribe_at:
            self._subscribe()
        if not self._unswept and now >= self._sweep_at():
            self._unswept = list(self._heads)
            self._swept_at = now
            self._foreign_reports = 0

        keys = list(islice(self._stale, READ_KEYS))
        for key in keys:
            del self._stale[key]
        keys += self._unswept[-READ_KEYS:]
        del self._unswept[-READ_KEYS:]
        return list(dict.fromkeys(keys))

    async def _read(self, keys: list[bytes]) -> None:
        heads = [self._heads[key] for key in keys if key in self._heads]
        if not heads:
            return
        core = self._core
        records: list[bytes | BaseException | None]
        try:
            batch = core.read_batch(
                ReadKind.RECORDS, Consistency.QUORUM, READ_TIMEOUT_S, counted=False, keys=len(heads)
            )
            records = await asyncio.gather(*(core.add_read(batch, each.key) for each in heads), return_exceptions=True)
        except DHTError as error:
            records = [error] * len(heads)

        for followed, record in zip(heads, records, strict=True):
            if not isinstance(record, BaseException):
                version = 0 if record is None else hlc_of(record)
                if version != followed.version:
                    followed.on_change(followed.key, version, record and record[HEADER:])
            elif is_transient(record):
                self._swept_at = min(self._swept_at, core.clock.monotonic() + POLL_S - SWEEP_S)
            else:
                followed.on_change(followed.key, 0, None)
        if all(isinstance(record, BaseException) for record in records):
            await asyncio.sleep(POLL_S)


def _is_known(record: bytes | None, version: int) -> bool:
    """Returns whether a replica's record is no newer than this version of the head."""
    if not record or record[FLAGS] & VALUE_OMITTED:
        return False
    try:
        state = state_of(record)
    except DHTError:
        return False
    return state.intent is None and state.version <= version
