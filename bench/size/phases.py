"""The phases of the benchmark. Each ends when the cluster is fully replicated again."""

from __future__ import annotations

import asyncio
import random
import shutil
import sys
from dataclasses import dataclass
from pathlib import Path

from bench.size.data import LOADED, Keys
from bench.size.traffic import Traffic

from agi.core.dht import DHTClient
from agi.core.dht.local import LocalCluster

PHASES = ("load", "crash", "outage", "repair", "join", "leave", "snapshot", "restore")
SAMPLES = "samples.jsonl"
OUTAGE_S_MAX = 900.0
JOIN_START_S = 120.0
POLL_S = 0.5
CHECKED_KEYS = 1000


class MeasuredCluster(LocalCluster):
    """Nodes that report to the file SAMPLES beside the cluster's directory."""

    def command(self, i: int) -> list[str]:
        command = super().command(i)
        program = Path(__file__).with_name("node.py")
        return [sys.executable, str(program), str(self.folder.parent / SAMPLES), *command[command.index("--port") :]]


@dataclass
class LifeCycle:
    """Has a method for each of PHASES. No wait has a timeout, so each relies on the cluster's progress."""

    folder: Path
    settings: dict[str, str]
    cluster: LocalCluster
    operator: DHTClient
    traffic: Traffic
    small: Keys
    large: Keys

    async def load(self) -> None:
        for keys, batch in ((self.small, 4000), (self.large, 8)):
            while keys.loaded < keys.count:
                numbers = range(keys.loaded, min(keys.loaded + batch, keys.count))
                items = {keys.key(number): keys.value(number, LOADED) for number in numbers}
                await self.operator.put_many(items, ttl_seconds=keys.ttl_s)
                keys.states[numbers.start : numbers.stop] = bytes([LOADED]) * len(numbers)
                keys.loaded = numbers.stop

    async def crash(self) -> None:
        await self.cluster.kill(2)
        await self.cluster.start_node(2)

    async def outage(self) -> None:
        """Stops a node until the others have dropped hints for it, so that only a repair can bring it up to date."""
        await self.cluster.stop_node(1)
        self.traffic.is_hurried = True
        async with asyncio.timeout(OUTAGE_S_MAX):
            while not await self._has_dropped_hints("n1"):  # noqa: ASYNC110  # polled
                await asyncio.sleep(POLL_S)
        self.traffic.is_hurried = False
        await self.cluster.start_node(1)

    async def _has_dropped_hints(self, target: str) -> bool:
        states = await self.operator.status()
        return any(target in state.get("hints_lost", {}) for state in states.values())

    async def repair(self) -> None:
        await agi_dht(self.cluster, "repair")

    async def join(self) -> None:
        if len(self.cluster.nodes) == 3:
            await self.cluster.add_node()
        async with asyncio.timeout(JOIN_START_S):
            while len((await self.operator.topology())["members"]) < 4:  # noqa: ASYNC110  # polled
                await asyncio.sleep(POLL_S)

    async def leave(self) -> None:
        await agi_dht(self.cluster, "leave", "n3")
        leaver = self.cluster.nodes[3]
        if leaver is not None:
            await asyncio.wait_for(leaver.process.wait(), JOIN_START_S)
        for retired in self.cluster.folder.glob("n3*/"):
            await asyncio.to_thread(shutil.rmtree, retired)

    async def snapshot(self) -> None:
        await asyncio.to_thread(shutil.rmtree, self.folder / "backup", ignore_errors=True)
        await agi_dht(self.cluster, "snapshot", "--to", str(self.folder / "backup"))

    async def restore(self) -> None:
        """Restores the backup into three new nodes, while the traffic continues on the old ones."""
        folder = self.folder / "restored"
        await asyncio.to_thread(shutil.rmtree, folder, ignore_errors=True)
        folder.mkdir()
        async with MeasuredCluster(3, folder, settings=self.settings) as cluster:
            await agi_dht(cluster, "restore", str(self.folder / "backup"))
            async with DHTClient.open(cluster.addresses[0]) as client:
                await client.wait_healthy()
                for keys in (self.small, self.large):
                    await self._check_unchanged(client, keys)

    async def _check_unchanged(self, client: DHTClient, keys: Keys) -> None:
        for number in random.Random(1).sample(range(keys.count), min(keys.count, CHECKED_KEYS)):
            if keys.states[number] == LOADED and await client.get(keys.key(number)) != keys.value(number, LOADED):
                self.traffic.failures[f"{keys.key(number)} was not restored"] += 1


async def agi_dht(cluster: LocalCluster, *arguments: str) -> None:
    """Runs a command, which shows its progress on stderr."""
    command = [sys.executable, "-m", "agi.core.dht.cli", *arguments, "--connect", cluster.addresses[0]]
    process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.DEVNULL)
    try:
        if await process.wait():
            raise RuntimeError(f"`agi-dht {arguments[0]}` must succeed; got exit code {process.returncode}")
    finally:
        if process.returncode is None:
            process.kill()
