"""Takes three real nodes through a load, a crash, a long outage, a repair, a join, a leave, a snapshot and a restore.

A client with default settings writes, deletes and checks its reads throughout. The exit code is 1 if any of its calls
failed. CPU time is that of all nodes together, and memory and the longest step are those of the worst node.
It needs Linux.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import shutil
import sys
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

from bench import pages
from bench.machine import provenance
from bench.size.data import LARGE_BYTES, Keys
from bench.size.node import REPORT_S, Sample
from bench.size.phases import PHASES, SAMPLES, LifeCycle, MeasuredCluster, agi_dht
from bench.size.traffic import Traffic
from bench.slow_reads import slow_reads

from agi.core.dht import DHTClient, system

GIB = 1 << 30
DISK_BYTES_PER_KEY = 350
COPIES = 12
"""Three replicas, their backup and their restored copies, and as much again as the first three for garbage."""
LOAD_TIMEOUT_S = 60.0
COLUMNS = ("phase", "time", "CPU time", "peak memory", "longest step", "writes per second", "failed calls")


class Result(NamedTuple):
    phase: str
    elapsed_s: float
    used: Sample
    writes: int
    failed: int

    def row(self) -> list[str]:
        return [
            self.phase,
            f"{self.elapsed_s:,.0f} s",
            f"{self.used.cpu_s:,.0f} s",
            f"{self.used.peak_mib:,.0f} MiB",
            f"{1000 * self.used.longest_step_s:,.0f} ms",
            f"{self.writes / self.elapsed_s:,.0f}",
            f"{self.failed:,}",
        ]


async def measure(life: LifeCycle, phase: str) -> Result:
    traffic = life.traffic
    samples = life.folder / SAMPLES
    samples.write_text("")
    writes_before = traffic.writes
    began = time.monotonic()

    await getattr(life, phase)()
    await agi_dht(life.cluster, "wait-healthy")
    elapsed_s = time.monotonic() - began
    writes = traffic.writes - writes_before

    await asyncio.sleep(REPORT_S)
    cpu_s, peaks_mib, steps_s = zip((0.0, 0.0, 0.0), *map(json.loads, samples.read_text().splitlines()), strict=True)
    for failure, count in traffic.failures.most_common(5):
        print(f"{count} times: {failure}", file=sys.stderr)
    failed = traffic.failures.total()
    traffic.failures.clear()
    return Result(phase, elapsed_s, Sample(sum(cpu_s), max(peaks_mib), max(steps_s)), writes, failed)


async def run(given: argparse.Namespace, folder: Path) -> list[Result]:
    small = Keys(folder, given.keys, large=False)
    large = Keys(folder, int(2 * given.large_gib * GIB / sum(LARGE_BYTES)), large=True)
    settings = dict(setting.split("=", 1) for setting in given.set)
    nodes = folder / "nodes"
    nodes.mkdir(exist_ok=True)

    results = []
    async with (
        MeasuredCluster(4 if (nodes / "n3").exists() else 3, nodes, settings=settings) as cluster,
        DHTClient.open(cluster.addresses[0]) as client,
        DHTClient.open(cluster.addresses[0], timeout=LOAD_TIMEOUT_S) as operator,
        asyncio.TaskGroup() as group,
    ):
        await operator.wait_healthy()
        traffic = Traffic(client, given.writes_per_s)
        calling = group.create_task(traffic.run(small, large))
        life = LifeCycle(folder, settings, cluster, operator, traffic, small, large)
        for phase in PHASES[PHASES.index(given.first) : PHASES.index(given.last) + 1]:
            results.append(await measure(life, phase))
            print("finished:", ", ".join(results[-1].row()), file=sys.stderr, flush=True)
        calling.cancel()
    return results


def check_folder(given: argparse.Namespace, folder: Path) -> None:
    """Exits unless the directory has room, and is either empty or from a run of the same size."""
    sizes = f"--keys {given.keys} --large-gib {given.large_gib:g}"
    marker = folder / "sizes.txt"
    if marker.exists():
        if marker.read_text() != sizes:
            sys.exit(f"a resumed run must have {marker.read_text()}; got {sizes}")
    elif given.first != PHASES[0]:
        sys.exit(f"--from {given.first} needs the --folder of an earlier run; got {folder}")
    elif any(folder.iterdir()):
        sys.exit(f"--folder must be empty, or from an earlier run; {folder} has other files")

    used = sum(path.stat().st_size for path in folder.rglob("*") if path.is_file())
    needed = COPIES * (given.keys * DISK_BYTES_PER_KEY + given.large_gib * GIB) - used
    free = shutil.disk_usage(folder).free
    if free < needed:
        sys.exit(f"{folder} must have {needed / GIB:,.1f} GiB of free space; it has {free / GIB:,.1f} GiB")
    marker.write_text(sizes)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=1_000_000, help="keys with values of 200 bytes")
    parser.add_argument("--large-gib", type=float, default=0.0, help="GiB of values of 20 KB to 1 MB, with a TTL")
    parser.add_argument("--writes-per-s", type=float, default=2000)
    parser.add_argument("--folder", type=Path, help="keep the data here, so that a later run can resume")
    parser.add_argument("--from", dest="first", choices=PHASES, default=PHASES[0])
    parser.add_argument("--to", dest="last", choices=PHASES, default=PHASES[-1])
    parser.add_argument("--read-ms", type=float, default=0.0, help="delay each read of a table; needs a C compiler")
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE", help="a setting of the nodes")
    given = parser.parse_args()
    if PHASES.index(given.last) < PHASES.index(given.first):
        parser.error(f"--to must not come before --from; got {given.last} and {given.first}")

    with contextlib.ExitStack() as stack:
        folder = given.folder or Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="dht-size-")))
        folder.mkdir(parents=True, exist_ok=True)
        check_folder(given, folder)
        if given.read_ms:
            set_delay_ms = stack.enter_context(slow_reads())
            set_delay_ms(given.read_ms)
        print(provenance(), flush=True)
        results = system.run(run(given, folder.absolute()))
    print(pages.table(COLUMNS, [result.row() for result in results]))
    return any(result.failed for result in results)


if __name__ == "__main__":
    sys.exit(main())
