"""Checks that steady loads on three real nodes cost as much at the end as at the start (lab/aging/loads.py).

    python -m bench steady [--minutes 15] [--short-rounds] [--only claims,runs]

The loads take turns on one cluster with default settings, each with 32 callers in a loop. The run has five windows, in
each of which every load has one turn. A figure is the CPU time of the nodes and the client per iteration. The program
fails if a call fails, or if a load's last window costs over 1.5 times its first. Such a load first gets up to three
more turns, and the cheapest counts, because a turn may have paid for collecting the other loads' garbage.

`--short-rounds` collects garbage every 15 s instead of every ten minutes, so that a short run includes collections. It
begins with a window that does not count, because the last one would otherwise be compared with one that has had none.
Linux only.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import secrets
import time
from collections import Counter
from collections.abc import Mapping, Sequence

from bench import pages
from bench.machine import provenance
from bench.usage import tree_cpu_s

from agi.core.dht import DHTClient, DHTError
from agi.core.dht.local import LocalCluster
from lab.aging.loads import CALLERS, LOADS, Load

WINDOWS = 5
RATIO_MAX = 1.5
REPEATS = 3
SHORT_ROUNDS = {"reclaim.interval_ms": "15000", "reclaim.lag_ms": "10000"}


async def turn_cost_ms(client: DHTClient, load: Load, seconds: float, errors: Counter[str]) -> float:
    """Runs a load, counts its failed iterations in `errors`, and returns the CPU time of an iteration."""
    until = time.monotonic() + seconds

    async def caller() -> int:
        count = 0
        while not count or time.monotonic() < until:
            count += 1
            try:
                await load.iteration(client, secrets.token_hex(8))
            except DHTError as error:
                errors[f"{type(error).__name__}: {error}"] += 1
        return count

    async with load.served(client):
        began_s = tree_cpu_s(os.getpid())
        counts = await asyncio.gather(*(caller() for _ in range(CALLERS)))
        return 1000 * (tree_cpu_s(os.getpid()) - began_s) / sum(counts)


async def measure(
    names: Sequence[str], seconds: float, settings: Mapping[str, str]
) -> tuple[dict[str, list[float]], dict[str, Counter[str]]]:
    """Returns each load's costs by window, and its errors."""
    costs: dict[str, list[float]] = {name: [] for name in names}
    errors = {name: Counter[str]() for name in names}
    async with LocalCluster(3, settings=settings) as cluster, DHTClient() as client:
        await client.connect(cluster.addresses)
        turn_s = seconds / WINDOWS / len(names)
        for name in names if settings else ():
            await turn_cost_ms(client, LOADS[name], turn_s, errors[name])
        for window in range(1, WINDOWS + 1):
            for name in names:
                costs[name].append(await turn_cost_ms(client, LOADS[name], turn_s, errors[name]))
            print(f"window {window}:", ", ".join(f"{name} {costs[name][-1]:.1f}" for name in names), flush=True)
        for name, each in costs.items():
            for _ in range(REPEATS):
                if each[-1] > RATIO_MAX * each[0]:
                    again = await turn_cost_ms(client, LOADS[name], turn_s, errors[name])
                    print(f"{name} again: {again:.1f}", flush=True)
                    each[-1] = min(each[-1], again)
    return costs, errors


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n", 1)[0])
    parser.add_argument("--minutes", type=float, default=15)
    parser.add_argument("--short-rounds", action="store_true", help="collect garbage every 15 s")
    parser.add_argument("--only", type=lambda text: text.split(","), default=list(LOADS), help="the loads")
    given = parser.parse_args()
    if not given.minutes > 0:
        parser.error(f"--minutes must be positive; got {given.minutes:g}")
    if unknown := set(given.only) - set(LOADS):
        parser.error(f"--only must name some of {list(LOADS)}; got {sorted(unknown)}")
    settings = SHORT_ROUNDS if given.short_rounds else {}
    costs, errors = asyncio.run(measure(given.only, 60 * given.minutes, settings))

    titles = ["CPU ms per iteration", *(f"window {number + 1}" for number in range(WINDOWS)), "last / first", "failed"]
    ratios = {name: each[-1] / each[0] for name, each in costs.items()}
    rows = [
        [name, *map(pages.rounded, costs[name]), f"{ratios[name]:.2f}", str(errors[name].total())] for name in costs
    ]
    print("", pages.table(titles, rows), provenance(), sep="\n")
    findings = [f"{name}: {count} x {error}" for name in errors for error, count in errors[name].most_common(3)]
    findings += [f"{name}: {ratio:.2f} times the first window" for name, ratio in ratios.items() if ratio > RATIO_MAX]
    if findings:
        raise SystemExit("\n".join(findings))


if __name__ == "__main__":
    main()
