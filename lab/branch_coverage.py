"""Measures which branches of the core packages the simulation reaches, without any other test.

python -m lab coverage --seeds 20 --swarm-seeds 180
"""

from __future__ import annotations

import argparse
import json
import sys
from collections import Counter
from pathlib import Path

import coverage

PACKAGES = ("protocol", "coordinator", "replica", "repair", "watch", "queues", "jobs", "runs", "transactions")
SOURCE = Path(__file__).parents[1] / "src/agi/core/dht"


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m lab coverage", description=__doc__.split("\n")[0])
    parser.add_argument("--seeds", type=int, default=20, help="seeds of all seven clusters")
    parser.add_argument("--swarm-seeds", type=int, default=180, help="further seeds of the swarm alone")
    parser.add_argument("--report", type=Path, default=Path("dist/sim-coverage"), help="directory for the details")
    given = parser.parse_args()
    given.report.mkdir(parents=True, exist_ok=True)
    include = [f"{SOURCE / package}/*" for package in PACKAGES]
    measured = coverage.Coverage(given.report / "data", branch=True, include=include, config_file=False)
    with measured.collect():
        from lab.run import run_all  # Imported here, so that module-level code counts.

        seeds = range(1, given.seeds + given.swarm_seeds + 1)
        failed = [
            each for seed in seeds for each in run_all(seed, workload="swarm" * (seed > given.seeds)) if each.findings
        ]
    measured.save()
    files = [str(path) for package in PACKAGES for path in (SOURCE / package).rglob("*.py")]
    measured.json_report(files, outfile=str(given.report / "coverage.json"))
    measured.html_report(files, directory=str(given.report))
    lines = [*map(str, failed), *_table(given.report / "coverage.json"), f"Details: {given.report / 'index.html'}"]
    sys.stdout.write("\n".join(lines) + "\n")
    return 1 if failed else 0


def _table(report: Path) -> list[str]:
    covered = Counter[str]()
    total = Counter[str]()
    for name, details in json.loads(report.read_text(encoding="utf-8"))["files"].items():
        package = Path(name).resolve().relative_to(SOURCE.resolve()).parts[0]
        covered[package] += details["summary"]["covered_branches"]
        total[package] += details["summary"]["num_branches"]
    return [
        f"{name:13} {covered[name]:4} of {total[name]:4} branches: {covered[name] / total[name]:.1%}"
        for name in PACKAGES
    ]


if __name__ == "__main__":
    sys.exit(main())
