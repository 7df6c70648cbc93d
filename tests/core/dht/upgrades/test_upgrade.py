"""Nodes and clients of the last release and of today work together, so a cluster can be upgraded node by node."""

from __future__ import annotations

import asyncio
import json
import os
import re
import shlex
import stat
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

from agi.core.dht import ConfigError, DHTClient
from agi.core.dht.client.api.membership import ChangeMonitor
from agi.core.dht.config import load_config
from lab.releases import RELEASE, export

pytestmark = pytest.mark.heavy
CALLS_MIN = 300
SAMPLE = "configs/dht_config.yaml"
PROGRAM = """
import os
from agi.core.dht import SyncDHTClient

with SyncDHTClient.open(os.environ["AGI_DHT_CONNECT"]) as client:
    print(client.get_entry("greeting").created_at)
"""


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


async def _upper(body: bytes) -> bytes:
    return body.upper()


def _snapshots(backup: Path) -> set[str]:
    return {path.stem for path in backup.glob("snapshots/*.json")}


@pytest.mark.long
async def test_a_rolling_upgrade_fails_no_call(tmp_path: Path) -> None:
    """Follows the list in docs/upgrading.md. `test_closing_an_open_cluster.py` has step 5 on several hosts."""
    old = package(RELEASE)
    backup = tmp_path / "backup"
    snapshot = ("snapshot", "--to", str(backup), "--keep", "1")
    async with Configured(tmp_path, old) as cluster, DHTClient() as client:
        await client.connect(cluster.addresses)
        await client.put("greeting", b"hello")
        async with _calling(None, "today", cluster.addresses) as today:
            async with _calling(old, "released", cluster.addresses) as released:
                # 1. Take a snapshot.
                await released.make_calls()
                await cluster.cli(old, *snapshot)
                (old_snapshot,) = _snapshots(backup)

                # 2. Edit your programs.
                printed = (await cluster.python(old, "-c", PROGRAM)).stdout
                edited = PROGRAM.replace("created_at", "created_ms")

                # 3. Delete the settings of the other ports.
                with pytest.raises(ConfigError, match="data_port was removed"):
                    load_config(cluster.file, {}, {})
                cluster.file.write_text(re.sub(r"(?m)^ *(data|http)_port:.*\n", "", cluster.file.read_text("utf-8")))

                # 4. Let the group keep its access to one directory.
                (tmp_path / "n0").chmod(0o755 | stat.S_ISGID)
                (tmp_path / "n1").chmod(0o755)

                # 5. Restart the nodes one at a time.
                for i in range(3):
                    await asyncio.gather(released.make_calls(), today.make_calls())
                    await cluster.change(i, None)
                    await client.wait_healthy(60)
                await released.make_calls()
                assert [(tmp_path / name).stat().st_mode & 0o777 for name in ("n0", "n1")] == [0o750, 0o700]

            # 6. Upgrade the clients, and then use a new feature.
            assert int((await cluster.python(None, "-c", edited)).stdout) == int(printed)
            jobs = client.queue("jobs")
            second = await jobs.submit(b"second", after=[await jobs.submit(b"first")])
            await jobs.work(_upper, idle=0)
            assert await second.result(timeout=HANG_S) == b"SECOND"

            # 7. Delete the old snapshots.
            (deletion,) = re.findall(r"(?m)^ +agi-dht (.*)", await cluster.cli(None, *snapshot))
            (new_snapshot,) = _snapshots(backup) - {old_snapshot}
            await cluster.cli(None, *shlex.split(deletion))
            assert _snapshots(backup) == {new_snapshot}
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
