"""Blocking readers and writers of large values."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import TYPE_CHECKING, Self

from agi.core.dht.client.api.large_values import Copy, RangeReader, ValueReader, ValueWriter, block_reader, fail
from agi.core.dht.client.sync.bridge import CoroutineRunner, ReopenedAfterFork, SyncWrapper
from agi.core.dht.client.sync.forwarders import ValueReaderForwarders
from agi.core.dht.errors import ClientClosed, DHTError
from agi.core.dht.parts.streaming import split_at_chunks, write_all

if TYPE_CHECKING:
    from _typeshed import SupportsRead, SupportsWrite
    from typing_extensions import Buffer


class SyncValueReader(RangeReader, ReopenedAfterFork[ValueReader], ValueReaderForwarders):
    """One version of a key's value, returned by `client.open_reader`. It has no position and needs no closing, and
    several threads may use it at once.

    Attributes:
        key, version, expires_ms, created_ms, updated_ms: as in an `Entry`.
        size: the value's size in bytes.
    """

    def __init__(
        self, inner: ValueReader, call: CoroutineRunner, reopen: Callable[[], ValueReader] | None = None
    ) -> None:
        super().__init__(inner, call, reopen)
        self.key = inner.key
        self.size = inner.size
        self.version = inner.version
        self.expires_ms = inner.expires_ms
        self.created_ms = inner.created_ms
        self.updated_ms = inner.updated_ms

    def read(self, *, offset: int = 0, size: int | None = None) -> bytes:
        """Returns `size` bytes from `offset` on, or fewer if the value ends first. None reads to the end.

        A reader has no position, so it is not a file, and `read(n)` raises TypeError. To copy a value, use `write_to`.

        Raises InvalidRequest, VersionConflict, Unavailable, and StorageCorrupt if chunks are missing although the value
        was not replaced.
        """
        return self._call(self._inner.read(offset=offset, size=size))

    def write_to(self, file: SupportsWrite[bytes], offset: int = 0, size: int | None = None) -> int:
        """Copies the value, or a range of it, to a binary file object or a writer in bounded memory. Returns the number
        of bytes.

        Raises the errors of `read` and of the file, which may then be partly written.
        """
        count = 0
        for start, step in split_at_chunks(self.size, offset, size):
            write_all(file, self.read(offset=start, size=step))
            count += step
        return count


class SyncValueWriter(SyncWrapper[ValueWriter]):
    """Streams a value into a key, returned by `client.open_writer`. Readers see nothing of it before `commit`.

    A call that fails or is interrupted aborts the writer, so a partial value is never committed.

    Attributes:
        key: the key that is written.
    """

    def __init__(self, inner: ValueWriter, call: CoroutineRunner) -> None:
        super().__init__(inner, call)
        self.key = inner.key

    @property
    def size(self) -> int:
        """The number of bytes written so far."""
        return self._inner.size

    @property
    def version(self) -> int:
        """The value's version once it is committed, and 0 until then."""
        return self._inner.version

    @property
    def closed(self) -> bool:
        """Whether the writer has been committed or aborted."""
        return self._inner.closed

    def write(self, data: Buffer) -> int:
        """Appends bytes or another contiguous buffer, and returns its size in bytes.

        Raises InvalidValue, InvalidRequest if the writer is closed, Unavailable, StorageFull, and VersionConflict if
        the condition is already known to fail.
        """
        try:
            return self._call(self._inner.write(data))
        except DHTError:
            raise
        except BaseException:  # Interrupted, perhaps before the call started.
            self._fail()
            raise

    def write_from(self, file: SupportsRead[bytes] | SyncValueReader) -> int:
        """Appends the rest of a binary file object, or a reader's whole value, in bounded memory. Returns the number of
        bytes.

        Raises the errors of `write` and of the file, and InvalidRequest if another call writes in between.
        """
        try:
            with Copy(self._inner) as copy:
                read_block = block_reader(file)
                while self._call(copy.append(read_block())):
                    pass
        except BaseException:
            self._fail()
            raise
        return copy.size

    def commit(self) -> int:
        """Replaces the key's value with what was written, closes the writer, and returns the new version.

        Raises InvalidRequest if the writer is closed. Raises VersionConflict, WrongFence, FenceRejected, StorageFull or
        Unavailable if the old value is unchanged, and otherwise OutcomeUnknown.
        """
        return self._call(self._inner.commit())

    def abort(self) -> None:
        """Closes the writer and deletes what it has uploaded. The key is unchanged. Does nothing if it is closed."""
        with contextlib.suppress(ClientClosed):  # Nothing can be committed any more.
            self._call(self._inner.abort())

    def _fail(self) -> None:
        with contextlib.suppress(ClientClosed):
            self._call(fail(self._inner))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None:
            self._call(self._inner.__aexit__(None))
        else:
            self.abort()
