"""Runs a node that reports its own use of resources: python node.py REPORT_FILE SERVER_OPTIONS...

It appends a `Sample` as a line of JSON twice a second, so a killed node has reported nearly all of its work.
"""

from __future__ import annotations

import asyncio
import json
import re
import sys
import time
from pathlib import Path
from typing import Any, NamedTuple

from agi.core.dht import server
from agi.core.dht.node.node import ClusterNode

TICK_S = 0.005
REPORT_S = 0.5


class Sample(NamedTuple):
    """What a node has used since its last sample."""

    cpu_s: float
    peak_mib: float
    longest_step_s: float
    """The most CPU time that the event loop has used without running a timer. That may be several callbacks."""


def peak_mib() -> float:
    """Returns the peak resident memory since the last call."""
    [kib] = re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())
    Path("/proc/self/clear_refs").write_text("5")
    return int(kib) / 1024


async def report(path: Path) -> None:
    reported_cpu_s = 0.0
    while True:
        until = time.monotonic() + REPORT_S
        longest_s = 0.0
        while time.monotonic() < until:
            before = time.thread_time()
            await asyncio.sleep(TICK_S)
            longest_s = max(longest_s, time.thread_time() - before)

        sample = Sample(time.process_time() - reported_cpu_s, peak_mib(), longest_s)
        reported_cpu_s += sample.cpu_s
        with path.open("a") as file:
            print(json.dumps(sample), file=file)


def main() -> None:
    path = Path(sys.argv.pop(1))
    start = ClusterNode.start

    async def start_and_report(node: ClusterNode, *arguments: Any, **options: Any) -> None:
        await start(node, *arguments, **options)
        node.own(report(path), "report")

    ClusterNode.start = start_and_report  # type: ignore[method-assign,assignment]  # a node has no hook for this
    sys.exit(server.main())


if __name__ == "__main__":
    main()
