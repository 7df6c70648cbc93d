"""The protocol by which a large value is uploaded (parts/large.py): a work record, the chunks, and last the manifest.

The work record is a lease on the chunks. It remains if the upload is interrupted, and the nodes collect it with its
chunks once it is ABANDONED_MS old (node/garbage/chunk_gc.py). Old records are renewed and deleted conditionally, so
only one of the two succeeds. The write of the manifest carries a deadline before the end of the lease, which the key's
coordinator checks, so a writer may pause at any point.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import weakref
from collections.abc import Awaitable, Callable, Iterable, Sequence

from agi.core.dht.errors import AccessDenied, DHTError, OutcomeUnknown, Reason, Unavailable, VersionConflict, reason_of
from agi.core.dht.parts import large
from agi.core.dht.parts.large import ABANDONED_MS, OUTLIVE_S, UPLOAD_LEASE_MS, LargeHead
from agi.core.dht.parts.reassembly import MANIFESTS
from agi.core.dht.protocol.formats import vectors
from agi.core.dht.protocol.hlc import physical_ms
from agi.core.dht.types import TTL_MS_MAX, Consistency
from agi.core.dht.uploads.store import UploadStore


class ChunkUpload:
    """One attempt to store a value in chunks. Call `add` for its chunks, then `finish` and `commit`, and `discard`
    after any error.

    Args:
        left_s: returns the seconds left of the value's TTL, or None if it has none. It raises once they have run out.
        needs_all: whether all replicas must acknowledge each chunk.
        chunks_expire: whether the chunks get the value's TTL. Otherwise the nodes collect them once it has expired.
        has_expiry_time: whether the manifest is always written with an expiry time, rather than a relative TTL.

    Attributes:
        head: describes the chunks that may have been stored. It has an id from the first `add` on.
        has_lease: whether the work record has been written.
    """

    def __init__(
        self,
        store: UploadStore,
        key: str,
        chunk_bytes: int,
        left_s: Callable[[], float | None],
        *,
        needs_all: bool,
        chunks_expire: bool = True,
        has_expiry_time: bool = False,
    ) -> None:
        self.head = LargeHead(0, chunk_bytes)
        self.has_lease = False
        self._store = store
        self._key = key
        self._left_s = left_s
        self._level = Consistency.ALL if needs_all else Consistency.QUORUM
        self._chunks_expire = chunks_expire
        self._has_expiry_time = has_expiry_time
        self._start = bytearray()
        """The start of the value if it is a collection's item, whose manifest repeats the metadata and vectors."""
        self._deadline_ms = 0
        """When the manifest must have been written, because the chunks may be collected afterwards."""
        self._expires_ms = 0
        """When the manifest must expire, because the chunks expire soon afterwards. 0 if they do not."""
        self._may_be_committed = False
        self._timer: asyncio.TimerHandle | None = None
        self._renewal: asyncio.Task[None] | None = None

    @property
    def work(self) -> str:
        """The key of the work record, or an empty string before the first `add`."""
        return large.work_under(self._key) + self.head.id if self.head.id else ""

    async def add(self, chunks: Sequence[bytes]) -> None:
        """Stores the value's next chunks. Only its last chunk may be short."""
        key = self._key
        offset = self.head.size
        chunk_bytes = self.head.chunk_bytes
        if self._start or (not offset and chunks[0].startswith(vectors.MARK)):
            for chunk in chunks:
                self._start += chunk[: vectors.INDEXED_BYTES_MAX - len(self._start)]
        if not self.head.id:
            self.head = LargeHead(0, chunk_bytes, large.new_id(key, secrets.token_hex(8)))
            await write_work_record(self._store, key, self.work)
            self.has_lease = True
            self._schedule_renewal()

        self.head = LargeHead(offset + sum(map(len, chunks)), chunk_bytes, self.head.id)
        named = dict(zip(self.head.chunk_names(key, offset), chunks, strict=True))
        if not offset:
            named |= large.owner_records(key, self.head.id)
        await self._write_chunks(named)

    async def _write_chunks(self, named: dict[str, bytes]) -> None:
        async with self._store.transfer(sum(map(len, named.values()))):
            left_s = self._left_s()
            if left_s is None or not self._chunks_expire:
                await self._store.put(named, None, self._level)
                return
            versions = await self._store.put(named, min(TTL_MS_MAX / 1000, left_s + OUTLIVE_S), self._level)
        expires_ms = physical_ms(min(versions.values())) + int(left_s * 1000)
        self._expires_ms = min(expires_ms, self._expires_ms or expires_ms)

    async def finish(self) -> bytes:
        """Ends the background renewals, and returns the manifest. Raises Unavailable if the chunks were collected."""
        await self._stop_renewing()
        self._deadline_ms = await self._renew(ABANDONED_MS // 2)
        head = self.head
        return large.packed(LargeHead(head.size, head.chunk_bytes, head.id, large.indexed_part(bytes(self._start))))

    async def commit(self, write: Callable[[int, int], Awaitable[int]]) -> int:
        """Writes the manifest while its chunks still exist, and returns its version. If the write arrives too late, it
        renews the lease and tries once more.

        Args:
            write: writes the manifest. It gets the write's deadline, and either 0 or the time by which the manifest
                must expire. Both are milliseconds by the nodes' clocks.
        """
        deadline_ms = self._deadline_ms
        expires_ms = 0
        left_s = self._left_s() if self._expires_ms else None
        if self._has_expiry_time:
            expires_ms = self._expires_ms
        elif left_s:  # A relative TTL counts from the write's arrival.
            deadline_ms = min(deadline_ms, self._expires_ms + int((OUTLIVE_S / 2 - left_s) * 1000))
        try:
            return await self._try_commit(write(deadline_ms, expires_ms))
        except Unavailable as error:
            if reason_of(error) is not Reason.PAST_DEADLINE:
                raise
        deadline_ms = await self._renew()
        return await self._try_commit(write(deadline_ms, self._expires_ms))

    async def _try_commit(self, writing: Awaitable[int]) -> int:
        self._may_be_committed = True
        try:
            return await writing
        except DHTError as error:
            self._may_be_committed = isinstance(error, OutcomeUnknown)
            raise

    async def discard(self) -> None:
        """Ends a failed upload, and deletes its chunks and work record. If its manifest may have been written, or may
        still be, it leaves them to garbage collection."""
        await self._stop_renewing()
        if self.head.id and not self._may_be_committed:
            await discard_chunks(self._store, large.ChunkNames(self._key, self.head), self.work)

    # --- the lease

    async def _renew(self, age_ms: int | None = None) -> int:
        """Renews the work record, unless it is younger than `age_ms`. Returns the time by which the manifest must be
        written. Raises Unavailable if the record has been collected."""
        collected = "the call took so long that its chunks were garbage-collected: retry it"
        version = await self._store.version_of(self.work)
        if not version:
            raise Unavailable(collected)
        if age_ms is None or self._store.version_ms() - physical_ms(version) >= age_ms:
            try:
                version = await self._store.put_if_version(self.work, self._key.encode(), version)
            except VersionConflict:
                raise Unavailable(collected) from None
            except OutcomeUnknown as error:
                raise Unavailable(f"the old value is unchanged: {error.message}") from None
        return physical_ms(version) + UPLOAD_LEASE_MS

    def _schedule_renewal(self) -> None:
        """Renews the work record in the background, however slowly the value is written. Stops if the upload is
        garbage-collected."""
        # It looks often, because timers stand still while the machine sleeps.
        self._timer = asyncio.get_running_loop().call_later(
            ABANDONED_MS / 60_000, _call_if_alive, weakref.WeakMethod(self._start_renewal)
        )

    def _start_renewal(self) -> None:
        if self._store.is_open:
            self._renewal = asyncio.create_task(self._renew_in_background(), name="renew a work record")

    async def _renew_in_background(self) -> None:
        with contextlib.suppress(DHTError):  # `finish` notices if the record has been collected.
            await self._renew(ABANDONED_MS // 4)
        if self._timer is not None:
            self._schedule_renewal()

    async def _stop_renewing(self) -> None:
        timer = self._timer
        renewal = self._renewal
        self._timer = None
        self._renewal = None
        if timer is not None:
            timer.cancel()
        if renewal is not None:
            await renewal  # A renewal in flight could otherwise recreate the work record after its deletion.


def _call_if_alive(method: weakref.WeakMethod[Callable[[], None]]) -> None:
    if (alive := method()) is not None:
        alive()


def unchunked(value: bytes, chunk_bytes: int) -> bytes:
    """Returns the stored form of a value that fits in one chunk: the value, unless it could be mistaken for a
    manifest."""
    return large.packed(LargeHead(len(value), chunk_bytes, small=value)) if value.startswith(MANIFESTS) else value


async def write_work_record(store: UploadStore, key: str, work: str) -> int:
    """Writes the work record `work`, which notes that a call is writing or deleting this key's chunks. Returns the
    cluster's time in milliseconds."""
    versions = await store.put({work: key.encode()}, None, Consistency.QUORUM)
    return physical_ms(versions[work])


async def remove_chunks(store: UploadStore, chunks: Iterable[str], work: str) -> None:
    """Deletes chunks, and then the work record, if there is one. After an interruption, that leads the nodes to the
    remaining chunks."""
    await store.delete(chunks)
    if work:
        await store.delete([work])


async def discard_chunks(store: UploadStore, chunks: Iterable[str], work: str) -> None:
    """Deletes the chunks of a write that was not committed. If that fails, they are garbage-collected later."""
    with contextlib.suppress(DHTError):
        try:
            await remove_chunks(store, chunks, work)
        except AccessDenied:  # A user who may not delete chunks cannot have written any.
            await remove_chunks(store, [], work)
