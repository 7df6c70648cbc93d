"""NUMA binding stays within the CPUs that the process is allowed to use."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
from waiting import HANG_S

from agi.core.dht.errors import ConfigError
from agi.core.dht.runtime import numa

pytestmark = pytest.mark.linux


def machine(folder: Path, **domains: str) -> Path:
    """Returns a fake root directory for a machine with these domains and their CPU lists."""
    for name, processors in domains.items():
        domain = folder / "sys/devices/system/node" / name
        domain.mkdir(parents=True)
        (domain / "cpulist").write_text(f"{processors}\n")
    return folder


@pytest.fixture
def bound(monkeypatch: pytest.MonkeyPatch) -> list[set[int]]:
    """Simulates a process that may use CPUs 2, 3 and 4. Returns the CPUs to which it was bound."""
    calls: list[set[int]] = []
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: {2, 3, 4})
    monkeypatch.setattr(os, "sched_setaffinity", lambda pid, processors: calls.append(processors))
    monkeypatch.setattr(numa, "_prefer_memory", lambda domain: "")
    return calls


def test_binding_never_widens_the_cpu_affinity(tmp_path: Path, bound: list[set[int]]) -> None:
    root = machine(tmp_path, node0="0-2,8-10", node1="3-7", node2="", node12="11")
    assert numa.own_domains(root) == [0, 1]
    numa.bind(0, root)
    numa.bind(1, root)
    assert bound == [{2}, {3, 4}]
    with pytest.raises(
        ConfigError, match=r"numa is 12, but this process is not allowed to use any CPU there; allowed domains: 0, 1"
    ):
        numa.bind(12, root)
    with pytest.raises(ConfigError, match=r"numa is 2, but this machine has these NUMA domains: 0, 1, 12"):
        numa.bind(2, root)
    with pytest.raises(ConfigError, match="these NUMA domains: none"):
        numa.bind(0, tmp_path / "other")


@pytest.mark.real_time
@pytest.mark.skipif(0 not in numa.own_domains(), reason="this machine does not report its NUMA domains")
def test_the_kernel_is_told_which_memory_to_prefer() -> None:
    program = "from agi.core.dht.runtime import numa; print([numa.bind(0)], open('/proc/self/numa_maps').read())"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=HANG_S)
    assert done.stdout.startswith("['']"), done
    assert "prefer:0" in done.stdout, done
