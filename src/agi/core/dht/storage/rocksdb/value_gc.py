"""Garbage collection of value files: frees the space of large records that were overwritten, deleted or expired.

Writes count the garbage that they leave in each file, and the collector begins with the emptiest. A restart forgets the
counts, so it also inspects a few files per round in rotation. It checks whether RocksDB still references each record.
If at most half of a file is live, the collector copies the live records to the active file, re-encrypting them if
necessary, and deletes the old file. An idle store also collects files that are mostly live, and a full one shortens a
file while it copies from its end, so that it needs little free space.
"""

from __future__ import annotations

import asyncio
import random
import sys
import time
from collections import deque
from functools import partial
from typing import TYPE_CHECKING

import structlog

from agi.core.dht.errors import StorageError, StorageFull
from agi.core.dht.runtime.tasks import in_thread
from agi.core.dht.storage.rocksdb.engine import get
from agi.core.dht.storage.rocksdb.failures import as_storage_error
from agi.core.dht.storage.rocksdb.large_records import split_entry
from agi.core.dht.storage.rocksdb.library import WriteBatch
from agi.core.dht.storage.rocksdb.places import KEY
from agi.core.dht.storage.rocksdb.scan import CHUNK_S, walk
from agi.core.dht.storage.rocksdb.supervisor import EngineSupervisor
from agi.core.dht.storage.rocksdb.value_files import REFERENCE_BYTES, START, length_of, number_of, refers_to

if TYPE_CHECKING:
    from agi.core.dht.storage.encryption import RecordCipher

_log = structlog.get_logger("agi.core.dht.storage.rocksdb.value_gc")

CHECK_S = 60.0
"""The interval between collection rounds while no new value file is started."""
INSPECTED_MAX = 4
"""The maximum number of files inspected per round. With fewer, the store could grow faster than garbage is found."""
FREED_MAX = 2
"""How many files a round frees per new file. Each was at most half live, so this offsets the new file's size."""
LOOKUP_ITEMS = 64
COPY_BYTES = 256 * 1024
"""The collector yields to the event loop after this many lookups, or bytes copied."""
IDLE_SHARE = 5
FULL_SHARE = 8
"""An idle store collects a file if that frees its size divided by IDLE_SHARE, and a full store by FULL_SHARE."""
CUT_SHARE = 32
"""A full store shortens a file each time it has copied the target file size divided by this, or COPY_BYTES."""


class ValueFileCollector:
    """Garbage-collects the value files of one open store.

    Args:
        cipher: encrypts the store's records.
    """

    def __init__(self, supervisor: EngineSupervisor, cipher: RecordCipher | None) -> None:
        self._supervisor = supervisor
        self._large = supervisor.large
        self._files = supervisor.value_files
        self._cipher = cipher
        self._collecting = asyncio.Lock()
        self._owed = asyncio.Semaphore(0)
        self._idle = False
        self.has_run = False
        """Whether the timer has started a round."""
        self._seen: dict[int, tuple[int, ...]] = {}
        """The result of `_state` when each file was last inspected."""
        self._rotation: deque[int] = deque(random.SystemRandom().sample(list(self._files.live), len(self._files.live)))
        """The files that the current pass over all files has yet to reach. The first pass is in random order, because
        the process may not live to finish it."""

    def wake(self) -> None:
        """Schedules one more round, because a new file was started or the disk is full.

        Requests accumulate: a busy node may start several files before a round runs, and if they shared one round, the
        disk would fill up.
        """
        self._owed.release()

    def hurry(self) -> None:
        """Schedules a round, unless one is already pending."""
        if self._owed.locked():
            self._owed.release()

    async def run(self) -> None:
        """Runs collection rounds until cancelled."""
        while True:
            try:
                await asyncio.wait_for(self._owed.acquire(), CHECK_S)
                self._idle = False
            except TimeoutError:
                self._idle = True
                self.has_run = True
            try:
                await self._run_round(sys.maxsize if self._idle else FREED_MAX)
                if self._idle or self._supervisor.lacks_space:
                    await self._collect_active_file()
            except (StorageError, OSError) as error:
                _log.debug("cannot_collect", error=str(error))

    async def collect_all(self) -> None:
        """Collects now every value file that would be collected once the store is idle. Raises StorageError."""
        self._idle = True
        await self._collect_each(sorted(self._files.live), IDLE_SHARE)

    async def collect_some(self) -> None:
        """Collects those of a few random value files that have enough garbage. They are random because a new process
        does not know which were inspected before. Raises StorageError."""
        numbers = list(self._files.live)
        sample = random.SystemRandom().sample(numbers, min(INSPECTED_MAX, len(numbers)))
        await self._collect_each(sample, active_share=0)

    async def _collect_each(self, numbers: list[int], active_share: int) -> None:
        try:
            for number in numbers:
                if number != self._files.newest and number in self._files.live:
                    await self.collect(number, self._used_max(number))
            await self._collect_active_file(active_share)
        except OSError as error:
            raise StorageError(f"cannot collect value files: {error}") from error

    async def _run_round(self, enough: int) -> None:
        inspected: set[int] = set()
        freed = 0
        while (freed < enough and len(inspected) < INSPECTED_MAX) or self._is_full():
            number = self._next(inspected)
            if number is None:
                return
            inspected.add(number)
            try:
                if await self.collect(number, self._used_max(number)):
                    inspected.discard(number)
                    freed += 1
            except StorageFull as error:  # Another file may be all garbage, which needs no space to collect.
                _log.debug("no_room_to_collect", file=number, error=str(error))
            except StorageError as error:
                _log.warning("space_not_freed", file=number, error=str(error))
                self._files.live[number] = self._files.file_bytes  # Stop choosing this file first.

    async def _collect_active_file(self, share: int = 0) -> None:
        """Closes and collects the active value file if it has enough garbage: half the target file size, or less on a
        full disk.

        Otherwise an emptied store would keep that file until more large records are written. If `share` is not 0, it is
        enough that 1/`share` of the file is garbage.
        """
        number = self._files.newest
        size = self._files.written
        state = self._state(number)
        least = self._files.file_bytes // 2
        if self._supervisor.lacks_space:
            # Even a little garbage may occupy all the room that the reserve has for moving data.
            least = max(size // FULL_SHARE, self._cut_bytes)
        if share:
            least = max(1, size // share)
        if size < least or number not in self._files.live:
            return
        if not share and self._seen.get(number) == state:
            return  # Nothing has changed since it was last inspected.
        used = sum(length_of(reference) for _, reference in await self._used(number))
        self._seen[number] = state
        if size - used >= least and number == self._files.newest:
            self._files.finish()
            await self.collect(number, self._used_max(number))

    def _state(self, number: int) -> tuple[int, ...]:
        """Everything that decides whether a file is worth collecting, with the database's sequence number first."""
        sequence = self._supervisor.readable_engine().db.latest_sequence_number()
        return sequence, self._supervisor.lacks_space, self._used_max(number)

    @property
    def _cut_bytes(self) -> int:
        return min(self._files.file_bytes // CUT_SHARE, COPY_BYTES)

    def _used_max(self, number: int) -> int:
        """The maximum number of live bytes at which a file is worth collecting. Small files are merged unless the disk
        is full. Copying from a file that a snapshot shares frees nothing."""
        size = self._files.size_of(number)
        half = self._files.file_bytes // 2
        if self._supervisor.lacks_space:
            return 0 if self._files.is_shared(number) else size - size // FULL_SHARE
        if self._idle and not self._files.is_shared(number):
            return max(half, size - size // IDLE_SHARE)
        return half

    def _is_full(self) -> bool:
        if self._supervisor.lacks_space:
            return True
        try:
            self._supervisor.writable_engine()
        except StorageError as error:
            return isinstance(error, StorageFull)
        return False

    def _next(self, inspected: set[int]) -> int | None:
        """Picks the file with the least live data if it is worth collecting, or else the next in rotation.

        A file is skipped if nothing has changed since it was last inspected.
        """
        live = self._files.live
        seen = self._seen
        sequence = self._supervisor.readable_engine().db.latest_sequence_number()

        def is_eligible(number: int) -> bool:
            if number not in live or number == self._files.newest or number in inspected:
                return False
            state = seen.get(number)
            if state is None or state[0] != sequence:  # This is cheaper than comparing the whole state.
                return True
            return state != self._state(number)

        self._files.candidates = set(filter(self._may_be_worth_collecting, self._files.candidates))
        is_full = self._is_full()
        candidates = sorted(live if is_full else self._files.candidates, key=live.__getitem__)
        emptiest = next(filter(is_eligible, candidates), None)
        if emptiest is not None and live[emptiest] <= self._used_max(emptiest):
            return emptiest
        if is_full:
            return min(filter(is_eligible, live), key=lambda number: seen.get(number, ()), default=None)

        for _ in range(min(len(live), 2 * INSPECTED_MAX)):
            while self._rotation and self._rotation[0] not in live:
                self._rotation.popleft()
            if not self._rotation:
                self._rotation.extend(sorted(live))
            number = self._rotation.popleft()
            if is_eligible(number):
                return number
        return None

    def _may_be_worth_collecting(self, number: int) -> bool:
        """Whether an idle store would collect this file, going by its counted garbage."""
        live_bytes = self._files.live.get(number)
        if live_bytes is None:
            return False
        size = self._files.size_of(number)
        return live_bytes <= max(self._files.file_bytes // 2, size - size // IDLE_SHARE)

    async def collect(self, number: int, used_max: int) -> bool:
        """Collects a file if it has at most `used_max` live bytes. Returns whether it did. Raises StorageError."""
        try:
            async with self._collecting:
                return await self._collect(number, used_max)
        except Exception as error:
            raise as_storage_error(error, "cannot free the space of a value file") from error

    async def _collect(self, number: int, used_max: int) -> bool:
        state = self._state(number)
        used = await self._used(number)
        size = sum(length_of(reference) for _, reference in used)
        if number not in self._files.live:
            return True

        self._files.live[number] = size
        self._files.candidates.add(number)
        self._seen[number] = state
        if size > used_max:
            return False

        has_copies = bool(used)
        while used:
            await self._copy(used, self._cut_bytes if self._supervisor.lacks_space else sys.maxsize)
            if used:
                await self._supervisor.syncer.sync()
                async with self._supervisor.keep_open:
                    self._supervisor.writable_engine()  # As below.
                    self._files.cut_after(used[-1][1])

        await self._supervisor.syncer.sync()  # No reference to the old file may survive a power failure.
        if has_copies:
            self._supervisor.writable_engine()  # Raises after a failed write, since the WAL may then lack the copies.

        async with self._supervisor.keep_open:
            self._files.forget_file(number)
            self._files.live[number] = 0  # Keep the file scheduled until its entries in `values` are deleted.
            await in_thread(partial(self._files.delete, number))
            writes = WriteBatch(raw_mode=True)
            engine = self._supervisor.writable_engine()
            writes.delete_range(number.to_bytes(4, "big"), (number + 1).to_bytes(4, "big"), engine.values_handle)
            self._supervisor.write(engine, writes)
            self._files.live.pop(number, None)
            self._seen.pop(number, None)
        return True

    async def sweep(self, first: int) -> None:
        """Collects every file numbered below `first`, and drops the undo data (previous records) from `values`."""
        end = self._files.end
        await self._supervisor.syncer.sync()

        following: bytes | None = START if self._supervisor.readable_engine().values is not None else None
        while following is not None:
            engine = self._supervisor.writable_engine()
            writes = WriteBatch(raw_mode=True)
            start = following
            following = None
            size = 0

            for at, (position, entry) in enumerate(walk(engine.with_values(), start)):
                if position >= end:
                    break
                if at == LOOKUP_ITEMS or size >= COPY_BYTES:
                    following = position
                    break
                size += len(entry)
                self._large.drop_undo_data(engine, writes, position, entry)

            if len(writes):
                self._supervisor.write(engine, writes)
            await asyncio.sleep(0)

        for number in [number for number in self._files.live if number < first]:
            await self.collect(number, sys.maxsize)

    async def _used(self, number: int) -> list[tuple[bytes, bytes]]:
        """Returns (place, reference) for each live record in a file.

        Also drops bulky undo data from `values`, which exists because earlier versions stored large records inline.
        """
        used: list[tuple[bytes, bytes]] = []
        synced = self._files.synced
        following: bytes | None = number.to_bytes(4, "big")

        while following is not None:
            engine = self._supervisor.readable_engine()
            writes = WriteBatch(raw_mode=True)
            start = following
            following = None
            size = 0
            until = time.monotonic() + CHUNK_S

            # Do not keep the iterator in a variable: it would hold the directory lock while other tasks run.
            for at, (position, entry) in enumerate(walk(engine.with_values(), start)):
                if number_of(position) != number:
                    break
                if at == LOOKUP_ITEMS or size >= COPY_BYTES or (at and time.monotonic() > until):
                    following = position
                    break

                size += len(entry)
                place, _, before = split_entry(entry)
                reference = entry[:REFERENCE_BYTES]
                if get(engine.db, place) == reference:
                    used.append((place, reference))
                if len(before) > REFERENCE_BYTES and position < synced:
                    self._large.drop_undo_data(engine, writes, position, entry)

            if len(writes) and not self._is_full():
                self._supervisor.write(self._supervisor.writable_engine(), writes)
            await asyncio.sleep(0)
        return used

    async def _copy(self, used: list[tuple[bytes, bytes]], bytes_max: int) -> None:
        """Copies about `bytes_max` of records from the end of `used`, and removes them from it."""
        while used and bytes_max > 0:
            began = time.perf_counter()
            size = 0
            engine = self._supervisor.writable_engine()
            writes = WriteBatch(raw_mode=True)

            while used and size < min(COPY_BYTES, bytes_max):
                place, reference = used.pop()
                if engine.db.get(place) == reference:  # It has not been overwritten meanwhile.
                    key = place[KEY]
                    stored = self._files.read(reference)
                    is_damaged = not refers_to(reference, stored)
                    if self._cipher is not None and self._cipher.wants(stored):
                        stored = self._cipher.encrypt(key, self._cipher.decrypt(key, stored))
                    self._large.put(engine, writes, place, stored, is_damaged=is_damaged)
                    size += length_of(reference)
                if time.perf_counter() > began + CHUNK_S:
                    break

            self._supervisor.write(engine, writes)
            bytes_max -= size
            await asyncio.sleep(time.perf_counter() - began)  # Leave at least half of the time to requests.
