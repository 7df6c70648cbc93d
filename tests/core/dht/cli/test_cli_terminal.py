"""Command output on an 80-column terminal. Piped output stays stable for scripts."""

from __future__ import annotations

import re
import sys
from typing import Any

import pytest

from agi.core.dht.cli.commands import status
from agi.core.dht.observability.cluster_state import ClusterState


def on_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes stdout look like a terminal. Call it inside the test, because pytest replaces stdout before that."""
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setenv("TERM", "xterm")


def shown(text: str) -> list[str]:
    """Returns the lines without colours, checking that each fits the terminal."""
    lines = re.sub(r"\x1b\[[0-9;]*m", "", text).splitlines()
    assert all(len(line) <= 80 for line in lines), lines
    return lines


def test_scan_shows_sizes_and_the_beginnings_of_values(dht: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    long = "y:" + "long:" * 10
    dht("put", "y:a", "word " * 1000)
    dht("put", "y:b", "one\nline")
    dht("put", long, "x")
    assert dht("scan", "y:").text == f"y:a\t5000\ny:b\t8\n{long}\t1\n"
    on_terminal(monkeypatch)
    first, *lines = shown(dht("scan", "y:").text)
    assert first.split() == ["key", "size", "value", "begins", "with"]
    assert lines[0].startswith("y:a")
    assert "4.9 KiB  word word" in lines[0]
    assert lines[0].endswith("…")
    assert lines[1].endswith(" 8 B  one\\nline")
    assert lines[2] == long
    assert lines[3].endswith(" 1 B  x")
    assert dht("scan", "y:b", "--json").json["bytes"] == 8


@pytest.mark.parametrize("command", ["status", "ring", "topology", "locate t:a", "top --once", "config show", "repair"])
def test_tables_have_titles_and_fit(dht: Any, command: str, monkeypatch: pytest.MonkeyPatch) -> None:
    on_terminal(monkeypatch)
    ended = dht(*command.split())
    assert ended.code == 0
    assert len(shown(ended.text)) > 3


def test_status_describes_problems_in_words(
    capsysbinary: pytest.CaptureFixture[bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    on_terminal(monkeypatch)
    there = {
        "ready": True, "keys": 5, "keys_exact": True, "bytes": 10, "hints": {}, "boot": 1, "epoch": 1,
        "repair": {"last_round_s": 3.0}, "reclaim": {}, "storage": "memory", "serves": True,
    }  # fmt: skip
    both = {name: {"connected": True, "status": "ALIVE", "error": ""} for name in ("n1", "n2")}
    seen = {**both, "n3": {"connected": False, "status": "LEFT", "error": "refused"}}
    states: dict[str, dict[str, Any]] = {name: {**there, "peers": seen} for name in ("n1", "n2")}
    states["n1"]["hints"] = {"n3": 2}

    def topology(*names: str) -> dict[str, Any]:
        about = {"cluster": "c", "generation": 1, "epoch": 1, "factor": 3, "virtual_nodes": 8, "hash_algorithm": "md5"}
        member = {"weight": 1, "rack": "", "zone": "", "state": "normal", "next_weight": 0}
        members = [{**member, "node_id": name, "disk_id": name, "address": f"{name}:7000"} for name in names]
        return {**about, "members": members, "lost": [], "in_transition": False}

    def text(topology: dict[str, Any], states: dict[str, dict[str, Any]]) -> list[str]:
        status.show(ClusterState(topology, states, {}))
        return shown(capsysbinary.readouterr().out.decode())

    lines = text(topology("n1", "n2", "n3"), {**states, "n3": {"error": "refused"}})
    assert lines[0] == "All keys are available, but another node failure cannot be tolerated."
    assert lines[5].split() == ["n3", "n3:7000", "stopped"]
    assert lines[7:] == ["n3 is stopped: restart it. If it is permanently lost: agi-dht replace n3"]
    # A node that its peers see alive, or that is no member, is not to be removed.
    alive = {name: {**there, "peers": {**both, "n3": both["n1"]}} for name in ("n1", "n2")}
    lines = text(topology("n1", "n2", "n3"), {**alive, "n3": {"error": "no store"}, "x": {"error": "another cluster"}})
    assert lines[5].split()[-1] == "unreachable"
    assert lines[8:] == ["n3 does not answer: no store", "x does not answer: another cluster"]

    def tolerated(*groups: str) -> int | None:
        """Only the nodes within a group, one letter each, are connected."""
        names = sorted(set("".join(groups)))
        views = {
            a: {b: {**both["n1"], "connected": any({a, b} <= {*group} for group in groups)} for b in names if b != a}
            for a in names
        }
        return ClusterState(topology(*names), {name: {**there, "peers": views[name]} for name in names}, {}).tolerated

    assert [tolerated("abc"), tolerated("ab", "c"), tolerated("ab", "bc"), tolerated("ab", "cd", "ef")] == [1, 0, 0, -1]
    alone = text(topology("n1"), {"n1": {**states["n1"], "peers": {}}})
    assert alone[0] == "One copy of each key. With two more nodes, any one can fail."
    early = {**states["n1"], "ready": False, "waiting_for": "...", "missing_peers": ["n2:7000", "n3:7000"]}
    lines = text({}, {"n1": early})
    assert lines[0] == "The cluster has not formed yet."
    assert lines[-1] == "n1 waits for n2:7000 and n3:7000: start them"
    faster = {"shared_memory": {"open": True, "values": 7}, "ucx": {"open": False, "bytes": 0}}
    lines = text(topology("n1", "n2"), {**states, "n1": {**states["n1"], "faster": faster}})
    assert lines[-2:] == [
        "n1: shared memory has served 7 values to clients", "n1: UCX is unavailable: see the log",
    ]  # fmt: skip
