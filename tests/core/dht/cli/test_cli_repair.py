"""`agi-dht repair`: anti-entropy repair on demand."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest


def test_repair_of_identical_replicas_is_cheap(dht: Any) -> None:
    for i in range(20):
        dht("put", f"r:{i}", "value", "--consistency", "ALL")
    told = dht("repair", "--json")
    assert told.code == 0
    assert told.err == ""
    shown = told.json
    assert shown["complete"] is True
    assert shown["seconds"] >= 0
    assert shown["ranges"] > 3 * 2 * 100
    assert [node["node_id"] for node in shown["nodes"]] == ["n0", "n1", "n2"]
    for node in shown["nodes"]:
        assert node["error"] is None
        assert node["failed"] == {}
        assert node["peers"] == node["done"] == 2
    text = dht("repair", "--node", "n1").text.splitlines()
    assert text[0].split()[:3] == ["node", "peers", "ranges"]
    assert text[1].split()[:2] == ["n1", "2/2"]
    assert "differences found in " in text[-1]
    # The node has completed a repair round with every peer.
    assert dht("status").text.splitlines()[1].split()[9] != "-"


def test_repair_progress_goes_to_stderr(dht: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agi.core.dht.cli.commands.repair.PROGRESS_S", 0.0)
    told = dht("repair")
    assert told.code == 0
    lines = told.err.splitlines()
    progress = r"n[012]: [012] of 2 peers, (1 difference|(?!1 )\d+ differences) so far"
    assert lines
    assert all(re.fullmatch(progress, line) for line in lines)


def test_repair_can_be_limited_to_a_token_range(dht: Any) -> None:
    whole = dht("repair", "--node", "n0", "--json").json
    part = dht("repair", "--node", "n0", "--range", "0x0-0xFFFFFFFFFFFFFFF", "--json").json
    assert 0 < part["ranges"] < whole["ranges"] / 8


@pytest.mark.parametrize("range_", ["5", "5-4", "a-b", "0-0x10000000000000000", "-1-5", "1--5"])
def test_invalid_ranges_are_refused(dht: Any, range_: str) -> None:
    told = dht("repair", f"--range={range_}")
    assert told.code == 10
    assert told.out == b""
    assert "--range must be FIRST-LAST" in told.err


def test_an_unknown_node_is_refused(dht: Any) -> None:
    told = dht("repair", "--node", "n9")
    assert told.code == 10
    assert "no node 'n9'" in told.err


def test_an_incomplete_repair_is_reported(
    run_cli: Any, helpers: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with helpers.local_cluster(3, tmp_path) as started:
        monkeypatch.setenv("AGI_DHT_CONNECT", started.connect)
        started.run(started.cluster.kill(2))
        told = run_cli("repair", "--json")
        assert told.code == 26
        assert told.json["complete"] is False
        first, second, dead = told.json["nodes"]
        assert list(first["failed"]) == list(second["failed"]) == ["n2"]
        assert "n2" in first["failed"]["n2"]
        assert first["done"] == 2
        assert dead["node_id"] == "n2"
        assert dead["error"]
        lines = run_cli("repair").text.splitlines()
        assert any(line.startswith("n0 with n2: ") for line in lines)
        assert any(line.startswith("n2: ") for line in lines)
