"""Many clients on one key while nodes fail, for the two ways in which a retry could take effect twice."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence

from agi.core.dht.client import DHTClient
from agi.core.dht.errors import OutcomeUnknown, Unavailable, VersionConflict
from agi.core.dht.testing import SimCluster
from lab.healthy import in_new_process

EPISODES = 4
EPISODE_S = 3.0


async def under_faults(
    cluster: SimCluster, calls: Sequence[Callable[[DHTClient], Awaitable[None]]], at_once: int, clients: int = 0
) -> None:
    """Repeats each call in a process of its own, most often around the faults, of which `at_once` overlap. They
    may cut off every other one of these processes, or of the first `clients` hosts whose names they share."""
    sim = cluster.sim
    rng = cluster.sim.stream("faults")
    nodes = cluster.scenario.nodes
    first = sim.now + 1
    todo = iter(calls)

    async def repeat(client: DHTClient) -> None:
        call = next(todo)
        await asyncio.sleep(first - sim.now)
        while sim.now < first + EPISODES * EPISODE_S:
            await call(client)
            into_s = (sim.now - first) % EPISODE_S
            if into_s > 0.1:
                await asyncio.sleep(min(rng.random() * 0.3, EPISODE_S - into_s))

    async def fail(name: str, delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        host = sim.hosts[name]
        fault = rng.randrange(4)
        lasts_s = rng.uniform(0.5, 1.9)
        others = nodes if fault == 2 else [f"c{number}" for number in range(0, clients or len(calls), 2)]
        pairs = [(name, other) for other in others if other != name]
        (host.pause if fault == 0 else host.kill if fault == 1 else lambda: cluster.network.block(pairs))()
        await asyncio.sleep(lasts_s)
        host.resume() if fault == 0 else cluster.boot(name) if fault == 1 else cluster.network.unblock(pairs)

    programs = [in_new_process(cluster, f"c{number}", repeat, timeout=5) for number in range(len(calls))]
    for episode in range(EPISODES):
        await asyncio.sleep(first + episode * EPISODE_S + 0.05 - sim.now)
        victims = [nodes[0], rng.choice(nodes[1:])][:at_once]
        await asyncio.gather(*(fail(name, index * rng.random()) for index, name in enumerate(victims)))
    await asyncio.gather(*programs)


async def count_exactly_once(cluster: SimCluster, at_once: int) -> Counter[str]:
    """Increments one counter. Returns the outcomes, and how many increments were `lost` or applied in `excess`."""
    seen = Counter[str]()
    numbers = list[int]()

    async def increment(client: DHTClient) -> None:
        try:
            numbers.append(await client.incr("hot"))
        except OutcomeUnknown:
            seen["unknown"] += 1
        except (Unavailable, VersionConflict):
            seen["refused"] += 1

    await under_faults(cluster, [increment] * 24, at_once)
    await asyncio.sleep(10)
    total = await in_new_process(cluster, "total", lambda client: client.incr("hot", 0))
    lost = len(numbers) - len({number for number in numbers if number <= total})
    return seen + Counter(ok=len(numbers), lost=lost, excess=total - len(numbers) - seen["unknown"])


async def count_comebacks(cluster: SimCluster, at_once: int) -> Counter[str]:
    """Puts unique values in one key. Counts those that a reader sees again after it has seen another (V2)."""
    seen = Counter[str]()
    numbers = itertools.count()
    back = set[bytes | None]()
    histories: dict[DHTClient, list[bytes | None]] = {}

    async def put(client: DHTClient) -> None:
        try:
            await client.put("shared", b"%d" % next(numbers))
            seen["ok"] += 1
        except (OutcomeUnknown, Unavailable):
            seen["failed"] += 1

    async def read(client: DHTClient) -> None:
        history = histories.setdefault(client, [None])
        with contextlib.suppress(Unavailable):
            value = await client.get("shared")
            if value != history[-1]:
                back.update({value}.intersection(history))
                history.append(value)

    await under_faults(cluster, [put] * 6 + [read] * 6, at_once)
    return seen + Counter(comebacks=len(back))
