"""Redis glob patterns, as used by KEYS and SCAN."""

from __future__ import annotations

import re


def glob(pattern: bytes) -> re.Pattern[bytes]:
    """Compiles a glob pattern to a regular expression.

    Each star is an atomic group (`(?>`). Otherwise a pattern with a few stars could cause catastrophic backtracking.
    """
    parts: list[list[bytes]] = [[]]
    at = 0
    while at < len(pattern):
        char = pattern[at : at + 1]
        if char == b"*":
            if parts[-1] or len(parts) == 1:
                parts.append([])
        elif char == b"?":
            parts[-1].append(b".")
        elif char == b"[":
            body, at = _one_of(pattern, at + 1)
            parts[-1].append(body)
        else:
            if char == b"\\" and at + 1 < len(pattern):
                at += 1
            parts[-1].append(re.escape(pattern[at : at + 1]))
        at += 1
    first, *others = [b"".join(part) for part in parts]
    if others:
        first += b"".join(b"(?>.*?%b)" % part for part in others[:-1]) + b".*" + others[-1]
    return re.compile(b"(?s:" + first + b")\\Z")


def _one_of(pattern: bytes, at: int) -> tuple[bytes, int]:
    """Translates a character class `[...]`. Returns the expression and the index of the class's last character."""
    negated = pattern[at : at + 1] == b"^"
    at += negated
    ranges: list[bytes] = []
    while at < len(pattern) and pattern[at : at + 1] != b"]":
        if pattern[at : at + 1] == b"\\" and at + 1 < len(pattern):
            at += 1
        low = high = pattern[at]
        if pattern[at + 1 : at + 2] == b"-" and at + 2 < len(pattern):
            at += 2
            low, high = sorted((low, pattern[at]))
        ranges.append(b"\\x%02x-\\x%02x" % (low, high))
        at += 1
    if not ranges:
        return b"." if negated else b"(?!)", at
    return b"[%b%b]" % (b"^" if negated else b"", b"".join(ranges)), at


def literal(pattern: bytes) -> bytes:
    """Returns the literal prefix shared by all keys that match a pattern."""
    found = re.match(rb"[^*?\[\\]*", pattern)
    return found.group() if found is not None else b""
