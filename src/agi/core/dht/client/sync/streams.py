"""Blocking event streams and their writers. They encode and decode in the calling thread."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Callable, Generator, Iterable
from typing import Any, Generic, Self

from agi.core.dht.client.codecs import Codec
from agi.core.dht.client.streams.events import StreamEvent, decode_events, encode_event, encode_events
from agi.core.dht.client.streams.stream import Stream, append_encoded, followed_pages, stored_pages
from agi.core.dht.client.streams.writer import OUTAGE_S, StreamWriter, write_from_thread
from agi.core.dht.client.sync.bridge import (
    CoroutineRunner,
    ReopenedAfterFork,
    SyncWrapper,
    in_this_process,
    iterate_blocking,
    unwrap,
)
from agi.core.dht.client.sync.jobs import SyncJobHandle
from agi.core.dht.client.sync.transactions import SyncTransaction, transaction_of
from agi.core.dht.client.type_variables import Value
from agi.core.dht.errors import ClientClosed
from agi.core.dht.parts.stream_cursor import Page


class SyncStreamWriter(SyncWrapper[StreamWriter[Value]], Generic[Value]):
    """Appends events under a name without waiting for each. Returned by `SyncStream.writer`, for use with `with`."""

    def __init__(self, inner: StreamWriter[Value], call: CoroutineRunner, name: str, codec: Codec[Value]) -> None:
        super().__init__(inner, call)
        self._name = name
        self._codec = codec

    def __enter__(self) -> Self:
        self._call(self._inner.__aenter__())
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        with contextlib.suppress(*(() if kind is None else (ClientClosed,))):  # It would hide the block's error.
            self._call(self._inner.__aexit__(kind))

    def write(self, value: Value) -> None:
        """Buffers an event, and returns without waiting for the cluster unless 1 MiB is unsent.

        Raises InvalidValue for this event. Raises the error of an earlier one as `flush` does.
        """
        write_from_thread(self._inner, encode_event(self._name, self._codec, value), self._call)

    def flush(self) -> None:
        """Waits until all events that were written so far are stored.

        Raises FenceRejected if a later writer has this name, StreamClosed, EventsDropped if the stream was deleted, has
        expired or was restored without the writer's last events, StorageFull, and Unavailable or OutcomeUnknown after
        the writer's timeout. The stream then has a prefix of the writer's events, and the writer accepts no more.
        """
        self._call(self._inner.flush())


class SyncStream(ReopenedAfterFork[Stream[Value]], Generic[Value]):
    """An ordered, durable log of events that any number of readers can follow. Returned by `SyncDHTClient.stream`.

    Attributes:
        name: the stream's name.
    """

    def __init__(
        self, inner: Stream[Value], call: CoroutineRunner, reopen: Callable[[], Stream[Value]], *, codec: Codec[Value]
    ) -> None:
        super().__init__(inner, call, reopen)
        self.name = inner.name
        self._codec = codec

    def append(self, value: Value, *, timeout: float | None = None, tx: SyncTransaction | None = None) -> int:
        """Appends an event, and returns its offset once a majority of the replicas has synced it.

        Inside a transaction's function, or with its `tx`, the event is appended if and only if the transaction commits.
        It then counts towards the transaction's limits.

        Raises InvalidValue, StreamClosed, Unavailable, and OutcomeUnknown, after which a retry may append the event a
        second time. A `writer` retries safely.
        """
        return self.append_many([value], timeout=timeout, tx=tx)

    def append_many(
        self, values: Iterable[Value], *, timeout: float | None = None, tx: SyncTransaction | None = None
    ) -> int:
        """Appends events atomically, with consecutive offsets, and returns the offset of the last. Without any events,
        it returns the stream's last offset, or 0 if there is no stream. Otherwise it is like `append`.
        """
        events = encode_events(self._codec, values)
        return self._call(append_encoded(self._inner, events, timeout, transaction_of(tx)))

    def writer(self, name: str, *, timeout: float = OUTAGE_S) -> SyncStreamWriter[Value]:
        """Returns a writer, whose events are stored exactly once and in order. Open it with `with`.

        Opening it appends an event with `begins` set, and fences any earlier writer of this name. When the block ends
        normally, all events are stored, or it raises as `flush` does. If the block raises, the remaining events get the
        client's default timeout to be stored. If it is cancelled or interrupted, they are discarded.

        A function that `work` runs cannot fence a later attempt of its job: once its own attempt may have been
        superseded, opening a writer raises FenceRejected unless the name is known to be unused.

        Args:
            timeout: for how many seconds a batch is retried in an outage.
        """
        return SyncStreamWriter(self._inner.writer(name, timeout=timeout), self._call, name, self._codec)

    def read(self, after: int | None = None) -> Generator[StreamEvent[Value], None, None]:
        """Yields the events that are stored now, from the one after the offset `after`, or else from the oldest.

        Raises EventsDropped if the next event is gone, because of the stream's limits, its TTL or its deletion, or if a
        restore has lost the event at `after`. Raises InvalidRequest if `after` is beyond the last event, InvalidValue,
        and Unavailable.
        """
        return self._decoded(stored_pages(self._inner, after), in_this_process(self._call))

    def follow(
        self, after: int | None = None, *, until: SyncJobHandle[Any] | None = None
    ) -> Generator[StreamEvent[Value], None, None]:
        """Yields the stored events as `read` does, and then each new one until the stream is closed. If the stream does
        not exist yet, it waits for it. After its first read, it also waits through outages.

        Raises EventsDropped if the stream is deleted or expires, ReadOnly instead of waiting on a read-only store, and
        otherwise as `read` does.

        Args:
            until: a job's handle. The iteration then ends with that job instead, after all events that were stored by
                then, and raises whatever the job's `result` raises.
        """
        job = unwrap(until) if isinstance(until, SyncJobHandle) else until
        return self._decoded(followed_pages(self._inner, after, job), in_this_process(self._call))

    def _decoded(self, pages: AsyncIterator[Page], call: CoroutineRunner) -> Generator[StreamEvent[Value], None, None]:
        for page in iterate_blocking(pages, call, at_once=1):
            yield from decode_events(self._codec, page)

    def close(self, *, timeout: float | None = None) -> None:
        """Refuses further events, and ends the followers once they have the last one. The events stay readable. Closing
        twice is harmless, so a retry after OutcomeUnknown is safe.

        A stream that does not exist is created empty, with this object's limits, so that its followers end too.
        """
        self._call(self._inner.close(timeout=timeout))

    def delete(self, *, timeout: float | None = None) -> bool:
        """Deletes the stream with all of its events, and returns whether it existed. Its followers and writers raise
        EventsDropped. A later append creates a new stream, with higher offsets. If deleting a long stream's chunks
        outlasts the timeout, it continues in the background.
        """
        return self._call(self._inner.delete(timeout=timeout))
