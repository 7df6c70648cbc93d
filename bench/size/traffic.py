"""A client that writes, deletes and checks its reads at a steady rate."""

from __future__ import annotations

import asyncio
import random
import time
from collections import Counter

from bench.size.data import DELETED, LOADED, STATES, UNKNOWN, Keys

from agi.core.dht import DHTClient
from agi.core.dht.errors import DHTError

CALLERS = 4
SMALL_BATCH = 50
LARGE_WRITES_PER_S = 4
DELETED_SHARE = 0.05
HURRIED_FACTOR = 5


class Traffic:
    """Each caller has its own keys, so it knows what a read must return.

    Attributes:
        failures: the failed calls and wrong reads, by their description.
        is_hurried: whether it writes HURRIED_FACTOR times as fast.
    """

    def __init__(self, client: DHTClient, writes_per_s: float) -> None:
        self.writes = 0
        self.failures: Counter[str] = Counter()
        self.is_hurried = False
        self._client = client
        self._writes_per_s = writes_per_s
        self._rng = random.Random(1)

    async def run(self, small: Keys, large: Keys) -> None:
        async with asyncio.TaskGroup() as group:
            for caller in range(CALLERS):
                group.create_task(self._call(small, caller, SMALL_BATCH, self._writes_per_s))
                group.create_task(self._call(large, caller, 1, LARGE_WRITES_PER_S))

    async def _call(self, keys: Keys, caller: int, batch: int, writes_per_s: float) -> None:
        due = time.monotonic()
        written: list[int] = []
        while True:
            rate = writes_per_s * (HURRIED_FACTOR if self.is_hurried else 1)
            due = max(due + CALLERS * batch / rate, time.monotonic() - 1)
            await asyncio.sleep(due - time.monotonic())

            own = range(caller, keys.loaded, CALLERS)
            chosen = self._rng.sample(own, min(batch, len(own)))
            await asyncio.gather(*(self._check(keys, number) for number in written[::10] + chosen[::10]))
            await asyncio.gather(*(self._write(keys, number) for number in chosen))
            written = chosen

    async def _write(self, keys: Keys, number: int) -> None:
        state = DELETED if self._rng.random() < DELETED_SHARE else self._rng.randrange(LOADED + 1, STATES)
        keys.states[number] = UNKNOWN
        try:
            if state == DELETED:
                await self._client.delete(keys.key(number))
            else:
                await self._client.put(keys.key(number), keys.value(number, state), ttl_seconds=keys.ttl_s)
        except DHTError as error:
            self.failures[repr(error)] += 1
        else:
            keys.states[number] = state
            self.writes += 1

    async def _check(self, keys: Keys, number: int) -> None:
        try:
            found = await self._client.get(keys.key(number))
        except DHTError as error:
            self.failures[repr(error)] += 1
        else:
            if not keys.is_right(number, found):
                self.failures[f"a read of {keys.key(number)} returned the wrong value"] += 1
