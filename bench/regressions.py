"""Compares the CPU time of ordinary workloads with that of the last release, and fails if any has grown by over 30 %.

    python -m bench.regressions [--release 0.8.0] [--rounds 5] [--only get,put]

Each version runs its own client and nodes (`regression_workloads.py`). They take turns, because the speed of a machine
drifts, and a workload's ratio is the median over the rounds. Linux only.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median

from bench import pages, regression_workloads
from bench.machine import provenance
from bench.regression_workloads import WORKLOADS

from lab.releases import RELEASES, ROOT, export

RATIO_MAX = 1.3

Measure = Callable[[str], float]
"""Runs the workload with this name, and returns its CPU time in microseconds per operation."""


@contextmanager
def started(checkout: Path) -> Iterator[Measure]:
    """Starts a process that runs workloads with this checkout's package."""
    command = [sys.executable, "-P", regression_workloads.__file__]
    environment = {**os.environ, "PYTHONPATH": str(checkout / "src")}
    with subprocess.Popen(
        command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:

        def measure(name: str) -> float:
            assert process.stdin is not None and process.stdout is not None
            print(name, file=process.stdin, flush=True)
            if not (line := process.stdout.readline()):
                raise SystemExit(f"the workload {name!r} failed in {checkout}")
            return float(line)

        yield measure


def compare(name: str, before: Measure, after: Measure, rounds: int) -> tuple[float, float, float]:
    """Returns the median costs of a workload in two versions, and the median of their ratios."""
    pairs = [(before(name), after(name)) for _ in range(rounds + 1)][1:]  # The first round warms both up.
    return median(old for old, _ in pairs), median(new for _, new in pairs), median(new / old for old, new in pairs)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n", 1)[0])
    parser.add_argument("--release", choices=RELEASES, default=list(RELEASES)[-1])
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--only", type=lambda text: text.split(","), default=list(WORKLOADS), help="the workloads")
    given = parser.parse_args()
    if given.rounds < 1:
        parser.error(f"--rounds must be positive; got {given.rounds}")
    if unknown := set(given.only) - set(WORKLOADS):
        parser.error(f"--only must name some of {list(WORKLOADS)}; got {sorted(unknown)}")
    with tempfile.TemporaryDirectory() as folder:
        export(given.release, Path(folder))
        for checkout in (Path(folder), ROOT):  # Neither version should pay for compiling its modules.
            subprocess.run([sys.executable, "-m", "compileall", "-q", checkout / "src"], check=True)
        with started(Path(folder)) as before, started(ROOT) as after:
            results = {name: compare(name, before, after, given.rounds) for name in given.only}
    rows = [
        [name, pages.rounded(old), pages.rounded(new), f"{ratio:.2f}"] for name, (old, new, ratio) in results.items()
    ]
    print(pages.table(["CPU us per operation", given.release, "this checkout", "ratio"], rows), provenance(), sep="\n")
    if slower := [name for name, (_, _, ratio) in results.items() if ratio > RATIO_MAX]:
        raise SystemExit(f"over {RATIO_MAX} times the CPU time of {given.release}: {', '.join(slower)}")


if __name__ == "__main__":
    main()
