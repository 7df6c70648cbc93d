"""Reads the CPU time and memory of processes on Linux. For this process alone, `time.process_time` is enough."""

from __future__ import annotations

import contextlib
import os
import time
from pathlib import Path


def cpu_s(*pids: int) -> float:
    """Returns the CPU time of these processes. It reads their clocks, because /proc counts in steps of 10 ms."""
    return sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)  # The id that clock_getcpuclockid(3) returns.


def tree_cpu_s(*pids: int) -> float:
    """Returns the CPU time of these processes and their descendants, including those that have ended."""
    total = 0.0
    for pid in with_descendants(*pids):
        with contextlib.suppress(OSError):  # The process has just ended.
            after_name = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
            ended_children_s = sum(map(int, after_name[13:15])) / os.sysconf("SC_CLK_TCK")
            total += cpu_s(pid) + ended_children_s
    return total


def rss_bytes(*pids: int) -> int:
    pages = 0
    for pid in pids:
        with contextlib.suppress(OSError):  # The process has just ended.
            pages += int(Path(f"/proc/{pid}/statm").read_text().split()[1])
    return pages * os.sysconf("SC_PAGE_SIZE")


def children(pid: int) -> list[int]:
    found: list[int] = []
    with contextlib.suppress(OSError):  # The process has ended.
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with contextlib.suppress(OSError):  # The thread has ended.
                found += map(int, (thread / "children").read_text().split())
    return found


def with_descendants(*pids: int) -> set[int]:
    return {*pids, *(each for pid in pids for each in with_descendants(*children(pid)))}
