"""Evaluates filters on all rows of an index at once, with the same answers as search/filters.py.

Each row keeps its metadata encoded, so loading an index decodes none. A field becomes a dictionary-encoded column when
a filter first uses it, and a condition is then evaluated once per distinct value, mostly inside numpy. The results of
recent filters are cached, so that repeating one evaluates only the rows that were written since.
"""

from __future__ import annotations

import asyncio
import sys
from collections import defaultdict
from collections.abc import Hashable, Iterator, Sequence
from hashlib import blake2b
from typing import Any

import numpy as np

from agi.core.dht.errors import UNREADABLE
from agi.core.dht.protocol.formats.metadata import NESTED, unpack_fields
from agi.core.dht.search import filters
from agi.core.dht.search.filters import (
    MISSING,
    ORDER,
    Clause,
    Condition,
    Filter,
    Path,
    ValueKind,
    kind_of,
    token_of,
    value_at,
)

Array = np.ndarray[Any, Any]

COLUMNS_MAX = 64
"""Maximum number of columns per index. Beyond that, the least recently used is evicted."""
SELECTIONS_MAX = 16
"""Maximum number of filters whose results an index caches."""
SLICE_ROWS = 2048
"""A filter yields to the event loop after decoding this many rows, and after each condition on more rows than this."""
SLICE_BYTES = 1 << 20
"""A filter also yields after decoding or searching this much metadata."""
SHARED_METADATA_BYTES_MIN = 256
"""Metadata of this size or more is decoded only once for all rows of its item. Smaller metadata is cheaper to decode
again than to track."""
ROW_BYTES = 48
VALUE_BYTES = 120
"""Approximate Python overhead per row, and per distinct value of a column."""
UNREAD = 0
ABSENT = 1
"""The reserved codes of a column: the row has not been decoded yet, or lacks the field."""

_NESTED = NESTED.encode()


class Pace:
    """Counts the bytes that one filter has processed since it last yielded to the event loop."""

    def __init__(self) -> None:
        self.spent = 0

    async def pause(self) -> None:
        self.spent = 0
        await asyncio.sleep(0)


class Metadata:
    """The metadata of an index's rows."""

    def __init__(self) -> None:
        self._packed: list[bytes] = []
        self._sizes: list[int] = []
        self._bytes = 0
        self._columns: dict[Path, Column] = {}
        self._selections: dict[bytes, Selection] = {}

    @property
    def size_bytes(self) -> int:
        return self._bytes + ROW_BYTES * len(self._packed) + sum(cache.size_bytes for cache in self._caches())

    def _caches(self) -> list[Column | Selection]:
        return [*self._columns.values(), *self._selections.values()]

    def put(self, rows: Sequence[int], packed: Sequence[bytes]) -> None:
        """Sets the encoded metadata of rows that no running search reads."""
        held = self._packed
        sizes = self._sizes
        previous = None
        held += [b""] * (max(rows) + 1 - len(held))
        sizes += [0] * (len(held) - len(sizes))
        self._bytes -= sum(map(sizes.__getitem__, rows))
        for row, each in zip(rows, packed, strict=True):
            sizes[row] = 0 if each is previous else len(each)  # The rows of one item share its metadata.
            held[row] = previous = each
        self._bytes += sum(map(sizes.__getitem__, rows))
        for cache in self._caches():
            cache.invalidate(rows)

    def evict_columns(self) -> None:
        self._columns.clear()
        self._selections.clear()

    def _selection(self, where: Filter) -> Selection:
        name = blake2b(where.packed).digest()  # A filter can be much larger than its results.
        selection = self._selections.pop(name, None) or Selection()
        if len(self._selections) >= SELECTIONS_MAX:
            del self._selections[next(iter(self._selections))]
        self._selections[name] = selection
        return selection

    async def matching(self, where: Filter, among: Array) -> Array:
        """Returns a mask of the rows that are in the mask `among` and match a filter."""
        if not where.packed:
            return among
        selection = self._selection(where)
        unknown = selection.unknown(among)
        if unknown.any():
            selection.learn(unknown, await self._evaluate(where.root, unknown, Pace()))
        return selection.selected(among)

    async def _evaluate(self, part: Condition | Clause, among: Array, pace: Pace) -> Array:
        if isinstance(part, Condition):
            return await self._satisfying(part, among, pace)
        left = among
        for inner in part.parts:  # Each part looks only at the rows that are still undecided.
            found = await self._evaluate(inner, left, pace)
            left = found if part.operator == filters.AND else left & ~found
        return among & ~left if part.operator == filters.OR else left

    async def _satisfying(self, condition: Condition, among: Array, pace: Pace) -> Array:
        if len(among) > SLICE_ROWS:
            await pace.pause()
        column = self._column(condition.path)
        unread = column.unread(among)
        shared: dict[int, int] = {}  # Codes by the identity of the metadata, which these rows keep alive.
        for at in range(0, len(unread), SLICE_ROWS):
            if at:
                await pace.pause()
            rows = unread[at : at + SLICE_ROWS]
            codes = []
            for packed in map(self._packed.__getitem__, rows.tolist()):
                if (code := shared.get(id(packed))) is None:
                    if pace.spent >= SLICE_BYTES:
                        await pace.pause()
                    pace.spent += len(packed)
                    code = column.code_of(_value_in(packed, condition.path))
                    if len(packed) >= SHARED_METADATA_BYTES_MIN:
                        shared[id(packed)] = code
                codes.append(code)
            column.fill(rows, codes)
        return await column.satisfying(condition, among, pace)

    def _column(self, path: Path) -> Column:
        column = self._columns.pop(path, None)
        if column is None or column.distinct > 2 * len(self._packed) + SLICE_ROWS:  # Most of its values are unused.
            column = Column()
        if len(self._columns) >= COLUMNS_MAX:
            del self._columns[next(iter(self._columns))]
        self._columns[path] = column
        return column


def _value_in(packed: bytes, path: Path) -> Any:
    if path[0].encode() not in packed and _NESTED not in packed:  # Looking for the name is much cheaper than decoding.
        return MISSING
    try:
        return value_at(unpack_fields(packed), path)
    except UNREADABLE:  # The coordinator rejects the item if it becomes a candidate.
        return MISSING


class Selection:
    """Which rows a filter selects, as far as that is known. All arguments and results are masks."""

    def __init__(self) -> None:
        self._known = np.zeros(0, bool)
        self._selected = np.zeros(0, bool)

    @property
    def size_bytes(self) -> int:
        return self._known.nbytes + self._selected.nbytes

    def invalidate(self, rows: Sequence[int]) -> None:
        size = len(self._known)
        self._known[[row for row in rows if row < size]] = False

    def unknown(self, among: Array) -> Array:
        """Returns those of these rows that must be passed to `learn`."""
        if len(self._known) < len(among):
            size = len(among) + len(among) // 8
            self._selected = grown(self._selected, size)
            self._known = grown(self._known, size)
        found: Array = among & ~self._known[: len(among)]
        return found

    def learn(self, rows: Array, selected: Array) -> None:
        self._known[: len(rows)] |= rows
        self._selected[: len(rows)] &= ~rows
        self._selected[: len(rows)] |= rows & selected

    def selected(self, among: Array) -> Array:
        found: Array = among & self._selected[: len(among)]
        return found


class Column:
    """One field of all rows. Each row has a code, which is an index into the distinct values."""

    def __init__(self) -> None:
        self.distinct = ABSENT + 1
        self._codes = np.zeros(0, np.int32)
        self._code_of: dict[Hashable, int] = {MISSING: ABSENT}
        self._values = np.zeros(self.distinct, object)
        self._kinds = np.zeros(self.distinct, np.int8)
        self._numbers = np.zeros(self.distinct)
        self._lists_with: defaultdict[Hashable, list[int]] = defaultdict(list)
        """For each element, the codes of the lists that contain it."""
        self._bytes = 0

    @property
    def size_bytes(self) -> int:
        return self._codes.nbytes + self._bytes

    def invalidate(self, rows: Sequence[int]) -> None:
        self._codes[[row for row in rows if row < len(self._codes)]] = UNREAD

    def unread(self, among: Array) -> Array:
        """Returns the rows of a mask that must be passed to `fill`."""
        if len(self._codes) < len(among):
            self._codes = grown(self._codes, len(among) + len(among) // 8)
        return np.flatnonzero(among & (self._codes[: len(among)] == UNREAD))

    def fill(self, rows: Array, codes: Sequence[int]) -> None:
        self._codes[rows] = codes

    def code_of(self, value: Any) -> int:
        """Returns a value's code, and adds the value if it is new."""
        token = token_of(value)
        return self._code_of.get(token) or self._add(token, value)

    def _add(self, token: Any, value: Any) -> int:
        code = self._code_of[token] = self.distinct
        self.distinct += 1
        if code == len(self._kinds):
            arrays = self._values, self._kinds, self._numbers
            self._values, self._kinds, self._numbers = (grown(each, 2 * code) for each in arrays)
        self._bytes += VALUE_BYTES + _size_of(token)
        if kind := kind_of(value):
            self._values[code] = value
            self._kinds[code] = kind
            if kind == ValueKind.NUMBER:
                self._numbers[code] = value
        elif isinstance(value, list):
            elements = {*token[1]}
            self._bytes += VALUE_BYTES * len(elements)
            for element in elements:
                self._lists_with[element].append(code)
        return code

    async def satisfying(self, condition: Condition, among: Array, pace: Pace) -> Array:
        codes = self._codes[: len(among)]
        if 2 * np.count_nonzero(among) >= len(among):
            verdicts = await self._verdicts(condition, np.arange(self.distinct), pace)
            found: Array = verdicts.take(codes, mode="clip") & among  # Other rows may have got new codes meanwhile.
            return found
        found = np.zeros(len(among), bool)
        rows = np.flatnonzero(among)
        codes = codes[rows]
        wanted = np.flatnonzero(np.bincount(codes))  # Each value once, however many rows have it.
        found[rows] = (await self._verdicts(condition, wanted, pace))[codes]
        return found

    async def _verdicts(self, condition: Condition, wanted: Array, pace: Pace) -> Array:
        """Returns by code whether a value satisfies a condition. Only the entries of the `wanted` codes are valid."""
        _, operator, operand, tokens = condition
        verdicts = np.zeros(self.distinct, bool)
        if operator == filters.EXISTS:
            verdicts[ABSENT] = True
            return ~verdicts if operand else verdicts
        if operator in ORDER:
            kind = kind_of(operand)
            codes = self._of_kind(wanted, kind) if kind else np.zeros(0, int)
            if kind == ValueKind.NUMBER:  # Floats decide, except between numbers that round to the same float.
                numbers = self._numbers[codes]
                verdicts[codes] = ORDER[operator](numbers, float(operand))
                codes = codes[numbers == float(operand)]
            verdicts[codes] = ORDER[operator](self._values[codes], np.array([operand], object))
        elif operator in (filters.CONTAINS, filters.CONTAINS_ANY_CASE):
            if operator == filters.CONTAINS:
                verdicts[self._lists_with.get(token_of(operand), [])] = True
            if isinstance(operand, str):
                codes = self._of_kind(wanted, ValueKind.TEXT)
                texts = self._values[codes].tolist()
                any_case = operator == filters.CONTAINS_ANY_CASE
                operand = operand.casefold() if any_case else operand
                for part, size in _slices(texts):
                    if pace.spent >= SLICE_BYTES:
                        await pace.pause()
                    pace.spent += size
                    some = map(str.casefold, texts[part]) if any_case else texts[part]
                    verdicts[codes[part]] = [operand in text for text in some]
        else:
            verdicts[[self._code_of.get(token, UNREAD) for token in tokens]] = True
            verdicts[ABSENT] = None in tokens
            for token in filters.scalar_tokens(tokens) if self._lists_with else ():
                if token in self._lists_with:
                    verdicts[self._lists_with[token]] = True
            if operator in (filters.NOT_EQUAL, filters.NOT_AMONG):
                return ~verdicts
        return verdicts

    def _of_kind(self, codes: Array, kind: ValueKind) -> Array:
        found: Array = codes[self._kinds.take(codes) == int(kind)]
        return found


def _slices(texts: Sequence[str]) -> Iterator[tuple[slice, int]]:
    """Splits texts into slices of about SLICE_BYTES characters, and yields each with its size."""
    ends = np.fromiter(map(len, texts), np.int64, len(texts)).cumsum()
    start = 0
    done = 0
    while start < len(texts):
        last = min(int(ends.searchsorted(done + SLICE_BYTES)), len(texts) - 1)
        yield slice(start, last + 1), int(ends[last]) - done
        start = last + 1
        done = int(ends[last])


def _size_of(token: Hashable) -> int:
    """Returns the memory size of a token (a metadata value in hashable form), including its contents. For a dict, that
    is many times its encoded size."""
    if not isinstance(token, tuple):
        return sys.getsizeof(token)
    size = 0
    left = list[Any]([token])
    while left:
        each = left.pop()
        if not isinstance(each, type):
            size += sys.getsizeof(each)
            if isinstance(each, (tuple, frozenset)):
                left += each
    return size


def grown(old: Array, rows: int) -> Array:
    """Returns a copy of the array, extended with zeros to `rows` elements."""
    new = np.zeros(rows, old.dtype)
    new[: len(old)] = old
    return new
