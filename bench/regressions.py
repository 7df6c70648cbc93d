"""Compares the CPU time of ordinary workloads with that of the last release, and fails if any has grown by over 30 %.

    python -m bench regressions [--release VERSION] [--rounds 5] [--copies 2] [--only get,put]

Each version runs its own client and nodes (`regression_workloads.py`). They take turns, because the speed of a machine
drifts, and a workload's ratio is the median over the rounds. A process can also stay faster or slower than its twin for
as long as it lives, so each version is started several times. The spread is how far such copies differ, and a ratio
within it means nothing. The bytecodes of a put and a get follow, which do repeat. Linux only.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import mean, median
from typing import NamedTuple

from bench import pages, regression_workloads
from bench.bytecodes import bytecodes_per_call
from bench.machine import provenance
from bench.regression_workloads import WORKLOADS

from lab.releases import COMMITS, RELEASE, ROOT, export

RATIO_MAX = 1.3

Measure = Callable[[str], float]
"""Runs the workload with this name, and returns its CPU time in microseconds per operation."""


@contextmanager
def started(checkout: Path) -> Iterator[Measure]:
    """Starts a process that runs workloads with this checkout's package."""
    command = [sys.executable, "-P", regression_workloads.__file__]
    paths = [checkout / "src", ROOT, ROOT / "dist/fsspec"]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(map(str, paths))}
    with subprocess.Popen(
        command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:

        def measure(name: str) -> float:
            assert process.stdin is not None
            assert process.stdout is not None
            print(name, file=process.stdin, flush=True)
            line = process.stdout.readline()
            if not line:
                raise SystemExit(f"the workload {name!r} failed in {checkout}")
            return float(line)

        yield measure


class Comparison(NamedTuple):
    """A workload's median costs in two versions, the median of their ratios, and the largest relative difference
    between copies of one version."""

    before_us: float
    after_us: float
    ratio: float
    spread: float


def compare(name: str, before: Sequence[Measure], after: Sequence[Measure], rounds: int) -> Comparison:
    """Measures a workload in every copy of two versions."""
    old_rounds = []
    new_rounds = []
    for _ in range(rounds + 1):
        costs = [(old(name), new(name)) for old, new in zip(before, after, strict=True)]
        old_rounds.append([old_us for old_us, _ in costs])
        new_rounds.append([new_us for _, new_us in costs])
    del old_rounds[0], new_rounds[0]  # The first round warms them up.
    return Comparison(
        median(map(mean, old_rounds)),
        median(map(mean, new_rounds)),
        median(mean(new) / mean(old) for old, new in zip(old_rounds, new_rounds, strict=True)),
        max(_spread(old_rounds), _spread(new_rounds)),
    )


def _spread(rounds: list[list[float]]) -> float:
    """Returns how much more the slowest copy of a version costs than the fastest."""
    relative = [[cost / mean(costs) for cost in costs] for costs in rounds]
    by_copy = [median(costs) for costs in zip(*relative, strict=True)]
    return max(by_copy) / min(by_copy) - 1


def _cells(found: Comparison) -> list[str]:
    return [pages.rounded(found.before_us), pages.rounded(found.after_us), f"{found.ratio:.2f}", f"{found.spread:.0%}"]


def _bytecode_rows(release: Path) -> list[list[str]]:
    before = bytecodes_per_call(release)
    after = bytecodes_per_call(ROOT)
    return [[name, f"{old:,.0f}", f"{after[name]:,.0f}", f"{after[name] / old:.3f}"] for name, old in before.items()]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n", 1)[0])
    parser.add_argument("--release", choices=COMMITS, default=RELEASE)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--copies", type=int, default=2, help="how often each version is started")
    parser.add_argument("--only", type=lambda text: text.split(","), default=list(WORKLOADS), help="the workloads")
    given = parser.parse_args()
    if given.rounds < 1:
        parser.error(f"--rounds must be positive; got {given.rounds}")
    if given.copies < 2:
        parser.error(f"--copies must be at least 2; got {given.copies}")
    if unknown := set(given.only) - set(WORKLOADS):
        parser.error(f"--only must name some of {list(WORKLOADS)}; got {sorted(unknown)}")
    with tempfile.TemporaryDirectory() as folder:
        export(given.release, Path(folder))
        for checkout in (Path(folder), ROOT):  # Neither version should pay for compiling its modules.
            subprocess.run([sys.executable, "-m", "compileall", "-q", checkout / "src"], check=True)
        with ExitStack() as stack:
            before = [stack.enter_context(started(Path(folder))) for _ in range(given.copies)]
            after = [stack.enter_context(started(ROOT)) for _ in range(given.copies)]
            results = {name: compare(name, before, after, given.rounds) for name in given.only}
        versions = [given.release, "this checkout", "ratio"]
        titles = ["CPU us per operation", *versions, "spread between equal copies"]
        print(pages.table(titles, [[name, *_cells(each)] for name, each in results.items()]), end="\n\n", flush=True)
        print(pages.table(["bytecodes per call", *versions], _bytecode_rows(Path(folder))), provenance(), sep="\n")
    if slower := [name for name, each in results.items() if each.ratio > RATIO_MAX]:
        raise SystemExit(f"over {RATIO_MAX} times the CPU time of {given.release}: {', '.join(slower)}")


if __name__ == "__main__":
    main()
