"""Simulated lock holders that run fenced transactions, also after they have lost the lock (X16).

Two things must hold. A transaction fails if a later holder had the lock before it began. And once a holder's
transaction has read a key, no former holder changes that key.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import random
from collections import Counter
from collections.abc import Callable

from agi.core.dht.client import DHTClient
from agi.core.dht.client.api.transactions import Transaction
from agi.core.dht.errors import DHTError, FenceRejected
from agi.core.dht.types import Fence

LOCK = "ledger"
SHARED = "ledger:shared"
LEASE_S = 0.5
TIMEOUT_S = 1.0


class FencedHolders:
    """The holders of one lock, on any number of hosts.

    Args:
        find: called with a message for each violation.
    """

    def __init__(self, find: Callable[[str], None], counts: Counter[str], stopped: Callable[[], bool]) -> None:
        self._find = find
        self._counts = counts
        self._stopped = stopped
        self._latest = 0
        """The highest token that any client has acquired so far."""
        self._numbers = itertools.count()

    async def compete(self, client: DHTClient, rng: random.Random) -> None:
        while not self._stopped():
            with contextlib.suppress(DHTError):
                async with client.lock(LOCK, ttl=LEASE_S, timeout=TIMEOUT_S) as lock:
                    self._latest = max(self._latest, lock.token)
                    fence = lock.fence
                    await rng.choice((self._read_twice, self._write))(client, fence)
                await asyncio.sleep(rng.uniform(0.02, 0.1))
                await rng.choice((self._put, self._write))(client, fence)
            await asyncio.sleep(rng.uniform(0.0, 0.05))

    async def _write(self, client: DHTClient, fence: Fence) -> None:
        """Writes a key that no other holder uses, so only the lock's record can refuse it."""
        latest = self._latest

        async def change(tx: Transaction) -> None:
            tx.put(f"ledger:{fence.token}", b"")

        try:
            await client.transact(change, fence=fence, timeout=TIMEOUT_S)
        except FenceRejected:
            self._counts["fenced transactions refused"] += 1
            raise
        self._counts["fenced transactions"] += 1
        if latest > fence.token:
            self._find(f"a transaction with token {fence.token} began after {latest} was acquired, and committed")

    async def _put(self, client: DHTClient, fence: Fence) -> None:
        await client.put(SHARED, b"%d %d" % (fence.token, next(self._numbers)), fence=fence, timeout=TIMEOUT_S)

    async def _read_twice(self, client: DHTClient, fence: Fence) -> None:
        first = await client.transact(lambda tx: tx.get(SHARED), fence=fence, timeout=TIMEOUT_S)
        await asyncio.sleep(0.1)
        second = await client.transact(lambda tx: tx.get(SHARED), fence=fence, timeout=TIMEOUT_S)
        if second is not None and second != first and int(second.split()[0]) < fence.token:
            self._find(f"a former holder wrote {second!r} after a transaction with token {fence.token} read {first!r}")
