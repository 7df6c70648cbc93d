"""Recognizes the keys of a large value's chunks and work records, whose layout parts/large.py describes, and those of a
journal's and a run's chunks (parts/journals.py, runs/history_parts.py)."""

from __future__ import annotations

import re

WORK_PREFIX = "large:work:"
CHUNK_PREFIX = "large:piece:"
RUN_PREFIX = "queue+part:"
"""It has no usual separator, so that a role or a scan for an application's `queue-` does not cover it."""

_NAME = rb"[0-9a-f]{32}:[0-9a-f]{16}~([^:]+)"
_PART = re.compile(rb"%b%b:[0-9]{8,}|%b%b" % (CHUNK_PREFIX.encode(), _NAME, WORK_PREFIX.encode(), _NAME))
_JOURNAL_PART = re.compile(rb"journal:(?:([^:]+):[0-9a-f]{15}[0-9a-frx]|:([^:~][^:]*))")
_RUN_PART = re.compile(re.escape(RUN_PREFIX.encode()) + rb"(queue:[^:]+:~state:[0-9a-f]{24}):[0-9a-f]{18}")
_PLACE = re.compile(rb"large:(?:piece|work):[0-9a-f]{32}:")


def place_of(part: bytes) -> bytes:
    """Given the key of a chunk or work record, returns the prefix that it shares with all others that belong to the
    same user key. Returns b"" for any other key."""
    found = _PLACE.match(part)
    return b"" if found is None else found[0]


def owner_of(part: bytes) -> bytes | None:
    """Returns the key of the value that a chunk or work record belongs to, or None if its key does not name one.

    >>> name = b"0" * 32 + b":" + b"0" * 16 + b"~ann%3Aa"
    >>> owner_of(b"large:work:" + name), owner_of(b"large:piece:%b:00000007" % name), owner_of(b"large:piece:" + name)
    (b'ann:a', b'ann:a', None)
    """
    found = _PART.fullmatch(part)
    if found is None:
        return None
    escaped_key = found[1] or found[2]  # The first group matches in a chunk's key, and the second in a work record's.
    return _unescaped(escaped_key)


def journal_of(part: bytes) -> bytes | None:
    """Returns the key of the journal that a chunk belongs to, or the prefix that an integration's marker describes
    (integrations/keyspace.py). Returns None for any other key.

    >>> journal_of(b"journal:ann%3Aa:0123456789abcder"), journal_of(b"journal::ann%3A"), journal_of(b"journal:ann")
    (b'ann:a', b'ann:', None)
    """
    found = _JOURNAL_PART.fullmatch(part)
    return None if found is None else _unescaped(found[1] or found[2])


def run_record_of(part: bytes) -> bytes | None:
    """Returns the key of the job's record that a chunk of a run's history belongs to, or None for any other key."""
    found = _RUN_PART.fullmatch(part)
    return None if found is None else found[1]


def _unescaped(name: bytes) -> bytes:
    return name.replace(b"%3A", b":").replace(b"%25", b"%")
