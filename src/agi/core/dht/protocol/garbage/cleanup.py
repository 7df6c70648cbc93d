"""An index of where tombstone garbage collection has work, so that it need not scan the whole store.

The ring is divided into 65,536 cells. For each, the index keeps the earliest time at which one of its records may need
attention: at once for a tombstone or transaction state, and at its expiry time for a record with a TTL. It may name a
cell needlessly, but it never omits one. Merkle tree builds and updates feed it, so writes pay nothing for it.

A cell grows with the store, so the index also lists the keys of those records while it has room. Only cells with
unlisted records have to be scanned, as after an overflow or a restart.

>>> index = CleanupIndex({1: 0, 2: 0, 5: 9000})
>>> [(first >> CELL_BITS, last >> CELL_BITS) for first, last in index.take(0, 8000).spans]
[(1, 2)]
"""

from __future__ import annotations

from collections import defaultdict, deque
from typing import NamedTuple

from agi.core.dht.protocol.formats.record import (
    EXPIRES,
    FLAGS,
    HELD,
    REGISTER,
    TOMBSTONE,
    expires_ms_of,
    hlc_of,
    watermark_position,
)
from agi.core.dht.protocol.hlc import physical_ms
from agi.core.dht.protocol.registers.consensus import expiry_of, fenced_until_ms

CELL_BITS = 48
CELL_COUNT = 1 << (64 - CELL_BITS)
SECTION_BITS = 56
SECTION_CELLS = 1 << (SECTION_BITS - CELL_BITS)
"""The index hands out its work by sections of adjacent cells."""
LISTED_BYTES_MAX = 16 * 1024 * 1024
"""The memory for listed keys, enough for about 130,000 short ones."""
SOON_MS = 3_600_000
"""Half of that memory is reserved for records that are due this soon after their write."""
ENTRY_BYTES = 100


class DueWork(NamedTuple):
    """What garbage collection has to read in one section, in token order.

    Attributes:
        places: listed keys, each after its token of 8 bytes.
        spans: the first and last token of each range to scan.
    """

    places: deque[bytes]
    spans: deque[tuple[int, int]]


class CleanupIndex:
    """Maps cells of the ring to the time in ms from which they need attention (`cells`)."""

    def __init__(self, cells: dict[int, int] | None = None) -> None:
        self.cells = cells or {}
        self._unlisted = dict(self.cells)
        """Like `cells`, for only the records whose keys are not listed."""
        self._listed: defaultdict[int, dict[bytes, int]] = defaultdict(dict)
        """For each section, the due time of each listed place."""
        self._listed_bytes = 0
        self.noted = 0
        """The number of record headers noted so far."""

    def note(self, token: int, key: bytes, record: bytes, *, whole: bool = False) -> None:
        """Notes a stored record that has flags. Unless it is `whole`, only its header is used, which does not tell when
        a register expires. Raises StorageCorrupt."""
        if not whole:
            self.noted += 1

        flags = record[FLAGS]
        due_ms = 0  # Tombstones, transaction state and registers of unknown expiry are due at once.
        if flags & TOMBSTONE:
            if whole:
                kept_until_ms = fenced_until_ms(record)
                if kept_until_ms is None:
                    return  # Its fencing token stays permanently (L5).
                due_ms = kept_until_ms
        elif flags & REGISTER:
            if whole and not flags & HELD:
                due_ms = expiry_of(record)
                if not due_ms:
                    return  # It is live, and never expires.
        elif flags & EXPIRES:
            due_ms = expires_ms_of(record)

        is_soon = not due_ms or due_ms < physical_ms(watermark_position(hlc_of(record))) + SOON_MS
        bytes_max = LISTED_BYTES_MAX if is_soon else LISTED_BYTES_MAX // 2
        self._add(token, key, due_ms, bytes_max)

    def _add(self, token: int, key: bytes, due_ms: int, bytes_max: int) -> None:
        cell = token >> CELL_BITS
        if self._unlisted.get(cell, due_ms + 1) <= due_ms:
            return  # The scan of its cell will find it in time.
        _bring_forward(self.cells, cell, due_ms)

        listed = self._listed[token >> SECTION_BITS]
        place = token.to_bytes(8) + key
        if place in listed:
            listed[place] = min(listed[place], due_ms)
        elif self._listed_bytes < bytes_max:
            listed[place] = due_ms
            self._listed_bytes += len(place) + ENTRY_BYTES
        else:
            self._unlisted[cell] = due_ms

    def due_sections(self, now_ms: int) -> list[int]:
        """Returns the sections that have work at `now_ms`, in order."""
        return sorted({cell // SECTION_CELLS for cell, due_ms in self.cells.items() if due_ms <= now_ms})

    def take(self, section: int, now_ms: int, gap: int = 0) -> DueWork:
        """Removes and returns a section's work at `now_ms`. The caller must read it and `note` its records, or
        `put_back` the rest. Ranges to scan are joined across up to `gap` cells that are not due."""
        cells = range(section * SECTION_CELLS, (section + 1) * SECTION_CELLS)
        noted = sorted(self.cells.keys() & cells)
        runs = _runs([cell for cell in noted if self._unlisted.get(cell, now_ms + 1) <= now_ms], gap)
        scanned = {cell for run in runs for cell in run}
        for cell in noted:
            if cell in self._unlisted and cell not in scanned:
                self.cells[cell] = self._unlisted[cell]
            else:
                del self.cells[cell]
                self._unlisted.pop(cell, None)

        places = []
        for place, due_ms in self._listed.pop(section, {}).items():
            cell = int.from_bytes(place[:8]) >> CELL_BITS
            if due_ms > now_ms and cell not in scanned:
                self._listed[section][place] = due_ms
                _bring_forward(self.cells, cell, due_ms)
                continue
            self._listed_bytes -= len(place) + ENTRY_BYTES
            if cell not in scanned:
                places.append(place)

        spans = [(run.start << CELL_BITS, (run.stop << CELL_BITS) - 1) for run in runs]
        return DueWork(deque(sorted(places)), deque(spans))

    def put_back(self, work: DueWork) -> None:
        """Makes unfinished work due at once."""
        for first, last in work.spans:
            self.mark(first, last)
        for place in work.places:
            self._add(int.from_bytes(place[:8]), place[8:], 0, LISTED_BYTES_MAX)

    def due_fraction(self, now_ms: int) -> float:
        """Returns the fraction of the cells in this index that are due for a scan at `now_ms`."""
        due_count = sum(map(now_ms.__ge__, self.cells.values()))  # Faster than a generator, for up to 65,536 cells.
        return due_count / max(1, len(self.cells))

    def due_times(self, until_ms: int) -> list[int]:
        """Returns the due times of the cells that must be scanned by this time."""
        return list(filter(until_ms.__ge__, self.cells.values()))

    def mark(self, first: int, last: int) -> None:
        """Makes a token range due for a scan at once."""
        due = dict.fromkeys(range(first >> CELL_BITS, (last >> CELL_BITS) + 1), 0)
        self.cells |= due
        self._unlisted |= due


def _bring_forward(cells: dict[int, int], cell: int, due_ms: int) -> None:
    if cells.get(cell, due_ms) >= due_ms:
        cells[cell] = due_ms


def _runs(cells: list[int], gap: int) -> list[range]:
    """Joins ascending cells that have at most `gap` others between them."""
    runs: list[range] = []
    for cell in cells:
        if runs and cell - runs[-1].stop <= gap:
            runs[-1] = range(runs[-1].start, cell + 1)
        else:
            runs.append(range(cell, cell + 1))
    return runs
