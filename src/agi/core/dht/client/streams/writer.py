"""A stream's named writer, which appends in the background, in order and exactly once (E2 to E4)."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections import deque
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Generic, Self

from msgspec.structs import replace

from agi.core.dht.client.codecs import Codec
from agi.core.dht.client.queue_api.calling import calling_job
from agi.core.dht.client.queues.deliveries import Delivery
from agi.core.dht.client.streams.attempts import is_superseded
from agi.core.dht.client.streams.events import encode_event
from agi.core.dht.client.streams.store import Batch, StreamStore
from agi.core.dht.client.type_variables import Value
from agi.core.dht.errors import DHTError, EventsDropped, FenceRejected, InvalidRequest, TimedOut
from agi.core.dht.parts.stream_cursor import Cursor, retry_in_outage, stored_events
from agi.core.dht.protocol.formats.streams import RANDOM_BYTES, StoredEvent, encode
from agi.core.dht.protocol.registers.streams import HEAD_FULL, WRITER_UNKNOWN, Leave, WriterPosition, fenced_error
from agi.core.dht.runtime.loop_affinity import Unsendable
from agi.core.dht.runtime.tasks import cancel_all

BUFFER_BYTES = 1024 * 1024
"""`write` waits while a writer has this much unsent."""
LINGER_S = 0.05
"""A writer starts a batch at most this often, unless its buffer is full. An idle writer sends immediately."""
OUTAGE_S = 60.0
"""How long a writer retries a batch by default."""
HANDED_MAX = 64
HANDED_EVENT_BYTES_MAX = 4096
"""The number and size of the events that a blocking caller may hand to the event loop without waiting for it."""


class StreamWriter(Unsendable, Generic[Value]):
    """Appends events under a name without waiting for each. Returned by `Stream.writer`, for use with `async with`."""

    _instead = "a writer cannot be copied or sent to another process: open one there, with a name of its own"

    def __init__(self, store: StreamStore, name: str, codec: Codec[Value], timeout_s: float) -> None:
        self._store = store
        self._name = name
        self._codec = codec
        self._timeout_s = timeout_s
        self._position = WriterPosition(name, b"", 0, 0)
        self._job: Delivery | None = None
        """The job whose function has opened the writer."""
        self._is_open = False
        self._buffer: list[bytes] = []
        self._buffered_bytes = 0
        self._handed: deque[bytes] = deque()
        """Events that other threads have left for the buffer."""
        self._pid = os.getpid()
        self._written = 0
        self._stored = 0
        """How many events the caller has written, and how many of them are stored."""
        self._error: DHTError | None = None
        self._has_progressed = asyncio.Event()
        self._next_batch_at = 0.0
        self._timer: asyncio.TimerHandle | None = None
        self._sender: asyncio.Task[None] | None = None

    def __repr__(self) -> str:
        return f"<StreamWriter {self._name!r}>"

    async def __aenter__(self) -> Self:
        if self._position.id:
            raise InvalidRequest("a writer can be opened only once: call `writer` again")
        self._job = calling_job()
        if self._job is not None and self._job.attempt is not None:
            self._job.attempt.has_writer = True
        core = self._store.core
        deadline = core.clock.monotonic() + self._timeout_s
        while True:
            self._position = replace(self._position, id=core.rng.randbytes(RANDOM_BYTES))
            self._position = replace(self._position, after=await retry_in_outage(self._find_start, self._timeout_s))
            try:
                await self._append([encode(StoredEvent(self._name, None, self._position.id))])
                break
            except FenceRejected:  # The writer that has begun meanwhile may be an earlier attempt's (E10).
                if self._job is None or core.clock.monotonic() > deadline:
                    raise
        self._position = replace(self._position, first=self._position.after)
        self._is_open = True
        return self

    async def _find_start(self, timeout: float) -> int:
        """Returns the position from which this writer may take over its name. Raises FenceRejected (E10)."""
        head = await self._store.read_head(timeout)
        if head is None:
            return 0
        may_be_taken = self._name in head.writers or head.forgotten
        if may_be_taken and self._job is not None and await is_superseded(self._job, self._store.core, timeout):
            raise FenceRejected(
                f"this attempt of job {self._job.job.name} has ended, so it cannot open the writer {self._name!r:.80}"
            )
        return head.end

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        try:
            if kind is None:
                while self._stored < self._written:  # Other tasks may still be writing.
                    await self.flush()
            elif not issubclass(kind, asyncio.CancelledError | KeyboardInterrupt):
                # Readers may want the events that led to the error. A failed flush must not hide that error.
                with contextlib.suppress(DHTError, TimeoutError):
                    async with asyncio.timeout(self._store.core.timeout_s):
                        await self.flush()
        finally:
            self._is_open = False
            self._fail(InvalidRequest("the writer's block has ended"))
            if self._store.core.connected:
                self._store.in_background(partial(self._store.send, Leave(self._name, self._position.id), None))
            await cancel_all([] if self._sender is None else [self._sender])

    async def write(self, value: Value) -> None:
        """Buffers an event, and returns without waiting for the cluster unless 1 MiB is unsent.

        Raises InvalidValue for this event. Raises the error of an earlier one as `flush` does.
        """
        await write_encoded(self, encode_event(self._name, self._codec, value))

    async def flush(self) -> None:
        """Waits until all events that were written so far are stored.

        Raises FenceRejected if a later writer has this name, StreamClosed, EventsDropped if the stream was deleted, has
        expired or was restored without the writer's last events, StorageFull, and Unavailable or OutcomeUnknown after
        the writer's timeout. The stream then has a prefix of the writer's events, and the writer accepts no more.
        """
        self._collect()
        wanted = self._written
        while self._stored < wanted:
            await self._wait_for_batch()

    def _check(self) -> None:
        if self._error is not None:
            raise self._error.with_traceback(None)
        if not self._is_open:
            raise InvalidRequest("a writer must be opened with a `with` statement before it is used")

    def _will_collect(self) -> bool:
        """Returns whether a batch is planned or being sent, so that `_collect` will run. Safe in any thread."""
        is_active = self._timer is not None or self._sender is not None
        return is_active and self._error is None and self._store.core.connected and self._pid == os.getpid()

    def _collect(self) -> None:
        while self._handed and self._error is None:
            self._add(self._handed.popleft())

    def _add(self, event: bytes) -> None:
        self._buffer.append(event)
        self._buffered_bytes += len(event)
        self._written += 1

    async def _wait_for_batch(self) -> None:
        self._check()
        self._send_now()
        self._has_progressed.clear()
        await self._has_progressed.wait()

    def _fail(self, error: DHTError) -> None:
        self._error = self._error or error
        self._buffer = []
        self._has_progressed.set()
        if self._timer is not None:
            self._timer.cancel()

    # --- the background

    def _send_soon(self) -> None:
        self._collect()
        if self._buffer and self._sender is None and self._timer is None:
            self._timer = asyncio.get_running_loop().call_at(self._next_batch_at, self._send_now)

    def _send_now(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._collect()
        if self._buffer and self._sender is None:
            self._next_batch_at = asyncio.get_running_loop().time() + LINGER_S
            self._sender = asyncio.create_task(self._send(self._buffer), name="stream writer")
            self._buffer = []
            self._buffered_bytes = 0

    async def _send(self, events: list[bytes]) -> None:
        try:
            await self._append(events)
        except DHTError as error:
            self._fail(error)
        except BaseException as error:
            self._fail(DHTError(f"the writer has stopped: {error!r}"))
            raise
        else:
            self._stored += len(events)
            self._has_progressed.set()
        self._sender = None
        self._send_soon()

    async def _append(self, events: list[bytes]) -> None:
        """Appends one batch, and retries until it is known to be stored."""
        store = self._store
        batch: Batch | None = None

        async def attempt(timeout: float) -> int:
            nonlocal batch
            batch = batch or await store.prepare(events, timeout)
            while (result := await store.append(batch, timeout, self._position)) < 0:
                if result == HEAD_FULL:
                    batch = await store.prepare(events, timeout, as_chunks=True)
                elif result == WRITER_UNKNOWN and (last := await self._find_batch()):
                    return last
                if store.core.clock.monotonic() > deadline:
                    raise TimedOut("too many writers are starting and ending on this stream; nothing was appended")
            return result

        deadline = store.core.clock.monotonic() + self._timeout_s
        last = await retry_in_outage(attempt, self._timeout_s)
        self._position = replace(self._position, after=last)

    async def _find_batch(self) -> int:
        """Looks for this writer's name in the events after its position, because the head record has forgotten writers
        since then (E4). Returns the last offset of the current batch, or 0 after advancing the position."""
        position = self._position
        cursor = Cursor(self._store, position.after)
        last = 0
        try:
            async for page in cursor.stored_pages():
                for offset, event in enumerate(stored_events(page), page.offset):
                    if event.writer != self._name:
                        continue
                    if event.value is None and event.writer_id != position.id:
                        raise fenced_error(self._name)
                    if position.first or event.value is None:  # Before it begins, events are its predecessor's.
                        last = offset
        except EventsDropped:
            if position.first:
                raise FenceRejected(
                    f"the stream has dropped the events that would show whether {self._name!r:.80} has a later writer"
                ) from None
            # A writer without events loses nothing by beginning again.
            cursor.after = await self._find_start(self._store.core.timeout_s)
        if not last:
            self._position = replace(position, after=cursor.after)
        return last


async def write_encoded(writer: StreamWriter[Value], event: bytes) -> None:
    """Implements `write` for an event that the caller's thread has encoded."""
    while writer._buffered_bytes >= BUFFER_BYTES:
        await writer._wait_for_batch()
    writer._check()
    writer._collect()
    writer._add(event)
    writer._send_soon()
    if asyncio.get_running_loop().time() >= writer._next_batch_at:
        await asyncio.sleep(0)  # The caller may never wait for anything else, and the batch needs the event loop.


def write_from_thread(
    writer: StreamWriter[Value], event: bytes, call: Callable[[Coroutine[Any, Any, None]], None]
) -> None:
    """Like `write_encoded`, which `call` runs in the event loop. That takes 15 times as long as the write, so a small
    event is only left for the next batch if there will be one."""
    has_room = len(writer._handed) < HANDED_MAX and writer._buffered_bytes < BUFFER_BYTES
    if not (has_room and len(event) <= HANDED_EVENT_BYTES_MAX and writer._will_collect()):
        call(write_encoded(writer, event))
        return
    writer._handed.append(event)
    if not writer._will_collect():  # The last batch has ended in between.
        call(_send_handed(writer))


async def _send_handed(writer: StreamWriter[Value]) -> None:
    writer._check()
    writer._send_soon()
