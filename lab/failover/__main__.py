"""Prints each cell's longest pause in seconds, and its failed calls in brackets. Exits 1 if one misses its goal."""

from __future__ import annotations

import argparse
import itertools
import sys
from concurrent.futures import ProcessPoolExecutor

from lab.failover.calls import ROWS
from lab.failover.matrix import FAULTS, Cell, measure


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=ROWS)
    parser.add_argument("--faults", nargs="+", choices=FAULTS, default=FAULTS)
    parser.add_argument("--nodes", nargs="+", type=int, default=(3, 8))
    parser.add_argument("--seed", type=int, default=1)
    given = parser.parse_args()
    cells = list[Cell]()
    print(" " * 22, *(f"{fault:12}" for fault in given.faults))
    with ProcessPoolExecutor() as pool:
        for nodes, row in itertools.product(given.nodes, given.rows):
            found = [
                each.result()
                for each in [pool.submit(measure, row, fault, nodes, given.seed) for fault in given.faults]
            ]
            texts = (f"{cell.pause_s:.2f}" + f" [{cell.errors.total()}]" * bool(cell.errors) for cell in found)
            print(f"{nodes:2} {row:19}", *(f"{text:12}" for text in texts), flush=True)
            cells += found
    missed = [cell for cell in cells if not cell.meets_goal]
    print(*missed, sep="\n")
    print(f"{sum(cell.errors.total() for cell in cells)} of {sum(cell.calls for cell in cells)} calls failed")
    return bool(missed)


if __name__ == "__main__":
    sys.exit(main())
