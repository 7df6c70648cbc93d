"""Simulated clients that read through a cache, and record their calls for checking (C1 to C5).

A cache hit is recorded as a read that began `max_stale` ago, or when this client's last write of the key was
acknowledged, if that is later. It must then pass the `order` check (testing/checks.py) like any other read.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from agi.core.dht.client import Cache, DHTClient
from agi.core.dht.errors import DHTError
from agi.core.dht.protocol.formats.record import hlc_of
from agi.core.dht.testing.checks import Action
from agi.core.dht.testing.cluster import SimCluster
from agi.core.dht.testing.host import Host
from agi.core.dht.testing.scenario import Scenario, address_of
from agi.core.dht.testing.simulation import Simulation
from agi.core.dht.testing.targeted_faults import READERS
from agi.core.dht.testing.workload import PREFIX
from agi.core.dht.types import Consistency
from agi.core.dht.watch.feeds import FeedPace
from lab.workloads.plain_keys import HostProgram, Recorder

WORKERS = 4
THINK_S = 0.02
WRITE_SHARE = 0.02
TIMEOUT_S = 0.5
BUSY_KEYS = 16
READ_EVERY_S = {True: 0.02, False: 1.0}
WRITE_EVERY_S = {True: 0.8, False: 3.0}
AGAIN_S = 0.03
"""For the caches profile: mean time between reads and between write pairs, for hot (True) and cold keys, and the time
between the two writes of a pair."""


def _is_busy(key: str) -> bool:
    """Whether a key is hot, so that reads often overlap writes. Cold keys stay cached long enough to expose stale
    values."""
    return int(key.removeprefix(PREFIX)) < BUSY_KEYS


class RecordedWriter(HostProgram):
    """A client that records its writes in the history."""

    def __init__(
        self,
        host: Host,
        make: Callable[[], DHTClient],
        addresses: Sequence[str],
        rng: random.Random,
        names: Sequence[str],
        recorder: Recorder,
        value_of: Callable[[], bytes],
    ) -> None:
        super().__init__(host, make, addresses, rng)
        self._names = names
        self._recorder = recorder
        self._value_of = value_of
        self._written_at: dict[str, float] = {}
        """When the last write of a key was acknowledged."""

    async def _put(self, client: DHTClient, key: str) -> None:
        value = self._value_of()
        call = self._recorder.begin(self.host.name, Action.PUT, key, value, Consistency.QUORUM, float("inf"))
        try:
            self._recorder.ok(call, value, await client.put(key, value, consistency="QUORUM", timeout=TIMEOUT_S))
        except DHTError as error:
            self._recorder.failed(call, error)
        else:
            self._written_at[key] = max(call.returned, self._written_at.get(key, 0.0))


class CacheReader(RecordedWriter):
    """A client that reads through a cache.

    Attributes:
        hits, misses: number of values served from the cache, and read from the cluster.
    """

    def __init__(self, *program: Any) -> None:
        super().__init__(*program)
        self.hits = self.misses = 0
        self._max_stale_s = self._rng.choice((0.3, 1.0))

    async def _run(self, client: DHTClient) -> None:
        async with client.cache("", max_stale=self._max_stale_s) as cache, asyncio.TaskGroup() as group:
            for _ in range(WORKERS):
                group.create_task(self._work(client, cache))

    async def _work(self, client: DHTClient, cache: Cache) -> None:
        while not self.stop:
            await asyncio.sleep(self._rng.expovariate(1.0 / THINK_S))
            key = self._rng.choice(self._names)
            if self._rng.random() < WRITE_SHARE:
                await self._put(client, key)
            await self._read(cache, key)

    async def _read(self, cache: Cache, key: str) -> None:
        call = self._recorder.begin(self.host.name, Action.READ, key, None, Consistency.QUORUM, float("inf"))
        found = cache._lookup(key)
        if found is not None:
            self.hits += 1
            call.invoked = max(call.invoked - self._max_stale_s, self._written_at.get(key, 0.0))
            version = 0 if found.value is None else hlc_of(found.stamp)
            self._recorder.ok(call, found.value, version)
            return
        self.misses += 1
        try:
            self._recorder.ok(call, await cache.get(key, timeout=TIMEOUT_S))
        except DHTError as error:
            self._recorder.failed(call, error)


class PatientReader(CacheReader):
    """Reads each key in its own task, so that an unavailable key does not delay the others."""

    async def _run(self, client: DHTClient) -> None:
        self._max_stale_s = self._rng.choice((0.2, 0.5))
        async with client.cache("", max_stale=self._max_stale_s) as cache, asyncio.TaskGroup() as group:
            for key in self._names:
                group.create_task(self._follow(client, cache, key))

    async def _follow(self, client: DHTClient, cache: Cache, key: str) -> None:
        while not self.stop:
            await asyncio.sleep(self._rng.expovariate(1.0 / READ_EVERY_S[_is_busy(key)]))
            if self._rng.random() < WRITE_SHARE:
                await self._put(client, key)
            await self._read(cache, key)


class PairWriter(RecordedWriter):
    """Writes a key twice in quick succession, then pauses. The second write may race with a refresh caused by the
    first, and the pause leaves time to observe a stale cached value."""

    async def _run(self, client: DHTClient) -> None:
        async with asyncio.TaskGroup() as group:
            for key in self._names:
                group.create_task(self._write(client, key))

    async def _write(self, client: DHTClient, key: str) -> None:
        while True:
            for mean_s in (WRITE_EVERY_S[_is_busy(key)], AGAIN_S):
                await asyncio.sleep(self._rng.expovariate(1.0 / mean_s))
                if self.stop:
                    return
                await self._put(client, key)


class Caching:
    """The clients of the caches profile. Each reader has its own keys, because another reader's read would repair a
    replica, which would then notify all caches."""

    def __init__(
        self,
        sim: Simulation,
        cluster: SimCluster,
        scenario: Scenario,
        recorder: Recorder,
        value_of: Callable[[], bytes],
    ) -> None:
        lazy_s = sim.stream("lazy").choice((0.0, 0.25))
        keys_max = sim.stream("overflow").choice((1, 4096, 4096))
        cluster.pace = FeedPace(keys_max, keep_s=0.2, again_s=1.0, lazy_s=lazy_s, cache_keys_max=1)
        addresses = [address_of(node) for node in scenario.nodes if node not in scenario.joiners]
        names = scenario.workload.names

        def program(name: str) -> tuple[Host, Callable[[], DHTClient], Sequence[str], random.Random]:
            host = cluster.client_host(name)
            rng = sim.stream(f"client/{name}")
            return host, partial(cluster.client, host, rng), addresses, sim.stream(f"keys/{name}")

        self._readers = [
            PatientReader(*program(name), names[place :: len(READERS)], recorder, value_of)
            for place, name in enumerate(READERS)
        ]
        self._programs = [*self._readers, PairWriter(*program("writer"), names, recorder, value_of)]

    def boot(self) -> None:
        for program in self._programs:
            program.host.boot(program.main)

    async def end(self) -> None:
        for program in self._programs:
            program.stop = True
        for program in self._programs:
            await program.host.wait_end()

    def count(self, counts: Counter[str]) -> None:
        counts["cache hits"] = sum(each.hits for each in self._readers)
        counts["cache misses"] = sum(each.misses for each in self._readers)
