"""Processes that start, wait, stop and return in any order: their messages and their service."""

from __future__ import annotations

import asyncio
import json
import resource
import signal
from contextlib import AsyncExitStack
from itertools import count
from pathlib import Path
from typing import Any

import pytest
from process_harness import ANY_PORTS, WAIT_S, asking, environment, held_ports, node, start
from waiting import result_of, until

from agi.core.dht.client import DHTClient
from agi.core.dht.errors import NotReady, Unavailable, from_wire
from agi.core.dht.local import LocalCluster
from agi.core.dht.node.lifecycle.limits import OPEN_FILES, open_files
from agi.core.dht.protocol.wire.messages import Get, Put
from agi.core.dht.types import Consistency


async def whole(client: DHTClient) -> None:
    """Waits until every node is connected to all others. `ready` only means that there are quorums."""

    async def missing() -> list[str]:
        status = await client.status()
        return [
            name
            for name, its in status.items()
            if not its.get("peers") or not all(p["connected"] for p in its["peers"].values())
        ]

    await result_of(missing, lambda found: not found)


def is_ready(status: dict[str, Any]) -> bool:
    return bool(status["ready"])


@pytest.mark.long
@pytest.mark.parametrize("last", [0, 2])
async def test_nodes_wait_for_their_last_peer_and_report_it(tmp_path: Path, last: int) -> None:
    with held_ports(3) as ports:
        async with AsyncExitStack() as stack:

            async def up(i: int) -> Any:
                peers = ",".join(f"127.0.0.1:{port}" for port in ports if port != ports[i])
                arguments = ["--port", ports[i], "--peers", peers, "--set", "network.reuse_port=true"]
                arguments += ["--set", "observability.log_format=json"]
                running = await stack.enter_async_context(node(tmp_path, *arguments, name=f"n{i}"))
                return running, await stack.enter_async_context(asking(running.address))

            missing = f"127.0.0.1:{ports[last]}"
            early = [await up(i) for i in range(3) if i != last]
            for running, asker in early:
                status = await asker.until_status(lambda status: "waiting for 1 of 2" in status["waiting_for"])
                assert f"({missing}: " in status["waiting_for"]
                assert "cannot connect" in status["waiting_for"]
                assert not status["ready"]
                assert status["epoch"] == 0

                def says(running: Any = running, reason: str = f"waiting for {missing} to start") -> bool:
                    return bool(running.events("bootstrap_waiting")[-1]["reason"] == reason)

                await until(says, "it is logged")
                assert running.events("topology_adopted") == []
                for request in (Put(1, Consistency.ONE, 5000, [b"k"], [b"v"]), Get(2, Consistency.ONE, 5000, [b"k"])):
                    error = from_wire(*(await asker.ask(request)).error)
                    assert isinstance(error, NotReady)
                    assert missing in str(error)
            late = await up(last)
            digests = set()
            for running, asker in [*early, late]:
                status = await asker.until_status(is_ready)
                assert status["epoch"] == 1
                assert status["keys"] == 0
                await until(lambda running=running: running.events("topology_adopted"), "it is logged")
                (adopted,) = running.events("topology_adopted")
                digests.add(adopted["digest"])
                assert len(adopted["members"]) == 3
            assert len(digests) == 1


@pytest.mark.long
async def test_a_restarted_node_resumes_its_topology_while_the_others_are_down(tmp_path: Path) -> None:
    async with LocalCluster(3, tmp_path) as cluster:
        async with DHTClient() as client:
            await client.connect(cluster.addresses)
            await whole(client)
            await client.put("k", b"v", consistency="ALL")
        assert [await cluster.stop_node(i) for i in range(3)] == [0, 0, 0]
        alone = await cluster.start_node(0)
        async with asking(alone.announced["address"]) as asker:
            status = await asker.query("status")
            assert status["epoch"] == 1
            assert status["boot"] == 2
            assert not status["ready"]
            assert status["waiting_for"].startswith("too few peers are connected for quorums: n1, n2 missing (")
            numbers = count(10)  # First the node waits a moment for the others.
            read = await result_of(
                lambda: asker.ask(Get(next(numbers), Consistency.ONE, 5000, [b"k"])),
                lambda reply: reply.error is None or type(from_wire(*reply.error)) is not NotReady,
            )
            assert read.error is None
            assert read.records[0].endswith(b"v")
            for request in (
                Put(2, Consistency.QUORUM, 5000, [b"k"], [b"w"]),
                Get(3, Consistency.QUORUM, 5000, [b"k"]),
            ):
                ((_, wire),) = (await asker.ask(request)).errors
                error = from_wire(*wire)
                assert type(error) is Unavailable
                assert (error.needed, error.answered) == (2, 1)
        await cluster.start_node(1)
        await cluster.wait_ready()
        async with DHTClient() as client:  # Two of three nodes are a quorum again.
            await client.connect(cluster.addresses[:2])
            assert await client.get("k") == b"v"
            await client.put("k", b"w")
            await cluster.start_node(2)
            await whole(client)
            assert await client.get("k", consistency="ALL") == b"w"


async def test_node_restarted_on_another_port_is_found_there(tmp_path: Path) -> None:
    """It has the same data directory, so it is the same node. Its peers learn the new address from a new epoch."""
    async with LocalCluster(3, tmp_path) as cluster, DHTClient() as client:
        await client.connect(cluster.addresses)
        await client.put("k", b"v", consistency="ALL")
        await cluster.kill(1)
        with held_ports(1) as (port,):
            arguments = ["--node-id", "n1", "--port", port, "--path", tmp_path / "n1"]
            arguments += [
                "--peers",
                f"{cluster.addresses[0]},{cluster.addresses[2]}",
                "--set",
                "network.reuse_port=true",
            ]
            async with node(tmp_path, *arguments, name="moved", storage="rocksdb"), asyncio.timeout(WAIT_S):
                topology = await result_of(client.topology, lambda found: found["epoch"] >= 2)
                [moved] = [member for member in topology["members"] if member["node_id"] == "n1"]
                assert moved["address"] == f"127.0.0.1:{port}"
                await whole(client)
                assert await client.put("k", b"w", consistency="ALL") > 0
                await cluster.kill(0)  # The node that moved is needed now.
                assert await client.get("k") == b"w"
                history = await client.history()
                assert [past["epoch"] for past in history] == [1, 2]
                assert "n1 moved" in history[1]["note"]


def test_node_raises_its_open_file_limit_to_the_maximum() -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(soft, 1024), hard))
    try:
        allowed = open_files()
        assert resource.getrlimit(resource.RLIMIT_NOFILE) == (allowed, hard)
        assert allowed == (OPEN_FILES if hard == resource.RLIM_INFINITY else min(OPEN_FILES, hard)) == open_files()
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


async def test_node_logs_its_data_directory_and_whether_it_has_data(tmp_path: Path) -> None:
    """A node that is started from another directory finds no data, and its first log line has to show that."""
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "letter.txt").touch()
    for holds in ("nothing yet: it is new", "data"):
        async with node(tmp_path, "--node-id", "a", "--path", "data", storage="rocksdb") as running:
            lines = [json.loads(line) for line in running.said().splitlines()]
            first = next(line for line in reversed(lines) if line["event"] == "starting")
            assert (first["data_folder"], first["holds"]) == (str(tmp_path / "data"), holds)
            async with asking(running.address) as asker:
                assert (await asker.query("status"))["data_folder"] == str(tmp_path / "data")
            assert lines[0]["event"] == "starting"
            others = [line["such_as"] for line in lines if line["event"] == "folder_has_other_files"]
            assert others == ["letter.txt"], "only the node that made the store among them says so"


async def test_node_keeps_its_stored_id_on_another_port(tmp_path: Path) -> None:
    async with node(tmp_path, "--path", "data", storage="rocksdb") as running, DHTClient() as client:
        first = running.announced["node_id"]
        assert first == running.address
        await client.connect([running.address])
        await client.put("k", b"v")
    with held_ports(1) as (port,):
        arguments = ["--path", "data", "--port", port, "--set", "network.reuse_port=true"]
        async with node(tmp_path, *arguments, storage="rocksdb") as running, DHTClient() as client:
            assert (running.announced["node_id"], running.address) == (first, f"127.0.0.1:{port}")
            await client.connect([running.address])
            assert await client.get("k") == b"v"


async def test_an_empty_peers_variable_forms_a_single_node_cluster_and_is_reported(tmp_path: Path) -> None:
    arguments = ["--port", 0, "--storage", "memory", *ANY_PORTS]
    running = await start(tmp_path, *arguments, environ=environment(DHT_PEERS=""))
    try:
        (line,) = running.events("no_peers")
        assert line["reason"].startswith("environment variable DHT_PEERS is empty")
    finally:
        assert await running.end() == 0


async def test_sighup_reopens_the_log_without_stopping_the_node(tmp_path: Path) -> None:
    async with node(tmp_path, "--port", "0", "--storage", "memory", *ANY_PORTS) as running:
        moved = running.log.rename(tmp_path / "node.log.1")
        running.send(signal.SIGHUP)
        await until(
            lambda: running.log.exists() and running.events("looks_at_files_again"), "the new file has the line"
        )
        assert "looks_at_files_again" not in moved.read_text()
        assert await running.end() == 0
