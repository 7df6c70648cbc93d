"""Keeps the many processes that run one script from all doing the same idempotent work. Safety never depends on it."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import TypeVar

from agi.core.dht.queues.store import QueueStore
from agi.core.dht.runtime.backoff import Backoff

T = TypeVar("T")

LEASE_S = 10.0
"""After this time, one more process joins in, because the first may have crashed."""


async def try_lease(store: QueueStore, key: str, name: bytes, seconds: float) -> bool:
    """Takes an advisory lease if it is free. The read spares a crowd the rounds that it would lose."""
    return (await store.get([key]))[key] is None and await store.replace(key, None, name, seconds) == name


async def do_under_lease(
    store: QueueStore, key: str, find: Callable[[], Awaitable[T]], do: Callable[[T], Awaitable[None]]
) -> None:
    """Calls `do` with the work that `find` returns, unless another process does that work meanwhile."""
    name = store.new_id()
    while work := await find():
        if await try_lease(store, key, name, LEASE_S):
            try:
                return await do(work)
            finally:
                store.later(store.remove(key, name))
        holder = (await store.get([key]))[key]
        until = store.boottime() + LEASE_S
        backoff = Backoff(0.05, 1.0)
        while holder is not None and store.boottime() < until:
            await asyncio.sleep(backoff.next_s())
            holder = (await store.get([key]))[key]
        if holder is not None:  # A wrong clock may keep the lease from expiring.
            await store.remove(key, holder)
    return None
