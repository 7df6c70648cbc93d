"""Three of five processes are lost permanently. The operator runs a recovery, and a lost node that returns joins as a
new member."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterable
from pathlib import Path

import pytest
from end_to_end.changes_processes_support import cli
from end_to_end.recovery_processes_support import QUICK
from process_harness import WAIT_S
from waiting import until

from agi.core.dht.client import DHTClient
from agi.core.dht.local import LocalCluster
from agi.core.dht.types import Consistency

KEYS = [f"k{i}" for i in range(300)]


async def all_held_dead(client: DHTClient, names: Iterable[str]) -> bool:
    """Whether every node that answers considers these members dead."""
    held = [state["peers"] for state in (await client.status()).values() if "peers" in state]
    return all(peers[name]["status"] == "DEAD" for peers in held for name in names)


@pytest.mark.long
async def test_cluster_recovers_from_losing_three_of_five_nodes(tmp_path: Path) -> None:
    async with LocalCluster(5, tmp_path, settings=QUICK) as cluster:
        async with DHTClient(timeout=10) as client:
            await client.connect(cluster.addresses)
            await client.put_many({key: key.encode() for key in KEYS}, consistency=Consistency.ALL)
            held = {key: (await client.locate(key))["replicas"].keys() for key in KEYS}
        gone = {key for key in KEYS if held[key] <= {"n2", "n3", "n4"}}
        connect = ",".join(cluster.addresses[:2])

        code, said = await cli("topology", "recover", "--lost", "n2,n3,n4", "--confirm", "dht", "--connect", connect)
        assert code == 17
        assert "a majority of the voters" in said
        for i in (2, 3, 4):
            await cluster.kill(i)

        async with DHTClient(timeout=10) as client, asyncio.timeout(WAIT_S):
            await client.connect(cluster.addresses[:2])
            await until(lambda: all_held_dead(client, ("n2", "n3", "n4")), every_s=0.05)
        code, said = await cli("status", "--json", "--connect", connect)
        assert {node["node_id"] for node in json.loads(said)["nodes"] if node["reachable"]} == {"n0", "n1"}
        code, said = await cli("remove", "n4", "--connect", connect)
        assert code == 17
        assert "too few replicas are reachable to move their data" in said
        shown = ("remove", "n4", "--dry-run", "--json", "--connect", connect)
        code, said = await cli(*shown)
        assert code == 17
        assert "too few replicas are reachable to move their data" in said
        code, said = await cli(*shown, "--lose-data")
        plan = json.loads(said)
        assert code == 0, said
        assert plan["note"] == "n4 given up for lost", said
        assert plan["moves"], said
        code, said = await cli("topology", "recover", "--lost", "n2,n3", "--connect", connect)
        assert code == 17
        assert "n4: neither listed as lost nor reachable from n" in said
        code, said = await cli("topology", "recover", "--lost", "n2,n3,n4", "--connect", connect)
        assert code == 0, said
        assert "nothing was changed. To begin the recovery, add --confirm dht" in said, said
        assert "generation 2, epoch 1001" in said
        assert "permanently lost: n2, n3, n4" in said
        assert "survivors, which must all consent: n0, n1" in said
        assert "no replica left: they are gone" in said
        code, said = await cli("topology", "recover", "--lost", "n2,n3,n4", "--confirm", "yes", "--connect", connect)
        assert code == 10
        assert "confirmed with the cluster's name" in said
        code, said = await cli("topology", "--json", "--connect", connect)
        assert (json.loads(said)["generation"], json.loads(said)["epoch"]) == (1, 1)

        confirmed = "topology", "recover", "--lost", "n2,n3,n4", "--confirm", "dht", "--connect", connect
        for _ in range(2):  # An operator who missed the outcome runs it again.
            code, said = await cli(*confirmed)
            assert code == 0, said
            assert "done: recovered without n2, n3, n4" in said, said
        code, said = await cli("topology", "--connect", connect)
        assert code == 0
        assert "epoch 1002 of generation 2" in said
        code, said = await cli("wait-healthy", "--connect", connect)
        assert code == 0, said
        async with DHTClient(timeout=10) as client:
            await client.connect(cluster.addresses[:2])
            found = await client.get_many(KEYS, consistency=Consistency.ALL)
            assert {key for key, value in found.items() if value is None} == gone
            await client.put_many(dict.fromkeys(KEYS, b"new"))

        # A lost node starts after all. The cluster has removed it, although the lost nodes were a majority of the old
        # voters. It joins as new.
        back = await cluster.start_node(2)
        await until(lambda: (tmp_path / "n2.removed-1").is_dir(), "its data is set aside")
        code, said = await cli("wait-healthy", "--connect", cluster.addresses[2], "--wait", "30")
        assert code == 0, said
        assert "recovered without n2, n3, n4" in cluster.log(2).read_text()
        async with DHTClient(timeout=10) as client:
            await client.connect([cluster.addresses[2]])
            members = {m["node_id"]: m["state"] for m in (await client.topology())["members"]}
            assert members == dict.fromkeys(("n0", "n1", "n2"), "normal")
            assert set((await client.get_many(KEYS, consistency=Consistency.ALL)).values()) == {b"new"}
        assert back.process.returncode is None
