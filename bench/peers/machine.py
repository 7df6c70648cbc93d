"""Describes the machine of the run."""

from __future__ import annotations

import asyncio
import os
import platform
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from statistics import median

QUERY_TIMEOUT_S = 10.0
SYNCS = 50
LOOK_S = 2.0


def hardware() -> list[str]:
    """Returns lines for a reader: processor, memory, kernel, interpreter, and the time of one fdatasync."""
    return [
        f"{os.cpu_count()} x {_field('/proc/cpuinfo', 'model name') or platform.machine()}",
        f"{int(_field('/proc/meminfo', 'MemTotal').split()[0]) / (1 << 20):.0f} GiB of memory",
        f"Linux {platform.release().partition('-')[0]}, {_system()}",
        f"Python {platform.python_version()}, {'the distribution' if sys.base_prefix == '/usr' else 'another'}'s build",
        f"fdatasync of 4 KiB: {_sync_ms():.2f} ms",
    ]


async def busy_share() -> float:
    """Returns the busy share of the processors over LOOK_S. The load average would still include the installation of
    the clients."""
    total, idle = _cpu_ticks()
    await asyncio.sleep(LOOK_S)
    total_now, idle_now = _cpu_ticks()
    return 1 - (idle_now - idle) / max(1, total_now - total)


def _cpu_ticks() -> tuple[int, int]:
    """Returns all ticks, and the idle ones."""
    ticks = list(map(int, Path("/proc/stat").read_text().partition("\n")[0].split()[1:9]))
    return sum(ticks), ticks[3] + ticks[4]


def _field(path: str, name: str) -> str:
    for line in Path(path).read_text().splitlines():
        key, _, value = line.partition(":")
        if key.strip() == name:
            return value.strip()
    return ""


def _system() -> str:
    try:
        return platform.freedesktop_os_release()["PRETTY_NAME"]
    except OSError:
        return "unknown distribution"


def _sync_ms() -> float:
    """Measures the latency of fdatasync in the directory where the servers store their data."""
    block, times = bytes(4096), []
    with tempfile.TemporaryFile(prefix="peers-") as file:
        for _ in range(SYNCS):
            file.write(block)
            file.flush()
            start = time.perf_counter()
            os.fdatasync(file.fileno())
            times.append((time.perf_counter() - start) * 1000)
    return median(times)


def package_version(package: str) -> str:
    """Returns the name and version of an installed Debian package, or an empty string."""
    query = shutil.which("dpkg-query")
    if query is None:
        return ""
    done = subprocess.run(
        [query, "-W", "-f", "${Version}", package],
        capture_output=True,
        text=True,
        timeout=QUERY_TIMEOUT_S,
        check=False,
    )
    return f"{package} {done.stdout}" if done.returncode == 0 and done.stdout else ""
