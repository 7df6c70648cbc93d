"""Prints each cell's failed calls, and its time and bytes as multiples of the least. Exits 1 on unexpected errors."""

from __future__ import annotations

import argparse
import os
import random
import statistics
import sys
from functools import partial

from lab.links.cells import CALLS, Cell, all_cells
from lab.links.measure import Measurement, measure
from lab.workers import in_processes

CELLS_PER_PROCESS = 40
ALLOCATOR = {"MALLOC_MMAP_THRESHOLD_": "33554432", "MALLOC_TRIM_THRESHOLD_": "2000000000"}
"""For the workers. With glibc's defaults, page faults on the large values would take most of the time."""


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cells", nargs="*", type=Cell.parse, help="such as put/8MB/regions/one/3")
    parser.add_argument("--calls", nargs="+", choices=CALLS, default=CALLS)
    parser.add_argument("--others", type=int, metavar="N", help="a sample of the cells that are not standard")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--jobs", type=int, default=os.cpu_count())
    parser.add_argument("--trace", action="store_true", help="print every message")
    given = parser.parse_args()
    os.environ.update(ALLOCATOR)

    cells = [cell for cell in all_cells() if cell.call in given.calls and cell.is_standard == (not given.others)]
    if given.others:
        cells = sorted(random.Random(given.seed).sample(cells, min(given.others, len(cells))))
    run = partial(measure, seed=given.seed, trace=given.trace)
    results = []
    for measured in map(run, given.cells) if given.cells else in_processes(run, cells, given.jobs, CELLS_PER_PROCESS):
        print(measured, flush=True)
        results.append(measured)
    print(summary(results))
    return any(each.has_unexpected_errors for each in results)


def summary(results: list[Measurement]) -> str:
    failed = sum(each.errors.total() for each in results)
    failing = sum(bool(each.errors) for each in results)
    unexpected = sum(each.has_unexpected_errors for each in results)
    text = f"{failed} of {sum(each.calls for each in results)} calls failed, in {failing} of {len(results)} cells"
    text += f" (expected in {failing - unexpected} of those)"
    text += f"; geometric means: time x {statistics.geometric_mean(each.time_ratio for each in results):.2f}"
    # Headers outweigh a value of 100 bytes.
    if ratios := [each.bytes_ratio for each in results if each.cell.size != "100B"]:
        text += f", bytes x {statistics.geometric_mean(ratios):.2f}"
    return text


if __name__ == "__main__":
    sys.exit(main())
