"""Copies a large value to or from a file in steps."""

from __future__ import annotations

import asyncio
import errno
import inspect
import io
from collections.abc import Iterator
from typing import TYPE_CHECKING

from agi.core.dht.errors import InvalidRequest
from agi.core.dht.types import whole_number

if TYPE_CHECKING:
    from _typeshed import SupportsWrite

STEP_BYTES = 8 << 20
"""How much is copied to or from a file at a time."""


def clip_range(total: int, offset: object, size: object) -> tuple[int, int]:
    """Returns the start and end of a range, clipped to a value of `total` bytes. Raises InvalidRequest."""
    start = whole_number(offset)
    count = total if size is None else whole_number(size)
    if start is None or count is None or start < 0 or count < 0:
        raise InvalidRequest(f"offset and size must be non-negative integers; got {offset!r:.40} and {size!r:.40}")
    return min(start, total), min(start + count, total)


def split_at_chunks(total: int, offset: int, size: int | None) -> Iterator[tuple[int, int]]:
    """Splits a range of a value into (offset, size) pairs that end at chunk boundaries. Raises InvalidRequest."""
    at, end = clip_range(total, offset, size)
    while at < end:
        step = min(STEP_BYTES - at % STEP_BYTES, end - at)
        yield at, step
        at += step


def write_all(file: SupportsWrite[bytes], data: bytes) -> None:
    """Writes to a file object. An unbuffered one may take only some of the bytes at a time."""
    if not isinstance(file, io.RawIOBase):
        result = file.write(data)
        if inspect.isawaitable(result) and not asyncio.isfuture(result):  # A future's write has begun.
            if inspect.iscoroutine(result):
                result.close()
            raise InvalidRequest(f"the file's `write` must be a plain method; that of {type(file).__name__} is async")
        return
    rest = memoryview(data)
    while rest:
        if (count := file.write(rest)) is None:
            raise BlockingIOError(errno.EAGAIN, "the file must be in blocking mode")
        rest = rest[count:]
