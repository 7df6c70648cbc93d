"""Values of any size, stored as chunks plus a manifest that is written last (parts/large.py). `ValueWriter` and
`ValueReader` stream them in bounded memory.

The manifest is replaced atomically under consensus, so readers see either the old or the new value. The call that
replaces a manifest deletes the old chunks. A reader that finds a chunk missing reads the manifest again.

Each call writes a work record first, which remains if the call is interrupted. A later call that finds an old work
record deletes that key's orphaned chunks. It lists the chunks first, then deletes the old work records, and reads the
manifest last. The writer of any listed chunk therefore still has a work record, has already written its manifest, or
will find its record gone and fail. Old records are renewed and deleted conditionally, so only one of the two succeeds.
The nodes collect whatever remains (node/orphan_gc.py).
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import io
import secrets
import sys
import weakref
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass, replace
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, NoReturn, Self, TypeVar

from agi.core.dht.client.api.base import CallGroup, KeyValueClient, core_of
from agi.core.dht.client.api.scan import next_entries, start_scan
from agi.core.dht.client.arguments import byte_view, is_oversized, required_version
from agi.core.dht.client.batching.state_machine import PUT
from agi.core.dht.client.core.base import Turn, conflicting_record, entry_of, fence_of
from agi.core.dht.errors import (
    AccessDenied,
    BatchError,
    DHTError,
    InvalidKey,
    InvalidRequest,
    OutcomeUnknown,
    StorageFull,
    TimedOut,
    Unavailable,
    VersionConflict,
)
from agi.core.dht.parts import large
from agi.core.dht.parts.large import (
    INDEXED_BYTES_MAX,
    WORK_PREFIX,
    LargeHead,
    head_of,
    indexed_part,
    new_id,
    packed,
    pieces_under,
    work_under,
)
from agi.core.dht.parts.reassembly import MANIFESTS, reassemble
from agi.core.dht.protocol import vectors
from agi.core.dht.protocol.hlc import physical_ms
from agi.core.dht.protocol.record import HEADER, hlc_of
from agi.core.dht.runtime.loop_affinity import Unsendable
from agi.core.dht.runtime.tasks import in_thread
from agi.core.dht.types import TTL_MS_MAX, Consistency, Entry, Fencing, check_value, encode_key, ttl_to_ms, whole_number

if TYPE_CHECKING:
    from _typeshed import SupportsRead, SupportsWrite
    from typing_extensions import Buffer

T = TypeVar("T")

CHUNK_BYTES = 1 << 20
GROUP = 16
"""The number of chunks that a writer collects before it stores them."""
STEP_BYTES = 8 << 20
"""How much is copied to or from a file at a time."""
ABANDONED_MS = 3_600_000
"""The age at which a work record (the key that marks a running write or delete of chunks) counts as abandoned. An open
writer keeps renewing its record."""
OUTLIVE_S = 60.0
"""Chunks expire this much later than their manifest, because a reader may have read the manifest just before it
expired."""
TRIES, PAUSE_S = 4, 0.1
"""The number of attempts to write or delete a large value's chunks and bookkeeping keys, and the base of the linear
backoff between attempts."""
CANCELLED_S = 1.0
"""How long a cancelled writer tries to delete its chunks, before it leaves them to garbage collection."""
READS_MAX = 16
"""The number of attempts to read a value that is being replaced concurrently."""


class _Refused(Exception):  # control flow, not an error
    """Carries a VersionConflict of the caller's function past the retries."""


class LargeValueCalls(CallGroup):
    """The `DHTClient` methods for values of any size."""

    async def open_reader(
        self: KeyValueClient, key: str, *, consistency: Consistency | str | None = None, timeout: float | None = None
    ) -> ValueReader | None:
        """Returns a reader of a key's current value, or None if the key is absent.

        The reader fetches ranges of the value, or streams it into a buffer or file. `consistency` applies to finding
        the value, and `timeout` to each request.

        Raises InvalidKey, Unavailable.
        """
        core = core_of(self)
        entry = await core.read_entry(key, consistency, timeout)
        if entry is not None and not entry.value.startswith(large.MARK):
            entry = await LargeValues(self).whole(entry, timeout)
        return None if entry is None else ValueReader(self, entry, timeout)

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

        Raises InvalidKey, InvalidTTL, InvalidRequest.
        """
        terms = LargeValues(self).terms(key, ttl_seconds, timeout, required_version(if_absent, if_version), fence)
        return ValueWriter(self, key, replace(terms, may_put=True))

    async def put_large(
        self: KeyValueClient,
        key: str,
        value: bytes,
        *,
        ttl_seconds: float | timedelta | None = None,
        timeout: float | None = None,
    ) -> None:
        """Stores a value through consensus, in chunks if it exceeds 1 MiB, and deletes the old value's chunks.

        `value` is bytes or another contiguous buffer, such as an `mmap`, and must not change during the call. `put`
        also takes values of any size, and every read returns them whole.

        The new value replaces the old one atomically at the end, and readers get the old value until then. The whole
        value expires `ttl_seconds` after the call started. `timeout` applies to each request, not to the whole call.

        Raises InvalidKey, InvalidValue, InvalidTTL, Unavailable (the old value is unchanged), OutcomeUnknown.
        """
        values = LargeValues(self)
        await values.put(key, value, values.terms(key, ttl_seconds, timeout))

    async def get_large(self: KeyValueClient, key: str, *, timeout: float | None = None) -> bytes | None:
        """Returns a value of any size, or None if the key is absent. It is the same as a LINEARIZABLE `get`.

        `timeout` applies to each request, not to the whole call.

        Raises InvalidKey, Unavailable, and StorageCorrupt if chunks are missing although the value was not replaced.
        """
        entry = await LargeValues(self).get_entry(key, timeout)
        return None if entry is None else entry.value

    async def delete_large(self: KeyValueClient, key: str, *, timeout: float | None = None) -> bool:
        """Deletes a value and its chunks, which `delete` leaves to the nodes. Returns whether the value existed.

        Also deletes chunks that were orphaned by a plain `put` or `delete` of the key.

        Raises InvalidKey, Unavailable (nothing was deleted), OutcomeUnknown.
        """
        return await LargeValues(self).delete(key, timeout=timeout)


class ValueReader(Unsendable):
    """One version of a key's value, returned by `client.open_reader`. It has no position and needs no closing.

    Only the chunks of the requested range are fetched, and two versions are never mixed: once the value has been
    replaced or deleted and its chunks are gone, reads raise VersionConflict.

    Attributes:
        key, version, expires_at, created_at, updated_at: as in an `Entry`.
        size: the value's size in bytes.
    """

    _instead = "a reader cannot be copied or sent to another process: open one there"

    def __init__(self, client: KeyValueClient, entry: Entry, timeout: float | None = None) -> None:
        self._core, self._timeout = core_of(client), timeout
        self._head = head_of(entry.value) or LargeHead(len(entry.value), CHUNK_BYTES, small=entry.value)
        self.key, self.size, self.version = entry.key, self._head.size, entry.version
        self.expires_at, self.created_at, self.updated_at = entry.expires_at, entry.created_at, entry.updated_at

    def __repr__(self) -> str:
        return f"<ValueReader of {self.key!r}: {self.size} bytes>"

    async def read(self, offset: int = 0, size: int | None = None) -> bytes:
        """Returns `size` bytes from `offset` on, or fewer if the value ends first. None reads to the end.

        Raises InvalidRequest, VersionConflict, Unavailable, and StorageCorrupt if chunks are missing although the value
        was not replaced.
        """
        start, end = _range_of(self.size, offset, size)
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
            start, end = _range_of(self.size, offset, len(view))
            with view[: end - start] as part:
                if not await large.read_into(self._read_records, self.key, self._head, part, start):
                    await self._raise_missing()
        return end - start

    async def write_to(self, file: SupportsWrite[bytes], offset: int = 0, size: int | None = None) -> int:
        """Copies the value, or a range of it, to a binary file object in bounded memory. Returns the number of bytes.

        Raises the errors of `read` and of the file, which may then be partly written.
        """
        count = 0
        for start, step in steps_of(self.size, offset, size):
            await in_thread(partial(write_all, file, await self.read(start, step)))
            count += step
        return count

    async def _read_records(self, keys: list[bytes]) -> list[bytes | None]:
        return await self._core.read_quorum_many(keys, self._core.seconds(self._timeout))

    async def _raise_missing(self) -> NoReturn:
        now = await self._core.read_entry(self.key, Consistency.LINEARIZABLE, self._timeout)
        if now is not None and now.version == self.version:
            raise large.missing_chunks(self.key)
        what = "deleted or has expired" if now is None else "replaced"
        raise VersionConflict(
            f"{self.key[:64]!r} was {what} since the reader was opened", version=0 if now is None else now.version
        )


@dataclass(frozen=True, slots=True)
class WriteTerms:
    """The validated arguments of a write.

    Attributes:
        until: when the value expires, by the client's monotonic clock, or 0 for never.
        version: the version that the key must have: 0 for absent, None for any.
        expires_ms: the exact expiry time that `until` approximates, if it is known.
        lasting_chunks: whether the chunks get no TTL. The nodes collect them once the manifest has expired.
        may_put: whether a small value may be written as a plain put, which leaves the old chunks to the nodes.
    """

    until: float
    timeout: float | None
    version: int | None = None
    fence: Fencing | None = None
    expires_ms: int = 0
    lasting_chunks: bool = False
    may_put: bool = False


class ValueWriter(Unsendable):
    """Streams a value into a key, returned by `client.open_writer`. Readers see nothing of it before `commit`.

    A value of up to 1 MiB is written as one `put`. A longer one is uploaded in chunks, of which the writer holds at
    most 16. A call that fails or is interrupted aborts the writer, so a partial value is never committed.

    Attributes:
        key: the key that is written.
    """

    _instead = "a writer cannot be copied or sent to another process: open one there"

    def __init__(self, client: KeyValueClient, key: str, terms: WriteTerms) -> None:
        self.key, self._size, self._version, self._closed = key, 0, 0, False
        self._values, self._core, self._terms = LargeValues(client), core_of(client), terms
        self._head = LargeHead(0, CHUNK_BYTES)
        """Describes the chunks that may have been stored. It has an id from the first upload on."""
        self._chunks: list[bytes] = []
        self._rest = bytearray()
        self._start = bytearray()
        """The start of the value if it is a collection's item, whose manifest repeats the metadata and vectors."""
        self._work, self._began_ms = "", 0
        self._is_busy = self._is_aborted = False
        self._timer: asyncio.TimerHandle | None = None
        self._renewal: asyncio.Task[None] | None = None

    def __repr__(self) -> str:
        state = "committed" if self._version else "aborted" if self._closed else "open"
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
                at, size = 0, self._head.piece_bytes
                while at < len(view):
                    if len(self._chunks) >= GROUP:
                        await self._upload()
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

    async def write_from(self, file: SupportsRead[bytes]) -> int:
        """Appends the rest of a binary file object, in bounded memory, and returns the number of bytes.

        Raises the errors of `write` and of the file.
        """
        before = self._size
        try:
            while await self.write(await in_thread(partial(file.read, STEP_BYTES))):
                pass
        except BaseException:
            await fail(self)
            raise
        return self._size - before

    async def commit(self) -> int:
        """Replaces the key's value with what was written, closes the writer, and returns the new version.

        Raises InvalidRequest if the writer is closed. Raises VersionConflict, WrongFence, FenceRejected, StorageFull or
        Unavailable if the old value is unchanged, and otherwise OutcomeUnknown.
        """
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
                self._version = await self._values.commit(self.key, stored, self._work, self._terms)
            except OutcomeUnknown:
                raise  # The manifest may have been written, so leave the chunks to a later cleanup.
            except DHTError:
                await self._discard()
                raise
        finally:
            self._is_busy = False
        if self._work and self._core.cleans_up:
            try:
                await self._values.clean_up(self._began_ms)
            except DHTError as error:
                self._core.cleans_up = not isinstance(error, AccessDenied)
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
        if self._size <= self._head.piece_bytes:
            value, self._chunks = b"".join(self._chunks), []
            is_reserved = value.startswith(large.MARK)
            return packed(LargeHead(len(value), self._head.piece_bytes, small=value)) if is_reserved else value
        await self._upload()
        await self._stop_renewing()
        await self._values.keep_work_record(self.key, self._head.id, ABANDONED_MS // 2)
        return packed(LargeHead(self._size, self._head.piece_bytes, self._head.id, indexed_part(bytes(self._start))))

    async def _upload(self) -> None:
        chunks, self._chunks, head = self._chunks, [], self._head
        if self._start or (not head.size and chunks[0].startswith(vectors.MARK)):
            for chunk in chunks:
                self._start += chunk[: INDEXED_BYTES_MAX - len(self._start)]
        if not head.id:
            await self._values.check_condition(self.key, self._terms)
            head = self._head = LargeHead(0, head.piece_bytes, new_id(self.key, secrets.token_hex(8)))
            self._work, self._began_ms = await self._values.write_work_record(self.key, head.id)
            self._renew_later()
        self._head = LargeHead(head.size + sum(map(len, chunks)), head.piece_bytes, head.id)
        await self._values.write_chunks(
            dict(zip(self._head.pieces(self.key, head.size), chunks, strict=True)), self._terms
        )

    async def _discard(self) -> None:
        self._closed, self._chunks, self._rest = True, [], bytearray()
        error = sys.exception()
        if isinstance(error, GeneratorExit):  # The event loop is gone.
            return
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(CANCELLED_S if isinstance(error, asyncio.CancelledError) else None):
                await self._stop_renewing()
                if self._work:
                    await self._values.discard(self._head.pieces(self.key), self._work)

    def _renew_later(self) -> None:
        """Keeps the work record fresh however slowly the value is written, unless the writer is garbage-collected."""
        writer = weakref.ref(self)

        def start() -> None:
            if (alive := writer()) is not None and alive._core.connected:
                alive._renewal = alive._core.loop.create_task(alive._renew(), name="renew a work record")

        self._timer = self._core.loop.call_later(ABANDONED_MS / 4000, start)

    async def _renew(self) -> None:
        with contextlib.suppress(DHTError):  # `commit` notices if the record has been collected.
            await self._values.keep_work_record(self.key, self._head.id)
        if self._timer is not None:
            self._renew_later()

    async def _stop_renewing(self) -> None:
        timer, renewal, self._timer, self._renewal = self._timer, self._renewal, None, None
        if timer is not None:
            timer.cancel()
        if renewal is not None:
            await renewal  # Otherwise it could restore the record after its deletion.


async def fail(writer: ValueWriter) -> None:
    """Aborts a writer whose source has failed. Unlike after `abort`, the end of its block raises an error."""
    if writer._is_busy:  # The running call notices, and cleans up.
        writer._closed = True
    elif not writer.closed:
        await writer._discard()


class LargeValues:
    """The steps of reading, writing and deleting chunked values, through a client's key-value methods."""

    def __init__(self, client: KeyValueClient) -> None:
        self._client = client
        self._core = core_of(client)

    def terms(
        self,
        key: str,
        ttl_seconds: float | timedelta | None,
        timeout: float | None,
        version: int | None = None,
        fence: Fencing | None = None,
    ) -> WriteTerms:
        """Validates the arguments of a write. The TTL counts from now."""
        lives_s = ttl_to_ms(ttl_seconds) / 1000
        self._core.seconds(timeout), self._core.level(PUT, None), encode_key(key), fence_of(fence)
        return WriteTerms(self._core.clock.monotonic() + lives_s if lives_s else 0.0, timeout, version, fence)

    async def put(self, key: str, value: Buffer, terms: WriteTerms) -> int:
        writer = ValueWriter(self._client, key, terms)
        await writer.write(value)
        return await writer.commit()

    async def put_keeping_ttl(self, key: str, value: Buffer, terms: WriteTerms) -> int:
        async def attempt(entry: Entry | None, now: WriteTerms) -> int:
            return await self.put(key, value, self._keeping_ttl(now, entry))

        return await self._retrying(key, terms, attempt)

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
            terms = replace(terms, version=0 if entry is None else entry.version)
            try:
                result = change(entry)
            except VersionConflict as error:
                raise _Refused(error) from None
            if keep_ttl and result is not None:
                terms = self._keeping_ttl(terms, entry)
            if result is not None and needs_manifest(result):
                return await self.put(key, result, terms), result
            return (await self._replace(key, None if result is None else check_value(result), "", terms))[0], result

        try:
            return await self._retrying(key, self.terms(key, ttl_seconds, timeout), attempt)
        except _Refused as refused:
            raise refused.args[0] from None

    async def touch(self, key: str, ttl_seconds: float | timedelta | None, timeout: float | None) -> bool:
        """Extends a chunked value's TTL. Chunks that would expire too early are copied, because concurrent calls that
        changed their TTLs in place could leave some of them short. The copies need no TTL, so this happens once."""

        async def attempt(entry: Entry | None, terms: WriteTerms) -> bool:
            if entry is None:
                return False
            chunks = _pieces_of(key, entry.value)
            first = await self._core.read_entry(chunks[0], Consistency.QUORUM, timeout) if chunks else None
            if not chunks or (first is not None and first.expires_at is None):
                await self._core.write(key, entry.value, ttl_seconds, entry.version, timeout)
                return True
            if first is not None and first.expires_at and entry.expires_at:
                # The value must not expire during the copy, so first use up most of the chunks' longer life.
                left_s = (first.expires_at - self._core.nodes_ms()) / 1000 - OUTLIVE_S / 6
                left_s = min(left_s, self._left_s(terms) or left_s)
                if self._core.nodes_ms() + 1000 * (left_s - 1) > entry.expires_at:
                    version = (await self._core.write(key, entry.value, left_s, entry.version, timeout)).version
                    entry, terms = replace(entry, version=version), replace(terms, version=version)
            reader = ValueReader(self._client, entry, timeout)
            async with ValueWriter(
                self._client, key, replace(terms, lasting_chunks=large.is_collectable(key))
            ) as writer:
                for offset, size in steps_of(reader.size, 0, None):
                    await writer.write(await reader.read(offset, size))
            return True

        return await self._retrying(key, self.terms(key, ttl_seconds, timeout), attempt)

    async def _retrying(
        self, key: str, terms: WriteTerms, attempt: Callable[[Entry | None, WriteTerms], Awaitable[T]]
    ) -> T:
        """Calls `attempt` with the key's stored entry and with terms that require its version, until the write meets no
        conflict. However long an attempt takes, at least TRIES are made.

        A client's calls on one key take turns, because each would upload the value only for one of them to win.
        """
        core = self._core
        until = core.clock.monotonic() + core.seconds(terms.timeout)
        turn = core.large_turns.setdefault(key, Turn())
        async with turn:
            if turn.has_failed and core.clock.monotonic() >= until:  # Otherwise the timeouts would add up.
                raise TimedOut("timed out behind an earlier change of this key, which failed; nothing was written")
            turn.has_failed = False
            try:
                return await self._attempts(key, terms, attempt)
            except (Unavailable, OutcomeUnknown):
                turn.has_failed = True
                raise

    async def _attempts(
        self, key: str, terms: WriteTerms, attempt: Callable[[Entry | None, WriteTerms], Awaitable[T]]
    ) -> T:
        core, tries = self._core, 0
        until = core.clock.monotonic() + core.seconds(terms.timeout)
        while True:
            entry = await core.read_entry(key, Consistency.LINEARIZABLE, terms.timeout)
            found = 0 if entry is None else entry.version
            try:
                return await attempt(entry, replace(terms, version=found) if terms.version is None else terms)
            except VersionConflict:
                tries += 1
                if terms.version is not None or (tries >= TRIES and core.clock.monotonic() >= until):
                    raise

    def _keeping_ttl(self, terms: WriteTerms, entry: Entry | None) -> WriteTerms:
        if entry is None or not entry.expires_at:
            return terms
        left_s = (entry.expires_at - self._core.nodes_ms()) / 1000
        return replace(terms, until=self._core.clock.monotonic() + left_s, expires_ms=entry.expires_at)

    async def get_entry(self, key: str, timeout: float | None) -> Entry | None:
        """Reads a value of any size linearizably, and returns it with its version and timestamps."""
        return await self.whole(await self._core.read_entry(key, Consistency.LINEARIZABLE, timeout), timeout)

    async def whole(self, entry: Entry | None, timeout: float | None) -> Entry | None:
        """Replaces an entry's manifest with the value, of any size. Returns a later entry if the key has changed."""
        if entry is None or not entry.value.startswith(large.MARK if self._core.wants_manifests else MANIFESTS):
            return entry
        read = partial(self._core.read_quorum_many, timeout=self._core.seconds(timeout))
        header, value = await reassemble(read, entry.key, entry.value)
        return None if value is None else replace(entry_of(entry.key, header) if header else entry, value=value)

    async def delete(self, key: str, *, timeout: float | None = None) -> bool:
        _, old = await self._replace(key, None, "", self.terms(key, None, timeout))
        if old is None or not old.startswith(large.MARK):
            with contextlib.suppress(AccessDenied):  # The value is deleted, and the nodes collect orphans too.
                await self._delete_orphans(key)
        return old is not None

    # --- the steps of a writer

    async def check_condition(self, key: str, terms: WriteTerms) -> None:
        """Raises VersionConflict before an upload that could not be committed."""
        if terms.version is None:
            return
        with contextlib.suppress(AccessDenied):  # The user may only write the key.
            entry = await self._core.read_entry(key, Consistency.LINEARIZABLE, terms.timeout)
            if (version := 0 if entry is None else entry.version) != terms.version:
                found = f"the key is at version {version}" if version else "the key is absent"
                message = f"{found}, not at {terms.version}" if terms.version else "the key exists"
                raise VersionConflict(message, version=version)

    async def write_chunks(self, chunks: dict[str, bytes], terms: WriteTerms) -> None:
        left_s = self._left_s(terms)
        ttl_seconds = None if left_s is None or terms.lasting_chunks else min(TTL_MS_MAX / 1000, left_s + OUTLIVE_S)
        try:
            await self._store(chunks, ttl_seconds, terms.timeout)
        except DHTError as error:
            kind = type(error) if isinstance(error, StorageFull | AccessDenied) else Unavailable
            raise kind(f"a chunk could not be stored, so the old value is unchanged: {error.message}") from None

    async def keep_work_record(self, key: str, name: str, age_ms: int | None = None) -> None:
        """Renews a work record, unless it is younger than `age_ms`. Raises Unavailable if it has been collected."""
        record = await self._core.read_entry(f"{work_under(key)}{name}", Consistency.QUORUM, None)
        collected = "the call took so long that its chunks were garbage-collected: retry it"
        if record is None:
            raise Unavailable(collected)
        if age_ms is None or self._core.nodes_ms() - record.updated_at >= age_ms:
            try:
                await self.write_work_record(key, name, record.version)
            except VersionConflict:
                raise Unavailable(collected) from None
            except OutcomeUnknown as error:
                raise Unavailable(f"the old value is unchanged: {error.message}") from None

    async def commit(self, key: str, stored: bytes, work: str, terms: WriteTerms) -> int:
        """Stores a manifest or a small value under its key, and returns the version."""
        if work or not terms.may_put:
            return (await self._replace(key, stored, work, terms))[0]
        left_s = self._left_s(terms)
        if terms.version is None and terms.fence is None:
            return await self._client.put(key, stored, left_s, timeout=terms.timeout)
        return (await self._core.write(key, stored, left_s, terms.version, terms.timeout, terms.fence)).version

    async def discard(self, pieces: list[str], work: str) -> None:
        """Deletes the chunks of a write that was not committed. If that fails, they are garbage-collected later."""
        with contextlib.suppress(DHTError):
            try:
                await self._remove(pieces, work)
            except AccessDenied:  # Then it could not write the chunks either.
                await self._remove([], work)

    async def _store(
        self, items: dict[str, bytes], ttl_seconds: float | timedelta | None = None, timeout: float | None = None
    ) -> dict[str, int]:
        """Writes the items at QUORUM. The writes are idempotent, so they are retried even after OutcomeUnknown."""
        for tries in range(1, TRIES + 1):
            try:
                return await self._client.put_many(
                    items, ttl_seconds=ttl_seconds, consistency=Consistency.QUORUM, timeout=timeout
                )
            except BatchError as error:
                await self._back_off(error, tries)
                items = {name: items[name] for name in error.failed}
        raise AssertionError("unreachable: the last attempt raises")

    async def _back_off(self, error: BatchError, tries: int) -> None:
        """Backs off before the next attempt, or raises the underlying error if retrying would not help."""
        reason = next((each for each in error.failed.values() if not _is_transient(each)), _first_error(error))
        if tries >= TRIES or not _is_transient(reason):
            raise reason from None
        await asyncio.sleep(PAUSE_S * tries * (0.5 + self._core.rng.random()))

    def _left_s(self, terms: WriteTerms) -> float | None:
        """Returns what is left of the TTL, if there is one."""
        if not terms.until:
            return None
        left_s = terms.until - self._core.clock.monotonic()
        if left_s <= 0:
            raise Unavailable("the TTL expired before the value was completely stored")
        return min(TTL_MS_MAX / 1000, left_s)

    async def _replace(self, key: str, stored: bytes | None, work: str, terms: WriteTerms) -> tuple[int, bytes | None]:
        """Replaces or deletes a key's stored value under consensus, then deletes the old chunks and this call's work
        record. Returns the new version, and the old stored value.

        The write is conditional on the version that was read, so that exactly one call deletes each value's chunks.
        """
        core, own_work, is_blind = self._core, False, False
        seconds = core.seconds(terms.timeout)
        until, turn = core.clock.monotonic() + seconds, secrets.token_bytes(8) if terms.version is None else b""
        try:
            record = await core.read_quorum(key, seconds)
        except AccessDenied:
            if stored is None:
                raise
            # The user may only write the key, so the nodes collect the old chunks.
            record, is_blind = None, True
        while True:
            found, old = (0, None) if record is None else (hlc_of(record), record[HEADER:])
            if stored is None and old is None and terms.version is None:
                version, pieces = 0, []
                break
            version = found if terms.version is None else terms.version
            pieces = _pieces_of(key, old) if version == found else []
            if pieces and not work:
                work, _ = await self.write_work_record(key, new_id(key, secrets.token_hex(8)))
                own_work = True
            try:
                write = partial(core.write, fence=terms.fence, expires_ms=terms.expires_ms, turn=turn)
                required = terms.version if is_blind else version
                version = (await write(key, stored, self._left_s(terms), required, seconds)).version
                break
            except DHTError as error:
                is_race = isinstance(error, VersionConflict) and terms.version is None
                if not is_race or core.clock.monotonic() >= until:
                    if own_work and not isinstance(error, Unavailable | OutcomeUnknown):
                        await self.discard([], work)
                    if is_race:
                        raise TimedOut("timed out retrying after write conflicts; nothing was written") from None
                    raise
                assert isinstance(error, VersionConflict)
                record = conflicting_record(error) or await core.read_linearizable(key, seconds)
        if work:
            with contextlib.suppress(DHTError):  # The value is stored; a later call cleans up the rest.
                await self._remove(pieces, work)
        return version, old

    async def write_work_record(self, key: str, name: str, version: int = 0) -> tuple[str, int]:
        """Writes a work record, which notes that a call is writing or deleting this key's chunks. Returns the record's
        key and the cluster's time in milliseconds. A renewal passes the `version` that the record must have."""
        work = f"{work_under(key)}{name}"
        if version:
            return work, physical_ms((await self._core.write(work, key.encode(), None, version, None)).version)
        return work, physical_ms((await self._store({work: key.encode()}))[work])

    async def _remove(self, pieces: list[str], work: str) -> None:
        for names in (pieces, [work]):
            left = names
            for tries in range(1, TRIES + 1):
                try:
                    await self._client.delete_many(left, consistency=Consistency.QUORUM)
                    break
                except BatchError as error:
                    await self._back_off(error, tries)
                    left = list(error.failed)

    # --- cleanup after interrupted calls

    async def clean_up(self, now_ms: int) -> None:
        """Deletes the chunks that an interrupted write or delete left behind, for at most one such call."""
        cursor = start_scan(self._core, WORK_PREFIX, consistency=Consistency.QUORUM)
        for record in await next_entries(self._core, cursor):
            if now_ms - record.updated_at > ABANDONED_MS:
                with contextlib.suppress(UnicodeDecodeError, InvalidKey):  # A user has stored something else there.
                    if record.key.startswith(work_under(key := record.value.decode())):
                        await self._delete_orphans(key)
                        return

    async def _delete_orphans(self, key: str) -> None:
        """Deletes a key's abandoned work records, and the chunks that neither its manifest nor a running call needs."""
        pieces = [name async for name in self._client.iterate_keys(pieces_under(key), consistency=Consistency.QUORUM)]
        work, now_ms = await self.write_work_record(key, new_id(key, secrets.token_hex(8)))
        needed = set()
        async for other in self._client.iterate_entries(work_under(key), consistency=Consistency.QUORUM):
            if other.key != work and now_ms - other.updated_at > ABANDONED_MS:
                with contextlib.suppress(VersionConflict):  # Its writer was only paused.
                    await self._core.write(other.key, None, None, other.version, None)
                    continue
            needed.add(other.key.rpartition(":")[2])
        entry = await self._core.read_entry(key, Consistency.LINEARIZABLE, None)
        head = None if entry is None else head_of(entry.value)
        if head is not None:
            needed.add(head.id)
        await self._remove([name for name in pieces if name.split(":")[3] not in needed], work)


def needs_manifest(value: object) -> bool:
    """Returns whether a value is too large for one record, or could be mistaken for a manifest."""
    return is_oversized(value) or (isinstance(value, bytes | bytearray) and value.startswith(large.MARK))


def _pieces_of(key: str, stored: bytes | None) -> list[str]:
    """Returns the keys of a stored value's chunks."""
    head = head_of(stored)
    return [] if head is None else head.pieces(key)


def _range_of(total: int, offset: object, size: object) -> tuple[int, int]:
    """Returns the start and end of a range, clipped to a value of `total` bytes. Raises InvalidRequest."""
    start, count = whole_number(offset), total if size is None else whole_number(size)
    if start is None or count is None or start < 0 or count < 0:
        raise InvalidRequest(f"offset and size must be non-negative integers; got {offset!r:.40} and {size!r:.40}")
    return min(start, total), min(start + count, total)


def steps_of(total: int, offset: int, size: int | None) -> Iterator[tuple[int, int]]:
    """Splits a range of a value into (offset, size) pairs that end at chunk boundaries. Raises InvalidRequest."""
    at, end = _range_of(total, offset, size)
    while at < end:
        step = min(STEP_BYTES - at % STEP_BYTES, end - at)
        yield at, step
        at += step


def write_all(file: SupportsWrite[bytes], data: bytes) -> None:
    """Writes to a file object. An unbuffered one may take only some of the bytes at a time."""
    if not isinstance(file, io.RawIOBase):
        file.write(data)
        return
    rest = memoryview(data)
    while rest:
        if (count := file.write(rest)) is None:
            raise BlockingIOError(errno.EAGAIN, "the file must be in blocking mode")
        rest = rest[count:]


def _is_transient(error: DHTError) -> bool:
    return error.retryable or isinstance(error, OutcomeUnknown)


def _first_error(error: BatchError) -> DHTError:
    return next(iter(error.failed.values()))
