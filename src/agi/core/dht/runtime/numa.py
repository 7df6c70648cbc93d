"""Binds this process to the CPUs of one NUMA domain, and prefers that domain's memory while any is free.

Linux allocates memory in the domain where a thread runs, so CPU affinity does most of the work.
"""

from __future__ import annotations

import ctypes
import os
import platform
from pathlib import Path

from agi.core.dht import system
from agi.core.dht.errors import ConfigError

MPOL_PREFERRED = 1
SET_MEMPOLICY = {"x86_64": 238, "aarch64": 237, "ppc64le": 261}
"""The set_mempolicy syscall number by architecture. The C library has no wrapper for it."""
MASK_BITS = 1024


def own_domains(root: Path = Path("/")) -> list[int]:
    """Returns the numbers of the NUMA domains that have CPUs which this process may use. `root` is the directory that
    contains /sys."""
    allowed = system.allowed_cpus()
    return [domain for domain, processors in _domains(root).items() if processors & allowed]


def bind(domain: int, root: Path = Path("/")) -> str:
    """Pins this thread, and the threads that it starts later, to the CPUs of a NUMA domain, and prefers that domain's
    memory. Returns why the memory policy could not be set, or an empty string on success.

    The affinity only narrows the CPU set that a batch system or cgroup has allowed. Raises ConfigError if no CPU
    remains.
    """
    domains = _domains(root)
    if domain not in domains:
        there = ", ".join(map(str, domains)) or "none"
        raise ConfigError(f"dht.node.numa is {domain}, but this machine has these NUMA domains: {there}")
    processors = domains[domain] & system.allowed_cpus()
    if not processors:
        may = ", ".join(map(str, own_domains(root)))
        raise ConfigError(
            f"dht.node.numa is {domain}, but this process is not allowed to use any CPU there; allowed domains: {may}"
        )
    system.set_cpus(processors)
    return _prefer_memory(domain)


def _prefer_memory(domain: int) -> str:
    number = SET_MEMPOLICY.get(platform.machine())
    if number is None:
        return f"not supported on {platform.machine()}"
    mask = (ctypes.c_ulong * (MASK_BITS // 64))()
    mask[domain // 64] = 1 << domain % 64
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.syscall(number, MPOL_PREFERRED, mask, ctypes.c_ulong(MASK_BITS)):
        return os.strerror(ctypes.get_errno())
    return ""


def _domains(root: Path) -> dict[int, set[int]]:
    """Returns the CPU numbers of each NUMA domain, omitting domains that have only memory."""
    found = {}
    for directory in (root / "sys/devices/system/node").glob("node[0-9]*"):
        if processors := _numbers((directory / "cpulist").read_text()):
            found[int(directory.name.removeprefix("node"))] = processors
    return dict(sorted(found.items()))


def _numbers(text: str) -> set[int]:
    """Parses a CPU list such as 0-3,8."""
    found: set[int] = set()
    for part in filter(None, text.strip().split(",")):
        low, _, high = part.partition("-")
        found.update(range(int(low), int(high or low) + 1))
    return found
