"""Takes the items of an async iterator in batches."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import TypeVar

T = TypeVar("T")

CHUNK = 100
"""The number of items that a blocking iterator fetches from the client's thread at a time."""


async def next_of(items: AsyncIterator[T], at_once: int = CHUNK) -> list[T]:
    """Returns up to `at_once` further items, or an empty list at the end."""
    some: list[T] = []
    async for item in items:
        some.append(item)
        if len(some) == at_once:
            break
    return some
