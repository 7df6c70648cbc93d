"""Runs each rank in a process of its own, on the empty cluster that AGI_DHT_CONNECT names."""

from __future__ import annotations

import asyncio
import multiprocessing
from collections import Counter
from collections.abc import Sequence

from agi.core.dht.client import DHTClient
from lab.ranks.program import STEPS, Rank, prepare, run_step, wrong_totals

RUN_S_MAX = 300.0


async def _rank(number: int, ranks: int, steps: Sequence[str]) -> Counter[tuple[str, str]]:
    errors: Counter[tuple[str, str]] = Counter()
    async with DHTClient() as client:
        if await run_step("connect", client.connect(), errors):
            for name in steps:
                await run_step(name, asyncio.wait_for(STEPS[name](Rank(client, number, ranks)), RUN_S_MAX / 3), errors)
    return errors


def run_processes(ranks: int, steps: Sequence[str]) -> tuple[Counter[tuple[str, str]], list[str]]:
    """Returns the ranks' errors, and the totals that are wrong."""
    context = multiprocessing.get_context("fork")
    start = context.Barrier(ranks + 1)
    outcomes = context.Queue()

    def process(number: int) -> None:
        start.wait(RUN_S_MAX)
        outcomes.put(asyncio.run(_rank(number, ranks, steps)))

    async def supervise() -> tuple[Counter[tuple[str, str]], list[str]]:
        errors: Counter[tuple[str, str]] = Counter()
        async with DHTClient.open() as client:
            await prepare(client, steps)
            await asyncio.to_thread(start.wait, RUN_S_MAX)
            for _ in range(ranks):
                errors += await asyncio.to_thread(outcomes.get, timeout=RUN_S_MAX)
            return errors, await wrong_totals(client, steps, ranks, errors)

    for number in range(ranks):
        context.Process(target=process, args=(number,), daemon=True).start()
    return asyncio.run(supervise())
