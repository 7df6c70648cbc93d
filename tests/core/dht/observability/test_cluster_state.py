"""How `agi-dht top` and the console summarize the nodes' statistics."""

from __future__ import annotations

from typing import Any
from unittest import mock

import pytest
from cluster import Cluster

from agi.core.dht.cli import output
from agi.core.dht.cli.commands import top
from agi.core.dht.errors import StorageError
from agi.core.dht.observability.cluster_state import (
    ClusterState,
    backlog_warnings,
    headline,
    reasons_for_people,
    remedies,
    summarize,
    summarize_topology,
    verdict_of,
)
from agi.core.dht.observability.latencies import quantile
from agi.core.dht.replica.sweeper import Sweeper
from agi.core.dht.types import NOWHERE


def _member(name: str, state: str = "normal") -> dict[str, Any]:
    placement = {"disk_id": name, "weight": 1.0, "next_weight": 0.0, "rack": "", "zone": ""}
    return {"node_id": name, "address": f"{name}:7000", "state": state, **placement}


def _answer(**changes: Any) -> dict[str, Any]:
    fast = [0, 0, 100, *[0] * 14]
    slow = [0] * 10 + [100] + [0] * 6
    recent = {
        "seconds": 10.0,
        "cpu_s": 2.5,
        "reads": 100,
        "writes": 50,
        "read_keys": 300,
        "write_keys": 50,
        "failed": 1,
    }
    recent |= {"replica_operations": 700, "read_latencies": fast, "write_latencies": slow, "replica_latencies": fast}
    answer = {"ready": True, "waiting_for": "", "missing": [], "failures_tolerated": 1, "lag_s": 0.0, "recent": recent}
    return {**answer, **changes}


def test_rates_are_summed_and_the_worst_node_determines_the_state() -> None:
    answers = {
        "a": _answer(),
        "b": _answer(failures_tolerated=0, lag_s=7.5, missing=["c is down", "5 hints wait for c"]),
    }
    found = summarize([_member("a"), _member("b")], answers)
    assert (found["whole"], found["failures_tolerated"], found["lag_s"]) == (False, 0, 7.5)
    assert (found["reads_s"], found["writes_s"], found["read_keys_s"], found["failed_s"]) == (20, 10, 60, 0.2)
    assert 0.25 < found["read_p50_ms"] < 0.5
    assert 100 < found["write_p99_ms"] <= 250
    assert found["missing"] == ["b: c is down", "b: 5 hints wait for c"]
    assert [(row["state"], row["cpu"], row["operations_s"]) for row in found["nodes"]] == [("ready", 0.25, 70)] * 2
    assert headline(found) == "Under-replicated. No further failure is tolerated."


def test_the_headline_names_a_node_with_a_failed_safety_check() -> None:
    found = summarize([_member("a"), _member("n7")], {"a": _answer(), "n7": _answer(violations={"T10": 1})})
    assert "n7" in headline(found)


def test_a_reason_shared_by_all_nodes_is_listed_once() -> None:
    answers = {name: _answer(missing=["c is down"]) for name in "ab"} | {"c": {"error": "c is not connected"}}
    found = summarize([_member(name) for name in "abc"], answers)
    assert found["missing"] == ["c is not connected", "c is down"]
    assert found["nodes"][2]["state"] == "down"
    assert found["nodes"][2]["error"] == "c is not connected"


def test_fields_that_a_node_omits_are_not_shown() -> None:
    old = {"node_id": "old", "cpu_s": 1.0, "rss_bytes": 5, "gets": 1, "keys": 3, "bytes": 9}
    found = summarize([_member("a"), _member("old")], {"a": _answer(), "old": old})
    assert found["whole"]
    assert found["reads_s"] == 10
    assert found["nodes"][1]["state"] == "ready"
    assert found["nodes"][1]["keys"] == 3
    alone = summarize([_member("old")], {"old": old})
    assert not alone["whole"]
    assert alone["failures_tolerated"] is None


def test_top_distinguishes_unknown_metrics_from_zero() -> None:
    members = [_member("a"), _member("b")]
    down = {"error": "not connected"}
    full_disk = _answer(disk_free_bytes=0, disk_bytes=100, hints=0, keys=5, keys_exact=False)
    found = summarize(members, {"a": full_disk, "b": down})
    assert top._load(found)[-2:] == ["lag 0 s", "not counting b"]
    known, unknown = (dict(zip(top.COLUMNS, top._cells(row), strict=True)) for row in top._for_terminal(found["nodes"]))
    assert [known[name] for name in ("disk free", "hints", "keys")] == ["0 B", "0", "~5"]
    assert [unknown[name] for name in ("disk free", "hints", "keys")] == ["-"] * 3
    found = summarize(members, {"a": down, "b": down})
    assert found["reads_s"] is found["lag_s"] is None
    assert top._load(found) == ["load and lag unknown"]
    assert verdict_of(found).text == "No node answers, so the cluster's state is unknown."


def test_a_node_that_is_cut_off_does_not_speak_for_the_cluster() -> None:
    answers = {name: _answer(failures_tolerated=0, without_quorum=0.0) for name in "ab"}
    answers["c"] = _answer(ready=False, failures_tolerated=0, without_quorum=1.0)
    assert verdict_of(summarize([_member(name) for name in "abc"], answers)).text.startswith("All keys are available")


def test_only_a_node_that_its_peers_have_lost_is_to_be_replaced() -> None:
    members = [_member(name) | {"reachable": name != "c", "status": "ALIVE"} for name in "abc"]
    answers = {"a": _answer(), "b": {"error": "its store failed"}, "c": {"error": "c is not connected"}}
    ring = {"cluster": "c", "generation": 1, "epoch": 1, "factor": 3, "virtual_nodes": 8, "hash_algorithm": "md5"}
    found = remedies({**ring, "members": members, "lost": [], "in_transition": False}, answers)
    assert [each["command"] for each in found] == ["agi-dht replace c --connect a:7000"]


def test_waiting_and_joining_nodes_show_their_state() -> None:
    answers = {"a": _answer(ready=False, waiting_for="too few peers"), "b": _answer()}
    found = summarize([_member("a"), _member("b", "joining")], answers)
    assert [(row["state"], row["error"]) for row in found["nodes"]] == [("waiting", "too few peers"), ("joining", "")]
    assert headline(found) == "Fully replicated. 1 more node may fail."


@pytest.mark.parametrize(("place", "low", "high"), [(0, 0, 0.0001), (4, 0.001, 0.0025), (15, 5, 10), (16, 10, 10)])
def test_a_quantile_falls_within_its_bucket(place: int, low: float, high: float) -> None:
    counts = [0] * 17
    assert quantile(counts, 0.5) is None
    counts[place] = 7
    found = quantile(counts, 0.99)
    assert found is not None
    assert low <= found <= high


def test_local_mode_advice_is_to_serve_the_directory_first() -> None:
    topology = {"members": [_member("a") | {"address": NOWHERE}], "factor": 3, "in_transition": False}
    assert [each["command"] for each in remedies(topology, {"a": _answer()})] == ["agi-dht serve --path DIR"]


def test_the_backlog_is_reported_only_when_something_is_wrong() -> None:
    def node(**changes: Any) -> dict[str, Any]:
        healthy = {"tombstones": 12_345, "stopped_by": [], "slowing_writers": False, "overdue_s": {"collect": 300}}
        return {"reclaim": healthy | changes}

    older = {"reclaim": {"tombstones": 5}}
    assert (
        backlog_warnings(
            {"a": node(), "b": older, "c": {"error": "down"}, "d": node(stopped_by=["c"], tombstones=None)}
        )
        == []
    )
    assert backlog_warnings({"a": node(failure="b is full")}) == ["garbage collection keeps failing at a: b is full"]
    late = {"rounds": 7200, "parts": 0}
    troubled = {"a": node(stopped_by=["d"], overdue_s=late), "b": node(slowing_writers=True), "c": node(overdue_s=late)}
    assert backlog_warnings(troubled) == [
        "garbage collection waits for d, with up to 12,345 deleted and expired keys per node",
        "b is slowing writes, until its garbage collection has caught up",
        "c has overdue background work: rounds by 120 min (agi-dht docs design/node.md#background-tasks)",
    ]


async def test_connected_nodes_that_cannot_store_writes_count_as_failed(monkeypatch: pytest.MonkeyPatch) -> None:
    away: set[Sweeper] = set()
    monkeypatch.setattr(Sweeper, "store_away", property(lambda sweeper: "its store is away" * (sweeper in away)))
    async with Cluster(3) as cluster:
        client = await cluster.client()
        for i, expected in enumerate(("failure cannot be tolerated", "some keys cannot be read or written")):
            away.add(cluster.node(i).sweeper)
            summary = summarize_topology(await client.topology(), await client.stats())
            assert expected in verdict_of(summary).text
            assert not summary["whole"]


async def test_a_node_whose_store_is_unreachable_reports_why(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        store = cluster.node(2).store
        monkeypatch.setattr(store, "stuck", lambda: "the server is down")
        monkeypatch.setattr(store, "stats", mock.AsyncMock(side_effect=StorageError("the server is down")))
        topology = await client.topology()
        state = ClusterState(topology, await client.status(), {})
        assert "n2 is not ready: the server is down" in state.advice()
        assert state.cells(state.nodes[2], people=True)["keys"] == "-"
        row = summarize_topology(topology, await client.stats())["nodes"][2]
        assert (row["state"], row["error"], row["keys"]) == ("waiting", "the server is down", None)


def test_people_get_one_line_for_a_dead_node():
    implied = ["c is down", "5 hints wait for c", "not all ranges were compared yet with c"]
    others = ["1 hint waits for b", "not all ranges were compared yet with b, c"]
    answers = {"a": _answer(missing=implied + others), "c": {"error": "c is not connected"}}

    assert reasons_for_people(answers) == ["c is down", *(f"a: {reason}" for reason in others)]


@pytest.mark.parametrize("columns", [20, 60, 80, 200])
def test_a_printed_remedy_is_on_one_line(monkeypatch, capfd, columns):
    command = "agi-dht cancel --connect node1:7000 && agi-dht replace n2 --connect node1:7000"
    monkeypatch.setattr(output, "width", lambda: columns)

    output.sentence(f"n2 is down: restart it. If it is permanently lost: {command}")
    output.flush()

    *prose, last = capfd.readouterr().out.splitlines()
    assert last.endswith(command)
    assert all(len(line) <= columns for line in prose)
