"""Describes the software and a host for a public report, and so without names, addresses or paths."""

from __future__ import annotations

import contextlib
import platform
import re
import subprocess
from pathlib import Path

from agi.core.dht import __version__, system
from agi.core.dht.types import parse_address
from lab.releases import ROOT

QUERY_S = 60
LINK_TYPES = {"1": "Ethernet", "32": "InfiniBand", "772": "loopback"}
"""By their ARPHRD numbers."""
MOUNT_OPTIONS = re.compile(r"vers=[\d.]+|local_lock=\w+|nolock|nocto|soft|(local|no)?flock")
"""The options that affect locks and caching. Others may name servers or users."""


def software() -> str:
    commit = _output("git", "-C", str(ROOT), "describe", "--always", "--dirty", "--exclude=*")
    return f"{__version__}, commit {commit or 'unknown'}"


def describe(directory: Path, node_address: str) -> dict[str, str]:
    """Returns the report's rows for this host, by their titles."""
    model = re.search(r"^model name\s*: (.*)", _read(Path("/proc/cpuinfo")), re.MULTILINE)
    return {
        "Python": f"{platform.python_implementation()} {platform.python_version()}",
        "kernel": f"{platform.system()} {platform.release()}",
        "CPU": f"{model[1] if model else platform.machine()}, {len(system.allowed_cpus())} for the job",
        "virtual": _output("systemd-detect-virt") or "unknown",
        "file system": _file_system(directory),
        "network": _network(parse_address(node_address)[0]),
    }


def _file_system(directory: Path) -> str:
    mounts = _output("findmnt", "--noheadings", "--output=FSTYPE,OPTIONS", f"--target={directory}")
    if not mounts:
        return "unknown"
    kind, options = mounts.splitlines()[-1].split(maxsplit=1)  # An automounter's line comes first.
    return ", ".join([kind, *filter(MOUNT_OPTIONS.fullmatch, options.split(","))])


def _network(address: str) -> str:
    names = [name for name, own in system.interface_addresses() if own == address]
    if not names:
        return "unknown"
    link = Path("/sys/class/net", names[0].partition(":")[0])
    kind = LINK_TYPES.get(_read(link / "type"), "unknown type")
    speed = _read(link / "speed")
    rate = f"{speed} Mbit/s" if speed.isdecimal() else "unknown speed"
    return f"{kind}, {rate}, MTU {_read(link / 'mtu') or 'unknown'}"


def _read(path: Path) -> str:
    with contextlib.suppress(OSError):  # A virtual link has no speed, for example.
        return path.read_text().strip()
    return ""


def _output(*command: str) -> str:
    with contextlib.suppress(OSError, subprocess.TimeoutExpired):
        return subprocess.run(command, capture_output=True, text=True, timeout=QUERY_S, check=False).stdout.strip()
    return ""
