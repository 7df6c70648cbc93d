"""A coarse index of where tombstone garbage collection has work, so that it need not scan the whole store.

The ring is divided into 65,536 cells. For each, the index keeps the earliest time at which one of its records may need
attention: at once for a tombstone or transaction state, and at its expiry time for a record with a TTL. It may name a
cell needlessly, but it never omits one. Merkle tree builds and updates feed it, so writes pay nothing for it.

>>> index = CleanupIndex({1: 0, 2: 0, 5: 9000})
>>> [(first >> CELL_BITS, last >> CELL_BITS) for first, last in index.due(8000)]
[(1, 2)]
"""

from __future__ import annotations

from agi.core.dht.protocol.formats.record import EXPIRES, FLAGS, HELD, REGISTER, TOMBSTONE, expires_ms_of
from agi.core.dht.protocol.registers.consensus import expiry_of, fenced_until_ms

CELL_BITS = 48
CELL_COUNT = 1 << (64 - CELL_BITS)
RUN_CELLS = 256
"""Maximum number of adjacent cells in one token range that `due` returns."""


class CleanupIndex:
    """Maps cells of the ring to the time in ms from which they must be scanned (`cells`)."""

    def __init__(self, cells: dict[int, int] | None = None) -> None:
        self.cells = cells or {}
        self.noted = 0
        """The number of record headers noted so far."""

    def note(self, token: int, record: bytes, *, whole: bool = False) -> None:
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
        cell = token >> CELL_BITS
        if self.cells.get(cell, due_ms) >= due_ms:
            self.cells[cell] = due_ms

    def due(self, now_ms: int, gap: int = 0) -> list[tuple[int, int]]:
        """Returns the token ranges that are due for a scan at `now_ms`, in order. If many cells are due, neighbouring
        ranges are joined across up to `gap` cells that are not due."""
        due = sorted([cell for cell, due_ms in self.cells.items() if due_ms <= now_ms])
        if len(due) <= RUN_CELLS:
            gap = 0  # A few separate scans cost less than reading the cells between them.
        runs: list[list[int]] = []
        for cell in due:
            if runs:
                first, last = runs[-1]
                if cell - last - 1 <= gap and cell - first < RUN_CELLS:
                    runs[-1][1] = cell
                    continue
            runs.append([cell, cell])
        return [(first << CELL_BITS, ((last + 1) << CELL_BITS) - 1) for first, last in runs]

    def due_fraction(self, now_ms: int) -> float:
        """Returns the fraction of the cells in this index that are due for a scan at `now_ms`."""
        due_count = sum(map(now_ms.__ge__, self.cells.values()))  # Faster than a generator, for up to 65,536 cells.
        return due_count / max(1, len(self.cells))

    def due_times(self, until_ms: int) -> list[int]:
        """Returns the due times of the cells that must be scanned by this time."""
        return list(filter(until_ms.__ge__, self.cells.values()))

    def clear(self, first: int, last: int) -> None:
        """Forgets a range that `due` returned. The caller must then scan it and `note` its records, or `mark` it."""
        for cell in range(first >> CELL_BITS, (last >> CELL_BITS) + 1):
            self.cells.pop(cell, None)

    def mark(self, first: int, last: int) -> None:
        """Makes a token range due at once."""
        self.cells |= dict.fromkeys(range(first >> CELL_BITS, (last >> CELL_BITS) + 1), 0)
