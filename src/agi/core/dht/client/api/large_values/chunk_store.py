"""How a client replaces and deletes large values (parts/large.py), and the store of its uploads (uploads/upload.py).

The manifest is replaced atomically under consensus, so readers see either the old or the new value. The call that
replaces a manifest deletes the old chunks. A reader that finds a chunk missing reads the manifest again.

Each call writes a work record first, which remains if the call is interrupted. The nodes then collect its chunks
(node/garbage/chunk_gc.py), so a write needs no scan. A delete that finds no manifest removes the key's orphaned chunks
at once: it lists the chunks first, then deletes the old work records, and reads the manifest last.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import secrets
from collections.abc import AsyncIterator, Iterable

from agi.core.dht.client.api.base import KeyValueClient, core_of
from agi.core.dht.client.batching.options import CallOptions
from agi.core.dht.client.core import record_reads
from agi.core.dht.errors import (
    AccessDenied,
    BatchError,
    ClientClosed,
    DHTError,
    OutcomeUnknown,
    Overloaded,
    StorageFull,
    TimedOut,
    Unavailable,
    VersionConflict,
    conflicting_record,
)
from agi.core.dht.parts.large import (
    ABANDONED_MS,
    chunk_prefix,
    chunks_of,
    head_of,
    is_collectable,
    new_id,
    work_under,
)
from agi.core.dht.protocol.formats.record import HEADER, hlc_of
from agi.core.dht.protocol.wire.messages import Op
from agi.core.dht.runtime.retry import is_transient
from agi.core.dht.types import TTL_MS_MAX, Consistency, encode_key, ttl_to_ms
from agi.core.dht.uploads.upload import discard_chunks, remove_chunks, write_work_record

ATTEMPTS = 4
PAUSE_S = 0.1
"""The number of attempts to write or delete a large value's chunks and bookkeeping keys, and the base of the linear
backoff between attempts. A write to busy nodes is also retried until its timeout has passed."""


class WriteTerms(CallOptions, frozen=True):
    """The options of a write that may take several steps. `timeout` applies to each.

    Attributes:
        until: when the value expires, by the client's monotonic clock, or 0 for never.
        expires_ms: the exact expiry time that `until` approximates, if it is known.
        chunks_without_ttl: whether the chunks are stored without a TTL. The nodes collect them once the manifest has
            expired.
        allows_plain_put: whether a small value may be written as a plain put, which leaves the old chunks to the nodes.
    """

    until: float = 0.0
    expires_ms: int = 0
    chunks_without_ttl: bool = False
    allows_plain_put: bool = False


class ChunkStore:
    """The steps of writing and deleting chunked values, through a client's key-value methods. It is the client's
    `UploadStore`.

    Args:
        timeout: the timeout of each request.
    """

    def __init__(self, client: KeyValueClient, timeout: float | None = None) -> None:
        self._client = client
        self._timeout = timeout
        self._core = core_of(client)

    # --- the requests of an upload

    @property
    def is_open(self) -> bool:
        return self._core.connected

    def version_ms(self) -> int:
        return self._core.time.version_ms()

    @contextlib.asynccontextmanager
    async def transfer(self, size: int) -> AsyncIterator[None]:
        try:
            async with self._core.uploads.reserve_bytes(size, self._core.seconds(self._timeout)):
                yield
        except ClientClosed:
            raise
        except DHTError as error:
            kind = type(error) if isinstance(error, StorageFull | AccessDenied | Overloaded) else Unavailable
            raise kind(f"a chunk could not be stored, so the old value is unchanged: {error.message}") from None

    async def put(
        self, items: dict[str, bytes], ttl_s: float | None = None, level: Consistency = Consistency.QUORUM
    ) -> dict[str, int]:
        until = asyncio.get_running_loop().time() + self._core.seconds(self._timeout)
        for attempts in itertools.count(1):
            try:
                return await self._client.put_many(items, ttl_seconds=ttl_s, consistency=level, timeout=self._timeout)
            except BatchError as error:
                await self._back_off(error, attempts, until)
                if ttl_s is None:  # Otherwise all are resent, because only their versions tell when they expire.
                    items = {name: items[name] for name in error.failed}
        raise AssertionError("unreachable: the last attempt raises")

    async def put_if_version(self, key: str, value: bytes, version: int) -> int:
        return (await self._core.write(key, value, None, version, self._timeout)).version

    async def version_of(self, key: str) -> int:
        entry = await self._core.read_entry(key, Consistency.QUORUM, self._timeout)
        return 0 if entry is None else entry.version

    async def delete(self, keys: Iterable[str]) -> None:
        left = list(keys)
        attempts = 0
        while left:
            attempts += 1
            try:
                await self._client.delete_many(left, consistency=Consistency.QUORUM, timeout=self._timeout)
                return
            except BatchError as error:
                await self._back_off(error, attempts)
                left = list(error.failed)

    async def _back_off(self, error: BatchError, attempts: int, until: float = 0.0) -> None:
        """Backs off before the next attempt, or raises the underlying error if retrying would not help."""
        reason = min(error.failed.values(), key=is_transient)  # The first permanent error, if there is one.
        # Other clients' uploads can fill a node's links, which fails a write at once with one of these errors.
        may_be_busy = type(reason) in (Unavailable, OutcomeUnknown, Overloaded)
        has_time = may_be_busy and asyncio.get_running_loop().time() < until
        if (attempts >= ATTEMPTS and not has_time) or not is_transient(reason):
            raise reason from None
        await asyncio.sleep(PAUSE_S * min(attempts, ATTEMPTS) * (0.5 + self._core.rng.random()))

    # --- writes of the key itself

    async def check_condition(self, key: str, terms: WriteTerms) -> None:
        """Raises VersionConflict if the write's condition already fails, so that no chunks are uploaded in vain."""
        if terms.version is None:
            return
        with contextlib.suppress(AccessDenied):  # The user may only write the key.
            entry = await self._core.read_entry(key, Consistency.LINEARIZABLE, self._timeout)
            version = 0 if entry is None else entry.version
            if version != terms.version and terms.fence is not None:  # The fence counts although the write fails (L3).
                record = await self._core.read_linearizable(key, self._timeout, terms.fence)
                version = 0 if record is None else hlc_of(record)
            if version != terms.version:
                found = f"the key is at version {version}" if version else "the key is absent"
                message = f"{found}, not at {terms.version}" if terms.version else "the key exists"
                raise VersionConflict(message, version=version)

    async def commit_unchunked(self, key: str, stored: bytes, terms: WriteTerms) -> int:
        """Stores a value that has no chunks, and returns the version."""
        if not (terms.allows_plain_put and is_collectable(key)):
            return (await self.replace(key, stored, "", terms))[0]
        if not terms.is_conditional and not terms.expires_ms:
            return await self._client.put(key, stored, self.left_s(terms), timeout=self._timeout)
        return (await self._core.execute(self._op(key, stored, terms), self._timeout)).version

    def _op(self, key: str, stored: bytes | None, terms: WriteTerms) -> Op:
        """Returns the consensus operation that stores a value with what is left of its TTL, or deletes the key."""
        terms = terms.replace(ttl_ms=ttl_to_ms(self.left_s(terms)))
        op = terms.delete_op(encode_key(key)) if stored is None else terms.put_op(encode_key(key), stored)
        op.expires_ms = terms.expires_ms
        return op

    async def discard(self, chunks: list[str], work: str) -> None:
        """Deletes the chunks of a write that was not committed. If that fails, they are garbage-collected later."""
        await discard_chunks(self, chunks, work)

    def left_s(self, terms: WriteTerms) -> float | None:
        """Returns the seconds left of the write's TTL, or None if it has none. Raises Unavailable if it has run out."""
        if not terms.until:
            return None
        left_s = terms.until - self._core.clock.monotonic()
        if left_s <= 0:
            raise Unavailable("the TTL expired before the value was completely stored")
        return min(TTL_MS_MAX / 1000, left_s)

    async def replace(
        self, key: str, stored: bytes | None, work: str, terms: WriteTerms, deadline_ms: int = 0
    ) -> tuple[int, bytes | None]:
        """Replaces a key's stored value under consensus, or deletes it if `stored` is None. Then deletes the old chunks
        and this call's work record, the key `work`. Returns the new version, and the old stored value.

        The write is conditional on the version that was read, so that exactly one call deletes each value's chunks.
        """
        core = self._core
        own_work = False
        is_blind = False
        seconds = core.seconds(self._timeout)
        until = core.clock.monotonic() + seconds
        turn = secrets.token_bytes(8) if terms.version is None else b""
        try:
            record = await record_reads.read_for_update(core, key, seconds)
        except AccessDenied:
            if stored is None:
                raise
            # The user may only write the key, so the nodes collect the old chunks.
            record = None
            is_blind = True
        while True:
            found, old = (0, None) if record is None else (hlc_of(record), record[HEADER:])
            deletes_absent_key = stored is None and old is None
            if deletes_absent_key and terms.version is None and terms.level is not Consistency.ALL:
                version = 0
                chunks = []
                break
            version = found if terms.version is None else terms.version
            chunks = chunks_of(key, old) if version == found else []
            if chunks and not work:
                work, _ = await self._announce_delete(key)
                own_work = True
            try:
                op = self._op(key, stored, terms if is_blind else terms.replace(version=version))
                op.turn = turn
                op.deadline_ms = deadline_ms
                version = (await core.execute(op, seconds)).version
                break
            except DHTError as error:
                is_race = isinstance(error, VersionConflict) and terms.version is None
                if not is_race or core.clock.monotonic() >= until:
                    if own_work and not isinstance(error, Unavailable | OutcomeUnknown):
                        await self.discard([], work)
                    if is_race:
                        raise TimedOut(
                            "timed out retrying after write conflicts; nothing was written. Writers of one "
                            "chunked value take turns, so pass a longer timeout, or let only one of them save it"
                        ) from None
                    raise
                assert isinstance(error, VersionConflict)
                record = conflicting_record(error) or await core.read_linearizable(key, seconds)
        with contextlib.suppress(DHTError):  # The value is stored; the nodes collect the rest.
            await remove_chunks(self, chunks, work)
        return version, old

    async def _announce_delete(self, key: str) -> tuple[str, int]:
        """Writes a work record before a key's chunks are deleted, and returns its key and the cluster's time in
        milliseconds. If the store is full, the key is empty instead, because the delete is what frees space."""
        work = work_under(key) + new_id(key, secrets.token_hex(8))
        try:
            return work, await write_work_record(self, key, work)
        except StorageFull:
            return "", self.version_ms()

    # --- cleanup after interrupted calls

    async def delete_orphans(self, key: str) -> None:
        """Deletes a key's abandoned work records, and the chunks that neither its manifest nor a running call needs."""
        client = self._client
        level = Consistency.QUORUM
        timeout = self._timeout
        chunks = [name async for name in client.iterate_keys(chunk_prefix(key), consistency=level, timeout=timeout)]
        work, now_ms = await self._announce_delete(key)
        needed = set()
        async for other in client.iterate_entries(work_under(key), consistency=level, timeout=timeout):
            if other.key != work and now_ms - other.updated_ms > ABANDONED_MS:
                with contextlib.suppress(VersionConflict):  # Its writer was only paused.
                    await client.delete(other.key, if_version=other.version, timeout=timeout)
                    continue
            needed.add(other.key.rpartition(":")[2])
        # A consensus round, because a read would miss a manifest that a failed node has accepted, and that may yet win.
        record = await self._core.read_linearizable(key, timeout)
        head = None if record is None else head_of(record[HEADER:])
        if head is not None:
            needed.add(head.id)
        await remove_chunks(self, [name for name in chunks if name.split(":")[3] not in needed], work)

    async def delete_version(self, key: str, version: int) -> None:
        """Deletes a value and its chunks. Raises VersionConflict unless the key is at this version."""
        await self.replace(key, None, "", WriteTerms(Consistency.QUORUM, self._timeout, version=version))
