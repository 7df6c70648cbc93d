"""Finds the records of a semaphore's slots without a scan (L7 in design/protocol.md).

The key `lock:NAME:reach` stores the reach, a high-water mark above every slot in use. A caller raises it before it
takes a slot, so the slots below it include every holder, whatever its `n`. It has the form of a free lock, with the
number as its lease, and expires within a day of the semaphore's last use. The limit on holders does not depend on it.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterable

from agi.core.dht.client.api.base import KeyValueClient
from agi.core.dht.client.core.base import ClientCore
from agi.core.dht.errors import BatchError, DHTError, OutcomeUnknown, Unavailable, VersionConflict
from agi.core.dht.locks.acquisition import STEP_S_MAX
from agi.core.dht.protocol.hlc import physical_ms
from agi.core.dht.protocol.registers.locks import LockRecord, holder_of, lock_record_or_none, pack_lock
from agi.core.dht.runtime.retry import exempt_from_load_shedding
from agi.core.dht.types import KEY_BYTES_MAX, Consistency, Entry, lock_key

SLOTS_MAX = 1024
FIRST_REACH = 8
LOW_SLOTS = 16
"""Every sample includes the slots below this, which the first callers of an idle semaphore take."""
REACH_TTL_S = 24 * 3600.0
REACH_RENEWAL_S = 3600.0


def _reach_of(entry: Entry | None) -> int:
    """Returns the stored reach, or 0 if the key is absent or is an application's own lock."""
    record = None if entry is None else lock_record_or_none(entry.value)
    return 0 if record is None or record.holder else min(record.lease_ms, SLOTS_MAX)


class SlotRecords:
    """Reads the slots of one semaphore, and maintains its reach."""

    def __init__(self, client: KeyValueClient, core: ClientCore, name: str, n: int) -> None:
        self.prefix = lock_key(f"{name}:slot:").decode()
        self._client = client
        self._core = core
        self._n = n
        self._key = lock_key(f"{name}:reach").decode()
        self._stored: Entry | None = None
        """The record of the reach, as last read."""

    async def read(self) -> tuple[list[Entry], dict[int, Unavailable]]:
        """Returns the records of the slots, and the error of each slot that has no quorum."""
        if self._core.live().cluster.ring is None:  # Every node is a replica, so a scan needs no others.
            timeout = self._core.timeout_s  # With it, the scan does not wait behind a burst of others.
            scan = self._client.iterate_entries(self.prefix, consistency=Consistency.QUORUM, timeout=timeout)
            return [entry async for entry in scan], {}
        errors: dict[str, Unavailable] = {}
        count = _reach_of(self._stored) or min(self._n, FIRST_REACH)
        entries = await self._get([*self._with_quorum([self._key]), *self._keys(0, count)], errors)
        self._note_reach(entries, errors)
        # If slots exist without a stored reach, any slot may be held.
        reach = _reach_of(self._stored) or (SLOTS_MAX if entries else 0)
        entries |= await self._get(self._keys(count, reach), errors)
        return list(entries.values()), self._by_slot(errors)

    def sample(self, size: int) -> list[int]:
        """Returns the lowest slots, and `size` random ones from each further doubling of their number."""
        end = min(self._n, 2 * _reach_of(self._stored) or SLOTS_MAX)
        slots = list(range(min(self._n, LOW_SLOTS)))
        start = LOW_SLOTS
        while octave := range(start, min(2 * start, end)):
            slots += self._core.rng.sample(octave, min(size, len(octave)))
            start *= 2
        return self.readable(slots)

    def readable(self, slots: Iterable[int]) -> list[int]:
        """Omits the slots that are known to have no quorum."""
        by_key = {f"{self.prefix}{slot}": slot for slot in slots}
        return [by_key[key] for key in self._with_quorum(list(by_key))]

    async def read_some(self, slots: Iterable[int], level: Consistency) -> tuple[list[Entry], dict[int, Unavailable]]:
        """Like `read`, for these slots only."""
        errors: dict[str, Unavailable] = {}
        keys = [f"{self.prefix}{slot}" for slot in slots]
        if self._core.live().cluster.ring is not None:
            keys += self._with_quorum([self._key])
        entries = await self._get(keys, errors, level)
        self._note_reach(entries, errors)
        return list(entries.values()), self._by_slot(errors)

    async def read_with_probes(self, key: str) -> tuple[Entry | None, bool]:
        """Reads a key, and in the same call learns whether the low slots seem to be used up. Raises Unavailable."""
        errors: dict[str, Unavailable] = {}
        probes = [f"{self.prefix}{slot}" for slot in self.readable(range(LOW_SLOTS - 2, LOW_SLOTS))]
        entries = await self._get([key, *probes], errors)
        if key in errors:
            raise errors[key]
        entry = entries.pop(key, None)
        return entry, any(holder_of(probe.value) for probe in entries.values())

    async def cover(self, slot: int) -> None:
        """Raises the reach above a slot, and renews it if that is due. Call `read` first."""
        core = self._core
        if core.live().cluster.ring is None or not self._with_quorum([self._key]):
            return
        # A permit needs only the quorum of its own slot.
        with exempt_from_load_shedding(), contextlib.suppress(Unavailable, OutcomeUnknown):
            while self._needs_write(slot):
                reach = max(_reach_of(self._stored), slot + 1, min(self._n, max(FIRST_REACH, 2 * slot)))
                version = 0 if self._stored is None else self._stored.version
                with contextlib.suppress(VersionConflict):
                    await core.write(self._key, pack_lock(LockRecord("", reach)), REACH_TTL_S, version, STEP_S_MAX)
                    return
                self._stored = await core.read_entry(self._key, Consistency.LINEARIZABLE, STEP_S_MAX)

    async def keep_covered(self, slot: int) -> None:
        """Keeps the reach from expiring, until cancelled."""
        while True:
            await asyncio.sleep(REACH_RENEWAL_S)
            with contextlib.suppress(DHTError):  # Many more attempts follow before it expires.
                await self.cover(slot)

    def _note_reach(self, entries: dict[str, Entry], errors: dict[str, Unavailable]) -> None:
        """Takes the reach out of the results of a read."""
        self._stored = entries.pop(self._key, None)
        errors.pop(self._key, None)

    def _by_slot(self, errors: dict[str, Unavailable]) -> dict[int, Unavailable]:
        return {int(key.removeprefix(self.prefix)): error for key, error in errors.items()}

    def _needs_write(self, slot: int) -> bool:
        if self._stored is None:
            return True
        reach = _reach_of(self._stored)
        age_ms = self._core.time.version_ms() - physical_ms(self._stored.version)
        return reach > 0 and (reach <= slot or age_ms >= 1000 * REACH_RENEWAL_S)

    def _keys(self, start: int, end: int) -> list[str]:
        digits = KEY_BYTES_MAX - len(self.prefix.encode())
        keys = [f"{self.prefix}{slot}" for slot in range(start, end) if len(str(slot)) <= digits]
        own = max(self._n - start, 0)
        return keys[:own] + self._with_quorum(keys[own:])

    def _with_quorum(self, keys: list[str]) -> list[str]:
        """Omits the keys that are known to have no quorum, because a read of them fails only after all its retries."""
        cluster = self._core.live().cluster
        dead = {member["node_id"] for member in cluster.topology["members"] if member.get("status") == "DEAD"}
        dead -= {node.node_id for node in cluster.up}
        if not dead:
            return keys
        ring = cluster.ring
        if ring is None:
            return keys
        return [key for key in keys if 2 * len(dead.intersection(ring.replicas(key.encode()))) < cluster.replica_count]

    async def _get(
        self, keys: list[str], errors: dict[str, Unavailable], level: Consistency = Consistency.QUORUM
    ) -> dict[str, Entry]:
        """Returns the entries that exist, and adds the keys without a quorum to `errors`."""
        while keys := [key for key in keys if key not in errors]:
            try:
                found = await self._client.get_entries(keys, consistency=level)
            except BatchError as batch:
                for key, error in batch.failed.items():
                    if not isinstance(error, Unavailable):
                        raise error from None
                    errors[key] = error
            else:
                return {key: entry for key, entry in found.items() if entry is not None}
        return {}
