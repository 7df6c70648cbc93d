"""Decides when a store is full, and when it resizes or restores its reserve (storage/reserve.py). It has no I/O."""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import NamedTuple

from agi.core.dht.errors import StorageError, StorageFull
from agi.core.dht.storage import reserve as sizes

STALE_SHARE = 16
"""The reserve is resized early once the data has grown by 1/STALE_SHARE."""
QUOTA_VALID_S = 15.0
"""After this long, a store tries again to exceed a quota that it has measured."""
EXPLANATION = ". The disk may still show free space, because the store keeps a reserve for deletions"


class Phase(Enum):
    """Which writes a store has room for.

    Attributes:
        ACCEPTING: all of them.
        RECOVERING: it has just run out of space, and writes wait while it reopens with its released reserve.
        DELETING: it lives on its reserve, and refuses new data.
        STOPPED: none, until it has been reopened.
    """

    ACCEPTING = auto()
    RECOVERING = auto()
    DELETING = auto()
    STOPPED = auto()


class Growth(Enum):
    """What to do about data that has grown since the last resize."""

    IGNORE = auto()
    RESIZE_SOON = auto()
    RESIZE_NOW = auto()


class Pause(Enum):
    """Why writes must wait.

    Attributes:
        FLUSH: they have outrun the flushes on a low disk, where a store with a long WAL could not be reopened.
        RESTORE: an attempt to restore the reserve has taken all free space.
    """

    FLUSH = auto()
    RESTORE = auto()


class Quota(NamedTuple):
    """The total size that the store's files could reach, although the file system showed more room."""

    size: int
    measured_at: float


class Restoration(NamedTuple):
    """What it takes to restore a released reserve.

    Attributes:
        wanted: the reserve's size.
        needed: the room that it takes, so that the disk is not full again at once.
    """

    wanted: int
    needed: int

    def within(self, disk_free_bytes: int) -> Restoration:
        """Returns what to allocate, which is at most half of the free space."""
        half = disk_free_bytes // 2
        return Restoration(min(self.wanted, half), min(self.needed, half))


@dataclass(frozen=True, slots=True)
class ReserveState:
    """What a store remembers about its reserve between two checks.

    Attributes:
        fitted: the data size for which the reserve was last sized in full, or -1.
        is_low: whether the disk may soon be full.
        used_when_released: the size of the store's files when it began to use its reserve.
        shortage: why it refuses new data, in the phases RECOVERING and DELETING.
        recovers_until: until when writes wait for room, in the phase RECOVERING.
    """

    fitted: int = -1
    is_low: bool = False
    pause: Pause | None = None
    used_when_released: int | None = None
    quota: Quota | None = None
    phase: Phase = Phase.ACCEPTING
    shortage: StorageFull | None = None
    recovers_until: float = 0.0

    # --- changes of phase

    def opened(self, shortage: StorageFull | None) -> ReserveState:
        """The database has been opened or reopened. There is a shortage if its reserve is in use."""
        return self._enter(Phase.ACCEPTING if shortage is None else Phase.DELETING, shortage)

    def failed(self, failure: StorageError, *, has_freed_space: bool, wait_until: float) -> ReserveState:
        """A write has failed. If the reserve was in use already, a compaction may have taken it only for a moment."""
        if isinstance(failure, StorageFull) and (has_freed_space or self.shortage is not None):
            return replace(self._enter(Phase.RECOVERING, failure), recovers_until=wait_until)
        return self.stopped()

    def stopped(self) -> ReserveState:
        return self._enter(Phase.STOPPED, None)

    def rechecked(self, before: StorageFull, now: StorageFull | None) -> ReserveState:
        """An attempt to restore the reserve has ended. Its result is void if the disk has filled up meanwhile."""
        return self.opened(now) if self.phase is Phase.DELETING and self.shortage is before else self

    def waits_for_room(self, now: float) -> bool:
        return self.phase is Phase.RECOVERING and now < self.recovers_until

    def _enter(self, phase: Phase, cause: StorageFull | None) -> ReserveState:
        shortage = None if cause is None else StorageFull(cause.message.removesuffix(EXPLANATION) + EXPLANATION)
        return replace(self, phase=phase, shortage=shortage)

    # --- while the reserve is held

    def on_growth(self, data_bytes: int, unflushed_bytes_max: int) -> Growth:
        """A small store that has outgrown its reserve resizes it now, because it might not even reopen if it filled its
        disk first."""
        fitted = max(self.fitted, 0)
        if data_bytes < sizes.DATA_BYTES_MIN or data_bytes - fitted < fitted // STALE_SHARE:
            return Growth.IGNORE
        covered = 0 if fitted < sizes.DATA_BYTES_MIN else fitted + fitted // sizes.MARGIN_SHARE + sizes.MIB
        is_urgent = covered < data_bytes < 2 * unflushed_bytes_max and not self.is_low
        return Growth.RESIZE_NOW if is_urgent else Growth.RESIZE_SOON

    def is_out_of_room(self, data_bytes: int, emptying_bytes: int, reserve_bytes: int, disk_free_bytes: int) -> bool:
        """Whether the store must treat its disk as full. If its reserve may not grow to the size that it needs, it
        leaves the rest of that space free."""
        target = sizes.target_reserve_bytes(data_bytes, emptying_bytes, is_low=self.is_low)
        return reserve_bytes > 0 and reserve_bytes + disk_free_bytes < target

    def needs_resize(self, data_bytes: int) -> bool:
        return data_bytes != self.fitted or self.is_low

    def may_shrink(self, data_bytes: int, unflushed_bytes_max: int, *, is_idle: bool) -> bool:
        """A store that keeps overwriting its keys shrinks at every flush, and would need the space again at once."""
        return is_idle or self.is_low or data_bytes < self.fitted - unflushed_bytes_max

    def resized(self, data_bytes: int, *, in_full: bool, may_shrink: bool = True) -> ReserveState:
        fitted = data_bytes if may_shrink else max(data_bytes, self.fitted)
        return replace(self, fitted=fitted if in_full else -1)

    # --- while it is released

    def released(self, used_bytes: int) -> ReserveState:
        return replace(self, used_when_released=used_bytes) if self.used_when_released is None else self

    def free_bytes(self, disk_free_bytes: int, used_bytes: int) -> int:
        """Returns the space that the store can still use, on its disk and within a known quota."""
        return disk_free_bytes if self.quota is None else min(disk_free_bytes, self.quota.size - used_bytes)

    def spare_bytes(self, data_bytes: int, disk_free_bytes: int, used_bytes: int) -> int:
        """Returns how much of the reserve is left for writes that free nothing. They may use half of it.

        It takes the lower of two estimates. The free space shows what earlier runs and other programs have taken, but
        a quota may not have been measured yet. The growth of the store's files covers that case.
        """
        half = sizes.target_reserve_bytes(data_bytes, is_low=True) // 2
        growth = 0 if self.used_when_released is None else used_bytes - self.used_when_released
        return min(self.free_bytes(disk_free_bytes, used_bytes) - half, half - growth)

    def restoration(self, data_bytes: int, emptying_bytes: int, *, is_compacting: bool) -> Restoration:
        data_bytes = max(data_bytes, sizes.DATA_BYTES_MIN)  # An empty file would mean that the reserve is in use.
        wanted = sizes.target_reserve_bytes(data_bytes, emptying_bytes, is_low=self.is_low)
        compaction_bytes = min(wanted, sizes.BYTES_MAX) if is_compacting else 0
        return Restoration(wanted, wanted + min(wanted, sizes.SPARE_BYTES) + compaction_bytes)

    def missing_bytes(self, plan: Restoration, disk_free_bytes: int, used_bytes: int, now: float) -> int:
        """Returns how much more space it takes before an attempt to restore the reserve is worthwhile."""
        missing = plan.needed - disk_free_bytes
        if self.quota is not None and now < self.quota.measured_at + QUOTA_VALID_S:
            missing = max(missing, plan.needed - (self.quota.size - used_bytes))
        return max(0, missing)

    def after_attempt(self, plan: Restoration, room: int, used_bytes: int, now: float) -> ReserveState:
        """An allocation that has found less room than the file system shows has measured a quota."""
        if room < plan.needed:
            return replace(self, quota=Quota(used_bytes + room, now))
        return replace(self, fitted=-1, pause=None, used_when_released=None, quota=None)
