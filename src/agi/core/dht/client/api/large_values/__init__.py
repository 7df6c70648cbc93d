"""Values of any size, stored as chunks plus a manifest that is written last (parts/large.py). `ValueWriter` and
`ValueReader` stream them in bounded memory, and uploads/upload.py has the steps of a write."""

from __future__ import annotations

import asyncio
import contextlib
import sys
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Any, NoReturn, Self, TypeVar

import msgspec

from agi.core.dht.client.api.base import CallGroup, KeyValueClient, core_of
from agi.core.dht.client.api.large_values.chunk_store import ATTEMPTS, ChunkStore, WriteTerms
from agi.core.dht.client.arguments import byte_view, is_oversized
from agi.core.dht.client.batching.options import CallOptions
from agi.core.dht.client.batching.state_machine import GET
from agi.core.dht.client.core.base import LargeValueLock
from agi.core.dht.client.core.operations import new_op
from agi.core.dht.errors import (
    AccessDenied,
    DHTError,
    InvalidRequest,
    OutcomeUnknown,
    TimedOut,
    Unavailable,
    VersionConflict,
)
from agi.core.dht.parts import large
from agi.core.dht.parts.large import OUTLIVE_S, LargeHead, chunks_of, head_of
from agi.core.dht.parts.reassembly import MANIFESTS, reassemble
from agi.core.dht.parts.streaming import STEP_BYTES, clip_range, split_at_chunks, write_all
from agi.core.dht.protocol.entry import entry_of
from agi.core.dht.protocol.registers.consensus import IF_VERSION, TOUCH
from agi.core.dht.runtime.loop_affinity import Unsendable
from agi.core.dht.runtime.tasks import in_thread
from agi.core.dht.types import Consistency, Entry, Fencing, check_value, encode_key
from agi.core.dht.uploads.upload import ChunkUpload, unchunked

if TYPE_CHECKING:
    from _typeshed import SupportsRead, SupportsWrite
    from typing_extensions import Buffer

T = TypeVar("T")

CHUNK_BYTES = 1 << 20
GROUP = 16
"""The number of chunks that a writer collects before it stores them."""
CLEANUP_TIMEOUT_S = 1.0
"""How long a cancelled writer tries to delete its chunks, before it leaves them to garbage collection."""


class _CallerConflict(Exception):  # control flow, not an error
    """Wraps a VersionConflict that the caller's function raised, so that the retry loop does not mistake it for a
    conflict of the write."""


class LargeValueCalls(CallGroup):
    """The `DHTClient` methods for values of any size."""

    async def open_reader(
        self: KeyValueClient,
        key: str,
        *,
        consistency: Consistency | str | None = None,
        timeout: float | None = None,
        fence: Fencing | None = None,
    ) -> ValueReader | None:
        """Returns a reader of a key's current value, or None if the key is absent.

        The reader fetches ranges of the value, or streams it into a buffer or file. `timeout` applies to each
        request. `consistency` and `fence` have the same effect as in `get`.

        Raises InvalidKey, Unavailable.
        """
        core = core_of(self)
        if fence is None:
            entry = await core.read_entry(key, consistency, timeout)
        else:
            core.level(GET, consistency)
            record = await core.read_linearizable(key, timeout, fence)
            entry = None if record is None else entry_of(key, record)
        if entry is not None and not entry.value.startswith(large.MARK):
            entry = await LargeValues(self).whole(entry, timeout)
        return None if entry is None else ValueReader(self, entry, timeout, consistency)

    def open_writer(
        self: KeyValueClient,
        key: str,
        *,
        ttl_seconds: float | timedelta | None = None,
        if_absent: bool = False,
        if_version: int | None = None,
        fence: Fencing | None = None,
        timeout: float | None = None,
    ) -> ValueWriter:
        """Returns a writer that streams a value of any size into a key. Use it in an `async with` statement.

        The new value replaces the old one atomically when the block ends. If the block raises or the process dies, the
        key is unchanged. The conditions are those of `put`, and hold at that moment. The TTL counts from this call, and
        `timeout` applies to each request.

        Writers of one key take turns, each for a few syncs. If many ranks save the same key at once, some can time out
        with "write conflicts", so let one rank save it. If the chunks of a value are lost, any read of it, including a
        scan or a watch, raises StorageCorrupt until it is replaced or deleted.

        Raises InvalidKey, InvalidTTL, InvalidRequest.
        """
        options = core_of(self).write_options(ttl_seconds, None, timeout, if_version, if_absent, fence)
        return ValueWriter(self, key, LargeValues(self).terms_of(key, options).replace(allows_plain_put=True))


class RangeReader(ABC):
    """The base of the asyncio and blocking readers. Unlike a file, they have no position."""

    size: int

    @abstractmethod
    def read(self, *, offset: int = 0, size: int | None = None) -> Any:
        """Returns a range of the value, or an awaitable of it."""


class ValueReader(RangeReader, Unsendable):
    """One version of a key's value, returned by `client.open_reader`. It has no position and needs no closing.

    Only the chunks of the requested range are fetched, and two versions are never mixed: once the value has been
    replaced or deleted and its chunks are gone, reads raise VersionConflict.

    Attributes:
        key, version, expires_ms, created_ms, updated_ms: as in an `Entry`.
        size: the value's size in bytes.
    """

    _instead = "a reader cannot be copied or sent to another process: open one there"

    def __init__(
        self,
        client: KeyValueClient,
        entry: Entry,
        timeout: float | None = None,
        consistency: Consistency | str | None = None,
    ) -> None:
        self._core = core_of(client)
        self._timeout = timeout
        self._consistency = consistency
        self._head = head_of(entry.value) or LargeHead(len(entry.value), CHUNK_BYTES, small=entry.value)
        self.key = entry.key
        self.size = self._head.size
        self.version = entry.version
        self.expires_ms = entry.expires_ms
        self.created_ms = entry.created_ms
        self.updated_ms = entry.updated_ms

    def __repr__(self) -> str:
        return f"<ValueReader of {self.key!r}: {self.size} bytes>"

    async def read(self, *, offset: int = 0, size: int | None = None) -> bytes:
        """Returns `size` bytes from `offset` on, or fewer if the value ends first. None reads to the end.

        A reader has no position, so it is not a file, and `read(n)` raises TypeError. To copy a value, use `write_to`.

        Raises InvalidRequest, VersionConflict, Unavailable, and StorageCorrupt if chunks are missing although the value
        was not replaced.
        """
        start, end = clip_range(self.size, offset, size)
        if not self._head.id:
            return self._head.small[start:end]
        data = await large.read_range(self._read_records, self.key, self._head, start, end - start)
        return await self._raise_missing() if data is None else data

    async def read_into(self, buffer: Buffer, offset: int = 0) -> int:
        """Fills a writable contiguous buffer, such as a NumPy array, with the bytes from `offset` on. Returns their
        number, which is less than the buffer's size if the value ends first.

        Raises InvalidValue, and the errors of `read`. The buffer may then be partly filled.
        """
        with byte_view(buffer, "buffer") as view:
            if view.readonly:
                raise InvalidRequest(f"buffer must be writable; got a read-only {type(buffer).__name__}")
            start, end = clip_range(self.size, offset, len(view))
            with view[: end - start] as part:
                if not await large.read_into(self._read_records, self.key, self._head, part, start):
                    await self._raise_missing()
        return end - start

    async def write_to(self, file: SupportsWrite[bytes] | ValueWriter, offset: int = 0, size: int | None = None) -> int:
        """Copies the value, or a range of it, to a binary file object or a writer in bounded memory. Returns the number
        of bytes.

        Raises the errors of `read` and of the file, which may then be partly written.
        """
        count = 0
        for start, step in split_at_chunks(self.size, offset, size):
            block = await self.read(offset=start, size=step)
            if isinstance(file, ValueWriter):
                await file.write(block)
            else:
                await in_thread(partial(write_all, file, block))
            count += step
        return count

    async def _read_records(self, keys: list[bytes]) -> list[bytes | None]:
        return await self._core.read_parts(keys, self._core.seconds(self._timeout), self._consistency)

    async def _raise_missing(self) -> NoReturn:
        now = await self._core.read_entry(self.key, Consistency.LINEARIZABLE, self._timeout)
        if now is not None and now.version == self.version:
            raise large.missing_chunks_error(self.key)
        what = "deleted or has expired" if now is None else "replaced"
        raise VersionConflict(
            f"{self.key[:64]!r} was {what} since the reader was opened", version=0 if now is None else now.version
        )


def reopen_reader(reader: ValueReader, client: KeyValueClient) -> ValueReader:
    """Returns a reader of the same version for another client."""
    reopened = object.__new__(ValueReader)
    vars(reopened).update(vars(reader), _core=core_of(client))
    return reopened


class ValueWriter(Unsendable):
    """Streams a value into a key, returned by `client.open_writer`. Readers see nothing of it before `commit`.

    A value of up to 1 MiB is written as one `put`. A longer one is uploaded in chunks, of which the writer holds at
    most 16. A call that fails or is interrupted aborts the writer, so a partial value is never committed.

    Attributes:
        key: the key that is written.
    """

    _instead = "a writer cannot be copied or sent to another process: open one there"

    def __init__(self, client: KeyValueClient, key: str, terms: WriteTerms) -> None:
        self.key = key
        self._size = 0
        self._version = 0
        self._closed = False
        self._store = ChunkStore(client, terms.timeout)
        self._core = core_of(client)
        self._terms = terms
        self._upload = ChunkUpload(
            self._store,
            key,
            CHUNK_BYTES,
            partial(self._store.left_s, terms),
            needs_all=terms.level is Consistency.ALL,
            chunks_expire=not terms.chunks_without_ttl,
        )
        self._chunks: list[bytes] = []
        self._rest = bytearray()
        self._is_busy = self._is_aborted = False
        self._copies: set[Copy] = set()
        """The calls of `write_from` that are in progress."""

    def __repr__(self) -> str:
        if self._version:
            state = "committed"
        elif self._closed:
            state = "aborted"
        else:
            state = "open"
        return f"<ValueWriter of {self.key!r}: {self._size} bytes, {state}>"

    @property
    def size(self) -> int:
        """The number of bytes written so far."""
        return self._size

    @property
    def version(self) -> int:
        """The value's version once it is committed, and 0 until then."""
        return self._version

    @property
    def closed(self) -> bool:
        """Whether the writer has been committed or aborted."""
        return self._closed

    async def write(self, data: Buffer) -> int:
        """Appends bytes or another contiguous buffer, and returns its size in bytes.

        Raises InvalidValue, InvalidRequest if the writer is closed, Unavailable, StorageFull, and VersionConflict if
        the condition is already known to fail.
        """
        self._begin()
        try:
            with byte_view(data, "value") as view:
                at = 0
                size = self._upload.head.chunk_bytes
                while at < len(view):
                    if len(self._chunks) >= GROUP:
                        await self._flush()
                        self._check_open()
                    end = at + size - len(self._rest)
                    if self._rest or end > len(view):
                        self._rest += view[at:end]
                    else:
                        self._chunks.append(bytes(view[at:end]))
                    if len(self._rest) == size:
                        self._cut()
                    at = end
                self._size += len(view)
                return len(view)
        except BaseException:
            await self._discard()
            raise
        finally:
            self._is_busy = False

    async def write_from(self, file: SupportsRead[bytes] | ValueReader) -> int:
        """Appends the rest of a binary file object, or a reader's whole value, in bounded memory. Returns the number of
        bytes.

        Raises the errors of `write` and of the file, and InvalidRequest if another call writes in between.
        """
        try:
            with Copy(self) as copy:
                if isinstance(file, ValueReader):
                    for offset, size in split_at_chunks(file.size, 0, None):
                        await copy.append(await file.read(offset=offset, size=size))
                else:
                    read_block = block_reader(file)
                    while await copy.append(await in_thread(read_block)):
                        pass
        except BaseException:
            await fail(self)
            raise
        return copy.size

    async def commit(self) -> int:
        """Replaces the key's value with what was written, closes the writer, and returns the new version.

        Raises InvalidRequest if the writer is closed. Raises VersionConflict, WrongFence, FenceRejected, StorageFull or
        Unavailable if the old value is unchanged, and otherwise OutcomeUnknown.
        """
        if self._copies:
            raise InvalidRequest("a writer cannot commit during `write_from`: wait for that call to return")
        self._begin()
        try:
            try:
                stored = await self._finish()
                self._check_open()
            except BaseException:
                await self._discard()
                raise
            self._closed = True
            try:
                if self._upload.has_lease:
                    self._version = await self._upload.commit(partial(self._write_manifest, stored))
                else:
                    self._version = await self._store.commit_unchunked(self.key, stored, self._terms)
            except DHTError:
                await self._discard()
                raise
        finally:
            self._is_busy = False
        return self._version

    async def abort(self) -> None:
        """Closes the writer and deletes what it has uploaded. The key is unchanged. Does nothing if it is closed."""
        await fail(self)
        self._is_aborted = True

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is not None:
            await self.abort()
        elif not (self._version or self._is_aborted):  # This raises if the block has hidden a call's error.
            await self.commit()

    def _check_open(self) -> None:
        if self._closed:
            state = "committed" if self._version else "aborted, or an earlier call failed"
            raise InvalidRequest(f"the writer of {self.key[:64]!r} is closed: it was {state}")

    def _begin(self) -> None:
        self._check_open()
        if self._is_busy:
            raise InvalidRequest("a writer takes one call at a time: wait for the previous call to return")
        self._is_busy = True

    def _cut(self) -> None:
        self._chunks.append(bytes(self._rest))
        self._rest = bytearray()

    async def _finish(self) -> bytes:
        """Uploads the remaining chunks, and returns what to store under the key."""
        if self._rest:
            self._cut()
        chunk_bytes = self._upload.head.chunk_bytes
        if self._size <= chunk_bytes:
            value = b"".join(self._chunks)
            self._chunks = []
            return unchunked(value, chunk_bytes)
        await self._flush()
        return await self._upload.finish()

    async def _flush(self) -> None:
        chunks = self._chunks
        self._chunks = []
        if not self._upload.has_lease:
            await self._store.check_condition(self.key, self._terms)
        await self._upload.add(chunks)

    async def _write_manifest(self, manifest: bytes, deadline_ms: int, expires_ms: int) -> int:
        terms = self._terms.replace(expires_ms=self._terms.expires_ms or expires_ms)
        version, _ = await self._store.replace(self.key, manifest, self._upload.work, terms, deadline_ms)
        return version

    async def _discard(self) -> None:
        self._closed = True
        self._chunks = []
        self._rest = bytearray()
        error = sys.exception()
        if isinstance(error, GeneratorExit):  # The event loop is gone.
            return
        if not self._upload.has_lease:
            return
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(CLEANUP_TIMEOUT_S if isinstance(error, asyncio.CancelledError) else None):
                await self._upload.discard()


class Copy:
    """One call of `write_from`. No other write may come between its blocks, and no commit before its end."""

    def __init__(self, writer: ValueWriter) -> None:
        self.size = 0
        self._writer = writer
        self._end = 0

    def __enter__(self) -> Self:
        self._writer._copies.add(self)
        return self

    def __exit__(self, *_: object) -> None:
        self._writer._copies.discard(self)

    async def append(self, block: bytes) -> int:
        if self.size and block and self._writer.size != self._end:
            raise InvalidRequest("a writer takes one call at a time: another call has written during `write_from`")
        count = await self._writer.write(block)
        self.size += count
        self._end = self._writer.size
        return count


def block_reader(file: SupportsRead[bytes] | RangeReader) -> Callable[[], bytes]:
    """Returns a function that reads the next block of a binary file or a blocking reader, and b"" at the end."""
    if isinstance(file, ValueReader):
        raise InvalidRequest("a blocking writer needs a file or a blocking reader; got the reader of a DHTClient")
    if not isinstance(file, RangeReader):
        return partial(file.read, STEP_BYTES)
    blocks = (file.read(offset=offset, size=size) for offset, size in split_at_chunks(file.size, 0, None))
    return partial(next, blocks, b"")


async def fail(writer: ValueWriter) -> None:
    """Closes a writer and discards its upload, because reading its input has failed. Unlike `abort`, this makes the
    writer's `with` block raise an error on exit."""
    if writer._is_busy:  # The running call notices, and cleans up.
        writer._closed = True
    elif not writer.closed:
        await writer._discard()


def require_version(writer: ValueWriter, version: int | None) -> None:
    """Changes the condition of an open writer's commit."""
    writer._terms = writer._terms.replace(version=version)


async def read_back(writer: ValueWriter, offset: int, size: int) -> bytes:
    """Returns a range of what has been written to an open writer. Raises the errors of a read."""
    writer._check_open()
    head = writer._upload.head
    end = offset + size
    read = partial(writer._core.read_quorum_many, timeout=writer._core.seconds(writer._terms.timeout))
    uploaded = await large.read_range(read, writer.key, head, offset, max(0, min(end, head.size) - offset))
    if uploaded is None:
        raise large.missing_chunks_error(writer.key)
    held = b"".join([*writer._chunks, writer._rest]) if end > head.size else b""
    return uploaded + held[max(0, offset - head.size) : end - head.size]


class LargeValues:
    """Reads, changes and deletes whole values of any size, for the client's other calls."""

    def __init__(self, client: KeyValueClient) -> None:
        self._client = client
        self._core = core_of(client)

    def write_terms(self, key: str, ttl_seconds: float | timedelta | None, timeout: float | None) -> WriteTerms:
        """Validates the arguments of a write that needs a majority, whatever the default level."""
        return self.terms_of(key, self._core.write_options(ttl_seconds, Consistency.QUORUM, timeout))

    def terms_of(self, key: str, options: CallOptions) -> WriteTerms:
        """Begins a write, whose TTL counts from now."""
        self._core.live(), encode_key(key)
        until = self._core.clock.monotonic() + options.ttl_ms / 1000 if options.ttl_ms else 0.0
        return WriteTerms(**msgspec.structs.asdict(options), until=until)

    async def put(self, key: str, value: Buffer, terms: WriteTerms) -> int:
        writer = ValueWriter(self._client, key, terms)
        await writer.write(value)
        return await writer.commit()

    async def put_with(self, key: str, value: Buffer, options: CallOptions) -> int:
        async def keeping_ttl(entry: Entry | None, now: WriteTerms) -> int:
            return await self.put(key, value, self._with_expiry_of(now, entry))

        terms = self.terms_of(key, options)
        return await (
            self._retry_on_conflict(key, terms, keeping_ttl) if terms.keeps_ttl else self.put(key, value, terms)
        )

    async def change(
        self,
        key: str,
        change: Callable[[Entry | None], bytes | None],
        ttl_seconds: float | timedelta | None,
        timeout: float | None,
        *,
        keep_ttl: bool,
    ) -> tuple[int, bytes | None]:
        """Runs a read-modify-write of a value of any size. Returns the new version and value."""

        async def attempt(stored: Entry | None, terms: WriteTerms) -> tuple[int, bytes | None]:
            entry = await self.whole(stored, timeout)
            terms = terms.replace(version=0 if entry is None else entry.version)
            try:
                result = change(entry)
            except VersionConflict as error:
                raise _CallerConflict(error) from None
            if keep_ttl and result is not None:
                terms = self._with_expiry_of(terms, entry)
            if result is not None and needs_manifest(result):
                return await self.put(key, result, terms), result
            new = None if result is None else check_value(result)
            version, _ = await ChunkStore(self._client, timeout).replace(key, new, "", terms)
            return version, result

        try:
            return await self._retry_on_conflict(key, self.write_terms(key, ttl_seconds, timeout), attempt)
        except _CallerConflict as refused:
            raise refused.args[0] from None

    async def touch(
        self, key: str, ttl_seconds: float | timedelta | None, timeout: float | None, if_version: int | None = None
    ) -> bool:
        """Extends a chunked value's TTL. Chunks that have a TTL are replaced by copies without one, so later calls
        rewrite only the manifest, unless the key is too long for `is_collectable`. Changing TTLs in place would be
        unsafe, because concurrent calls could leave some chunks with too short a TTL."""
        has_written = False

        async def attempt(entry: Entry | None, terms: WriteTerms) -> bool:
            nonlocal has_written
            if entry is None or if_version not in (None, entry.version):
                return False
            chunks = chunks_of(key, entry.value)
            first = await self._core.read_entry(chunks[0], Consistency.QUORUM, timeout) if chunks else None
            if not chunks or (first is not None and first.expires_ms is None):
                await self._core.write(key, entry.value, ttl_seconds, entry.version, timeout)
                return True
            if first is not None and first.expires_ms and entry.expires_ms:
                # The value must not expire during the copy, so first use up most of the chunks' longer life.
                left_s = (first.expires_ms - self._core.time.expiry_ms()) / 1000 - OUTLIVE_S / 6
                left_s = min(left_s, ChunkStore(self._client).left_s(terms) or left_s)
                if self._core.time.expiry_ms() + 1000 * (left_s - 1) > entry.expires_ms:
                    seconds = self._core.seconds(timeout)  # The default would not bound a wait for the turn.
                    version = (await self._core.write(key, entry.value, left_s, entry.version, seconds)).version
                    entry = replace(entry, version=version)
                    terms = terms.replace(version=version)
                    has_written = True
            reader = ValueReader(self._client, entry, timeout)
            async with ValueWriter(
                self._client, key, terms.replace(chunks_without_ttl=large.is_collectable(key))
            ) as writer:
                for offset, size in split_at_chunks(reader.size, 0, None):
                    await writer.write(await reader.read(offset=offset, size=size))
            return True

        try:
            return await self._retry_on_conflict(key, self.write_terms(key, ttl_seconds, timeout), attempt)
        except Unavailable as error:
            if has_written:
                raise OutcomeUnknown(f"the TTL may have been extended only in part: {error.message}") from error
            raise

    async def _retry_on_conflict(
        self, key: str, terms: WriteTerms, attempt: Callable[[Entry | None, WriteTerms], Awaitable[T]]
    ) -> T:
        """Retries a conditional write after conflicts, at least ATTEMPTS times in all, however long that takes.
        `attempt` gets the key's stored entry, and terms that require the entry's version.

        A client's calls on one key run one at a time, because otherwise all would upload the value and only one would
        win.
        """
        core = self._core
        until = core.clock.monotonic() + core.seconds(terms.timeout)
        lock = core.large_locks.setdefault(key, LargeValueLock())
        async with lock:
            if lock.has_failed and core.clock.monotonic() >= until:  # Otherwise the timeouts would add up.
                raise TimedOut("timed out behind an earlier change of this key, which failed; nothing was written")
            lock.has_failed = False
            try:
                return await self._run_attempts(key, terms, attempt)
            except (Unavailable, OutcomeUnknown):
                lock.has_failed = True
                raise

    async def _run_attempts(
        self, key: str, terms: WriteTerms, attempt: Callable[[Entry | None, WriteTerms], Awaitable[T]]
    ) -> T:
        core = self._core
        attempts = 0
        until = core.clock.monotonic() + core.seconds(terms.timeout)
        while True:
            entry = await core.read_entry(key, Consistency.LINEARIZABLE, terms.timeout)
            found = 0 if entry is None else entry.version
            try:
                return await attempt(entry, terms.replace(version=found) if terms.version is None else terms)
            except VersionConflict:
                attempts += 1
                if terms.version is not None or (attempts >= ATTEMPTS and core.clock.monotonic() >= until):
                    raise

    def _with_expiry_of(self, terms: WriteTerms, entry: Entry | None) -> WriteTerms:
        if entry is None or not entry.expires_ms:
            return terms
        left_s = (entry.expires_ms - self._core.time.expiry_ms()) / 1000
        return terms.replace(until=self._core.clock.monotonic() + left_s, expires_ms=entry.expires_ms)

    async def get_entry(self, key: str, timeout: float | None) -> Entry | None:
        """Reads a value of any size linearizably, and returns it with its version and timestamps."""
        return await self.whole(await self._core.read_entry(key, Consistency.LINEARIZABLE, timeout), timeout)

    async def whole(
        self, entry: Entry | None, timeout: float | None, level: Consistency = Consistency.QUORUM
    ) -> Entry | None:
        """Returns the entry with its whole value in place of a manifest, or a newer entry if the key has changed."""
        marks = large.MARK if self._core.adapter_options.wants_manifests else MANIFESTS
        if entry is None or not entry.value.startswith(marks):
            return entry
        read = partial(self._core.read_parts, timeout=self._core.seconds(timeout), consistency=level)
        header, value = await reassemble(read, entry.key, entry.value)
        if value is None:
            return None
        current = entry_of(entry.key, header) if header else entry
        return replace(current, value=value)

    async def delete(self, key: str, *, timeout: float | None = None) -> bool:
        """Deletes a value together with its chunks, which `delete` leaves to the nodes. Returns whether it existed.

        Also deletes the key's orphaned chunks, unless the value has chunks of its own and the nodes will soon collect
        the others.
        """
        store = ChunkStore(self._client, timeout)
        _, old = await store.replace(key, None, "", self.terms_of(key, self._core.write_options(timeout=timeout)))
        if old is None or not old.startswith(large.MARK) or not large.is_collectable(key):
            # An error must not say that nothing was deleted. The nodes collect orphans too.
            with contextlib.suppress(AccessDenied if old is None else DHTError):
                await store.delete_orphans(key)
        return old is not None

    async def upload(self, key: str, value: bytes) -> tuple[bytes, str]:
        """Stores the chunks of a value without a TTL, and returns its manifest and work record. The caller must write
        the manifest within UPLOAD_LEASE_MS, and then delete the work record."""
        writer = ValueWriter(self._client, key, WriteTerms(Consistency.QUORUM))
        await writer.write(value)
        try:
            return await writer._finish(), writer._upload.work
        except BaseException:
            await writer._discard()
            raise

    async def touch_unchanged(self, key: str, version: int, ttl_seconds: float, timeout: float | None) -> None:
        """Resets a value's TTL, unless it has been written since this version."""
        op = new_op(key, TOUCH, ttl_seconds)
        op.condition = IF_VERSION
        op.version = version
        try:
            with contextlib.suppress(VersionConflict):
                await self._core.execute(op, timeout)
        except InvalidRequest as error:
            # As in `DHTClient.touch`, a plain InvalidRequest means that the value is chunked.
            if type(error) is not InvalidRequest:
                raise
            await self.touch(key, ttl_seconds, timeout, version)


def needs_manifest(value: object) -> bool:
    """Returns whether a value is too large for one record, or could be mistaken for a manifest."""
    return is_oversized(value) or (isinstance(value, bytes | bytearray) and value.startswith(MANIFESTS))
