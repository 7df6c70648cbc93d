"""Runs seeds of the cluster simulation from the command line.

    python -m lab sim --seeds 1000                many seeds, on all processors
    python -m lab sim --seed 42                   one seed, with all events
    python -m lab sim --seed 42 --trace t.txt     also writes its trace as text, to read or to compare
    python -m lab sim --profile churn --turn lag  only clusters of one kind
    python -m lab sim --swarm --seeds 200         only the swarm, or the workload of another such option

Each seed runs these clusters: the main workload (lab/seed.py), the swarm (lab/swarm/), and from lab/workloads/ a
bootstrap, transactions, one-round commits, a job queue, submitted jobs, graphs of jobs, maps, a queue program,
routes, searches, snapshots and uploads.
The exit code is 1 if a seed failed, or if a fault that the run must cover never occurred.
"""

from __future__ import annotations

import argparse
import os
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path

from agi.core.dht.testing.scenario import Profile, Turn
from lab.report import MUST_HAPPEN, RARE, Report
from lab.seed import run_seed
from lab.swarm.run import run_swarm, shrink
from lab.workers import in_processes
from lab.workloads.formation import run_formation
from lab.workloads.job_graphs import run_graphs
from lab.workloads.job_runs import run_runs
from lab.workloads.maps import run_maps
from lab.workloads.one_round import run_commits
from lab.workloads.queue_programs import run_program
from lab.workloads.queues import run_queues
from lab.workloads.routes import run_routes
from lab.workloads.search import run_searches
from lab.workloads.snapshots import run_snapshots
from lab.workloads.submitted_jobs import run_submitted
from lab.workloads.transactions import run_transactions
from lab.workloads.uploads import run_uploads

COMMAND = "python -m lab sim"
WORKER_SEEDS = 100
"""Each worker process is replaced after this many seeds."""
WORKLOADS: dict[str, tuple[Callable[..., Report], str]] = {
    "formation": (run_formation, "the bootstrap"),
    "transactions": (run_transactions, "transactions"),
    "commits": (run_commits, "one-round commits"),
    "routes": (run_routes, "the routes of a write"),
    "queues": (run_queues, "a job queue"),
    "submitted": (run_submitted, "submitted jobs"),
    "graphs": (run_graphs, "jobs with dependencies"),
    "runs": (run_runs, "competing scripts, children and cascading cancellations"),
    "maps": (run_maps, "busy calls of map"),
    "programs": (run_program, "queue programs beside their specification"),
    "searches": (run_searches, "vector search"),
    "snapshots": (run_snapshots, "snapshots"),
    "uploads": (run_uploads, "uploads of large values"),
    "swarm": (run_swarm, "the swarm"),
}
"""The workloads besides the main one, by the name of their option."""
WITHOUT_PROFILES = "formation", "programs", "uploads"


def run_one(
    seed: int, workload: str, profile: Profile | None, turn: Turn | None, trace_path: Path | None = None
) -> Report:
    """Runs one workload of a seed, or the main one if `workload` is empty."""
    options = {name: value for name, value in {"profile": profile, "turn": turn}.items() if value is not None}
    run = WORKLOADS[workload][0] if workload else run_seed
    report = run(seed, trace_path=trace_path, **options)  # type: ignore[arg-type]  # Each option has its own type.
    flags = [f"--{name} {value}" for name, value in {"seed": seed, **options}.items()]
    if workload:
        flags.append(f"--{workload}")
    report.replay = " ".join([COMMAND, *flags])
    return report


def run_all(seed: int, profile: Profile | None = None, turn: Turn | None = None, workload: str = "") -> list[Report]:
    """Runs all the clusters of one seed. With a `workload` it runs only that, and with just a profile the main one."""
    names = [workload] if workload or profile is not None else ["", *WORKLOADS]
    return [run_one(seed, name, profile, turn) for name in names]


def run_seeds(
    seeds: Sequence[int], jobs: int, profile: Profile | None = None, turn: Turn | None = None, workload: str = ""
) -> Iterator[Report]:
    """Runs these seeds in `jobs` processes, and returns their reports as they come."""
    run = partial(run_all, profile=profile, turn=turn, workload=workload)
    if jobs == 1:
        for seed in seeds:
            yield from run(seed)
        return
    for reports in in_processes(run, seeds, jobs, WORKER_SEEDS):
        yield from reports


def missing(counts: Counter[str], seeds: int) -> list[str]:
    """Returns the events that are required for a run of this many seeds but never occurred."""
    expected = [*MUST_HAPPEN, *(name for name, least in RARE.items() if seeds >= least)]
    return [name for name in expected if not counts[name]]


def main(argv: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog=COMMAND, description=__doc__.split("\n")[0])
    what = parser.add_mutually_exclusive_group()
    what.add_argument("--seeds", type=int, metavar="N", default=1000, help="run N seeds (default 1000)")
    what.add_argument("--seed", type=int, metavar="K", help="run one seed and show it in full")
    parser.add_argument("--first", type=int, default=1, help="the first of the N seeds (default 1)")
    parser.add_argument("--jobs", type=int, default=os.cpu_count() or 1, help="processes (default: all processors)")
    parser.add_argument("--trace", type=Path, metavar="FILE", help="with --seed: write the trace as text")
    workloads = parser.add_mutually_exclusive_group()
    for name, (_, subject) in WORKLOADS.items():
        workloads.add_argument(
            f"--{name}", dest="workload", action="store_const", const=name, help=f"run only {subject}"
        )
    parser.set_defaults(workload="")
    parser.add_argument("--shrink", action="store_true", help="with --swarm --seed: minimize the changed constants")
    parser.add_argument("--profile", type=Profile, choices=list(Profile), help="clusters of this profile only")
    parser.add_argument("--turn", type=Turn, choices=list(Turn), help="with --profile churn: only this churn variant")
    given = parser.parse_args(argv)
    if given.turn is not None and given.profile is not Profile.CHURN:
        parser.error("--turn needs --profile churn")
    if given.workload == "swarm" and given.turn is not None:
        parser.error("--turn cannot be combined with --swarm")
    if given.workload in WITHOUT_PROFILES and given.profile is not None:
        parser.error(f"--profile cannot be combined with --{given.workload}")
    if given.shrink and (given.workload != "swarm" or given.seed is None or given.profile is not None):
        parser.error("--shrink needs --swarm and --seed, and cannot be combined with --profile")
    if given.trace is not None and given.seed is None:
        parser.error("--trace needs --seed")
    if given.seed is not None:
        report = run_one(given.seed, given.workload, given.profile, given.turn, given.trace)
        _say(f"{report}\n\n{report.plan}")
        if given.shrink and report.findings:
            _say(f"\nIt also fails with only these constants: {shrink(given.seed, report.findings[0].check)}")
        return 1 if report.findings else 0
    seeds = range(given.first, given.first + given.seeds)
    return _run_many(seeds, given.jobs, given.profile, given.turn, given.workload)


def _run_many(seeds: Sequence[int], jobs: int, profile: Profile | None, turn: Turn | None, workload: str) -> int:
    began = time.perf_counter()
    counts: Counter[str] = Counter()
    failed: list[Report] = []
    for report in run_seeds(seeds, jobs, profile, turn, workload):
        counts.update(report.counts)
        if report.findings:
            failed.append(report)
        _say(str(report) if report.findings else report.line)
    elapsed_s = time.perf_counter() - began
    _say(f"\n{len(seeds)} seeds in {elapsed_s:.1f} s: {len(seeds) / elapsed_s:.1f} a second, {jobs} processes")
    _say("in all: " + ", ".join(f"{count} {name}" for name, count in counts.items()))
    for report in failed:
        _say(f"FAILED: {report.findings[0].check}; replay it with `{report.replay}`")
    lacking = missing(counts, len(seeds)) if profile is None and not workload else []
    if lacking:
        _say(f"FAILED: the run tested too little, since these never happened: {', '.join(lacking)}")
    return 1 if failed or lacking else 0


def _say(text: str) -> None:
    sys.stdout.write(text + "\n")
    sys.stdout.flush()


if __name__ == "__main__":
    sys.exit(main())
