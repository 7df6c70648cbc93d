"""Decides from the other cells of a table's column how to read a time that has two readings by itself."""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from functools import cached_property

NEARBY_ROWS = 10_000
"""How many rows above and below the first doubtful cell may settle its reading."""
_THOUSANDS = re.compile(r"[1-9]\d{0,2}\.\d{3}")
_DECIMAL_POINT = re.compile(r"\d*\.\d+(?:[eE][+-]?\d+)?")
_DECIMAL_COMMA = re.compile(r"[\d.]*,\d+|\d+(?:\.\d{3}){2,}")
"""Matches a number that only a locale with a decimal comma writes, such as 7,5 or 2.592.000."""
_ABBREVIATED = re.compile(r"\d(?:\.\d{1,9})?[eE]\+?\d+")
"""Matches a time such as 1.80003E+12. A spreadsheet rounds all times to this form, whereas R uses it only if it is
exact, and with a small e."""
_IN_FULL = re.compile(r"\d{13}(?:\.\d+)?")


class Notation:
    """How one table writes its TTLs and expiry times. Each question is decided once, so all rows get one reading.

    Args:
        meanings: the standard names of the columns.
        rows_below: returns the next rows, and consumes none.
        allows_decimal_comma: whether the table may come from a locale that separates thousands with points.
    """

    def __init__(
        self,
        meanings: Sequence[str] = (),
        rows_below: Callable[[], Iterable[list[str]]] = tuple,
        *,
        allows_decimal_comma: bool = False,
    ) -> None:
        self._places = {name: place for place, name in enumerate(meanings) if name in ("ttl_seconds", "expires_at")}
        self._rows_below = rows_below
        self._allows_decimal_comma = allows_decimal_comma
        self._above = {name: deque[str](maxlen=NEARBY_ROWS) for name in self._places}

    def note_row(self, cells: list[str]) -> None:
        for name, place in self._places.items():
            if place < len(cells) and cells[place]:
                self._above[name].append(cells[place])

    def may_have_thousands(self, ttl: str) -> bool:
        """Returns whether the point in a TTL such as 3.600 may separate thousands."""
        return self._allows_decimal_comma and bool(_THOUSANDS.fullmatch(ttl)) and not self._has_decimal_points

    def may_be_rounded(self, expiry: str) -> bool:
        """A spreadsheet's E is never trusted, because a row in full may have been added or corrected by hand."""
        return bool(_ABBREVIATED.fullmatch(expiry)) and ("E" in expiry or not self._has_exact_expiries)

    @cached_property
    def _has_decimal_points(self) -> bool:
        clear = [cell for cell in self._nearby("ttl_seconds") if not _THOUSANDS.fullmatch(cell)]
        return any(map(_DECIMAL_POINT.fullmatch, clear)) and not any(map(_DECIMAL_COMMA.fullmatch, clear))

    @cached_property
    def _has_exact_expiries(self) -> bool:
        return any(map(_IN_FULL.fullmatch, self._nearby("expires_at")))

    def _nearby(self, name: str) -> list[str]:
        if (place := self._places.get(name)) is None:
            return []
        below = (cells[place] for cells in self._rows_below() if place < len(cells))
        return [cell.strip() for cell in (*self._above[name], *below)]
