"""The side-by-side benchmark with real servers: our cluster beside any installed peer. Nothing is timed."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
from bench import load
from bench.peers.base import Peer, missing
from bench.peers.cells import Cell, Plan
from bench.peers.loads import BATCH_KEYS, SMALL
from bench.peers.runner import Options, run
from bench.peers.systems import PEERS

CELLS = tuple(
    [Cell(load, SMALL, 1) for load in ("a", "put", "cas", "lock", "batch_put", "batch_get", "scan")]
    + [Cell("a", SMALL, 8)]
)
BEST_FIRST = ("redis-standalone-everysec", "etcd", "nats")
"""The lightest servers come first."""
ROOT = Path(__file__).parents[4]


def _peer(name: str) -> Peer:
    return next(peer for peer in PEERS if peer.facts.name == name)


@pytest.mark.long
async def test_benchmark_measures_our_cluster_and_an_installed_peer() -> None:
    installed = [peer for peer in map(_peer, BEST_FIRST) if not missing(peer.facts)]
    if not installed:
        pytest.skip(f"none of {', '.join(BEST_FIRST)} is installed: {missing(_peer(BEST_FIRST[0]).facts)}")
    peers = [_peer("ours-group"), installed[0]]
    found = await run(peers, Options(Plan(CELLS, BATCH_KEYS, 0.05), rounds=1, budget_s=100.0, turn_max_s=60.0))
    assert not found.failed
    assert not found.skipped
    assert list(found.peers) == [peer.facts.name for peer in peers]
    ours = found.peers["ours-group"]
    assert set(ours.cells) == {cell.name for cell in CELLS}
    assert not ours.lacks
    for peer in found.peers.values():
        for name, (sample,) in peer.cells.items():
            assert sample.operations > 0, name
            assert not sample.errors, name
            assert sample.server_rss_mib > 0
            assert sample.client_rss_mib > 0


def test_command_line_refuses_unknown_arguments() -> None:
    done = subprocess.run(
        [sys.executable, "-m", "bench.peers", "--peers", "nobody"],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == 2
    assert "unknown: nobody; there are ours-memory," in done.stderr


@pytest.mark.long
async def test_load_benchmark_reports_keys_cpu_and_memory_per_stage() -> None:
    said: list[str] = []
    first, second = await load.measure(_peer("ours-memory"), (2000, 5000), said.append)
    assert (first.keys, second.keys) == (2000, 5000)
    assert len(said) == 2
    assert all(stage.cpu_us > 0 and stage.later_cpu_us >= 0 and stage.rss_mib > 0 for stage in (first, second))


def test_load_table_shows_costs_and_skipped_systems() -> None:
    stages = [load.Stage(1000, 20.0, 5.0, 1.0, 90), load.Stage(3000, 30.0, 20.0, 2.0, 1100)]
    loads = load.Loads(
        "python -m bench load", "Measured on a machine.", 0.5, {"a": stages}, {"a": "synced"}, {"b": "no program"}
    )
    said = load.text(loads)
    assert "| a | synced | 25 | 50 | 2.00 | 1,100 |" in said
    assert "Measured on a machine." in said
    assert "b was not measured: no program." in said
