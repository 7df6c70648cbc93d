"""Compares the cluster with another store by interleaving measurements, for use on a busy machine.

    python -m bench beside [--peer redis-cluster-pipelined-everysec] [--rounds 30] [--seconds 0.5]

Both stores run throughout and alternate in each workload, so each pair of measurements sees nearly the same background
load. Results are medians over the pairs, with a 90% confidence interval for the median ratio. `bench.peers` runs
one store at a time, which is better on an idle machine.
"""

from __future__ import annotations

import argparse
import logging
import random
import tempfile
from collections.abc import Sequence
from contextlib import AsyncExitStack
from dataclasses import replace
from pathlib import Path
from statistics import median

import uvloop
from bench.machine import provenance
from bench.peers.base import Peer, Running
from bench.peers.cells import Cell, Plan, Sample
from bench.peers.loads import LARGE, SMALL, fill, measure
from bench.peers.report import table
from bench.peers.systems import chosen

CELLS = (Cell("a", SMALL, 1), Cell("a", SMALL, 32), Cell("a", SMALL, 256), Cell("a", LARGE, 1), Cell("a", LARGE, 32))
KEYS = 10_000
WARM_S = 0.3


async def compare(peers: Sequence[Peer], rounds: int, seconds: float) -> dict[Cell, list[tuple[Sample, Sample]]]:
    """Returns paired samples of our cluster and the other store, one pair per round."""
    plan = Plan(CELLS, KEYS, seconds)
    pairs: dict[Cell, list[tuple[Sample, Sample]]] = {cell: [] for cell in CELLS}
    async with AsyncExitStack() as stack:
        stores: list[Running] = []
        for peer in peers:
            directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="beside-", ignore_cleanup_errors=True))
            store = await stack.enter_async_context(peer.running(Path(directory)))
            assert store.calls is not None
            await fill(store.calls, peer.facts, plan)
            await measure(store.calls, store.pids, replace(plan, seconds=WARM_S), CELLS[2], -1)
            stores.append(store)
        for number in range(rounds):
            for cell in CELLS:
                found: dict[int, Sample] = {}
                for turn in (0, 1) if number % 2 else (1, 0):
                    store = stores[turn]
                    assert store.calls is not None
                    found[turn] = await measure(store.calls, store.pids, plan, cell, number)
                pairs[cell].append((found[0], found[1]))
    return pairs


def row(cell: Cell, pairs: Sequence[tuple[Sample, Sample]]) -> list[str]:
    ratios = [ours.ops_per_s / other.ops_per_s for ours, other in pairs]
    again = sorted(median(random.choices(ratios, k=len(ratios))) for _ in range(1000))
    speeds = [f"{median(pair[turn].ops_per_s for pair in pairs):,.0f}" for turn in (0, 1)]
    cpu = [f"{median(pair[turn].cpu_us for pair in pairs):,.0f}" for turn in (0, 1)]
    return [
        f"{cell.value_bytes:,} B, {cell.callers}",
        f"{median(ratios):.2f} ({again[50]:.2f} to {again[950]:.2f})",
        *speeds,
        *cpu,
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description="Compares the cluster with another store while both run.")
    parser.add_argument(
        "--peer", default="redis-cluster-pipelined-everysec", help="a name that `python -m bench peers --help` lists"
    )
    parser.add_argument("--rounds", type=int, default=30)
    parser.add_argument("--seconds", type=float, default=0.5, help="of each measurement")
    options = parser.parse_args()
    ours, other = peers = chosen(options.peer)
    logging.disable(logging.CRITICAL)  # Clients log each error that they also raise.
    pairs = uvloop.run(compare(peers, options.rounds, options.seconds))
    names = [ours.facts.title, other.facts.title]
    head = [
        "value, callers",
        "ratio",
        *(f"{name}, calls per second" for name in names),
        *(f"{name}, us of CPU a call" for name in names),
    ]
    print(provenance(), flush=True)
    print(table(head, [row(cell, found) for cell, found in pairs.items()]))


if __name__ == "__main__":
    main()
