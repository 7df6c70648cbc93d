"""Describes the version and the machine of a run. Every benchmark prints `provenance()` with its results."""

from __future__ import annotations

import asyncio
import datetime
import os
import platform
import shutil
import subprocess
import sys
import tempfile
import time
import tomllib
from pathlib import Path
from statistics import median

QUERY_TIMEOUT_S = 10.0
SYNCS = 50
LOOK_S = 2.0
PROJECT = Path(__file__).parents[1] / "pyproject.toml"
MEASURED = "Measured with version "


def provenance() -> str:
    """Returns the line that accompanies a published table. The version is the checkout's, because the metadata of an
    editable installation may be older."""
    version = tomllib.loads(PROJECT.read_text(encoding="utf-8"))["project"]["version"]
    return f"{MEASURED}{version} on {datetime.datetime.now(datetime.UTC).date()}: {'; '.join(_hardware())}."


def _hardware() -> list[str]:
    """Returns the processor, memory, kernel, interpreter, and the time of one fdatasync."""
    return [
        f"{os.cpu_count()} x {_field('/proc/cpuinfo', 'model name') or platform.machine()}",
        f"{os.sysconf('SC_PHYS_PAGES') * os.sysconf('SC_PAGE_SIZE') / (1 << 30):.0f} GiB of memory",
        f"{platform.system()} {platform.release().partition('-')[0]}, {_system()}",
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
    for line in Path(path).read_text().splitlines() if Path(path).exists() else ():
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
    block = bytes(4096)
    times = []
    with tempfile.TemporaryFile(prefix="peers-") as file:
        for _ in range(SYNCS):
            file.write(block)
            file.flush()
            start = time.perf_counter()
            getattr(os, "fdatasync", os.fsync)(file.fileno())
            times.append((time.perf_counter() - start) * 1000)
    return median(times)


def server_version(package: str) -> str:
    """Like `package_version`, except that it asks Redis itself, which may come from conda-forge."""
    if package != "redis-server" or shutil.which(package) is None:
        return package_version(package)
    done = subprocess.run([package, "--version"], capture_output=True, text=True, timeout=QUERY_TIMEOUT_S, check=True)
    return f"{package} {done.stdout.partition(' v=')[2].split()[0]}"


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
