"""Nodes and clients of the last release and of today work together, so a cluster can be upgraded node by node."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from upgrades import calls
from upgrades.unpacked import package
from upgrades.upgrade_support import Mixed, _with
from waiting import HANG_S

from agi.core.dht import DHTClient
from agi.core.dht.client.api.admin.membership import ChangeMonitor
from lab.releases import RELEASE, export

pytestmark = pytest.mark.heavy
CALLS_MIN = 300
SAMPLE = "configs/dht_config.yaml"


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


class Configured(Mixed):
    """Three nodes of the last release, which read its sample configuration file."""

    def __init__(self, folder: Path, old: Path) -> None:
        super().__init__(folder, old, old, old)
        export(RELEASE, folder, SAMPLE)
        self.file = folder / SAMPLE

    def command(self, i: int) -> list[str]:
        return [*super().command(i), "--config", str(self.file)]

    async def python(self, package: Path | None, *words: str) -> subprocess.CompletedProcess[str]:
        """Runs a program or a command of this cluster's user."""
        options = {"env": os.environ | {"AGI_DHT_CONNECT": ",".join(self.addresses)}, "timeout": HANG_S, "text": True}
        command = _with(package, [sys.executable, *words])
        return await asyncio.to_thread(subprocess.run, command, capture_output=True, check=False, **options)

    async def cli(self, package: Path | None, *words: str) -> str:
        """Runs a command that has to succeed, and returns all of its output."""
        done = await self.python(package, "-m", "agi.core.dht.cli", *words)
        assert done.returncode == 0, done.stderr
        return done.stdout + done.stderr


@pytest.mark.long
async def test_a_rolling_upgrade_fails_no_call(tmp_path: Path) -> None:
    """Follows the list in docs/upgrading.md."""
    old = package(RELEASE)
    backup = tmp_path / "backup"
    async with Configured(tmp_path, old) as cluster, DHTClient() as client:
        await client.connect(cluster.addresses)
        async with _calling(None, "today", cluster.addresses) as today:
            async with _calling(old, "released", cluster.addresses) as released:
                await released.make_calls()
                await cluster.cli(old, "snapshot", "--to", str(backup))
                for i in range(3):
                    await asyncio.gather(released.make_calls(), today.make_calls())
                    await cluster.change(i, None)
                    await client.wait_healthy(60)
                await released.make_calls()
            await today.make_calls()
            await cluster.cli(None, "verify-backup", str(backup))
        assert released["package"].startswith(str(old))
        assert not today["package"].startswith(str(old))
        assert (released["failures"], today["failures"]) == ([], [])
        assert min(released["calls"], today["calls"]) > CALLS_MIN


@pytest.mark.long
async def test_data_moves_between_old_and_new_nodes(tmp_path: Path) -> None:
    """Scheduled repair is off, so that it cannot complete what rebalancing has missed."""
    old = package(RELEASE)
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
