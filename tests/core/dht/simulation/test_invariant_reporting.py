"""A violated invariant is logged, and fails simulations and chaos runs even if its exception is swallowed."""

from __future__ import annotations

import contextlib
import subprocess
import sys
from pathlib import Path

import pytest
from simulated import simulate

from agi.core.dht.protocol.invariants import InvariantViolation, violated
from agi.core.dht.testing import Simulation, SimulationError
from lab.chaos.nodes import violated_invariants

pytestmark = pytest.mark.violates


def test_a_swallowed_violation_fails_the_simulation() -> None:
    async def body(sim: Simulation) -> None:
        with contextlib.suppress(InvariantViolation):
            violated("G1", "a watermark must not fall below 2; got 1")

    with pytest.raises(SimulationError) as raised:
        simulate(body)
    assert str(raised.value.__cause__) == "safety rule G1: a watermark must not fall below 2; got 1"


@pytest.mark.parametrize("log_format", ["json", "console"])
def test_a_chaos_run_finds_a_violation_in_the_log_of_an_optimized_node(tmp_path: Path, log_format: str) -> None:
    program = f"""
from agi.core.dht.observability import logs
from agi.core.dht.protocol.invariants import violated
logs.configure("error", "{log_format}")
violated("G1", "a watermark fell")
"""
    log = tmp_path / "node.log"
    with log.open("wb") as stderr:
        assert subprocess.run([sys.executable, "-O", "-c", program], stderr=stderr, timeout=60, check=False).returncode
    (line,) = violated_invariants(log)
    assert "safety rule G1: a watermark fell" in line
