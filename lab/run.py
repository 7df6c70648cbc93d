"""Runs seeds of the cluster simulation from the command line.

    python -m lab.run --seeds 1000                many seeds, on all processors
    python -m lab.run --seed 42                   one seed, with all events
    python -m lab.run --seed 42 --trace t.txt     also writes its trace as text, to read or to compare
    python -m lab.run --profile churn --turn lag  only clusters of one kind
    python -m lab.run --swarm --seeds 200         only the swarm

Each seed runs nine clusters: the main workload (lab/seed.py), a bootstrap (lab/formation.py), transactions
(lab/transactions.py), one-round commits (lab/one_round.py), a job queue (lab/queues.py), submitted jobs
(lab/submitted_jobs.py), vector search (lab/search.py), snapshots (lab/snapshots.py), and the swarm (lab/swarm/run.py).
The exit code is 1 if a seed failed, or if a fault that the run must cover never occurred.
"""

from __future__ import annotations

import argparse
import os
import sys
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path

from agi.core.dht.testing.scenario import Profile, Turn
from lab.formation import run_formation
from lab.one_round import run_commits
from lab.queues import run_queues
from lab.report import MUST_HAPPEN, RARE, Report
from lab.search import run_searches
from lab.seed import run_seed
from lab.snapshots import run_snapshots
from lab.submitted_jobs import run_submitted
from lab.swarm.run import run_swarm, shrink
from lab.transactions import run_transactions
from lab.workers import in_processes

WORKER_SEEDS = 100
"""Each worker process is replaced after this many seeds."""


def run_all(seed: int, profile: Profile | None = None, turn: Turn | None = None, swarm: bool = False) -> list[Report]:
    """Runs all the clusters of one seed. With `swarm` it runs only the swarm, and with a profile only the main one."""
    if swarm:
        return [run_swarm(seed, profile)]
    if profile is not None:
        return [run_seed(seed, profile=profile, turn=turn)]
    features = run_transactions, run_commits, run_queues, run_submitted, run_searches, run_snapshots
    runs = run_seed, run_formation, *features, run_swarm
    return [run(seed) for run in runs]


def run_seeds(
    seeds: Sequence[int], jobs: int, profile: Profile | None = None, turn: Turn | None = None, swarm: bool = False
) -> Iterator[Report]:
    """Runs these seeds in `jobs` processes, and returns their reports as they come."""
    run = partial(run_all, profile=profile, turn=turn, swarm=swarm)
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
    parser = argparse.ArgumentParser(prog="python -m lab.run", description=__doc__.split("\n")[0])
    what = parser.add_mutually_exclusive_group()
    what.add_argument("--seeds", type=int, metavar="N", default=200, help="run N seeds (default 200)")
    what.add_argument("--seed", type=int, metavar="K", help="run one seed and show it in full")
    parser.add_argument("--first", type=int, default=1, help="the first of the N seeds (default 1)")
    parser.add_argument("--jobs", type=int, default=os.cpu_count() or 1, help="processes (default: all processors)")
    parser.add_argument("--trace", type=Path, metavar="FILE", help="with --seed: write the trace as text")
    parser.add_argument(
        "--formation", action="store_true", help="with --seed: run its bootstrap instead of the main workload"
    )
    parser.add_argument("--transactions", action="store_true", help="with --seed: run its transaction workload")
    parser.add_argument("--commits", action="store_true", help="with --seed: run its one-round commit workload")
    parser.add_argument("--queues", action="store_true", help="with --seed: run its job queue workload")
    parser.add_argument("--submitted", action="store_true", help="with --seed: run its workload of submitted jobs")
    parser.add_argument("--searches", action="store_true", help="with --seed: run its vector search workload")
    parser.add_argument("--snapshots", action="store_true", help="with --seed: run its snapshot workload")
    parser.add_argument("--swarm", action="store_true", help="run only the swarm")
    parser.add_argument("--shrink", action="store_true", help="with --swarm --seed: minimize the changed constants")
    parser.add_argument("--profile", type=Profile, choices=list(Profile), help="clusters of this profile only")
    parser.add_argument("--turn", type=Turn, choices=list(Turn), help="with --profile churn: only this churn variant")
    given = parser.parse_args(argv)
    if given.turn is not None and given.profile is not Profile.CHURN:
        parser.error("--turn needs --profile churn")
    if given.swarm and given.turn is not None:
        parser.error("--turn cannot be combined with --swarm")
    if given.shrink and (not given.swarm or given.seed is None or given.profile is not None):
        parser.error("--shrink needs --swarm and --seed, and cannot be combined with --profile")
    if given.seed is not None:
        others = {
            "transactions": run_transactions,
            "commits": run_commits,
            "queues": run_queues,
            "submitted": run_submitted,
            "searches": run_searches,
            "snapshots": run_snapshots,
        }
        chosen = next((others[name] for name in others if getattr(given, name)), run_seed)
        run = partial(chosen, profile=given.profile, turn=given.turn)
        run = partial(run_swarm, profile=given.profile) if given.swarm else run
        report = (run_formation if given.formation else run)(given.seed, trace_path=given.trace)
        _say(f"{report}\n\n{report.plan}")
        if given.shrink and report.findings:
            _say(f"\nIt also fails with only these constants: {shrink(given.seed, report.findings[0].check)}")
        return 1 if report.findings else 0
    return _run_many(range(given.first, given.first + given.seeds), given.jobs, given.profile, given.turn, given.swarm)


def _run_many(seeds: Sequence[int], jobs: int, profile: Profile | None, turn: Turn | None, swarm: bool) -> int:
    began = time.perf_counter()
    counts: Counter[str] = Counter()
    failed: list[Report] = []
    for report in run_seeds(seeds, jobs, profile, turn, swarm):
        counts.update(report.counts)
        if report.findings:
            failed.append(report)
        _say(str(report) if report.findings else report.line)
    elapsed_s = time.perf_counter() - began
    _say(f"\n{len(seeds)} seeds in {elapsed_s:.1f} s: {len(seeds) / elapsed_s:.1f} a second, {jobs} processes")
    _say("in all: " + ", ".join(f"{count} {name}" for name, count in counts.items()))
    for report in failed:
        _say(f"FAILED: {report.findings[0].check}; replay it with {_replay(report, profile, turn)}")
    lacking = missing(counts, len(seeds)) if profile is None and not swarm else []
    if lacking:
        _say(f"FAILED: the run tested too little, since these never happened: {', '.join(lacking)}")
    return 1 if failed or lacking else 0


def _replay(report: Report, profile: Profile | None, turn: Turn | None) -> str:
    chosen = f" PROFILE={profile}" if profile is not None else ""
    chosen += f" TURN={turn}" if turn is not None else ""
    return f"`make sim SEED={report.replay}{chosen}`"


def _say(text: str) -> None:
    sys.stdout.write(text + "\n")
    sys.stdout.flush()


if __name__ == "__main__":
    sys.exit(main())
