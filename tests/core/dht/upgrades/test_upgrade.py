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
from urllib.request import urlopen

import pytest
from upgrades import calls, programs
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
TENANT_ROLE = "access", "set", "tenant", "--read", "{user}:", "--write", "{user}:"
GATHERED = [["0", "1"]] * 2
REPLACED_METRICS = {
    "dht_operations_total": "dht_client_operations_total",
    "dht_operation_duration_seconds": "dht_client_operation_duration_seconds",
    "dht_failures_total": "dht_operation_failures_total",
    "dht_hints": "dht_hints_pending",
    "dht_peer_connected": "dht_peers",
    "dht_keys": "dht_records",
    "dht_store_engine": "dht_store_bytes",
}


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

    async def python(self, package: Path | None, *words: str, **variables: str) -> subprocess.CompletedProcess[str]:
        """Runs a program or a command of this cluster's user, which has to succeed."""
        environment = os.environ | {"AGI_DHT_CONNECT": ",".join(self.addresses)} | variables
        options = {"env": environment, "timeout": HANG_S, "text": True}
        command = _with(package, [sys.executable, *words])
        done = await asyncio.to_thread(subprocess.run, command, capture_output=True, check=False, **options)
        assert done.returncode == 0, done.stderr
        return done

    async def cli(self, package: Path | None, *words: str) -> str:
        return (await self.python(package, "-m", "agi.core.dht.cli", *words)).stdout

    async def program(self, package: Path | None, *words: str, **variables: str) -> object:
        """Returns the result of a function in programs.py, or the name of its error."""
        return json.loads((await self.python(package, programs.__file__, *words, **variables)).stdout)

    async def array(self, package: Path | None, **variables: str) -> list[object]:
        """Returns what two ranks gather, which are the elements of a Slurm array."""
        task = {"SLURM_ARRAY_JOB_ID": "70", "SLURM_PROCID": "0", "SLURM_NTASKS": "1"} | variables
        ranks = [self.program(package, "gather", rank, SLURM_JOB_ID=f"7{rank}", **task) for rank in "01"]
        return await asyncio.gather(*ranks)

    async def tenant(self, package: Path | None, name: str) -> dict[str, str]:
        """Issues an identity with the role `tenant`, and returns the environment that uses it."""
        identity = self.folder / f"{name}.pem"
        identity.touch(0o600)
        identity.write_text(await self.cli(package, "certs", "user", name, "--role", "tenant", "--print"))
        return {"AGI_DHT_IDENTITY": str(identity)}

    async def metrics(self) -> set[str]:
        """Returns the names of the first node's metrics."""
        with await asyncio.to_thread(urlopen, f"http://{self.addresses[0]}/metrics", timeout=HANG_S) as page:
            return set(re.findall(r"^# TYPE (\w+)", page.read().decode(), re.MULTILINE))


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
async def test_the_guides_steps_upgrade_a_cluster_and_fail_no_call(tmp_path: Path) -> None:
    guide = Guide("reference/earlier-versions.md")
    old = package(guide.release)
    backup = tmp_path / "backup"
    async with Configured(tmp_path, guide.release) as cluster, DHTClient() as client:
        await client.connect(cluster.addresses)
        await cluster.cli(old, *TENANT_ROLE, "--read", "journal:", "--write", "journal:")
        ann, bob = await cluster.tenant(old, "ann"), await cluster.tenant(old, "bob")
        assert await cluster.program(old, "converse", "ann", **ann) == 1
        assert await cluster.program(old, "converse", "bob", **bob) == 1
        [bobs_chunk] = [key async for key in client.iterate_keys("journal:bob")]
        assert await cluster.program(old, "notify", "first") == "first"
        assert await cluster.program(old, "campaign", "a b") == "A B"
        assert await cluster.array(old) == GATHERED

        async with _calling(None, "today", cluster.addresses) as today:
            async with _calling(old, "released", cluster.addresses) as released:
                guide.step("Take a [snapshot]")
                await released.make_calls()
                await cluster.cli(old, "snapshot", "--to", str(backup))

                guide.step("Edit the programs that submit jobs with keys")
                edited = "notify", "third", "keep"

                guide.step("Set `AGI_DHT_JOB`")
                assert await cluster.array(old, AGI_DHT_JOB="70") == GATHERED

                guide.step("Import the node dashboard again")
                assert await cluster.metrics() >= {*REPLACED_METRICS, *REPLACED_METRICS.values()}

                guide.step("Copy the chart's CA")  # tests/deployments/helm_lab.py does, on a real API server.

                guide.step("Restart the nodes")
                for i in range(3):
                    await asyncio.gather(released.make_calls(), today.make_calls())
                    await cluster.change(i, None)
                    await cluster.cli(None, "wait-healthy")
                    assert await cluster.program(old, "converse", "ann", **ann) == 2 + i
                await released.make_calls()
                metrics = await cluster.metrics()
                assert metrics >= set(REPLACED_METRICS.values())
                assert metrics.isdisjoint(REPLACED_METRICS)

                guide.step("Upgrade all clients")
            await today.make_calls()
        assert await cluster.program(None, "notify", "second") == "first"  # The stored job has no digest yet.
        assert await cluster.program(None, "notify", "third") == "JobChanged"
        assert await cluster.program(None, *edited) == "first"
        assert await cluster.array(None, AGI_DHT_JOB="70") == GATHERED

        guide.step("Run each [campaign]")
        assert await cluster.program(None, "campaign", "a b") == "A B"
        assert await cluster.program(None, "campaign", "a c") == "JobChanged"
        assert await cluster.program(None, "campaign", "a c", "rerun") == "A C"

        guide.step("Remove `journal:`")
        assert "journal:" in await cluster.cli(None, "access", "show")
        assert await cluster.program(None, "read", bobs_chunk, **ann) is True
        await cluster.cli(None, *TENANT_ROLE)
        async with asyncio.timeout(HANG_S):  # Each node learns of the role by itself.
            while await cluster.program(None, "read", bobs_chunk, **ann) != "AccessDenied":
                pass
        assert await cluster.program(None, "converse", "ann", **ann) == 5

        assert guide.remaining == []
        await cluster.cli(None, "verify-backup", str(backup))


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
