"""Detects the format of a text file and parses it into rows of named fields.

Supported are JSON lines, concatenated JSON objects, arrays of objects, a single object that maps keys to values, and
tables with a header, delimited by commas, semicolons, tabs or pipes.

Parsing is streamed: only one row and a small buffer are in memory at a time.
"""

from __future__ import annotations

import csv
import json
from collections.abc import Iterator, Sequence
from decimal import Decimal
from itertools import chain, islice
from typing import Any, NamedTuple, Protocol, TextIO

import msgspec

from agi.core.dht.cli import options
from agi.core.dht.cli.transfer.decoding import BROKEN, NOT_UTF8
from agi.core.dht.cli.transfer.json_stream import WHITESPACE, Broken, JsonCursor
from agi.core.dht.errors import InvalidRequest
from agi.core.dht.types import KEY_BYTES_MAX, VALUE_BYTES_MAX

LINE_MAX = 6 * (VALUE_BYTES_MAX + KEY_BYTES_MAX) + 4096
"""The maximum length of a row in an import file. It allows for the largest key and value with every byte escaped, plus
the other fields."""
OBJECT_MAX = 1 << 20
FIELDS_MAX = 1000
"""A JSON object longer than OBJECT_MAX characters is parsed one member at a time. If it has more than FIELDS_MAX
members, it cannot be a single row, only a map from keys to values."""
HEADER_LINES = 20
"""How many lines of a CSV or TSV file to search for its header row, because exports often put titles above it."""
PANDAS_SPLIT = {"columns", "index", "data"}
SEPARATORS = ",;\t|"
ENDS = ("\n", "\r")
NO_OBJECT = "expected an object with a key and a value"


class FieldRow(NamedTuple):
    """One parsed row of an import file: its line number and its fields by name, or the `error` that prevented parsing
    it."""

    line: int
    fields: dict[str, Any]
    error: str = ""


class Pair(NamedTuple):
    """One entry of a JSON object that maps keys to values."""

    line: int
    key: str
    value: Any


class FieldNames(Protocol):
    """Tells the import file parser which columns or JSON fields hold the key, the value and the TTL.

    Attributes:
        decimal_comma: whether numbers may use a decimal comma, with points as thousands separators.
    """

    decimal_comma: bool

    def lacking(self, names: Sequence[str]) -> list[str]:
        """Returns the names of the required columns, those for the key and the value, that are missing from `names`."""

    def explain(self, names: Sequence[str]) -> str:
        """Returns the error message for a row whose columns, `names`, include no key or no value. It suggests the
        option that selects another column."""

    def meanings(self, names: Sequence[str]) -> list[str]:
        """Maps each column name of an import file to its standard name, such as "key" or "ttl_seconds", or to "" if the
        column is ignored. Raises InvalidRequest if a name is ambiguous."""

    def notify(self, text: str) -> object:
        """Reports a notice to the user."""


def read(text: TextIO, columns: FieldNames) -> Iterator[FieldRow | Pair]:
    """Detects whether an import file is JSON or a CSV-like table, and yields its rows in file order.

    Raises InvalidRequest before the first row if the format is not recognised, and Broken if the input becomes
    unreadable partway through.
    """
    line = 1
    try:
        for row in _rows(text, columns):
            line = row.line
            yield row
    except BROKEN as error:
        raise Broken(f"after line {line}: {error}") from None


def _rows(text: TextIO, columns: FieldNames) -> Iterator[FieldRow | Pair]:
    number = 1
    while first := text.readline(LINE_MAX):
        if first.strip(WHITESPACE):
            break
        number += 1
    sign = first.lstrip(WHITESPACE)[:1]
    if not sign:
        columns.notify("the input is empty")
    elif sign not in "{[":
        yield from _table(number, first, text, columns)
    elif sign == "{" and _is_row(number, first, columns):
        yield from _lines(number, first, text)
    else:
        yield from _objects(JsonCursor(number, first, text, LINE_MAX), columns)


def _is_row(number: int, line: str, columns: FieldNames) -> bool:
    """Returns whether a line is a JSON object that has the key and value fields."""
    fields = _parse(number, line).fields
    if not fields:
        return False
    return not columns.lacking(list(fields))


_decode = msgspec.json.Decoder(float_hook=Decimal).decode


def _lines(number: int, line: str, text: TextIO) -> Iterator[FieldRow]:
    """Parses JSON lines. An invalid line does not affect the others."""
    while line:
        if len(line) >= LINE_MAX and not line.endswith(ENDS):
            while line and not line.endswith(ENDS):  # Skips the rest of a line that is too long.
                line = text.readline(LINE_MAX)
            yield FieldRow(number, {}, "the line is too long")
        elif not line.isspace():
            yield _parse(number, line)
        line = text.readline(LINE_MAX)
        number += 1


def _parse(number: int, line: str) -> FieldRow:
    try:
        fields = _decode(line.lstrip("\ufeff"))
    except UnicodeEncodeError:
        return FieldRow(number, {}, NOT_UTF8)
    except (msgspec.DecodeError, RecursionError) as error:
        return FieldRow(number, {}, str(error))
    return FieldRow(number, fields) if isinstance(fields, dict) else FieldRow(number, {}, NO_OBJECT)


def _objects(values: JsonCursor, columns: FieldNames) -> Iterator[FieldRow | Pair]:
    """Yields the rows of a JSON file that consists of concatenated objects or arrays of objects. If it is a single
    object without key and value fields, yields each of its members as a key and a value."""
    within = False
    single = True
    while sign := values.next():
        line = values.line
        if sign == ("]" if within else "["):
            values.step()
            within = not within
            single = False
            continue
        if sign != "{":
            values.value()
            yield FieldRow(line, {}, NO_OBJECT)
            continue
        fields, whole = values.value_up_to(OBJECT_MAX)
        rest: Iterator[tuple[str, Any]] = iter(())
        if not whole:
            rest = values.members()
            fields = dict(islice(_no_longer_than_a_row(rest, values), FIELDS_MAX))
            if more := next(rest, None):
                rest = chain((more,), rest)
            whole = more is None
        no_row = len(fields) > 0 and "key" not in fields and len(columns.lacking(list(fields))) == 2
        if no_row and whole:  # It still counts as a row if it is one of several objects.
            no_row = single and not values.next()
        if no_row:
            _check_flat(fields, columns)
            options.warn_unused("--key-field", "--value-field", when="on a single object that lacks these fields")
            columns.notify("the input is a single object, so each of its names becomes a key")
            yield from (Pair(line, name, value) for name, value in fields.items())
            yield from (Pair(values.line, name, value) for name, value in rest)
        elif whole:
            yield FieldRow(line, fields)
        else:
            raise Broken(f"line {line}: the JSON object exceeds the size limit for one key and its value")
        single = False
    if within:
        raise Broken(f"line {values.line}: the file ends inside an array, so it is truncated")


def _check_flat(fields: dict[str, Any], columns: FieldNames) -> None:
    """Raises InvalidRequest if a JSON object that looks like a map from keys to values really wraps the rows to import.
    Those rows would otherwise be stored as values."""
    if fields.keys() == PANDAS_SPLIT:
        raise InvalidRequest("this is a column-oriented table; from pandas: to_json(orient='records', lines=True)")
    for name, value in fields.items():
        row = value[0] if isinstance(value, list) and value else value
        if isinstance(row, dict) and row and not columns.lacking(list(row)):
            path = ".[]" if row is value else f".[{json.dumps(name)}]"
            raise InvalidRequest(f"the rows are nested inside an object: jq '{path}' FILE | agi-dht load -")


def _no_longer_than_a_row(members: Iterator[tuple[str, Any]], values: JsonCursor) -> Iterator[tuple[str, Any]]:
    end = values.passed + LINE_MAX
    for member in members:
        yield member
        if values.passed > end:
            return


def _table(number: int, first: str, text: TextIO, columns: FieldNames) -> Iterator[FieldRow]:
    """Finds the header of a CSV or TSV file, detects its delimiter, and yields the rows below it."""
    above = [first]
    while not (separator := _separator(above[-1], columns)):
        below = text.readline(LINE_MAX) if len(above) < HEADER_LINES else ""
        if not below:
            raise InvalidRequest(_no_header(number, above, columns))
        above.append(below)
    if len(above) > 1:
        columns.notify(f"the header is in line {number + len(above) - 1}; the lines above it are ignored")
    number += len(above)
    header = _cells(above[-1], separator)
    key = columns.meanings(header).index("key")
    columns.decimal_comma = separator == ";"  # Spreadsheets use semicolons in locales with a decimal comma.
    spaced = len(header) > 1 and all(name.startswith(" ") for name in header[1:])
    csv.field_size_limit(LINE_MAX)
    reader = csv.reader(_whole_lines(number, text), delimiter=separator, skipinitialspace=spaced, strict=True)
    line = number
    padded = False
    try:
        for cells in reader:
            if any(cells) and not "".join(cells).isspace():
                if any(cells[len(header) :]):
                    yield FieldRow(line, {}, f"the row has {len(cells)} cells, but the header has {len(header)}")
                else:
                    if not padded and key < len(cells) and cells[key] != cells[key].strip():
                        columns.notify(f"line {line}: the key {cells[key]!r} is stored with its surrounding whitespace")
                        padded = True
                    yield FieldRow(line, {name: cell for name, cell in zip(header, cells, strict=False) if name})
            line = number + reader.line_num
    except csv.Error as error:
        raise Broken(f"line {line}: a quoted cell must end with a quote: {error}") from None


def _whole_lines(number: int, text: TextIO) -> Iterator[str]:
    while line := text.readline(LINE_MAX):
        if len(line) >= LINE_MAX and not line.endswith(ENDS):
            raise Broken(f"line {number}: the line is too long")
        yield line
        number += 1


def _separator(line: str, columns: FieldNames) -> str:
    """Returns a header line's delimiter, or "" if the line is not a header."""
    return next((each for each in SEPARATORS if not columns.lacking(_cells(line, each))), "")


def _cells(line: str, separator: str) -> list[str]:
    try:
        return next(csv.reader([line.strip(WHITESPACE.replace(separator, ""))], delimiter=separator), [])
    except csv.Error:
        return []


def _no_header(number: int, lines: list[str], columns: FieldNames) -> str:
    """Returns the error message for an import file in which no CSV header was found, with advice on how to fix it."""
    if below := next((i for i, line in enumerate(lines) if line.lstrip()[:1] in ("{", "[")), 0):
        return f"line {number}: {lines[0].strip()[:40]!r} precedes the JSON in line {number + below}: remove it"
    split = [(number + i, _cells(line, each)) for i, line in enumerate(lines) for each in SEPARATORS]
    for line, cells in split:
        if len(columns.lacking(cells)) == 1:
            return f"line {line} is not a header: {columns.explain(cells)}"
    line, cells = max(split[: len(SEPARATORS)], key=lambda found: len(found[1]))
    if len(cells) > 1:
        return f"line {line} is not a header: {columns.explain(cells)}"
    return (
        f"line {number}: {lines[0].strip()[:40]!r} is neither JSON nor a table: load accepts JSON lines, a JSON "
        "array or object, and CSV or TSV with a header"
    )
