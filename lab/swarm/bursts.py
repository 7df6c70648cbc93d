"""A burst of new clients in the middle of a swarm seed, on nodes with limited CPUs."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from agi.core.dht.client import DHTClient
from agi.core.dht.errors import DHTError, OutcomeUnknown
from agi.core.dht.testing.cluster import SimCluster
from agi.core.dht.testing.cpu import CpuCosts

SHARE = 0.08
CLIENTS = 40
TIMEOUT_S = 20.0
KEY = "burst"


class ClientBurst:
    """In some seeds, more clients than a key's history has entries connect together and increment that key."""

    def __init__(self, cluster: SimCluster, find: Callable[[str, str], None]) -> None:
        self._cluster = cluster
        self._find = find
        self._rng = cluster.sim.stream("burst")
        self._host = cluster.client_host("burst") if self._rng.random() < SHARE else None

    async def run(self, *, strict: bool) -> bool:
        """Returns whether the seed has a burst. With `strict`, every client must succeed."""
        cluster = self._cluster
        host = self._host
        if host is None:
            return False

        async def increment(number: int) -> int | DHTError:
            settings = cluster.client_settings(host, cluster.sim.stream(f"burst/{number}"))
            del settings["connection_pool_size"]
            try:
                async with DHTClient(timeout=TIMEOUT_S, **settings) as client:
                    await client.connect(list(cluster.scenario.addresses), timeout=TIMEOUT_S)
                    return await client.incr(KEY)
            except DHTError as error:
                return error

        await asyncio.sleep(self._rng.uniform(0.0, cluster.scenario.plan.safety_s / 2))
        for name in cluster.scenario.nodes:
            cluster.sim.hosts[name].limit_cpu(CpuCosts(handshake_s=self._rng.choice((0.002, 0.02))))
        host.boot(asyncio.Event().wait)
        outcomes = await asyncio.gather(*(host.spawn(increment(number)) for number in range(CLIENTS)))
        counts = sorted(each for each in outcomes if isinstance(each, int))
        unknown = sum(isinstance(each, OutcomeUnknown) for each in outcomes)
        if len(set(counts)) < len(counts) or max(counts, default=0) > len(counts) + unknown:
            self._find("burst", f"increments returned {counts}, and {unknown} have an unknown outcome")
        errors = [each for each in outcomes if isinstance(each, DHTError)]
        if strict and errors:
            self._find("burst", f"{len(errors)} new clients failed on a healthy cluster, such as with {errors[0]!r}")
        return True
