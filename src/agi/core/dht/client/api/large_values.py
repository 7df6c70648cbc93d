"""Values of any size, stored as chunks plus a manifest that is written last (parts/large.py).

The manifest is replaced atomically under consensus, so readers see either the old or the new value. The call that
replaces a manifest deletes the old chunks. A reader that finds a chunk missing reads the manifest again.

Each call writes a work record first, which remains if the call is interrupted. A later call that finds an old work
record deletes that key's orphaned chunks. It lists the chunks first, then the work records, and reads the manifest
last, so the writer of any listed chunk either still has a work record or has already written its manifest. The nodes
collect whatever remains (node/orphan_gc.py).
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from dataclasses import replace
from datetime import timedelta

from agi.core.dht.client.api.base import CallGroup, KeyValueClient, core_of
from agi.core.dht.client.api.scan import next_entries, start_scan
from agi.core.dht.client.core.read_modify_write import OnStoredValue
from agi.core.dht.errors import (
    AccessDenied,
    BatchError,
    DHTError,
    InvalidValue,
    OutcomeUnknown,
    StorageCorrupt,
    StorageFull,
    Unavailable,
)
from agi.core.dht.parts.large import (
    WORK_PREFIX,
    LargeHead,
    head_of,
    indexed_part,
    new_id,
    packed,
    pieces_under,
    work_under,
)
from agi.core.dht.parts.redis_values import reassemble
from agi.core.dht.protocol.hlc import physical_ms
from agi.core.dht.types import TTL_MS_MAX, Consistency, Entry, encode_key, ttl_to_ms

CHUNK_BYTES = 1 << 20
GROUP, READ_GROUP = 32, 8
"""The number of chunks per write request and per read request. Each read gets the full timeout."""
ABANDONED_MS = 3_600_000
"""The age at which a work record (the key that marks a running `put_large` or `delete_large`) counts as abandoned. A
running call keeps renewing its record."""
OUTLIVE_S = 60.0
"""Chunks expire this much later than their manifest, because a reader may have read the manifest just before it
expired."""
TRIES, PAUSE_S = 4, 0.1
"""The number of attempts to write or delete a large value's chunks and bookkeeping keys, and the base of the linear
backoff between attempts."""
READS_MAX = 16
"""The number of attempts to read a value that is being replaced concurrently."""


class _WorkRecordNeeded(Exception):
    """Signals that the value being replaced has chunks, so the call must first write a work record: a key that lets a
    later call clean up if this one is interrupted."""


class LargeValueCalls(CallGroup):
    """The `DHTClient` methods for values of any size."""

    async def put_large(
        self: KeyValueClient,
        key: str,
        value: bytes,
        *,
        ttl_seconds: float | timedelta | None = None,
        timeout: float | None = None,
    ) -> None:
        """Stores a value of any size, split into chunks.

        `value` is bytes or another contiguous buffer, such as an `mmap`, and must not change during the call. Read it
        with `get_large` and delete it with `delete_large`; other methods see only the manifest that lists its chunks.

        The new value replaces the old one atomically at the end, and readers get the old value until then. The whole
        value expires `ttl_seconds` after the call started, and `touch` does not extend that. `timeout` applies to each
        request, not to the whole call.

        Raises InvalidKey, InvalidValue, InvalidTTL, Unavailable (the old value is unchanged), OutcomeUnknown.
        """
        await LargeValues(self).put(key, value, ttl_seconds=ttl_seconds, timeout=timeout)

    async def get_large(self: KeyValueClient, key: str, *, timeout: float | None = None) -> bytes | None:
        """Returns a value stored by `put_large` or `put`, or a Redis collection of any size, or None if the key is
        absent.

        `timeout` applies to each request, not to the whole call.

        Raises InvalidKey, Unavailable, and StorageCorrupt if chunks are missing although the value was not replaced.
        """
        entry = await LargeValues(self).get_entry(key, timeout)
        if entry is None or (read := core_of(self).parts_reader(timeout)) is None:
            return None if entry is None else entry.value
        return (await reassemble(read, key, entry.value, any_size=True))[1]

    async def delete_large(self: KeyValueClient, key: str, *, timeout: float | None = None) -> bool:
        """Deletes a value stored by `put_large` or `put`, with all of its chunks. Returns whether the value existed.

        Also deletes chunks that were orphaned by a plain `put` or `delete` of the key.

        Raises InvalidKey, Unavailable (nothing was deleted), OutcomeUnknown.
        """
        return await LargeValues(self).delete(key, timeout=timeout)


class LargeValues:
    """Reads and writes chunked values through a client's key-value methods."""

    def __init__(self, client: KeyValueClient) -> None:
        self._client = client
        self._core = core_of(client)

    async def put(
        self, key: str, value: bytes, *, ttl_seconds: float | timedelta | None = None, timeout: float | None = None
    ) -> None:
        lives_s = ttl_to_ms(ttl_seconds) / 1000
        until = self._core.clock.monotonic() + lives_s if lives_s else 0.0
        self._core.seconds(timeout), encode_key(key)  # Validate the arguments.
        try:
            view = memoryview(value).cast("B")
        except TypeError as error:
            raise InvalidValue(f"a large value must be bytes or another contiguous buffer: {error}") from None
        with view:
            await self._put_chunks(key, view, until, timeout)

    async def _put_chunks(self, key: str, value: memoryview, until: float, timeout: float | None) -> None:
        if len(value) <= CHUNK_BYTES:
            await self._replace(key, LargeHead(len(value), CHUNK_BYTES, small=bytes(value)), "", until, timeout)
            return
        head = LargeHead(len(value), CHUNK_BYTES, new_id(key, secrets.token_hex(8)), indexed_part(value))
        work, now_ms = await self._write_work_record(key, head.id)
        try:
            await self._write_chunks(key, head, value, work, until, timeout)
            await self._check_not_collected(work)
            await self._replace(key, head, work, until, timeout)
        except OutcomeUnknown:
            raise  # The manifest may have been written, so leave the chunks to a later cleanup.
        except DHTError:
            with contextlib.suppress(DHTError):
                try:
                    await self._remove(head.pieces(key), work)
                except AccessDenied:  # Then it could not write the chunks either.
                    await self._remove([], work)
            raise
        with contextlib.suppress(DHTError):
            await self._clean_up(now_ms)

    async def get_entry(self, key: str, timeout: float | None) -> Entry | None:
        """Reads a large value and returns it with its version and timestamps."""
        seen = 0
        for _ in range(READS_MAX):
            entry = await self._core.read_entry(key, Consistency.LINEARIZABLE, timeout)
            head = None if entry is None else head_of(entry.value)
            if entry is None or head is None:
                return entry
            if not head.id:
                return replace(entry, value=head.small)
            pieces = await self._read_chunks(head.pieces(key), timeout)
            if pieces is not None:
                return replace(entry, value=b"".join(pieces))
            if entry.version == seen:
                raise StorageCorrupt(f"chunks of {key[:64]!r} are missing although it was not replaced: store it again")
            seen = entry.version
        raise Unavailable(f"other writers replaced the large value during all {READS_MAX} attempts to read it")

    async def delete(self, key: str, *, timeout: float | None = None) -> bool:
        there, old = await self._replace(key, None, "", 0.0, timeout)
        if old is None:
            with contextlib.suppress(AccessDenied):  # The value is deleted, and the nodes collect orphans too.
                work, now_ms = await self._write_work_record(key, new_id(key, secrets.token_hex(8)))
                await self._delete_orphans(key, work, now_ms)
        return there

    async def _read_chunks(self, names: list[str], timeout: float | None) -> list[bytes] | None:
        """Reads the chunks, or returns None if any is missing."""
        pieces: list[bytes] = []
        for first in range(0, len(names), READ_GROUP):
            part = names[first : first + READ_GROUP]
            try:
                found = await self._client.get_many(part, consistency=Consistency.QUORUM, timeout=timeout)
            except BatchError as error:
                raise _first_error(error) from None
            pieces += [piece for piece in found.values() if piece is not None]
            if len(pieces) < first + len(part):
                return None
        return pieces

    async def _write_chunks(
        self, key: str, head: LargeHead, value: memoryview, work: str, until: float, timeout: float | None
    ) -> None:
        """Writes a large value's chunks. Meanwhile it renews the work record, the key that protects the chunks from
        garbage collection until the manifest is written."""
        names, size = head.pieces(key), head.piece_bytes
        renewed = self._core.clock.monotonic()
        for first in range(0, len(names), GROUP):
            items = {
                name: bytes(value[number * size : (number + 1) * size])
                for number, name in enumerate(names[first : first + GROUP], first)
            }
            ttl_seconds = min(TTL_MS_MAX / 1000, self._left_s(until) + OUTLIVE_S) if until else None
            try:
                await self._store(items, ttl_seconds, timeout)
            except DHTError as error:
                kind = type(error) if isinstance(error, StorageFull | AccessDenied) else Unavailable
                raise kind(f"a chunk could not be stored, so the old value is unchanged: {error.message}") from None
            if self._core.clock.monotonic() - renewed > ABANDONED_MS / 4000:
                renewed = self._core.clock.monotonic()
                await self._check_not_collected(work)  # Renewing would hide it.
                await self._store({work: key.encode()})

    async def _check_not_collected(self, work: str) -> None:
        if await self._core.read_entry(work, Consistency.QUORUM, None) is None:
            raise Unavailable("the call took so long that its chunks were garbage-collected: retry it")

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

    def _left_s(self, until: float) -> float:
        left_s = until - self._core.clock.monotonic()
        if left_s <= 0:
            raise Unavailable("the TTL expired before the value was completely stored")
        return left_s

    async def _replace(
        self, key: str, head: LargeHead | None, work: str, until: float, timeout: float | None
    ) -> tuple[bool, LargeHead | None]:
        """Replaces or deletes a large value's manifest (its list of chunks), then deletes the old chunks and this
        call's work-in-progress record. Returns whether the key had a value, and the old manifest."""
        there = own_work = False
        old: LargeHead | None = None

        def change(value: bytes | None) -> bytes | None:
            nonlocal there, old
            there, old = value is not None, head_of(value)
            if old is not None and old.id and not work:
                raise _WorkRecordNeeded
            return None if head is None else packed(head)

        while True:
            try:
                await self._client.update(
                    key, OnStoredValue(change), ttl_seconds=self._left_s(until) if until else None, timeout=timeout
                )
                break
            except _WorkRecordNeeded:
                work, _ = await self._write_work_record(key, new_id(key, secrets.token_hex(8)))
                own_work = True
            except AccessDenied:
                if own_work:
                    await self._remove([], work)
                raise
        if work:
            with contextlib.suppress(DHTError):  # The value is stored; a later call cleans up the rest.
                await self._remove([] if old is None else old.pieces(key), work)
        return there, old

    async def _write_work_record(self, key: str, name: str) -> tuple[str, int]:
        """Writes a work record, which notes that a call is writing or deleting this key's chunks. Returns the record's
        key and the cluster's time in milliseconds."""
        work = f"{work_under(key)}{name}"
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

    async def _clean_up(self, now_ms: int) -> None:
        """Deletes the chunks that an interrupted `put_large` or `delete_large` left behind, for at most one such
        call."""
        cursor = start_scan(self._core, WORK_PREFIX, consistency=Consistency.QUORUM)
        for record in await next_entries(self._core, cursor):
            if now_ms - record.updated_at > ABANDONED_MS:
                await self._delete_orphans(record.value.decode(), record.key, now_ms)
                return

    async def _delete_orphans(self, key: str, work: str, now_ms: int) -> None:
        """Deletes the chunks of a key that its manifest no longer references, and then the record of the interrupted
        call that left them."""
        pieces = [name async for name in self._client.iterate_keys(pieces_under(key), consistency=Consistency.QUORUM)]
        needed = set()
        async for other in self._client.iterate_entries(work_under(key), consistency=Consistency.QUORUM):
            if now_ms - other.updated_at <= ABANDONED_MS:
                needed.add(other.key.rpartition(":")[2])
        entry = await self._core.read_entry(key, Consistency.LINEARIZABLE, None)
        head = None if entry is None else head_of(entry.value)
        if head is not None:
            needed.add(head.id)
        await self._remove([name for name in pieces if name.split(":")[3] not in needed], work)


def _is_transient(error: DHTError) -> bool:
    return error.retryable or isinstance(error, OutcomeUnknown)


def _first_error(error: BatchError) -> DHTError:
    return next(iter(error.failed.values()))
