"""Processes join and leave a running cluster under load, driven by CLI commands."""

from __future__ import annotations

import asyncio
import contextlib
import signal
import time
from pathlib import Path

import pytest
from end_to_end.changes_processes_support import PAUSE_S, VALUES, Load, cli, dead
from process_harness import ONE_CLOCK, node, options
from waiting import until

from agi.core.dht.client import DHTClient
from agi.core.dht.errors import DHTError, OutcomeUnknown
from agi.core.dht.local import LocalCluster
from agi.core.dht.types import Consistency


@pytest.mark.long
@pytest.mark.timeout(300)
async def test_a_process_joins_under_load_and_leaves_again_and_one_is_replaced(tmp_path: Path) -> None:
    settings = {**ONE_CLOCK, "health.heartbeat_interval_ms": "200", "health.probe_timeout_ms": "100"}
    async with LocalCluster(3, tmp_path, settings=settings) as cluster, DHTClient(timeout=10) as client:
        await client.connect(cluster.addresses)
        await client.put_many(VALUES, consistency=Consistency.ALL)
        load = Load(client, 8)
        connect = ",".join(cluster.addresses)
        arguments = ("--peers", connect, *options(settings))
        async with node(tmp_path, *arguments, "--node-id", "n3", name="n3", storage="rocksdb") as joiner:
            code, said = await cli("wait-healthy", "--connect", joiner.address, "--wait", "30")
            assert (code, [line for line in said.splitlines() if "has filled" not in line]) == (0, ["fully replicated"])
            members = {member["node_id"]: member["state"] for member in (await client.topology())["members"]}
            assert members == dict.fromkeys(("n0", "n1", "n2", "n3"), "normal")
            located = await client.locate("k0")
            assert all(held["state"] == "live" for held in located["replicas"].values())
            code, said = await cli("topology", "--connect", joiner.address)
            assert code == 0, said
            assert said.splitlines()[-1].split() == ["1", "at", "formation", "formed"], said
            code, said = await cli("leave", "n3", "--connect", connect)
            assert code == 0, said
            assert "done: n3 leaves" in said
            assert await joiner.ended() == 0
        assert load.failures == []
        assert not (tmp_path / "n3").exists()
        assert (tmp_path / "n3.removed-1").is_dir()

        await cluster.kill(2)
        await dead(client, "n2")
        known = time.monotonic()
        code, said = await cli("replace", "n2", "--dry-run", "--connect", connect)
        assert code == 0, said
        assert said.startswith("(new node) replaces n2: "), said
        assert "agi-dht serve" not in said, said
        async with node(tmp_path, *arguments, "--node-id", "n4", "--replace", "n2", name="n4") as joiner:
            after = await client.wait_replaced("n2", timeout=30)
            assert [member["node_id"] for member in after["members"]] == ["n0", "n1", "n4"]
            await asyncio.sleep(0.3)  # This load runs with the new replica sets.
            await load.end()
            assert [error for began, error in load.failures if began > known] == []
            # These calls were in flight at the kill.
            assert {type(error) for _, error in load.failures} <= {OutcomeUnknown}
            assert await client.get_many(VALUES, consistency=Consistency.ALL) == VALUES
            assert await client.get_many(load.written, consistency=Consistency.ALL) == load.written
            await client.wait_healthy(30)
            assert await cli("leave", "n1", "--connect", connect) == (
                17,
                "error: without n1 there are 2 nodes for 3 replicas: add one first, or use --force\n",
            )


async def member_of(client: DHTClient, name: str) -> set[str]:
    """The members, once this node is one of them and no membership change is in progress."""
    async with asyncio.timeout(60):
        while True:
            with contextlib.suppress(DHTError):  # The queried node is not a member yet.
                topology = await client.topology()
                names = {member["node_id"] for member in topology["members"]}
                if name in names and not topology["in_transition"]:
                    return names
            await asyncio.sleep(0.1)


@pytest.mark.long
async def test_a_joiner_retries_after_another_node_fails_its_join(tmp_path: Path) -> None:
    """n3 dies during the join and is evicted. The joining process then restarts and joins without an operator
    command."""
    settings = {
        **ONE_CLOCK,
        "health.heartbeat_interval_ms": "200",
        "health.probe_timeout_ms": "100",
        "health.suspicion_mult": "2",
        "health.suspicion_max_mult": "2",
        "migration.join_timeout_ms": "2000",
        "migration.eviction_timeout_ms": "3000",
    }
    async with LocalCluster(5, tmp_path, settings=settings) as cluster, DHTClient(timeout=10) as client:
        await client.connect(cluster.addresses[:3])
        await client.put_many(VALUES, consistency=Consistency.ALL)
        slow = (*options(ONE_CLOCK), "--set", "migration.bytes_per_s=40000", "--set", "observability.log_format=json")
        joining = ("--peers", ",".join(cluster.addresses), "--node-id", "n5", *slow)
        async with node(tmp_path, *joining, name="n5", storage="rocksdb") as joiner:
            await until(lambda: joiner.events("topology_adopted"), "the transition")
            await cluster.kill(3)
            await until(lambda: joiner.events("asks_again"), "a second life")
            assert joiner.events("asks_again")[0]["address"] == joiner.address
            assert (tmp_path / "n5.removed-1").is_dir()
            assert await member_of(client, "n5") == {"n0", "n1", "n2", "n4", "n5"}
            assert await client.get_many(VALUES, consistency=Consistency.ALL) == VALUES
            assert await joiner.end() == 0


@pytest.mark.long
async def test_no_call_fails_while_a_single_node_becomes_three(tmp_path: Path) -> None:
    arguments = [*options(ONE_CLOCK)]
    async with (
        node(tmp_path, *arguments, "--node-id", "a", name="a", storage="rocksdb") as first,
        DHTClient(timeout=10, retry_count=0) as client,
    ):
        await client.connect([first.address])
        await client.put_many(VALUES)
        load = Load(client, 4)
        counts = [0, 0]
        grows = True

        async def count(which: int) -> None:
            while grows:
                counts[which] += 1
                assert await client.incr(f"n{which}") == counts[which]
                await client.update("both", lambda value: b"%d" % (int(value or 0) + 1))
                await asyncio.sleep(PAUSE_S)

        counting = [asyncio.create_task(count(which)) for which in range(2)]
        arguments += ["--peers", first.address]
        async with (
            node(tmp_path, *arguments, "--node-id", "b", name="b", storage="rocksdb") as second,
            node(tmp_path, *arguments, "--node-id", "c", name="c", storage="rocksdb"),
        ):
            for name in ("b", "c"):
                await member_of(client, name)
            await client.wait_healthy(30)
            grows = False
            await asyncio.gather(*counting)
            await load.end()
            assert load.failures == []
            assert await client.get_many(VALUES, consistency=Consistency.ALL) == VALUES
            await first.end(signal.SIGKILL)  # There are copies of all that it held.
            async with DHTClient(timeout=10) as other:
                await other.connect([second.address])
                assert await other.get_many(load.written) == load.written
                assert await other.get("both") == b"%d" % sum(counts)
