"""What an attempt has read, and the evidence that those values form a consistent snapshot (X15).

Values form a snapshot if they were all current at one instant. For example, an attempt reads `a` at version 1, then
`b`, and then finds `a` still at version 1. So `a` was current while `b` was read. The same holds without the second
read if the client knew both versions before the attempt began (X26).

This module only keeps the evidence. transactions/attempt.py makes the reads.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable

from agi.core.dht.protocol.formats.record import hlc_of
from agi.core.dht.protocol.registers.transaction_terms import ReadValue
from agi.core.dht.transactions.known_versions import KnownVersions


class ReadSet:
    """The keys that one attempt has read or locked.

    Attributes:
        known: the versions that the client's earlier attempts have seen. This attempt adds to them.
        began: when the attempt began, in `known.now`.
        values: what was found at each key.
        unused: the keys that were locked or prefetched, and that the function has not read.
        consistent: the keys whose values were found to be current together.
    """

    __slots__ = ("_recheck_lock", "began", "consistent", "known", "unused", "values")

    def __init__(self, known: KnownVersions) -> None:
        self.known = known
        self.began = known.now
        self.values: dict[bytes, ReadValue] = {}
        self.unused: set[bytes] = set()
        self.consistent: set[bytes] = set()
        self._recheck_lock: asyncio.Lock | None = None

    @property
    def recheck_lock(self) -> asyncio.Lock:
        """Held during a recheck, so that concurrent reads can share it."""
        if self._recheck_lock is None:
            self._recheck_lock = asyncio.Lock()
        return self._recheck_lock

    def add(self, keys: list[bytes], records: list[bytes | None], *, is_snapshot: bool) -> None:
        """Adds records that were just read. `is_snapshot` means that they were current together."""
        if is_snapshot and not self.values:  # Otherwise they may contradict an earlier or concurrent read.
            self.consistent.update(keys)
        for key, record in zip(keys, records, strict=True):
            found = self.values.setdefault(key, ReadValue.of(record))
            self.known.note(key, found.version)

    def size_of(self, keys: Iterable[bytes]) -> int:
        """Returns the total size of the values that were read at these keys."""
        size = 0
        for key in keys:
            size += len(self.values[key].value or b"")
        return size

    def matches(self, keys: list[bytes], records: list[bytes | None]) -> bool:
        """Whether these records have the versions at which their keys were read."""
        versions = [0 if record is None else hlc_of(record) for record in records]
        return versions == [self.values[key].version for key in keys]

    def were_versions_known(self, keys: Collection[bytes]) -> bool:
        """Whether each of these keys was read at a version that the client already knew before the attempt began. If
        so, all those versions were current when it began (X26)."""
        return all(self.known.was_known(key, self.values[key].version, self.began) for key in keys)

    def is_proven_snapshot(self, keys: set[bytes], unlocked: list[bytes]) -> bool:
        """Whether the values of `keys` form a snapshot without another read. `unlocked` are those without a lock."""
        if self.were_versions_known(keys):
            return True
        if not keys <= self.consistent:
            return False
        # A recheck cannot tell that an absent key was created and deleted in between, which matters as soon as there
        # is a second key.
        return len(keys) < 2 or all(self.values[key].version for key in unlocked)
