"""Nodes and clients of the last release and of today work together, so a cluster can be upgraded node by node."""

from __future__ import annotations

import asyncio
import json
import os
import re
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

from agi.core import dht
from agi.core.dht import DHTClient
from agi.core.dht.client.api.admin.membership import ChangeMonitor
from lab.releases import RELEASE, ROOT, export

pytestmark = pytest.mark.heavy
CALLS_MIN = 300
SAMPLE = "configs/dht_config.yaml"


class Caller:
    """A client process that runs calls.py."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self._process = process

    async def make_calls(self) -> None:
        """Waits for a third of CALLS_MIN more calls, because a busy machine may start or run the process late."""
        self._process.stdin.write(b"%d\n" % (CALLS_MIN // 3))
        assert await asyncio.wait_for(self._process.stdout.readline(), HANG_S) == b"\n"


@asynccontextmanager
async def _calling(package: Path | None, name: str, addresses: list[str]) -> AsyncIterator[Caller]:
    """Runs a client process in the background, and checks in the end that none of its calls has failed."""
    process = await asyncio.create_subprocess_exec(
        *_with(package, [sys.executable, calls.__file__, name, *addresses]),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
    )
    try:
        yield Caller(process)
        async with asyncio.timeout(60):
            out, _ = await process.communicate(b"")  # This ends its stdin.
        report = json.loads(out)
        assert Path(report["package"]).is_relative_to(package or dht.__file__)
        assert report["failures"] == []
        assert report["calls"] > CALLS_MIN
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()


class Configured(Mixed):
    """Three nodes of a release, which read its sample configuration file."""

    def __init__(self, folder: Path, release: str) -> None:
        old = package(release)
        super().__init__(folder, old, old, old)
        export(release, folder, SAMPLE)
        self.file = folder / SAMPLE

    def command(self, i: int) -> list[str]:
        return [*super().command(i), "--config", str(self.file)]

    async def cli(self, package: Path | None, *words: str) -> None:
        """Runs a command of this cluster's user, which has to succeed."""
        environment = os.environ | {"AGI_DHT_CONNECT": ",".join(self.addresses)}
        options = {"env": environment, "timeout": HANG_S, "text": True}
        command = _with(package, [sys.executable, "-m", "agi.core.dht.cli", *words])
        done = await asyncio.to_thread(subprocess.run, command, capture_output=True, check=False, **options)
        assert done.returncode == 0, done.stderr


class Guide:
    """The first numbered list on a page about upgrades, and the release from which it starts."""

    def __init__(self, page: str) -> None:
        section = (ROOT / "docs" / page).read_text().split("\n## From ")[1]
        self.release = section.partition("\n")[0]
        self.remaining = re.findall(r"^\d+\. \*\*(.+)", section, re.MULTILINE)

    def step(self, start: str) -> None:
        """Checks that the list's next step begins with these words."""
        assert self.remaining.pop(0).startswith(start)


@pytest.mark.long
async def test_a_rolling_upgrade_from_the_last_release_fails_no_call(tmp_path: Path) -> None:
    async with (
        Configured(tmp_path, RELEASE) as cluster,
        _calling(None, "today", cluster.addresses) as today,
        _calling(package(RELEASE), "released", cluster.addresses) as released,
    ):
        guide = Guide("upgrading.md")
        assert guide.release == RELEASE
        guide.step("Take a [snapshot]")
        await cluster.cli(package(RELEASE), "snapshot", "--to", str(tmp_path / "backup"))
        guide.step("Set `AGI_DHT_JOB`")  # tests/deployments/test_slurm_ranks.py does, under Slurm.
        guide.step("Serve queues that have limits")  # node/test_grpc_queues.py shows the refusal.
        guide.step("Restart the nodes")
        for i in range(3):
            await asyncio.gather(released.make_calls(), today.make_calls())
            await cluster.change(i, None)
            await cluster.cli(None, "wait-healthy")
        await asyncio.gather(released.make_calls(), today.make_calls())
        guide.step("Upgrade all clients")
        assert guide.remaining == []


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
