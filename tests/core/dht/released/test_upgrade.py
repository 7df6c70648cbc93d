"""Nodes and clients of a released version and of today work together, so a cluster can be upgraded node by node."""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from grpc.aio import AioRpcError, insecure_channel
from integration.process_harness import ONE_CLOCK
from released import calls
from released.unpacked import VERSIONS, package

from agi.core.dht import DHTClient, ProtocolMismatch
from agi.core.dht.client.api.membership import ChangeMonitor
from agi.core.dht.cognitive import SkillRegistry
from agi.core.dht.local import LocalCluster
from agi.core.dht.proto.dht_pb2 import WatchRequest
from agi.core.dht.proto.dht_pb2_grpc import DHTStub

pytestmark = pytest.mark.heavy
CALLS_MIN = 300


def _with(package: Path | None, command: list[str]) -> list[str]:
    """Returns the command with that package in place of today's."""
    return command if package is None else ["env", f"PYTHONPATH={package}", *command]


class Mixed(LocalCluster):
    """A cluster in which each node runs the package that `runs` has for it. None means today's."""

    def __init__(self, folder: Path, *runs: Path | None, repairs: bool = True) -> None:
        super().__init__(len(runs), folder, settings=ONE_CLOCK | ({} if repairs else {"repair.interval_ms": "0"}))
        self.runs = list(runs)

    def command(self, i: int) -> list[str]:
        return _with(self.runs[i], super().command(i))

    async def change(self, i: int, package: Path | None) -> None:
        """Stops a node as for an upgrade, and starts it with that package."""
        assert await self.stop_node(i) == 0
        self.runs[i] = package
        await self.start_node(i)


@asynccontextmanager
async def _calling(package: Path | None, name: str, addresses: list[str]) -> AsyncIterator[dict[str, Any]]:
    """Runs a client process in the background. Yields a dictionary that afterwards contains its report."""
    told: dict[str, Any] = {}
    process = await asyncio.create_subprocess_exec(
        *_with(package, [sys.executable, calls.__file__, name, *addresses]),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
    )
    try:
        yield told
        async with asyncio.timeout(60):
            out, _ = await process.communicate(b"")  # This ends its stdin.
        told |= json.loads(out)
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()


@pytest.mark.parametrize(
    "version", [VERSIONS[-1], *(pytest.param(each, marks=pytest.mark.long) for each in VERSIONS[:-1])]
)
@pytest.mark.long
async def test_rolling_upgrade_and_one_rollback_fail_no_call(version: str, tmp_path: Path) -> None:
    old = package(version, tmp_path)
    async with Mixed(tmp_path, old, old, old) as cluster, DHTClient() as client:
        await client.connect(cluster.addresses)
        async with (
            _calling(old, "released", cluster.addresses) as released,
            _calling(None, "today", cluster.addresses) as today,
        ):
            for i in range(3):
                await cluster.change(i, None)
                await client.wait_healthy(60)
            await cluster.change(0, old)
            await client.wait_healthy(60)
        assert released["package"].startswith(str(old)) and not today["package"].startswith(str(old))
        assert (released["failures"], today["failures"]) == ([], [])
        assert min(released["calls"], today["calls"]) > CALLS_MIN


@pytest.mark.long
async def test_data_moves_between_old_and_new_nodes(tmp_path: Path) -> None:
    """Scheduled repair is off, so that it cannot complete what rebalancing has missed."""
    old, items = package(VERSIONS[-1], tmp_path), {f"k{number}": b"%d" % number for number in range(3000)}
    async with Mixed(tmp_path, old, old, repairs=False) as cluster, DHTClient(timeout=30) as client:
        await client.connect(cluster.addresses)
        await client.put_many(items, consistency="ALL")
        await client.delete_many(deleted := list(items)[::7], consistency="ALL")
        for runs in (None, old):  # First a new node streams from old ones, then an old node from both versions.
            cluster.runs.append(runs)
            name = f"n{await cluster.add_node()}"
            await ChangeMonitor(client.topology, client.status).until_members([name], 120)
        await client.wait_healthy(60)  # An old node refuses the next change until it learns that the join has ended.
        await client.leave("n0")
        await client.wait_healthy(60)
        states = await client.status()
        assert [states[name]["keys"] for name in ("n1", "n2", "n3")] == [len(items)] * 3  # Tombstones count.
        found = await client.get_many(list(items), consistency="ALL")
        assert {key: value for key, value in found.items() if value} == {k: items[k] for k in items.keys() - deleted}


async def test_watches_work_with_one_old_node_and_are_refused_with_two(tmp_path: Path) -> None:
    """No old node gets a message that it does not know, because it would close the link."""
    old = package("0.4.0", tmp_path)
    async with Mixed(tmp_path, old, old, None) as cluster, DHTClient() as client:
        await client.connect(cluster.addresses)
        await client.put("plan:1", b"a")
        for watch in (client.watch("plan:1"), client.watch(prefix="plan:")):
            with pytest.raises(ProtocolMismatch, match=r"runs an earlier version, .*: upgrade it"):
                await watch.next(30)
        with pytest.raises(ProtocolMismatch):
            async with client.copy("plan:"):
                pass
        async with insecure_channel(cluster.addresses[2]) as channel:
            stream = DHTStub(channel).Watch(WatchRequest(prefix="plan:"))
            with pytest.raises(AioRpcError, match="runs an earlier version"):
                await stream.read()
            stream.cancel()
        async with client.cache("plan:") as cache, client.lock("turn"):
            assert await cache.get("plan:1") == b"a"
        skills = SkillRegistry(client)
        await skills.register({"skill_id": "pour"})
        assert len(await skills.find()) == 1, "it reads them as before"
        await cluster.change(1, None)
        await client.wait_healthy(60)
        async with client.copy("plan:") as plans, client.watch("plan:1") as watch:
            assert (await watch.next(30)).value == plans["plan:1"] == b"a"
            assert (await watch.next(30)).complete
            await client.put("plan:1", b"b")
            assert (await watch.next(30)).value == b"b"
            await cluster.change(0, None)
            await client.put("plan:1", b"c")
            assert (await watch.next(30)).value == b"c"
            await plans.catch_up(30)
            assert plans["plan:1"] == b"c"
        for i in range(3):
            assert "not a frame" not in cluster.log(i).read_text()
