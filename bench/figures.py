"""Regenerates every measured figure in the documentation, one benchmark after another (`make figures`).

Run it on an idle machine, after setting the release's version. A failed benchmark does not stop the others.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
import shlex
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from bench import pages
from bench.machine import busy_share, provenance

WORK = pages.ROOT / "dist/figures"
BUSY_SHARE_MAX = 0.2
STOP_S = 15.0


class Benchmark(NamedTuple):
    """A module with its fixed arguments, and the further arguments of a real run and of a smoke test."""

    command: str
    real: str
    smoke: str
    blocks: tuple[str, ...]
    timeout_s: float


BENCHMARKS = {
    "peers": Benchmark(
        "bench.peers --json dist/figures/peers.json",
        "--rounds 5 --seconds 3",
        "--rounds 1 --seconds 0.05 --keys 1000",
        ("headline", "throughput", "peers"),
        3000,
    ),
    "clients": Benchmark("bench.clients", "", "--clients 4 --rounds 1 --seconds 0.05", ("clients",), 900),
    "redis": Benchmark("bench.redis_port", "--jobs 150", "--jobs 3", ("redis",), 400),
    "consensus": Benchmark(
        "bench.consensus --isolations 0",
        "--rounds 3 --seconds 0.8",
        "--rounds 1 --seconds 0.05",
        ("consensus", "transactions"),
        400,
    ),
    "failover": Benchmark("bench.failover", "", "--rounds 1 --seconds 0.2", ("failover",), 600),
    "links": Benchmark("bench.links", "", "--rounds 1", ("links",), 600),
    "cold": Benchmark("bench.cold", "", "--delays-ms 0,1 --scale 0.01", ("cold",), 600),
    "ranks": Benchmark("bench.ranks", "", "--rounds 1 --ranks 2", ("ranks",), 600),
    "delays": Benchmark("bench.delays", "", "--nodes 3,5 --transactions 10", ("delays",), 150),
    "variations": Benchmark("bench.variations", "--rounds 5", "--rounds 1 --seconds 0.005", ("variations",), 500),
    "local": Benchmark("bench.local", "--calls 2000", "--calls 20", ("local",), 150),
    "large": Benchmark(
        "bench.large", "--sizes 64,1024,131072 --stream 512", "--sizes 9000 --rounds 1 --stream 2", ("large",), 300
    ),
    "files": Benchmark("bench.files --minio dist/servers/bin/minio", "", "--rounds 1 --scale 0.01", ("files",), 900),
    "search": Benchmark(
        "bench.search --servers dist/servers/bin", "--items 5000", "--items 500", ("search", "search-large"), 450
    ),
    "queues": Benchmark("bench.queues", "--seconds 2", "--workers 1 --seconds 0.2", ("queues",), 300),
    "farm": Benchmark("bench.farm", "", "--in-flight 4 --jobs 20 --rounds 1", ("farm",), 900),
    "jobs": Benchmark("bench.jobs", "--seconds 4", "--callers 1 --batches 20 --nodes 1 --seconds 1", ("jobs",), 600),
    "runs": Benchmark("bench.runs --servers dist/servers/bin", "", "--runs 8 --nodes 1 --rounds 1", ("runs",), 900),
    "streams": Benchmark("bench.streams", "", "--scale 1 --rounds 1", ("streams",), 600),
    "members": Benchmark("bench.members", "--sizes 10,100,1000", "--sizes 5,10", ("members",), 400),
    "growth": Benchmark(
        "bench.growth --quick --rounds 1 --dimensions keys,keys-in-use,memory,nodes,nodes-scaled"
        " --json dist/figures/growth.json",
        "--keys-max 1000000 --seconds 1.5",
        "--seconds 0.05",
        ("capacity", "growth"),
        900,
    ),
}


def run(benchmark: Benchmark, root: Path, *, smoke: bool) -> str:
    """Runs a benchmark, and returns why it failed or an empty string."""
    arguments = shlex.split(f"{benchmark.command} {benchmark.smoke if smoke else benchmark.real}")
    timeout_s = benchmark.timeout_s * (3 if smoke else 1)  # A smoke test may share the machine.
    command = [sys.executable, "-m", *arguments, "--docs", str(root)]
    process = subprocess.Popen(command, cwd=pages.ROOT, start_new_session=True)
    try:
        return f"exit code {process.returncode}" if process.wait(timeout_s) else ""
    except subprocess.TimeoutExpired:
        return f"did not end within {timeout_s:g} s"
    finally:
        # Servers that a benchmark leaves behind would slow down the next one.
        for number in (signal.SIGTERM, signal.SIGKILL):
            with contextlib.suppress(ProcessLookupError, subprocess.TimeoutExpired):
                os.killpg(process.pid, number)
                process.wait(STOP_S)


def run_all(benchmarks: Mapping[str, Benchmark], root: Path, *, smoke: bool) -> int:
    """Runs the benchmarks, prints a summary and returns the exit code."""
    lines = []
    failed = []
    for name, benchmark in benchmarks.items():
        print(f"\n=== {name}", flush=True)
        began = time.monotonic()
        if failure := run(benchmark, root, smoke=smoke):
            failed.append(name)
        lines.append(f"{name:12}{time.monotonic() - began:5.0f} s  {failure or 'ok'}")
    print("", *lines, sep="\n")
    if failed:
        print(f"To repeat the failed benchmarks: make figures ARGS=--only={','.join(failed)}")
    return 1 if failed else 0


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", default=",".join(BENCHMARKS), help="some of %(default)s")
    parser.add_argument("--smoke", action="store_true", help="use minimal sizes, and write to a copy of the pages")
    options = parser.parse_args()
    names = options.only.split(",")
    if unknown := [name for name in names if name not in BENCHMARKS]:
        parser.error(f"--only must name some of {', '.join(BENCHMARKS)}; got {', '.join(unknown)}")
    root = WORK / "smoke" if options.smoke else pages.ROOT
    WORK.mkdir(parents=True, exist_ok=True)
    if options.smoke and not root.exists():
        shutil.copytree(pages.ROOT / "docs", root / "docs")
        shutil.copy(pages.ROOT / "README.md", root)
    print(provenance(), f"Writing to {root}.", flush=True)
    busy = asyncio.run(busy_share())
    if busy > BUSY_SHARE_MAX:
        print(f"Warning: the processors are {busy:.0%} busy, so do not publish these figures.", flush=True)
    return run_all({name: BENCHMARKS[name] for name in names}, root, smoke=options.smoke)


if __name__ == "__main__":
    sys.exit(main())
