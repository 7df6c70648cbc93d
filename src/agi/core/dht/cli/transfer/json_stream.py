"""A streaming parser for concatenated JSON values, independent of line breaks."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from decimal import Decimal
from typing import Any, NoReturn, TextIO

WHITESPACE = "\ufeff \t\r\n"
"""Whitespace, plus the byte order marks that appear inside concatenated files."""
TOO_DEEP = "the JSON is nested too deeply: pass such a value as a string"
READ_SIZE = 1 << 16
_BETWEEN = re.compile(f"[,{WHITESPACE}]*")
_TAIL = 16
"""A JSON value or syntax error within this many characters of the end of the read buffer is parsed again after reading
more, because it may be cut off: "1" may become "1e+5"."""


class Broken(Exception):
    """Raised when an import file is corrupt or truncated partway through, so that the rest cannot be parsed."""


def _refuse(name: str) -> NoReturn:
    raise ValueError(f"{name} is not valid JSON: write it in quotes, or as null")


def non_finite_number_in(text: str) -> str:
    """Returns the error for NaN or Infinity, which Python's `json` writes, if that is the text's first flaw."""
    try:
        _DECODER.decode(text)
    except (json.JSONDecodeError, RecursionError):
        return ""
    except ValueError as error:
        return str(error)
    return ""


class RepeatingObject(dict[str, Any]):
    """A JSON object that has a name more than once. `members` has all of them."""

    def __init__(self, members: list[tuple[str, Any]]) -> None:
        super().__init__(members)
        self.members = members


def object_of(members: list[tuple[str, Any]]) -> dict[str, Any]:
    found = dict(members)
    return found if len(found) == len(members) else RepeatingObject(members)


_DECODER = json.JSONDecoder(parse_float=Decimal, parse_constant=_refuse, object_pairs_hook=object_of)


class JsonCursor:
    """A cursor over JSON text that reads more input as needed. Every reading method may raise Broken.

    Args:
        line: the number of the first line of `begun`.
        begun: the start of the text, which the caller has already read.
        size_max: the maximum length of a value, in characters.
    """

    def __init__(self, line: int, begun: str, text: TextIO, size_max: int) -> None:
        self._line = line
        self._counted = 0
        self._buffer = begun
        self._at = 0
        self._dropped = 0
        self._text = text
        self._ended = False
        self._size_max = size_max

    @property
    def line(self) -> int:
        self._line += _ends(self._buffer, self._counted, self._at)
        self._counted = self._at
        return self._line

    @property
    def passed(self) -> int:
        """The number of characters consumed so far."""
        return self._dropped + self._at

    def next(self) -> str:
        """Skips whitespace and commas, and returns the next character without consuming it, or "" at the end."""
        while True:
            found = _BETWEEN.match(self._buffer, self._at)
            assert found is not None
            self._at = found.end()
            if self._at < len(self._buffer):
                return self._buffer[self._at]
            if not self._more():
                return ""

    def step(self) -> None:
        """Moves past the character that `next` returned."""
        self._at += 1

    def value(self) -> Any:
        """Parses and returns the next JSON value. Raises Broken if it is invalid or too long."""
        value, whole = self.value_up_to(self._size_max)
        if not whole:
            raise Broken(f"line {self.line}: the value is too long or unterminated")
        return value

    def value_up_to(self, size: int) -> tuple[Any, bool]:
        """Parses the next value and returns (value, True). If it is longer than `size`, returns (None, False) without
        advancing."""
        while True:
            try:
                value, end = _DECODER.raw_decode(self._buffer, self._at)
            except json.JSONDecodeError as error:
                cut = error.pos + _TAIL > len(self._buffer) or error.msg.startswith("Unterminated string")
                if cut and len(self._buffer) - self._at > size:
                    return None, False
                if not (cut and self._more()):
                    line = self.line + _ends(self._buffer, self._at, error.pos)
                    raise Broken(f"line {line}: invalid JSON: {error.msg}") from None
            except RecursionError:
                raise Broken(f"line {self.line}: {TOO_DEEP}") from None
            except ValueError as error:  # The value is a number with thousands of digits.
                raise Broken(f"line {self.line}: {error}") from None
            else:
                if end + _TAIL <= len(self._buffer) or not self._more():
                    self._at = end
                    return value, True

    def members(self) -> Iterator[tuple[str, Any]]:
        """Parses the JSON object at the cursor incrementally, yielding each member's name and value."""
        self.step()
        while (sign := self.next()) != "}":
            if sign != '"':
                what = f"expected a name in double quotes; got {sign!r}" if sign else "the file ends here"
                raise Broken(f"line {self.line}: invalid JSON: {what}")
            name = self.value()
            if self.next() != ":":
                raise Broken(f"line {self.line}: invalid JSON: no colon after the name {name!r:.40}")
            self.step()
            self.next()
            yield name, self.value()
        self.step()

    def _more(self) -> bool:
        """Refills the buffer, with larger reads for longer values. Returns False at the end of the input."""
        more = "" if self._ended else self._text.read(max(READ_SIZE, len(self._buffer) - self._at))
        if not more:
            self._ended = True
            return False
        self._line = self.line
        self._counted = 0
        self._dropped += self._at
        self._buffer = self._buffer[self._at :] + more
        self._at = 0
        return True


def _ends(text: str, start: int, end: int) -> int:
    """Counts the line breaks between two offsets."""
    return text.count("\n", start, end) or text.count("\r", start, end)
