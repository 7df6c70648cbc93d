"""status, ring and locate, on healthy, degraded and not yet formed clusters."""

from __future__ import annotations

import socket
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest

from agi.core.dht.cli import connection, node_queries, output
from agi.core.dht.errors import Unavailable

PLACES = {
    0: {"node.rack": "r1", "node.zone": "z1"},
    1: {"node.rack": "r2", "node.zone": "z1", "node.weight": "2"},
    2: {"node.zone": "z2"},
    3: {"node.zone": "z2"},
}


def test_status_shows_the_state_of_every_node(dht: Any, cluster: Any) -> None:
    told = dht("status", "--json")
    assert told.code == 0
    assert told.err == ""
    shown = told.json
    assert shown["ready"] is True
    assert shown["cluster"] == "dht"
    assert shown["epoch"] == 1
    assert [node["node_id"] for node in shown["nodes"]] == ["n0", "n1", "n2"]
    for node, address in zip(shown["nodes"], cluster.cluster.addresses, strict=True):
        assert node["address"] == address
        assert node["reachable"]
        assert node["error"] is None
        assert node["ready"]
        assert node["waiting_for"] == ""
        assert node["storage"] == "memory"
        assert node["epoch"] == 1
        assert node["keys_exact"] is True
        assert node["keys"] >= 0
        assert node["bytes"] >= 0
        assert node["boot"] >= 1
        assert all(peer == {"connected": True, "status": "ALIVE", "error": ""} for peer in node["peers"].values())
        assert len(node["peers"]) == 2
    assert (shown["failures_tolerated"], shown["unchecked"]) == (1, [])
    assert dht("wait-healthy", "--json").json == {"healthy": True, "unchecked": [], "too_few": []}
    assert dht("status", "--json").json["missing"] == []
    lines = dht("status").text.splitlines()
    columns = [
        "node",
        "address",
        "state",
        "storage",
        "keys",
        "bytes",
        "epoch",
        "boot",
        "hints",
        "repaired",
        "tombstones",
        "peers",
    ]
    assert lines[0].split() == columns
    assert all("ready" in line and line.endswith("2/2") for line in lines[1:4])
    assert lines[4:] == [
        "failures tolerated now: 1 (quorums are 2 of 3 replicas)",
        "the cluster is fully replicated",
    ]
    one = dht("status", "--connect", f"127.0.0.1:1,{cluster.cluster.addresses[2]}")
    assert one.code == 0
    assert one.text.splitlines()[1].startswith("n0")
    assert one.err.startswith("no response from 127.0.0.1:1: ")
    assert one.err.count("\n") == 1


@pytest.mark.parametrize("command", [["status"], ["get", "k"], ["bench", "--keys", "1", "--batch", "1"]], ids=" ".join)
def test_another_service_is_not_mistaken_for_a_node(dht: Any, command: list[str]) -> None:
    with other_service() as address:
        ended = dht(*command, "--connect", address)
    assert ended.code == 10, ended
    assert ended.out == b"", ended
    assert ended.err.count("\n") == 1, ended
    assert ended.err.startswith(f"error: {address} is the port of another service: connect to the --port of a node")


class Quiet(BaseHTTPRequestHandler):
    def log_message(self, format: str, *args: object) -> None: ...


@contextmanager
def other_service() -> Iterator[str]:
    """Yields the address of a web server that has no pages."""
    with ThreadingHTTPServer(("127.0.0.1", 0), Quiet) as server:
        server.handle_error = lambda *_: None  # It would print a client's reset connection to stderr.
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"127.0.0.1:{server.server_port}"
        server.shutdown()


def test_options_may_precede_the_command(run_cli: Any, cluster: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AGI_DHT_CONNECT", "127.0.0.1:1")
    address = cluster.cluster.addresses[0]
    assert run_cli("--connect", address, "--timeout", "20", "put", "early", "v").code == 0
    assert run_cli("--connect", "127.0.0.1:1", "get", "early", "--connect", address).out == b"v"
    assert run_cli("--connect", address, "--timeout", "0", "wait-healthy").code == 10
    assert (
        run_cli("--connect", address, "wait-healthy", "--timeout", "0").err
        == "error: --timeout must be greater than 0; got 0\n"
    )
    ended = run_cli("--connect", address, "serve")
    assert ended.code == 2
    assert "'serve' has no option --connect" in ended.err


def test_a_slow_connect_prints_a_notice_on_a_terminal(dht: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "NOTICE_AFTER_S", 0.01)
    ended = dht("get", "k", "--connect", "127.0.0.1:1", "--timeout", "0.5")
    assert ended.code == 23
    assert ended.err.startswith("error: ")
    assert ended.err.count("\n") == 1
    monkeypatch.setattr("sys.stderr.isatty", lambda: True)
    ended = dht("get", "k", "--connect", "127.0.0.1:1", "--timeout", "0.5")
    assert ended.err.startswith("no response from 127.0.0.1:1 yet; still trying\nerror: ")


def test_status_names_the_data_directories(dht: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    real = node_queries.survey

    def with_folders(*arguments: Any) -> Any:
        found = real(*arguments)
        found.states["n1"]["data_folder"] = "/var/lib/[red]/n1"
        del found.states["n2"]["data_folder"]  # A node of an older version does not send it.
        return found

    assert "data directory" not in dht("status").text  # These nodes have none.
    monkeypatch.setattr(node_queries, "survey", with_folders)
    lines = dht("status").text.splitlines()
    assert lines[0].endswith("peers  data directory")
    assert lines[1].endswith("2/2")
    assert lines[2].endswith("2/2    /var/lib/[red]/n1")
    assert lines[3].endswith("2/2")


def test_a_table_keeps_names_whole_on_a_narrow_terminal(
    capsysbinary: pytest.CaptureFixture[bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    monkeypatch.setenv("COLUMNS", "50")
    monkeypatch.setenv("TERM", "xterm")
    output.table(("node", "address", "why"), [("n" * 30, "a" * 30, "two\nlines"), ("n1", "a1", "word " * 20)])
    lines = capsysbinary.readouterr().out.decode().splitlines()
    assert lines[1].split() == ["n" * 30, "a" * 30, "two\\nlines"]
    assert len(lines) == 5
    assert " ".join(" ".join(line.split()) for line in lines[2:]) == "n1 a1" + " word" * 20


def test_locate_shows_the_replicas_of_a_key(dht: Any) -> None:
    dht("put", "c:1", "value", "--ttl", "1000")
    version = dht("get", "c:1", "--json").json["version"]
    dht("put", "c:2", "value")
    dht("delete", "c:2")
    shown = dht("locate", "c:1", "--json").json
    assert shown["key"] == "c:1"
    assert 0 <= shown["token"] < 1 << 64
    assert sorted(replica["node_id"] for replica in shown["replicas"]) == ["n0", "n1", "n2"]
    held = [replica for replica in shown["replicas"] if replica["state"] == "live"]
    assert len(held) >= 2
    assert all(r["version"] == version and r["bytes"] == 45 and r["expires_at"] for r in held)
    text = dht("locate", "c:1").text
    assert text.startswith(f"token {shown['token']}\n")
    assert str(version) in text
    assert " UTC" in text
    states = [replica["state"] for replica in dht("locate", "c:2", "--json").json["replicas"]]
    assert states.count("tombstone") >= 2
    assert {r["state"] for r in dht("locate", "c:none", "--json").json["replicas"]} == {"absent"}


def test_ring_shows_the_ownership_share_of_each_node(
    run_cli: Any, helpers: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with helpers.local_cluster(4, tmp_path, per_node=PLACES) as started:
        monkeypatch.setenv("AGI_DHT_CONNECT", started.connect)
        shown = run_cli("ring", "--json").json
        assert (shown["cluster"], shown["epoch"], shown["factor"], shown["replicas"]) == ("dht", 1, 3, 3)
        nodes = {node["node_id"]: node for node in shown["nodes"]}
        assert sum(node["primary_share"] for node in nodes.values()) == pytest.approx(1)
        assert sum(node["replica_share"] for node in nodes.values()) == pytest.approx(3)
        assert nodes["n1"]["virtual_nodes"] == 300
        assert nodes["n1"]["weight"] == 2
        assert nodes["n1"]["primary_share"] == pytest.approx(0.4, abs=0.08)
        assert (nodes["n0"]["rack"], nodes["n0"]["zone"], nodes["n2"]["rack"]) == ("r1", "z1", "")
        assert all(node["reachable"] and node["state"] == "normal" for node in nodes.values())
        lines = run_cli("ring").text.splitlines()
        assert lines[0].split()[:3] == ["node", "address", "state"]
        assert len(lines) == 5
        assert lines[2].split()[-4:] == ["300", "2", "r2", "z1"]
        assert f"{nodes['n1']['primary_share']:.1%}" in lines[2]
        assert f"{nodes['n1']['replica_share']:.1%}" in lines[2]
        told = run_cli("topology", "--json").json
        assert (told["generation"], told["epoch"], len(told["voters"])) == (1, 1, 3)
        assert {m["node_id"] for m in told["members"] if m["voter"]} == set(told["voters"])
        assert {m["status"] for m in told["members"]} == {"ALIVE"}
        assert [(past["epoch"], past["note"]) for past in told["history"]] == [(1, "formed")]
        text = run_cli("topology").text
        assert "epoch 1 of generation 1, 3 replicas" in text
        assert text.splitlines()[-1].split() == ["1", "at", "formation", "formed"]
        later = [{**told["history"][0], "epoch": 7, "decided_ms": 1, "note": "done: n3 leaves"}]
        with monkeypatch.context() as forgetful:
            forgetful.setattr("agi.core.dht.cli.node_queries.histories", lambda *_: later)
            lines = run_cli("topology").text.splitlines()
        assert lines[-2].split() == ["7", "1970-01-01", "00:00:00", "UTC", "done:", "n3", "leaves"]
        assert lines[-1] == "no reachable node has a record of the epochs before 7"
        # The shares are those of real keys. `locate` names three replicas, the primary first.
        first = [run_cli("locate", f"r:{i}", "--json").json["replicas"] for i in range(3)]
        assert all(len({replica["node_id"] for replica in replicas}) == 3 for replicas in first)


def test_topology_history_is_merged_from_all_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    def past(epoch: int, generation: int = 1) -> dict[str, Any]:
        return {"generation": generation, "epoch": epoch, "digest": f"d{epoch}"}

    told: dict[str, Any] = {
        "old": [past(1), past(2), past(4)],
        "newcomer": [past(4), past(1005, 2)],
        "dead": Unavailable("it does not answer"),
        "away for a while": [past(2), past(3)],
    }

    async def ask(address: str, what: str, timeout_s: float) -> Any:
        assert (what, timeout_s) == ("history", 3.0)
        return told[address]

    monkeypatch.setattr(node_queries, "_query", ask)
    assert [each["epoch"] for each in node_queries.histories(list(told), 3.0)] == [1, 2, 3, 4, 1005]
    assert node_queries.histories(["dead"], 3.0) == []


def test_commands_while_nodes_die(run_cli: Any, helpers: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with helpers.local_cluster(3, tmp_path) as started:
        monkeypatch.setenv("AGI_DHT_CONNECT", started.connect)
        assert run_cli("put", "k", "value").code == 0
        started.run(started.cluster.kill(0))
        seconds = []
        for _ in range(3):
            began = time.monotonic()
            assert run_cli("get", "k") == (0, b"value", "")  # The client's warnings do not appear in the output.
            seconds.append(time.monotonic() - began)
        # An unresponsive address costs the 1 s timeout, while a refused connection fails immediately.
        assert min(seconds) < 0.9

        def n0_is_missed() -> Any:
            told = run_cli("status", "--json")
            return (
                told
                if not any(node.get("peers", {}).get("n0", {}).get("connected") for node in told.json["nodes"])
                else None
            )

        told = helpers.until(n0_is_missed)
        assert told.code == 13
        assert told.json["ready"] is False
        assert told.json["epoch"] == 1
        assert told.err == ""
        dead, *alive = told.json["nodes"]
        assert dead["node_id"] == "n0"
        assert not dead["reachable"]
        assert "nothing is listening at" in dead["error"]
        assert dead["address"] == started.cluster.addresses[0]
        assert all(node["ready"] for node in alive)
        assert all(node["peers"]["n0"]["connected"] is False and node["peers"]["n0"]["error"] for node in alive)
        lines = run_cli("status").text.splitlines()
        assert lines[1].split() == ["n0", started.cluster.addresses[0], "unreachable"]
        assert lines[2].endswith("1/2")
        assert not any(line.startswith("n1 to n0: ") for line in lines[4:])
        assert lines[4] == "failures tolerated now: 0 (quorums are 2 of 3 replicas)"
        assert lines[5] == "the cluster is under-replicated:"
        assert lines[6].startswith("n0 does not answer: ")

        def everybody_says_the_same() -> bool:
            """This takes a moment, because the nodes' views of the dead node are still converging."""
            here = run_cli("status", "--connect", started.cluster.addresses[2], "--json").json["nodes"]
            return bool(here == run_cli("status", "--json").json["nodes"])

        assert helpers.until(everybody_says_the_same)
        assert "normal, unreachable" in run_cli("ring").text.splitlines()[1]
        held = {r["node_id"]: r for r in run_cli("locate", "k", "--json").json["replicas"]}
        assert held["n0"]["state"] == "unreachable"
        assert held["n1"]["state"] == "live"
        assert "unreachable: " in run_cli("locate", "k").text
        nobody = run_cli("status", "--connect", started.cluster.addresses[0])
        assert nobody.code == 23
        assert nobody.out == b""
        assert nobody.err.startswith("error: ")

        started.run(started.cluster.kill(1))
        for arguments in (["get", "k"], ["put", "k", "v"], ["delete", "k"], ["scan"], ["dump"]):
            failed = run_cli(*arguments, "--timeout", "1", stdin=b"")
            assert failed.code in (12, 13, 26)
            assert failed.out == b""
            assert failed.err.startswith("error: ")
            assert "(needed 2 replicas, " in failed.err, arguments
        lines_in = b"".join(b'{"key": "l%d", "value": "v"}\n' % i for i in range(1500))
        failed = run_cli("load", "-", "--json", "--timeout", "1", stdin=lines_in)
        assert failed.code == 26
        assert failed.json["loaded"] == 0
        assert failed.json["stopped"]
        assert [each["source"] for each in failed.json["failed"]] == [f"-:{i + 1} (l{i})" for i in range(1000)]
        told = run_cli("status")
        assert told.code == 13
        assert "waiting" in told.text.splitlines()[3]
        assert "n2 is not ready: " in told.text


def test_a_cluster_that_has_not_formed(
    run_cli: Any, helpers: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with helpers.local_cluster(2, tmp_path, start=1) as started:
        monkeypatch.setenv("AGI_DHT_CONNECT", started.connect)
        told = run_cli("status", "--json")
        assert told.code == 13
        assert told.json["cluster"] is None
        assert told.json["epoch"] == 0
        assert told.json["failures_tolerated"] is None
        assert told.json["missing"] == []
        waiting, missing = told.json["nodes"]
        assert waiting["node_id"] == "n0"
        assert waiting["reachable"]
        assert not waiting["ready"]
        assert waiting["waiting_for"]
        assert missing["node_id"] == ""
        assert missing["address"] == started.cluster.addresses[1]
        assert "n0 waits: " in run_cli("status").text
        failed = run_cli("get", "k", "--timeout", "0.5")
        assert failed.code in (13, 23)
        assert failed.out == b""
        assert failed.err.startswith("error: ")


@pytest.mark.heavy
def test_wait_healthy_waits_for_as_many_nodes_as_it_is_given(run_cli: Any, helpers: Any, tmp_path: Path) -> None:
    with helpers.local_cluster(1, tmp_path) as started, ThreadPoolExecutor(1) as beside:
        two_addresses = f"{started.connect},{started.connect.replace('127.0.0.1', 'localhost')}"
        joining = beside.submit(started.run, started.cluster.add_node())
        told = run_cli("wait-healthy", "--wait", "100", "--connect", two_addresses)
        joining.result()
    assert told.code == 0, told
    assert "2 of 3 replicas exist" in told.err, told


def test_wait_healthy_waits_for_the_cluster_to_form(
    run_cli: Any, helpers: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection, "FIND_TIMEOUT_S", 0.01)  # The connect timeout of other commands.
    with helpers.local_cluster(2, tmp_path, start=1) as started, ThreadPoolExecutor(1) as beside:
        starting = beside.submit(started.run, started.cluster.start_node(1))
        told = run_cli("wait-healthy", "--wait", "30", "--connect", started.connect)
        starting.result()
    assert told.code == 0, told
    assert told.text == "each node has every key, but there are too few nodes\n", told
    told = run_cli("wait-healthy", "--wait", "0")
    assert told.code == 10
    assert told.err == "error: --timeout must be greater than 0; got 0\n"


def test_an_unresponsive_address_respects_the_timeout(dht: Any, cluster: Any) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        alone = dht("status", "--connect", address, "--timeout", "0.3")
        assert alone.code in (12, 23)
        assert alone.out == b""
        assert address in alone.err
        beside = dht("status", "--connect", f"{address},{cluster.cluster.addresses[0]}", "--timeout", "1")
        assert beside.code == 0
        assert beside.err.startswith(f"no response from {address}: ")
