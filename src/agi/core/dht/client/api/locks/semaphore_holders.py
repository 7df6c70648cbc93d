"""Finds out who holds the slots of a semaphore, from all of their records or from a sample (L7 in design/protocol.md).

What it finds is only a hint, because the lock of a slot decides who gets it and when a lease has ended (L1, L2).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from agi.core.dht.client.api.locks.semaphore_slots import LOW_SLOTS, SlotRecords
from agi.core.dht.client.core.base import ClientCore
from agi.core.dht.errors import Unavailable
from agi.core.dht.protocol.hlc import physical_ms
from agi.core.dht.protocol.registers.locks import lock_record_or_none
from agi.core.dht.types import Consistency, Entry

SIZE_SEPARATOR = ":n="
"""The name of a slot's holder ends with this and the semaphore's `n`."""
SAMPLE_SIZES = (8, 64)
"""The arguments of `SlotRecords.sample`. The second is for when the first finds too few free slots."""
WITNESSES = 8
"""A sample can replace a read of all slots if it shows this many live holders with the caller's `n`. They, or those
before them, have read all slots for holders with another."""


class Holder(NamedTuple):
    """What is known about a slot's holder: the `n` that it passed to `semaphore` (`size`), and whether its lease seems
    to have expired (`is_overdue`). A slot that cannot be read counts as held, and has the `error`."""

    size: int
    is_overdue: bool
    error: Unavailable | None = None


class Survey(NamedTuple):
    """The result of one look at the slots.

    Attributes:
        n: the caller's `n`.
        slots: the slots below `n` that it covers.
        holders: the holder of each held slot, by slot number.
    """

    n: int
    slots: Sequence[int]
    holders: dict[int, Holder]
    is_sample: bool = True

    def candidates(self) -> list[int]:
        """Returns the free slots, and then those whose holders seem to be dead."""
        overdue = [slot for slot, holder in self.holders.items() if holder.is_overdue and slot < self.n]
        return [slot for slot in self.slots if slot not in self.holders] + overdue

    def has_witnesses(self) -> bool:
        return self.n > LOW_SLOTS and list(self.holders.values()).count(Holder(self.n, False)) >= WITNESSES

    def is_unanimous(self) -> bool:
        return all(holder.size == self.n for holder in self.holders.values())

    def error(self) -> Unavailable | None:
        return next((holder.error for holder in self.holders.values() if holder.error), None)


class Surveyor:
    """Surveys the slots for one semaphore object."""

    def __init__(self, core: ClientCore, records: SlotRecords, n: int) -> None:
        self._core = core
        self._records = records
        self._n = n
        self._seen: dict[int, tuple[int, float]] = {}
        """The version of each held slot, and when this object first saw it."""

    @property
    def highest_held(self) -> int:
        return max(self._seen, default=0)

    async def all_slots(self) -> Survey:
        survey = self._survey_of(range(self._n), *await self._records.read())
        self._seen = {slot: seen for slot, seen in self._seen.items() if slot in survey.holders}
        return survey._replace(is_sample=False)

    async def low_slots(self) -> Survey:
        slots = self._records.readable(range(LOW_SLOTS))
        return self._survey_of(slots, *await self._records.read_some(slots, Consistency.QUORUM))

    async def sample(self, wanted: int) -> Survey | None:
        """Returns a sample from one replica that has `wanted` candidates, or None if it finds too few."""
        for size in SAMPLE_SIZES:
            slots = self._records.sample(size)
            if len(slots) < wanted:
                continue
            survey = self._survey_of(slots, *await self._records.read_some(slots, Consistency.ONE))
            if len(survey.candidates()) >= wanted:
                return survey
            if len(slots) == self._n:
                break
        return None

    def _survey_of(self, slots: Sequence[int], entries: list[Entry], errors: dict[int, Unavailable]) -> Survey:
        holders = {slot: Holder(self._n, False, error) for slot, error in errors.items() if slot < self._n}
        now = self._core.clock.boottime()
        now_ms = self._core.time.version_ms()
        for entry in entries:
            record = lock_record_or_none(entry.value)
            if record is None:
                continue
            number = entry.key.removeprefix(self._records.prefix)
            size = record.holder.rpartition(SIZE_SEPARATOR)[2]
            if not size.isdecimal() or not number.isdecimal():
                continue

            slot = int(number)
            known = self._seen.get(slot)
            since = known[1] if known is not None and known[0] == entry.version else now
            self._seen[slot] = entry.version, since
            age_ms = max(now_ms - physical_ms(entry.version), 1000 * (now - since))
            holders[slot] = Holder(int(size), age_ms >= record.lease_ms)
        return Survey(self._n, slots, holders)
