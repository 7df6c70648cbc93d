"""Nodes and clients of a released version and of today work together, so a cluster can be upgraded node by node."""

from __future__ import annotations

import asyncio
import itertools
import json
import re
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from upgrades import calls
from upgrades.unpacked import package
from upgrades.upgrade_support import Mixed, _with, run_python
from waiting import HANG_S, until

from agi.core.dht import DHTClient, OlderNode
from agi.core.dht.client.api.membership import ChangeMonitor
from agi.core.dht.transport.handshake import UPGRADE_PATH

pytestmark = pytest.mark.heavy
CALLS_MIN = 300
WAIT_HEALTHY = """
import sys
from agi.core.dht import SyncDHTClient
with SyncDHTClient() as client:
    client.connect(sys.argv[1:])
    client.wait_healthy(50)
print("null")
"""
PUT_AND_PRINT_NATIVE_ADDRESS = """
import json, sys
from agi.core.dht import SyncDHTClient
with SyncDHTClient() as client:
    client.connect(sys.argv[1:])
    client.put("k", b"v", consistency="ALL")
    print(json.dumps(client.topology()["members"][0]["data_address"]))
"""


class Outdated(Mixed):
    """A cluster with nodes before 0.7. The current client refuses them, so a client of 0.8.0 checks their health."""

    def __init__(self, folder: Path, *runs: Path | None) -> None:
        super().__init__(folder, *runs)
        self.between = package("0.8.0")

    async def wait_ready(self, timeout_s: float = 0) -> None:
        await run_python(self.between, WAIT_HEALTHY, *self.addresses)


class Caller(dict):
    """A client process, and its report once it has ended."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self._process = process

    async def make_calls(self) -> None:
        """Waits for a third of CALLS_MIN more calls, because a busy machine may start or run the process late."""
        self._process.stdin.write(b"%d\n" % (CALLS_MIN // 3))
        assert await asyncio.wait_for(self._process.stdout.readline(), HANG_S) == b"\n"


@asynccontextmanager
async def _calling(package: Path | None, name: str, addresses: list[str]) -> AsyncIterator[Caller]:
    """Runs a client process in the background."""
    process = await asyncio.create_subprocess_exec(
        *_with(package, [sys.executable, calls.__file__, name, *addresses]),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
    )
    try:
        told = Caller(process)
        yield told
        async with asyncio.timeout(60):
            out, _ = await process.communicate(b"")  # This ends its stdin.
        told |= json.loads(out)
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()


@pytest.mark.long
@pytest.mark.parametrize("version", ROLLING)
async def test_rolling_upgrade_and_one_rollback_fail_no_call(version: str, tmp_path: Path) -> None:
    old = package(version)
    async with Mixed(tmp_path, old, old, old) as cluster, DHTClient() as client:
        await client.connect(cluster.addresses)
        async with (
            _calling(old, "released", cluster.addresses) as released,
            _calling(None, "today", cluster.addresses) as today,
        ):
            for i in range(3):
                await asyncio.gather(released.make_calls(), today.make_calls())
                await cluster.change(i, None)
                await client.wait_healthy(60)
            await cluster.change(0, old)
            await client.wait_healthy(60)
        assert released["package"].startswith(str(old))
        assert not today["package"].startswith(str(old))
        assert (released["failures"], today["failures"]) == ([], [])
        assert min(released["calls"], today["calls"]) > CALLS_MIN


@pytest.mark.long
async def test_data_moves_between_old_and_new_nodes(tmp_path: Path) -> None:
    """Scheduled repair is off, so that it cannot complete what rebalancing has missed."""
    old = package(VERSIONS[-1])
    items = {f"k{number}": b"%d" % number for number in range(3000)}
    async with Mixed(tmp_path, old, old, repairs=False) as cluster, DHTClient(timeout=30) as client:
        await client.connect(cluster.addresses)
        await client.put_many(items, consistency="ALL")
        deleted = list(items)[::7]
        await client.delete_many(deleted, consistency="ALL")
        for runs in (None, old):  # First a new node streams from old ones, then an old node from both versions.
            cluster.runs.append(runs)
            name = f"n{await cluster.add_node()}"
            await ChangeMonitor(client.topology, client.status, timeout=120).until_members([name])
        await client.wait_healthy(60)  # An old node refuses the next change until it learns that the join has ended.
        await client.leave("n0")
        await client.wait_healthy(60)
        states = await client.status()
        assert [states[name]["keys"] for name in ("n1", "n2", "n3")] == [len(items)] * 3  # Tombstones count.
        found = await client.get_many(list(items), consistency="ALL")
        assert {key: value for key, value in found.items() if value} == {k: items[k] for k in items.keys() - deleted}


@pytest.mark.long
@pytest.mark.parametrize("version", [each for each in VERSIONS if each not in ROLLING])
async def test_clients_before_0_7_keep_working_while_current_nodes_restart(version: str, tmp_path: Path) -> None:
    old = package(version)
    async with Mixed(tmp_path, None, None, None) as cluster, DHTClient() as client:
        await client.connect(cluster.addresses)
        async with _calling(old, "released", cluster.addresses) as released:
            for i in range(3):
                await released.make_calls()
                await cluster.change(i, None)
                await client.wait_healthy(60)
        assert released["package"].startswith(str(old))
        assert released["failures"] == []
        assert released["calls"] > CALLS_MIN


@pytest.mark.long
async def test_a_cluster_before_0_7_is_upgraded_through_0_8_without_a_failed_call(tmp_path: Path) -> None:
    old = package("0.6.1")
    async with (
        Outdated(tmp_path, old, old, old) as cluster,
        _calling(old, "released", cluster.addresses) as released,
    ):
        for step, i in itertools.product((cluster.between, None), range(3)):
            await released.make_calls()
            await cluster.change(i, step)
            await cluster.wait_ready()
    assert released["failures"] == []
    assert released["calls"] > CALLS_MIN


@pytest.mark.long
async def test_a_node_before_0_7_is_refused_with_the_upgrade_path(tmp_path: Path) -> None:
    old = package("0.6.1")
    async with Outdated(tmp_path, old, old) as cluster:
        native_address = await run_python(old, PUT_AND_PRINT_NATIVE_ADDRESS, *cluster.addresses)
        for address, reason in ((cluster.addresses[0], "serves only gRPC"), (native_address, "n0 must run version")):
            async with DHTClient() as client, asyncio.timeout(30):  # The client does not retry until its timeout.
                with pytest.raises(OlderNode, match=f"{reason}.*{re.escape(UPGRADE_PATH)}"):
                    await client.connect([address], timeout=60)

        await cluster.change(1, None)
        refusal = f"n0 must run version 0.7 or later, but is older: {UPGRADE_PATH}"
        logged = ((0, refusal), (1, refusal), (1, "serves only gRPC"))  # Each node tries to connect to the other.
        await until(lambda: all(text in cluster.log(i).read_text() for i, text in logged), every_s=0.1)

        await cluster.change(0, None)
        async with DHTClient() as client:
            await client.connect(cluster.addresses)
            await client.wait_healthy(60)
            assert await client.get("k", consistency="ALL") == b"v"
