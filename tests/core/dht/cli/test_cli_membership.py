"""Membership commands: dry runs and refusals of weight changes, replacements and recoveries, as text and JSON."""

from __future__ import annotations

import contextlib
import subprocess
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from waiting import HANG_S

from agi.core.dht import SyncDHTClient

SLOW = {"migration.bytes_per_s": "1024"}
"""With this, a change that moves the data of `filled` takes a minute, as long as the nodes are `kept_busy`."""


def filled(run_cli: Any) -> None:
    lines = b"".join(b'{"key": "m%d", "value": "%s"}\n' % (i, b"v" * 400) for i in range(200))
    assert run_cli("load", "-", stdin=lines).code == 0


@contextlib.contextmanager
def kept_busy(connect: str) -> Iterator[None]:
    """Keeps reading from every node, because an idle node rebalances without its rate limit."""
    stop = threading.Event()
    keys = [f"m{i}" for i in range(40)]

    def read(client: SyncDHTClient) -> None:
        while not stop.wait(0.05):
            client.get_many(keys, consistency="all")

    with SyncDHTClient.open(connect, timeout=30) as client:
        reader = threading.Thread(target=read, args=(client,))
        reader.start()
        try:
            yield
        finally:
            stop.set()
            reader.join()


def test_plan_previews_adding_a_node(dht: Any) -> None:
    told = dht("plan", "--weight", "2", "--rack", "r1", "--json")
    assert told.code == 0
    assert told.err == ""
    plan = told.json
    assert plan["note"] == "(new node) joins"
    assert plan["moves"].keys() == {"(new node)"}
    assert plan["arcs"] > 100
    share = plan["shares"]["(new node)"]
    assert share["before"] == 0
    assert share["ideal"] == 1.0
    assert share["after"] > 0.5
    assert sum(node["after"] for node in plan["shares"].values()) == pytest.approx(3)
    lines = dht("plan").text.splitlines()
    assert lines[0].startswith("(new node) joins: ")
    assert lines[1].startswith("receiving node")
    assert any(line.split()[:1] == ["n0"] and line.endswith("75.0%") for line in lines)
    for weight in ("0", "-1", "nan", "1e9"):
        told = dht("plan", "--weight", weight)
        assert (told.code, told.out) == (10, b""), weight
        assert "weight must be above 0" in told.err, weight


def test_weight_dry_run_changes_nothing_and_invalid_changes_are_refused(dht: Any) -> None:
    before = dht("topology", "--json").json
    plan = dht("weight", "n1", "2", "--dry-run", "--json").json
    assert plan["note"] == "n1 gets weight 2 instead of 1"
    assert plan["moves"] == {}  # Each node holds every key.
    assert dht("weight", "n1", "2", "--dry-run").text.startswith("n1 gets weight 2 instead of 1: 0 token ranges")
    assert dht("topology", "--json").json["epoch"] == before["epoch"]
    for arguments, code, said in (
        (["n9", "2"], 10, "no node 'n9'"),
        (["n1", "0"], 10, "weight must be above 0"),
        (["n1", "much"], 2, "Invalid value for 'WEIGHT'"),
    ):
        told = dht("weight", *arguments)
        assert told.code == code
        assert said in told.err
        assert told.out == b""


def test_node_can_be_specified_by_address(dht: Any, cluster: Any) -> None:
    address = cluster.cluster.addresses[1]
    for given in ("n1", address, address.replace("127.0.0.1", "localhost")):
        assert dht("weight", given, "2", "--dry-run").text.startswith("n1 gets weight 2 instead of 1")
        told = dht("leave", given)
        assert told.code == 17
        assert told.err.startswith("error: without n1 there are 2 nodes for 3 replicas")
        assert dht("replace", given).err.startswith(
            "error: (new node) cannot replace n1, which is not known to be dead"
        )
        assert [node["node_id"] for node in dht("repair", "--node", given, "--json").json["nodes"]] == ["n1"]
    members = ", ".join(f"n{i} ({address})" for i, address in enumerate(cluster.cluster.addresses))
    for arguments in (["leave", "n9"], ["remove", "127.0.0.1:1"], ["topology", "recover", "--lost", "n1,n9"]):
        told = dht(*arguments)
        assert told.code == 10, told.err
        assert told.err.endswith(f" in the cluster: its members are {members}\n"), told.err


def test_a_live_node_cannot_be_replaced(dht: Any) -> None:
    for arguments in ([], ["--dry-run"]):
        told = dht("replace", "n1", *arguments)
        assert told.code == 17
        assert told.out == b""
        assert "n1, which is not known to be dead" in told.err
    told = dht("replace", "n9")
    assert told.code == 10
    assert "there is no node 'n9' in the cluster: its members are n0 (127.0.0.1:" in told.err


def test_recovery_is_refused_while_a_majority_is_alive(dht: Any) -> None:
    for arguments in (["--lost", "n1,n2"], ["--lost", "n1,n2", "--confirm", "dht"]):
        told = dht("topology", "recover", *arguments)
        assert told.code in (10, 17)
        assert told.out == b""
        assert "reaches a majority of the voters" in told.err or "to a surviving node" in told.err
    told = dht("topology", "recover", "--lost", " , ")
    assert told.code == 10
    assert "at least one node must be listed as lost" in told.err
    assert dht("topology", "recover").code == 2
    shown = dht("topology", "--json").json
    assert shown["generation"] == 1
    assert shown["lost"] == []
    assert shown["in_transition"] is False
    nodes = dht("status", "--json").json["nodes"]
    assert {node["generation"] for node in nodes} == {1}


def test_a_leave_that_is_cancelled_fails(
    run_cli: Any, helpers: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with helpers.local_cluster(4, tmp_path, per_node=dict.fromkeys(range(4), SLOW)) as started:
        monkeypatch.setenv("AGI_DHT_CONNECT", started.connect)
        filled(run_cli)
        told = run_cli("leave", "n3", "--dry-run", "--json")
        assert told.code == 0
        assert told.json["note"] == "n3 leaves"
        assert told.json["shares"]["n3"]["after"] == 0
        assert sum(move["keys"] for move in told.json["moves"].values()) == pytest.approx(150, abs=75)
        assert run_cli("leave", "n3", "--dry-run").text.startswith("n3 leaves: ")
        told = run_cli("cancel")
        assert told.code == 0
        assert told.err == "no membership change is in progress; nothing to cancel\n"
        assert told.text.splitlines()[0] == "epoch 1: formed"

        command = helpers.command("leave", "n3", "--connect", started.connect)
        with (
            kept_busy(started.connect),
            subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as leaving,
        ):
            try:
                helpers.until(lambda: run_cli("topology", "--json").json["in_transition"])
                told = run_cli("leave", "n2")
                assert told.code == 17
                assert told.err.startswith("error: another change is in progress: n3 leaves; ")
                told = run_cli("cancel", "--json")
                assert told.code == 0
                assert told.err == ""
                assert told.json["note"] == "given up by order: n3 leaves"
                out, err = leaving.communicate(timeout=HANG_S)
            finally:
                leaving.kill()
        assert (leaving.returncode, out) == (17, b"")
        *progress, error = err.decode().splitlines()
        assert error == "error: n3 is still a member at epoch 3 (cancelled: n3 leaves)"
        assert all(line.startswith("n3 leaves: ") for line in progress)

        # The commands have waited for one node each, so another may still be at epoch 2.
        def later_topology():
            shown = run_cli("topology", "--json").json
            return shown if shown["epoch"] >= 3 else None

        after = helpers.until(later_topology)
        assert {member["state"] for member in after["members"]} == {"normal"}


def test_status_reports_missing_data_after_a_forced_leave(
    run_cli: Any, helpers: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with helpers.local_cluster(3, tmp_path) as started:
        monkeypatch.setenv("AGI_DHT_CONNECT", ",".join(started.cluster.addresses[:2]))
        told = run_cli("leave", "n2")
        assert told.code == 17
        assert "2 nodes for 3 replicas: add one first, or use --force" in told.err
        told = run_cli("leave", "n2", "--force")
        assert told.code == 0
        assert told.text.splitlines()[0] == "epoch 3: done: n2 leaves"
        too_few = "2 of 3 replicas exist: 1 more node is needed"
        told = run_cli("wait-healthy", "--wait", "30")
        assert (told.code, told.err) == (0, f"{too_few}\n")
        assert told.text == "each node has every key, but there are too few nodes\n"
        assert run_cli("wait-healthy", "--json").json == {"healthy": True, "unchecked": [], "too_few": [too_few]}
        told = run_cli("status")
        assert told.code == 0
        assert told.text.splitlines()[-2:] == ["the cluster is under-replicated:", too_few]


@pytest.mark.heavy
def test_remove_takes_several_nodes(
    run_cli: Any, helpers: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with helpers.local_cluster(5, tmp_path) as started:
        monkeypatch.setenv("AGI_DHT_CONNECT", ",".join(started.cluster.addresses[:3]))
        command = "remove", "n3", started.cluster.addresses[4]
        for number in (3, 4):
            started.run(started.cluster.kill(number))
        helpers.until(lambda: run_cli(*command, "--lose-data", "--dry-run").code == 0)
        assert run_cli(*command, "n9").code == 10
        # The node that answers may not yet have declared both dead.
        helpers.until(lambda: "--lose-data" in run_cli(*command).err)
        helpers.until(lambda: run_cli(*command, "--lose-data").code == 0)
        helpers.until(lambda: run_cli("topology", "--json").json["epoch"] == 3)
        assert [member["node_id"] for member in run_cli("topology", "--json").json["members"]] == ["n0", "n1", "n2"]


def test_an_address_in_another_cluster_does_not_name_a_member(dht: Any, helpers: Any, tmp_path: Path) -> None:
    with helpers.local_cluster(1, tmp_path) as other:  # Both clusters have a node n0.
        for arguments in (["weight", other.connect, "1"], ["leave", other.connect, "--force", "--dry-run"]):
            told = dht(*arguments)
            assert told.code == 10
            assert "there is no node" in told.err


def test_topology_ignores_the_history_of_another_cluster_at_a_members_address(
    run_cli: Any, helpers: Any, cluster: Any, tmp_path: Path
) -> None:
    """Behind a forwarded port, a member's own address may lead elsewhere."""
    with helpers.local_cluster(1, tmp_path, per_node={0: {"node.advertise": cluster.cluster.addresses[1]}}) as started:
        shown = run_cli("topology", "--json", "--connect", started.connect).json
    assert [past["digest"] for past in shown["history"]] == [shown["digest"]]
