"""Limits the work that commands do on the event loop, where they delay all other clients.

A command's cost is not known in advance, and a thread would slow down the many cheap ones. So a command starts on the
loop, and if it exceeds its budget, it starts again in a thread.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable
from contextvars import ContextVar
from itertools import islice
from typing import TypeVar

T = TypeVar("T")
ENTRIES = 20_000
"""The budget of a command or transaction, equal to about 0.1 s of work."""
LIST_MEMBER_COST = 1 / 16
"""The cost of reading a member of a list or stream. An entry of a tree and an argument each cost 1."""
SLICE_ITEMS = 2048
"""How many keys or commands `in_slices` yields at a time."""


class OverBudget(Exception):  # control flow, not an error
    """Raised when a command exceeds its budget. It may have stopped halfway, so any values that it could modify must be
    decoded again."""


class WorkBudget:
    __slots__ = ("left",)

    def __init__(self) -> None:
        self.left: float = ENTRIES

    def run(self, call: Callable[[], T], arguments: int = 0) -> T:
        """Runs a command under this budget, first charging for its number of `arguments`. Raises OverBudget."""
        before = _current.set(self)
        try:
            spend(arguments)
            return call()
        finally:
            _current.reset(before)


_current: ContextVar[WorkBudget | None] = ContextVar("the running command's budget", default=None)


def spend(cost: float) -> None:
    """Charges the running command for work that it is about to do, if it has a budget. Raises OverBudget."""
    if (budget := _current.get()) is not None:
        budget.left -= cost
        if budget.left < 0:
            raise OverBudget


async def in_slices(items: Iterable[T]) -> AsyncIterator[list[T]]:
    """Yields the keys or commands of a large transaction in slices, and lets other clients run in between."""
    left = iter(items)
    while some := [*islice(left, SLICE_ITEMS)]:
        yield some
        if len(some) == SLICE_ITEMS:
            await asyncio.sleep(0)
