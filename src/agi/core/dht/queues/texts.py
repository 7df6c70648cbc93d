"""How messages name a job, and how much of its error is stored."""

from __future__ import annotations

ERROR_BYTES = 1000
"""A job's error is truncated to this size."""
SHOWN_KEY_CHARACTERS = 100


def job_name(job_id: str, key: str) -> str:
    """Returns how a message names a job: by its key if it has one. A long key is followed by the id.

    >>> job_name("3f", ""), job_name("3f", "frame 7"), job_name("3f", "x" * 101)[-9:]
    ('3f', "'frame 7'", "xx…' (3f)")
    """
    if len(key) > SHOWN_KEY_CHARACTERS:
        return f"{key[:SHOWN_KEY_CHARACTERS] + '…'!r} ({job_id})"
    return repr(key) if key else job_id


def truncate_error(error: str) -> str:
    return error.encode(errors="replace")[:ERROR_BYTES].decode(errors="ignore")
