"""`Stream`, and the `DHTClient` method that returns one."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncGenerator, Iterable
from contextlib import aclosing, suppress
from datetime import timedelta
from typing import Any, Generic, cast, overload

from agi.core.dht.client.api.base import CallGroup, KeyValueClient
from agi.core.dht.client.api.transactions import Transaction
from agi.core.dht.client.codecs import Codec
from agi.core.dht.client.queue_api.handles import JobHandle
from agi.core.dht.client.streams.events import (
    StreamEvent,
    check_codec,
    decode_events,
    encode_event,
    encode_events,
)
from agi.core.dht.client.streams.heads import SWEEP_S, HeadFollower
from agi.core.dht.client.streams.store import StreamStore
from agi.core.dht.client.streams.transactions import append_in, transaction_for
from agi.core.dht.client.streams.writer import OUTAGE_S, StreamWriter
from agi.core.dht.client.type_variables import Value
from agi.core.dht.errors import InvalidKey, InvalidRequest, StorageFull, StreamClosed, TimedOut
from agi.core.dht.parts.stream_cursor import Cursor, Page
from agi.core.dht.protocol.formats.streams import HEAD_PREFIX, StreamHead
from agi.core.dht.protocol.registers.streams import HEAD_FULL, TOO_EARLY, Chores, Close, Delete, Settings
from agi.core.dht.runtime.loop_affinity import Unsendable
from agi.core.dht.runtime.retry import TRY_MIN_S
from agi.core.dht.runtime.tasks import cancel_all
from agi.core.dht.types import check_timeout, encode_key, ttl_to_ms, whole_number

NAME_BYTES_MAX = 300
"""The limit for the names of streams and writers. A chunk's key has the stream's name percent-encoded."""
DELETE_PAUSE_S = 0.002


class Stream(Unsendable, Generic[Value]):
    """An ordered, durable log of events that any number of readers can follow. Returned by `DHTClient.stream`.

    Attributes:
        name: the stream's name.
    """

    _instead = "a stream cannot be copied or sent to another process: send its name, and call client.stream(name) there"

    def __init__(self, store: StreamStore, heads: HeadFollower, codec: Codec[Value]) -> None:
        self.name = store.key.removeprefix(HEAD_PREFIX)
        self._store = store
        self._heads = heads
        self._codec = codec

    def __repr__(self) -> str:
        return f"<Stream {self.name!r}>"

    async def append(self, value: Value, *, timeout: float | None = None, tx: Transaction | None = None) -> int:
        """Appends an event, and returns its offset once a majority of the replicas has synced it.

        Inside a transaction's function, or with its `tx`, the event is appended if and only if the transaction commits.
        It then counts towards the transaction's limits.

        Raises InvalidValue, StreamClosed, Unavailable, and OutcomeUnknown, after which a retry may append the event a
        second time. A `writer` retries safely.
        """
        return await append_encoded(self, [encode_event("", self._codec, value)], timeout, tx)

    async def append_many(
        self, values: Iterable[Value], *, timeout: float | None = None, tx: Transaction | None = None
    ) -> int:
        """Appends events atomically, with consecutive offsets, and returns the offset of the last. Without any events,
        it returns the stream's last offset, or 0 if there is no stream. Otherwise it is like `append`."""
        return await append_encoded(self, encode_events(self._codec, values), timeout, tx)

    def writer(self, name: str, *, timeout: float = OUTAGE_S) -> StreamWriter[Value]:
        """Returns a writer, whose events are stored exactly once and in order. Open it with `async with`.

        Opening it appends an event with `begins` set, and fences any earlier writer of this name. When the block ends
        normally, all events are stored, or it raises as `flush` does. If the block raises, the remaining events get the
        client's default timeout to be stored. If it is cancelled or interrupted, they are discarded.

        A function that `work` runs cannot fence a later attempt of its job: once its own attempt may have been
        superseded, opening a writer raises FenceRejected unless the name is known to be unused.

        Args:
            timeout: for how many seconds a batch is retried in an outage.
        """
        return StreamWriter(self._store, _check_name("writer", name), self._codec, check_timeout(timeout))

    def read(self, after: int | None = None) -> AsyncGenerator[StreamEvent[Value], None]:
        """Yields the events that are stored now, from the one after the offset `after`, or else from the oldest.

        Raises EventsDropped if the next event is gone, because of the stream's limits, its TTL or its deletion, or if a
        restore has lost the event at `after`. Raises InvalidRequest if `after` is beyond the last event, InvalidValue,
        and Unavailable.
        """
        return self._decoded(stored_pages(self, after))

    def follow(
        self, after: int | None = None, *, until: JobHandle[Any] | None = None
    ) -> AsyncGenerator[StreamEvent[Value], None]:
        """Yields the stored events as `read` does, and then each new one until the stream is closed. If the stream does
        not exist yet, it waits for it. After its first read, it also waits through outages.

        Raises EventsDropped if the stream is deleted or expires, ReadOnly instead of waiting on a read-only store, and
        otherwise as `read` does.

        Args:
            until: a job's handle. The iteration then ends with that job instead, after all events that were stored by
                then, and raises whatever the job's `result` raises.
        """
        return self._decoded(followed_pages(self, after, until))

    async def _decoded(self, pages: AsyncGenerator[Page, None]) -> AsyncGenerator[StreamEvent[Value], None]:
        async with aclosing(pages):
            async for page in pages:
                for event in decode_events(self._codec, page):
                    yield event

    async def close(self, *, timeout: float | None = None) -> None:
        """Refuses further events, and ends the followers once they have the last one. The events stay readable. Closing
        twice is harmless, so a retry after OutcomeUnknown is safe.

        A stream that does not exist is created empty, with this object's limits, so that its followers end too.
        """
        await self._store.send(Close(self._store.settings), timeout)

    async def delete(self, *, timeout: float | None = None) -> bool:
        """Deletes the stream with all of its events, and returns whether it existed. Its followers and writers raise
        EventsDropped. A later append creates a new stream, with higher offsets. If deleting a long stream's chunks
        outlasts the timeout, it continues in the background."""
        store = self._store
        deadline = store.core.clock.monotonic() + store.core.seconds(timeout)
        pause_s = DELETE_PAUSE_S
        while (result := await store.send(Delete(), timeout)) == TOO_EARLY:
            if (timeout := deadline - store.core.clock.monotonic() - pause_s) <= 0:
                raise TimedOut("the stream's offsets are ahead of its node's clock; nothing was deleted")
            await asyncio.sleep(pause_s)
            pause_s *= 2
        if store.chores:
            await asyncio.wait(store.chores, timeout=deadline - store.core.clock.monotonic())
        return bool(result)


async def append_encoded(stream: Stream[Any], events: list[bytes], timeout: float | None, tx: object) -> int:
    """Implements `append_many` for events that the caller's thread has encoded."""
    store = stream._store
    transaction = await transaction_for(store, tx, timeout)
    if not events:
        head = await store.read_head(timeout)
        return 0 if head is None else head.end
    if transaction is not None:
        return await append_in(transaction, store, events)

    clock = store.core.clock
    deadline = None if timeout is None else clock.monotonic() + check_timeout(timeout)

    def left_s() -> float | None:
        return None if deadline is None else max(deadline - clock.monotonic(), TRY_MIN_S)

    batch = await store.prepare(events, timeout)
    try:
        while (offset := await store.append(batch, left_s())) == HEAD_FULL:
            batch = await store.prepare(events, left_s(), as_chunks=True)
    except (StreamClosed, StorageFull):
        store.start_chores(Chores(unused=batch.chunks))
        raise
    return offset


def stored_pages(stream: Stream[Any], after: object) -> AsyncGenerator[Page, None]:
    """Implements `read`, without the codec."""
    return Cursor(stream._store, _check_offset(after)).stored_pages()


def followed_pages(stream: Stream[Any], after: object, until: object) -> AsyncGenerator[Page, None]:
    """Implements `follow`, without the codec."""
    cursor = Cursor(stream._store, _check_offset(after))
    if until is None:
        return _follow(stream, cursor, asyncio.Event(), None)
    if not isinstance(until, JobHandle):
        raise InvalidRequest(f"until must be a job's handle from this kind of client; got {until!r:.40}")
    return _follow_job(stream, cursor, until)


async def _follow_job(stream: Stream[Any], cursor: Cursor, job: JobHandle[Any]) -> AsyncGenerator[Page, None]:
    changed = asyncio.Event()
    outcome = asyncio.create_task(job.result(), name="followed job")
    outcome.add_done_callback(lambda _: changed.set())
    try:
        async with aclosing(_follow(stream, cursor, changed, outcome)) as pages:
            async for page in pages:
                yield page
        await outcome
    finally:
        await cancel_all([outcome])


async def _follow(
    stream: Stream[Any], cursor: Cursor, changed: asyncio.Event, outcome: asyncio.Task[Any] | None
) -> AsyncGenerator[Page, None]:
    """Yields pages until the stream is closed, or until the last that was stored when `outcome` ended (E5)."""
    head = await cursor.read_head()
    cursor.retry_s = math.inf
    is_last = False
    with stream._heads.following(stream._store.key.encode(), changed) as followed:
        while True:
            if head is not None:
                async for page in cursor.pages(head):
                    yield page
            if is_last or (head is not None and head.is_closed):
                return
            if outcome is None:
                stream._store.core.check_can_wait(f"stream {stream.name!r} has not been closed")
            # Nothing reports the deletion of a stream whose creation has not been reported.
            is_reported = head is None or _continues(followed.head, head)
            with suppress(TimeoutError):
                async with asyncio.timeout(None if is_reported else SWEEP_S):
                    await changed.wait()
            changed.clear()
            is_last = outcome is not None and outcome.done()
            if not is_last and _continues(followed.head, head):
                head = followed.head
            else:
                head = await cursor.read_head()
                if head is not None and not cursor.after:
                    cursor.after = head.origin  # It has waited for the stream, so it must not miss the first events.


def _continues(reported: StreamHead | None, head: StreamHead | None) -> bool:
    """Whether a reported head record extends this one. It may be outdated, of another stream, or from a backup."""
    return reported is not None and head is not None and reported.origin == head.origin and reported.end >= head.end


def _check_name(what: str, name: object) -> str:
    if not isinstance(name, str) or not name:
        raise InvalidKey(f"{what} name must be a non-empty str; got {name!r:.40}")
    size = len(name.encode(errors="replace"))
    if size > NAME_BYTES_MAX:
        raise InvalidKey(f"{what} name must be at most {NAME_BYTES_MAX} bytes; got {size}")
    return encode_key(name).decode()


def _check_offset(after: object) -> int:
    return _check_count("after", after) or 0


def _check_count(what: str, count: object) -> int | None:
    if count is None:
        return None
    number = whole_number(count)
    if number is None or not 0 <= number < 1 << 63:
        raise InvalidRequest(f"{what} must be a non-negative integer; got {count!r:.40}")
    return number


class StreamCalls(CallGroup):
    """The event stream method of `DHTClient`."""

    _stream_heads: HeadFollower

    @overload
    def stream(
        self,
        name: str,
        *,
        codec: None = None,
        ttl_seconds: float | timedelta | None = None,
        max_length: int | None = None,
        max_bytes: int | None = None,
    ) -> Stream[bytes]: ...
    @overload
    def stream(
        self,
        name: str,
        *,
        codec: Codec[Value],
        ttl_seconds: float | timedelta | None = None,
        max_length: int | None = None,
        max_bytes: int | None = None,
    ) -> Stream[Value]: ...
    def stream(
        self,
        name: str,
        *,
        codec: Codec[Any] | None = None,
        ttl_seconds: float | timedelta | None = None,
        max_length: int | None = None,
        max_bytes: int | None = None,
    ) -> Stream[Any]:
        """Returns the event stream with this name, which its first append creates (docs/streams.md).

        Each append stores the limits that are given here in the stream. None keeps the stream's current limit, and 0
        removes it. A role needs the prefix `stream:NAME`, and to append it needs to both read and write that.

        Args:
            codec: converts the events, such as Json(Model), Arrays() or TEXT. Without one, an event is bytes.
            ttl_seconds: the whole stream expires this long after its last append.
            max_length: it keeps only this many of the newest events.
            max_bytes: it keeps only the newest events that fit in this size, and always the last one. An event counts
                with its writer's name and up to 9 more bytes.

        Raises InvalidKey, InvalidTTL, InvalidRequest. The stream's calls raise OlderNode until all nodes are upgraded.
        """
        settings = Settings(
            None if ttl_seconds is None else ttl_to_ms(ttl_seconds),
            _check_count("max_length", max_length),
            _check_count("max_bytes", max_bytes),
        )
        store = StreamStore(cast(KeyValueClient, self), HEAD_PREFIX + _check_name("stream", name), settings)
        return Stream(store, self._stream_heads, check_codec(codec))
