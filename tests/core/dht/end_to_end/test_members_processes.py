"""Operator tasks on node processes: weights, replacement, leaving on SIGTERM, and refused commands."""

from __future__ import annotations

import asyncio
import contextlib
import json
import shutil
import signal
import subprocess
import sys
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import pytest
from contract.storage_harness import redis_server
from end_to_end.changes_processes_support import Load, cli, dead
from end_to_end.recovery_processes_support import QUICK
from process_harness import ANY_PORTS, ONE_CLOCK, asking, node, options, refused
from waiting import HANG_S, until

from agi.core.dht.client import DHTClient
from agi.core.dht.errors import BootstrapConflict, ClonedNode, DHTError, FolderMismatch
from agi.core.dht.local import LocalCluster
from agi.core.dht.proto.dht_pb2 import GetRequest, PutRequest
from agi.core.dht.proto.dht_pb2_grpc import DHTStub
from agi.core.dht.types import Consistency

KEYS = [f"k{i}" for i in range(300)]
JSON_LOG = ("--set", "observability.log_format=json")


async def topology(connect: str) -> dict[str, Any]:
    code, said = await cli("topology", "--json", "--connect", connect)
    assert code == 0, said
    found: dict[str, Any] = json.loads(said)
    return found


@pytest.mark.long
async def test_a_node_is_reweighted_and_leaves_on_sigterm(tmp_path: Path) -> None:
    async with LocalCluster(3, tmp_path, settings=ONE_CLOCK) as cluster, DHTClient(timeout=10) as client:
        await client.connect(cluster.addresses)
        await client.put_many({key: key.encode() for key in KEYS}, consistency=Consistency.ALL)
        connect = ",".join(cluster.addresses)
        code, said = await cli("plan", "--connect", connect)
        assert code == 0
        assert said.startswith("(new node) joins: ")
        assert "75.0%" in said
        load = Load(client, 4)
        arguments = ("--peers", connect, "--node-id", "n3", "--leave", *JSON_LOG, *options(ONE_CLOCK))
        async with node(tmp_path, *arguments, name="n3", storage="rocksdb") as joiner:
            assert (await cli("wait-healthy", "--connect", joiner.address))[0] == 0
            code, said = await cli("weight", "n3", "0.5", "--dry-run", "--json", "--connect", connect)
            plan = json.loads(said)
            assert plan["note"] == "n3 gets weight 0.5 instead of 1"
            assert plan["shares"]["n3"]["ideal"] < 0.5
            assert (await topology(connect))["epoch"] == 3
            code, said = await cli("weight", "n3", "0.5", "--connect", connect)
            assert code == 0, said
            assert "done: n3 gets weight 0.5 instead of 1" in said, said
            assert (await topology(connect))["epoch"] == 5
            joiner.send(signal.SIGTERM)
            assert await joiner.ended() == 0
            assert [event["epoch"] for event in joiner.events("leaving")] == [6]
        await load.end()
        assert load.failures == []
        assert (tmp_path / "n3.removed-1").is_dir()
        ended = await refused(tmp_path, "--port", 0, *ANY_PORTS, "--node-id", "n3", "--path", tmp_path / "n3")
        assert ended.code == BootstrapConflict.exit_code, "it would form another cluster"
        assert str(tmp_path / "n3.removed-1") in ended.error
        assert "--peers" in ended.error
        assert [m["node_id"] for m in (await topology(connect))["members"]] == ["n0", "n1", "n2"]
        assert await client.get_many(KEYS, consistency=Consistency.ALL) == {key: key.encode() for key in KEYS}


@pytest.mark.long
async def test_redis_backed_node_rejoins_as_a_new_member_after_leaving(tmp_path: Path) -> None:
    alone = ("--set", "replication.factor=1", *JSON_LOG, *options(ONE_CLOCK))
    with redis_server(tmp_path, "--appendonly", "yes", "--appendfsync", "always") as server:
        async with node(tmp_path, *alone, "--node-id", "a", name="a") as a:
            again = ("--peers", a.address, "--node-id", "b", "--set", f"storage.redis_url={server.url}", *alone)
            for life in range(2):
                async with node(tmp_path, *again, "--leave", name=f"b{life}", storage="redis") as b:
                    async with asking(b.address) as asker:
                        await asker.until_status(lambda status: status["ready"])
                    b.send(signal.SIGTERM)
                    assert await b.ended() == 0
                    assert [event["where"] for event in b.events("data_set_aside")] == ["dht:b:removed:*"]
            assert [member["node_id"] for member in (await topology(a.address))["members"]] == ["a"]


@pytest.mark.long
async def test_a_node_removed_while_down_rejoins_as_a_new_member(tmp_path: Path) -> None:
    """This also holds without peers in its configuration, like the first node of a cluster. It does not form another
    cluster."""
    async with LocalCluster(4, tmp_path, settings=QUICK) as cluster, DHTClient(timeout=10) as client:
        await client.connect(cluster.addresses[1:])
        await client.put_many({key: key.encode() for key in KEYS}, consistency=Consistency.ALL)
        await cluster.kill(0)
        connect = ",".join(cluster.addresses[1:])
        await dead(client, "n0")
        code, said = await cli("remove", "n0", "--connect", connect)
        assert code == 0, said
        await client.put_many(dict.fromkeys(KEYS, b"new"), consistency=Consistency.ALL)
        async with node(tmp_path, "--node-id", "n0", *options(QUICK), name="n0", storage="rocksdb") as back:
            await until(lambda: (tmp_path / "n0.removed-1").is_dir(), "its data is set aside")
            code, said = await cli("wait-healthy", "--connect", back.address, "--wait", "30")
            assert code == 0, said
            assert [m["node_id"] for m in (await topology(back.address))["members"]] == ["n0", "n1", "n2", "n3"]
            assert await client.get_many(KEYS, consistency=Consistency.ALL) == dict.fromkeys(KEYS, b"new")
            assert back.process.returncode is None


async def test_node_that_cannot_leave_reports_it_and_stops(tmp_path: Path) -> None:
    async with node(tmp_path, "--leave", *JSON_LOG, storage="rocksdb") as alone:
        async with asking(alone.address) as asker:
            await asker.until_status(lambda status: status["ready"])
        alone.send(signal.SIGTERM)
        assert await alone.ended() == 0
        [said] = alone.events("not_left")
        assert "is the only node" in said["reason"]
    assert (tmp_path / "n").is_dir()  # The node keeps its identity.
    async with node(tmp_path, "--leave", "--peers", "127.0.0.1:1", *JSON_LOG, name="m") as waiting:
        waiting.send(signal.SIGTERM)
        assert await waiting.ended() == 0
        assert waiting.events("not_left")[0]["reason"] == "the node has not joined a cluster yet"


@pytest.mark.long
async def test_unfinished_leave_times_out(tmp_path: Path) -> None:
    async with LocalCluster(3, tmp_path, settings=ONE_CLOCK) as cluster:
        connect = ",".join(cluster.addresses)
        slow = ("--leave", "--leave-timeout", "1.5", "--set", "migration.bytes_per_s=1024", *options(ONE_CLOCK))
        async with node(tmp_path, "--peers", connect, "--node-id", "n3", *slow, *JSON_LOG, name="n3") as joiner:
            assert (await cli("wait-healthy", "--connect", joiner.address))[0] == 0
            for i in range(2):
                cluster.node(i).process.send_signal(signal.SIGSTOP)  # Without them the voters have no majority.
            joiner.send(signal.SIGTERM)
            assert await joiner.ended() == 0
            assert "did not finish within 1.5 s" in joiner.events("not_left")[0]["reason"]
            for i in range(2):
                cluster.node(i).process.send_signal(signal.SIGCONT)


@pytest.mark.long
async def test_a_dead_node_is_replaced_and_a_wiped_one_replaces_itself(tmp_path: Path) -> None:
    async with LocalCluster(3, tmp_path, settings=QUICK) as cluster, DHTClient(timeout=10) as client:
        await client.connect(cluster.addresses[:2])
        await client.put_many({key: key.encode() for key in KEYS}, consistency=Consistency.ALL)
        connect = ",".join(cluster.addresses[:2])
        code, said = await cli("replace", "n2", "--connect", connect)
        assert code == 17
        assert "n2, which is not known to be dead" in said
        arguments = ["--peers", connect, "--replace", "n2", *JSON_LOG, *options(QUICK)]
        async with node(tmp_path, *arguments, "--node-id", "n3", name="n3", storage="rocksdb") as joiner:
            async with asking(joiner.address) as asker:
                await asker.until_status(lambda s: "n3 cannot replace n2, which is not known" in s["waiting_for"])
                assert (await topology(connect))["epoch"] == 1
                await cluster.kill(2)
                await asker.until_status(lambda status: status["ready"])
            code, said = await cli("wait-healthy", "--connect", joiner.address)
            assert code == 0, said
            found = await topology(connect)
            assert found["epoch"] == 3
            assert found["history"][-1]["note"] == "done: n3 replaces n2"
            assert await client.get_many(KEYS, consistency=Consistency.ALL) == {key: key.encode() for key in KEYS}
            await joiner.end(signal.SIGKILL)

        # Its disk is replaced, too. First it is started as if nothing had happened.
        shutil.rmtree(tmp_path / "n3")
        async with node(tmp_path, "--peers", connect, "--node-id", "n3", name="n3", storage="rocksdb") as wiped:
            async with asking(wiped.address) as asker:
                status = await asker.until_status(lambda s: "a disk that the cluster does not know" in s["waiting_for"])
                assert "start the node with `--replace n3`" in status["waiting_for"]
                assert status["epoch"] == 0
            assert (await topology(connect))["epoch"] == 3
        await dead(client, "n3")
        code, said = await cli("replace", "n3", "--json", "--connect", connect)
        plan = json.loads(said)
        assert plan["command"][:6] == ["agi-dht", "serve", "--replace", "n3", "--peers", connect]
        assert plan["moves"]["(new node)"]["share"] == 1.0
        waits = asyncio.create_task(cli("replace", "n3", "--wait", "60", "--connect", connect))
        arguments = ["--peers", connect, "--replace", "n3", "--node-id", "n3", *options(QUICK)]
        async with node(tmp_path, *arguments, name="n3", storage="rocksdb") as restarted:
            code, said = await waits
            assert code == 0, said
            assert "done: n3 joins in its own place, with a new disk" in said, said
            code, said = await cli("wait-healthy", "--connect", restarted.address)
            assert code == 0, said
            assert await client.get_many(KEYS, consistency=Consistency.ALL) == {key: key.encode() for key in KEYS}


def is_waiting(said: str, status: dict[str, Any]) -> bool:
    return said in status["waiting_for"]


@pytest.mark.long
async def test_refused_joiners_get_the_reason_and_change_nothing(tmp_path: Path) -> None:
    async with LocalCluster(3, tmp_path, settings=QUICK) as cluster:
        connect = ",".join(cluster.addresses)
        cases: list[tuple[list[str], str]] = [
            (["--node-id", "other", "--set", "cluster.name=other"], "cluster is 'other' at other and 'dht' at n"),
            (["--node-id", "lost", "--advertise", "127.0.0.1:1"], "cannot connect to 127.0.0.1:1"),
            (["--node-id", "n3", "--replace", "n9"], "n3 cannot replace 'n9', which is not a member"),
            (["--node-id", "n3", "--replace", "n1"], "n3 cannot replace n1, which is not known to be dead"),
            (["--node-id", "n1", "--replace", "n1"], "n1 cannot replace n1, which is not known to be dead"),
        ]
        for number, (arguments, said) in enumerate(cases):
            async with (
                node(tmp_path, "--peers", connect, *arguments, name=f"j{number}") as joiner,
                asking(f"127.0.0.1:{joiner.announced['port']}") as asker,
            ):
                status = await asker.until_status(partial(is_waiting, said))
                assert not status["ready"]
                assert status["epoch"] == 0
        async with node(tmp_path, "--peers", connect, "--node-id", "n1", name="second") as second:
            assert await second.ended() == ClonedNode.exit_code
            assert second.said().splitlines()[-1].startswith("error: another node runs as n1")
        found = await topology(connect)
        assert found["epoch"] == 1
        assert len(found["members"]) == 3
        async with DHTClient(timeout=10) as client:
            await client.connect(cluster.addresses)
            await client.put("k", b"v", consistency=Consistency.ALL)
            for call in (
                client.leave("n1"),
                client.remove("n1"),
                client.set_weight("n1", -1),
                client.set_weight("n9", 1),
                client.recover(["n1"], confirm="dht"),
                client.plan("replace", "n1"),
            ):
                with pytest.raises(DHTError):
                    await call
        assert (await topology(connect))["epoch"] == 1


@pytest.mark.long
async def test_node_on_a_copied_directory_is_refused(tmp_path: Path) -> None:
    """A copy with another name is refused immediately. A copy with the same name is refused once the original has
    restarted. This holds for every start of the copy, as long as the original runs."""
    async with LocalCluster(3, tmp_path, settings=QUICK) as cluster:
        connect = ",".join(cluster.addresses)
        await cluster.stop_node(2)
        shutil.copytree(tmp_path / "n2", tmp_path / "copy")
        peers = ["--peers", ",".join(cluster.addresses[:2])]
        arguments = ["--port", 0, *ANY_PORTS, "--path", tmp_path / "copy", *peers]
        ended = await refused(tmp_path, *arguments, "--node-id", "n3")
        assert ended.code == FolderMismatch.exit_code
        assert "the data directory belongs to node n2, not n3" in ended.error
        await cluster.start_node(2)
        await cluster.wait_ready()
        await cluster.stop_node(2)
        await cluster.start_node(2)
        await cluster.wait_ready()
        for name, why in (
            ("copy", "restored or copied data directory: its boot counter is 2, 3 was seen"),
            ("copy", "restored or copied data directory: its start 3 was not the one"),
            ("copy", "restored or copied data directory: its start 3 was not the one"),
            ("running", "still running or has only just exited"),
        ):
            if name == "running":
                # Once the original has stored the time again, its copy would be refused as outdated instead.
                await cluster.stop_node(2)
                await cluster.start_node(2)
                await cluster.wait_ready()
                shutil.copytree(tmp_path / "n2", tmp_path / name, ignore=shutil.ignore_patterns("*.sock"))
            async with node(tmp_path, "--node-id", "n2", *peers, name=name, storage="rocksdb") as clone:
                await until(lambda clone=clone, why=why: why in clone.said(), "")
                async with asking(clone.address) as asker:
                    status = await asker.until_status(partial(is_waiting, "ClonedNode: n2 "))
                    assert not status["ready"]
        found = await topology(connect)
        assert found["epoch"] == 1


@pytest.mark.parametrize("lost", [(), (2,)], ids=["all copies", "two of three copies"])
@pytest.mark.long
async def test_copied_directories_form_a_new_cluster_elsewhere_beside_the_old_one(
    tmp_path: Path, lost: tuple[int, ...]
) -> None:
    """The copies are taken one node at a time, like a nightly backup. Peers stream data to a node whose copy is
    lost."""
    keys = {f"k{i}": b"%d" % i for i in range(200)}
    (tmp_path / "old").mkdir()
    (tmp_path / "new").mkdir()
    async with LocalCluster(3, tmp_path / "old", settings=QUICK) as old, DHTClient(timeout=10) as client:
        await client.connect(old.addresses)
        await client.put_many(keys)
        assert await client.incr("visits") == 1
        for i in range(3):
            await old.stop_node(i)
            shutil.copytree(tmp_path / "old" / f"n{i}", tmp_path / "new" / f"n{i}")
            await old.start_node(i)
            await old.wait_ready()
        for i in range(3):
            for _ in range(2):  # A careful operator may repeat it.
                done = await asyncio.to_thread(
                    subprocess.run,
                    [sys.executable, "-m", "agi.core.dht.cli", "restore-folder", tmp_path / "new" / f"n{i}"],
                    capture_output=True,
                    check=True,
                )
            assert f"--node-id n{i}. The new cluster needs all of n0, n1, n2" in done.stdout.decode()
        for i in lost:
            shutil.rmtree(tmp_path / "new" / f"n{i}")
        filled = {i: {"cluster.replaces": f"n{i}"} for i in lost}
        started = LocalCluster(3, tmp_path / "new", settings=QUICK, per_node=filled)
        async with started as new, DHTClient(timeout=10) as restored:
            await restored.connect(new.addresses)
            assert await restored.get_many(list(keys)) == keys
            assert await restored.incr("visits") == 2
            await restored.wait_healthy(20)
            await new.stop_node(0)  # It works like any other cluster.
            await new.start_node(0)
            await new.wait_ready()
            await client.put("k0", b"old")
            assert await restored.get("k0") == b"0"
            assert await client.incr("visits") == 2
            assert (await restored.topology())["digest"] != (await client.topology())["digest"]


@pytest.mark.long
async def test_a_node_whose_peers_belong_to_two_clusters_changes_neither(tmp_path: Path) -> None:
    async with (
        node(tmp_path, "--node-id", "a", name="a") as first,
        node(tmp_path, "--node-id", "b", name="b") as second,
    ):
        peers = f"{first.address},{second.address}"
        async with (
            node(tmp_path, "--node-id", "n", "--peers", peers, name="n") as bridge,
            asking(bridge.address) as asker,
        ):
            await asker.until_status(partial(is_waiting, "these peers belong to two clusters"))
            async with node(tmp_path, "--node-id", "c", "--peers", second.address, name="c") as right:
                async with asking(right.address) as joined:
                    await joined.until_status(lambda status: status["ready"])
                assert (await topology(first.address))["epoch"] == 1
                members = (await topology(second.address))["members"]
                assert [member["node_id"] for member in members] == ["b", "c"]


@pytest.mark.long
@pytest.mark.parametrize("name", ["n0", "new"])
async def test_a_wiped_node_without_peers_serves_no_empty_store(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with LocalCluster(3, tmp_path, storage="memory") as cluster:
        await cluster.kill(0)
        await asyncio.sleep(2)  # The others' backoff reaches its maximum.
        command = [*cluster.command(0), "--node-id", name, "--set", "redis.port=0"]
        at = command.index("--peers")
        del command[at : at + 2]
        monkeypatch.setattr(cluster, "command", lambda i: command)
        wiped = await cluster.start_node(0)
        with pytest.raises(DHTError, match="whose data this node lacks"):
            async with DHTClient.open(cluster.addresses[0], timeout=1) as client:
                await client.get("k")
        async with grpc.aio.insecure_channel(cluster.addresses[0]) as channel:
            for call in (DHTStub(channel).Get(GetRequest(key="k")), DHTStub(channel).Put(PutRequest(key="k"))):
                with pytest.raises(grpc.aio.AioRpcError, match=r"whose data this node lacks.* --replace n0`"):
                    await call
        reader, writer = await asyncio.open_connection("127.0.0.1", wiped.announced["redis_port"])
        with contextlib.closing(writer):
            writer.write(b"GET k\r\n")
            assert (await asyncio.wait_for(reader.readline(), HANG_S)).startswith(b"-")
