"""Measures the `agi.core.dht.cognitive` services on three nodes, one of which is killed.

    python -m bench services [--rounds 5] [--seconds 5] [--clients 1] [--json FILE]

One caller: session appends are interleaved with 100-byte compare-and-sets, and reads of the latest 20 turns with plain
reads, so that all see the same machine load. The report shows the medians, and the medians of the per-round ratios.

Many callers: 32 writers append one turn at a time to the same session, through one or more clients. A node is killed a
third of the way through. The report shows acknowledged turns per second, the longest wait of any writer, and the number
of lost or duplicated turns.

Plans: 100 callers request the same plan concurrently. The report shows how often the model was called.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import tempfile
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from pathlib import Path
from statistics import median
from typing import Any

import uvloop
from bench.machine import provenance

from agi.core.dht import DHTClient
from agi.core.dht.cognitive import PlanCache, PlanGraph, Sessions
from agi.core.dht.local import LocalCluster

CALLS = 200
"""Calls of each kind in a round of the first part."""
WRITERS = 32
PLANNERS = 100
TEXT = "x" * 150


async def one_caller(client: DHTClient, rounds: int) -> dict[str, float]:
    sessions = Sessions(client)
    await sessions.create("one")
    version = await client.put("cas", b"x" * 100, if_absent=True)

    async def cas() -> None:
        nonlocal version
        version = await client.put("cas", b"x" * 100, if_version=version)

    calls: dict[str, Callable[[], Awaitable[object]]] = {
        "compare-and-set": cas,
        "append": lambda: sessions.append("one", [{"speaker": "user", "text": TEXT}]),
        "get": lambda: client.get("cas"),
        "newest 20 turns": lambda: sessions.turns("one", 20),
    }
    medians: dict[str, list[float]] = {name: [] for name in calls}
    for number in range(rounds + 1):
        times: dict[str, list[float]] = {name: [] for name in calls}
        for _ in range(CALLS):
            for name, call in calls.items():
                began = time.perf_counter()
                await call()
                times[name].append(time.perf_counter() - began)
        if number:  # The first round only warms up.
            for name in calls:
                medians[name].append(median(times[name]))
    found = {f"{name}, ms": 1000 * median(each) for name, each in medians.items()}
    ratios = [append / cas for append, cas in zip(medians["append"], medians["compare-and-set"], strict=True)]
    return found | {"append / compare-and-set": median(ratios)}


async def many_writers(clients: list[DHTClient], seconds: float, cluster: LocalCluster) -> dict[str, float]:
    sessions = [Sessions(client) for client in clients]
    await sessions[0].create("many")
    start = time.perf_counter()
    waits: list[float] = []
    written: set[str] = set()

    async def write(writer: int) -> None:
        number = 0
        while (began := time.perf_counter()) < start + seconds:
            turn = f"{writer}-{number}"
            await sessions[writer % len(sessions)].append("many", [{"turn_id": turn, "text": TEXT}], timeout=60)
            waits.append(time.perf_counter() - began)
            written.add(turn)
            number += 1

    writers = [asyncio.ensure_future(write(writer)) for writer in range(WRITERS)]
    await asyncio.sleep(seconds / 3)
    await cluster.kill(2)
    await asyncio.gather(*writers)
    elapsed = time.perf_counter() - start
    stored = [turn.turn_id for turn in await sessions[0].turns("many")]
    return {
        "turns a second": len(written) / elapsed,
        "median wait, ms": 1000 * median(waits),
        "longest wait, ms": 1000 * max(waits),
        "missing": len(written - set(stored)),
        "doubled": len(stored) - len(set(stored)),
    }


async def planners(clients: list[DHTClient]) -> dict[str, float]:
    calls = 0

    async def model() -> PlanGraph:
        nonlocal calls
        calls += 1
        await asyncio.sleep(0.5)
        return PlanGraph(goal_text="plan")

    caches = [PlanCache(client) for client in clients]
    began = time.perf_counter()
    await asyncio.gather(*(caches[i % len(caches)].get_or_make("request", model) for i in range(PLANNERS)))
    return {"calls of the model": calls, "all have the plan after, ms": 1000 * (time.perf_counter() - began)}


async def main(rounds: int, seconds: float, count: int) -> dict[str, dict[str, float]]:
    async with AsyncExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory())
        cluster = await stack.enter_async_context(LocalCluster(3, Path(directory)))
        await cluster.wait_ready()
        clients = [await stack.enter_async_context(DHTClient()) for _ in range(count)]
        for client in clients:
            await client.connect(cluster.addresses)
        return {
            "one caller": await one_caller(clients[0], rounds),
            f"{PLANNERS} planners": await planners(clients),
            f"{WRITERS} writers, a node killed": await many_writers(clients, seconds, cluster),
        }


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=5.0)
    parser.add_argument("--clients", type=int, default=1)
    parser.add_argument("--json", type=Path)
    options = parser.parse_args()
    print(provenance(), flush=True)
    report: dict[str, Any] = uvloop.run(main(options.rounds, options.seconds, options.clients))
    for part, figures in report.items():
        print(part)
        for name, figure in figures.items():
            print(f"  {name:<30} {figure:,.2f}")
    if options.json:
        options.json.write_text(json.dumps(report, indent=2) + "\n")
