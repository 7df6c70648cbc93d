"""Measures a turn of an agent's run, beside DBOS on one PostgreSQL server that syncs each commit.

A run has ten turns, and a turn is one step or three children, which all return at once. One process starts and executes
the runs and their children, which is DBOS's cheapest way. CPU time is that of this process and the servers together.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from importlib.metadata import version
from pathlib import Path
from statistics import median
from typing import Any

from bench import pages
from bench.machine import provenance
from bench.postgres_server import postgres_server
from bench.transport import OVER_TCP
from bench.usage import tree_cpu_s

from agi.core.dht import DHTClient, Json
from agi.core.dht.local import LocalCluster

KINDS = "a step", "three children"
TURNS = 10
CHILDREN = 3
RUNS_PER_ROUND_LEAST = 8
TIMEOUT_S = 300
COLUMNS = "CPU ms per turn", "turns per second", "longest turn, ms"

System = tuple[Callable[[str, int], Awaitable[object]], Sequence[int]]
"""A function that executes a run of some kind under a number, and the servers' process ids."""


class Turns:
    """When each run has first reached each of its turns, and its end."""

    def __init__(self) -> None:
        self.reached: dict[int, dict[int, float]] = defaultdict(dict)

    def reach(self, run: int, turn: int) -> None:
        self.reached[run].setdefault(turn, time.perf_counter())

    def longest_s(self) -> float:
        return max(end - start for run in self.reached.values() for start, end in itertools.pairwise(run.values()))


async def think(number: int) -> int:
    return number


@asynccontextmanager
async def ours(turns: Turns, nodes: int) -> AsyncIterator[System]:
    async with LocalCluster(nodes, settings=OVER_TCP) as cluster, DHTClient() as client:
        await client.connect(cluster.addresses)
        queue = client.queue("runs", codec=Json())

        async def function(body: Any) -> object:
            if isinstance(body, int):
                return body
            kind, run = body
            job = queue.current_job()
            for turn in range(TURNS):
                turns.reach(run, turn)
                name = f"turn {turn}"
                await (job.step(name, think, turn) if kind == KINDS[0] else job.gather(name, range(CHILDREN)))
            return turns.reach(run, TURNS)

        async def execute(kind: str, run: int) -> object:
            return await (await queue.submit([kind, run])).result(TIMEOUT_S)

        worker = asyncio.create_task(queue.work(function, concurrency=128))
        try:
            yield execute, [cluster.node(number).process.pid for number in range(nodes)]
        finally:
            queue.stop()
            await worker


@asynccontextmanager
async def dbos(turns: Turns, servers: Path) -> AsyncIterator[System]:
    from dbos import DBOS

    step = DBOS.step()(think)

    @DBOS.workflow()
    async def child(number: int) -> int:
        return number

    @DBOS.workflow()
    async def workflow(kind: str, run: int) -> None:
        for turn in range(TURNS):
            turns.reach(run, turn)
            if kind == KINDS[0]:
                await step(turn)
            else:
                for handle in [await DBOS.start_workflow_async(child, number) for number in range(CHILDREN)]:
                    await handle.get_result()
        turns.reach(run, TURNS)

    async def execute(kind: str, run: int) -> object:
        return await (await DBOS.start_workflow_async(workflow, kind, run)).get_result()

    with postgres_server(servers) as (url, pid):
        DBOS(config={"name": "runs", "system_database_url": url, "log_level": "ERROR"})
        DBOS.launch()
        try:
            yield execute, [pid]
        finally:
            DBOS.destroy()


async def measure(system: System, turns: Turns, kind: str, at_once: int, rounds: int) -> list[float]:
    """Returns the figures of COLUMNS. The first two are medians of the rounds."""
    execute, pids = system
    numbers = itertools.count()
    waves = max(1, RUNS_PER_ROUND_LEAST // at_once)
    count = waves * at_once * TURNS
    costs_ms = []
    rates = []
    await execute(kind, next(numbers))
    turns.reached.clear()
    for _ in range(rounds):
        began_cpu_s = time.process_time() + tree_cpu_s(*pids)
        began = time.perf_counter()
        for _ in range(waves):
            await asyncio.gather(*(execute(kind, next(numbers)) for _ in range(at_once)))
        rates.append(count / (time.perf_counter() - began))
        costs_ms.append(1000 * (time.process_time() + tree_cpu_s(*pids) - began_cpu_s) / count)
    return [median(costs_ms), median(rates), 1000 * turns.longest_s()]


async def compare(given: argparse.Namespace) -> str:
    turns = Turns()
    systems: dict[str, AbstractAsyncContextManager[System]] = {
        f"{nodes} node{'s' * (nodes > 1)}": ours(turns, nodes) for nodes in given.nodes
    }
    if given.servers:
        systems[f"DBOS {version('dbos')}"] = dbos(turns, given.servers)  # It comes last, because it keeps its threads.
    cases = [*itertools.product(given.kinds, given.runs)]
    rows: dict[tuple[str, int], list[list[str]]] = {case: [] for case in cases}
    for name, running in systems.items():
        async with running as system:
            for kind, at_once in cases:
                figures = await measure(system, turns, kind, at_once, given.rounds)
                label = f"{kind}, {at_once} run{'s' * (at_once > 1)}, {name}"
                rows[kind, at_once].append([label, *map(pages.two_digits, figures)])
    return pages.table(["", *COLUMNS], itertools.chain(*rows.values()))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--servers", type=Path, help="the directory with PostgreSQL's programs; without it, no DBOS")
    parser.add_argument("--runs", type=int, nargs="+", default=[1, 32], help="how many run at once")
    parser.add_argument("--nodes", type=int, nargs="*", default=[1, 3])
    parser.add_argument("--kinds", nargs="+", choices=KINDS, default=KINDS)
    parser.add_argument("--rounds", type=int, default=3)
    pages.add_option(parser)
    given = parser.parse_args()
    table = asyncio.run(compare(given))
    print(provenance(), table, sep="\n")
    if given.docs:
        pages.write(given.docs, "runs", table)


if __name__ == "__main__":
    main()
