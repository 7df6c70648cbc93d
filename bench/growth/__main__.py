"""The command line. The package describes the measurements."""

from __future__ import annotations

import argparse
import asyncio
import sys
import tempfile
from dataclasses import replace
from pathlib import Path

import msgspec
import uvloop
from bench import pages
from bench.growth import plots, report, summary
from bench.growth.plan import DIMENSIONS, scope, shortage, sites
from bench.growth.runner import Results, run
from bench.growth.site import free_bytes

from agi.core.dht.runtime.tasks import until_sigterm
from lab.plots import PlotsUnavailable
from lab.plots import check as check_plots

KEYS_MAX = 1_000_000
QUICK_KEYS_MAX = 100_000
QUICK_BUDGET_S = 4.5 * 60
"""Stopping and the report take the rest of 5 minutes."""
FULL_BUDGET_S = 8 * 3600.0


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m bench growth",
        description="Throughput, latency, CPU, memory, disk and start-up as work grows.",
    )
    parser.add_argument("--dimensions", default=",".join(DIMENSIONS), help="what to vary, out of %(default)s")
    parser.add_argument(
        "--keys-max", type=int, help=f"the most keys: {KEYS_MAX:,}, quick {QUICK_KEYS_MAX:,}, at most 10,000,000"
    )
    parser.add_argument("--quick", action="store_true", help="fewer points and rounds, at most 5 minutes")
    parser.add_argument("--rounds", type=int, help="how many: 5, quick 2")
    parser.add_argument("--seconds", type=float, help="per measurement in each round: 1.5, quick 0.4")
    parser.add_argument(
        "--folder", type=Path, default=Path(tempfile.gettempdir()), help="for the data of the run: %(default)s"
    )
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the results to this file")
    parser.add_argument("--plots", type=Path, metavar="DIR", help="plot each dimension here")
    parser.add_argument("--read", type=Path, metavar="FILE", help="report on these results without a run")
    pages.add_option(parser)
    given = parser.parse_args()
    try:
        if given.docs or given.plots:
            check_plots()  # Checked first, because a run takes an hour.
        results = _read(given.read) if given.read else _run(given)
        print(report.text(results))
        if given.json is not None:
            _write(results, given.json)
        if given.plots is not None:
            plots.write(results, given.plots)
        if given.docs is not None:
            summary.write(results, given.docs)
    except (PlotsUnavailable, ValueError, OSError) as error:
        parser.error(str(error) or f"{type(error).__name__}: a cluster did not become idle")


def _read(path: Path) -> Results:
    """Reads the results of a run. If it did not end, some points are missing."""
    results = msgspec.json.decode(path.read_bytes(), type=Results)
    measured = {name: [point for point in points if point.rss_bytes] for name, points in results.dimensions.items()}
    results.dimensions = {name: points for name, points in measured.items() if points}
    return results


def _write(results: Results, path: Path) -> None:
    path.write_bytes(msgspec.json.format(msgspec.json.encode(results), indent=1) + b"\n")


def _run(given: argparse.Namespace) -> Results:
    """Runs the measurements. Raises ValueError for impossible options."""
    scoped = scope(quick=given.quick, keys_max=given.keys_max or (QUICK_KEYS_MAX if given.quick else KEYS_MAX))
    scoped = replace(scoped, rounds=given.rounds or scoped.rounds, seconds=given.seconds or scoped.seconds)
    if scoped.rounds < 1 or scoped.seconds <= 0:
        raise ValueError("--rounds must be at least 1 and --seconds must be above 0")
    chosen = sites(scoped, given.dimensions.split(","))
    if lacking := shortage(chosen, free_bytes(given.folder)):
        raise ValueError(lacking)
    budget_s = QUICK_BUDGET_S if given.quick else FULL_BUDGET_S

    def keep(results: Results) -> None:
        if given.json is not None:
            _write(results, given.json)

    return uvloop.run(until_sigterm(run(scoped, chosen, given.folder, budget_s, _say, keep)))


def _say(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


if __name__ == "__main__":
    try:
        main()
    except asyncio.CancelledError:
        sys.exit("stopped")
