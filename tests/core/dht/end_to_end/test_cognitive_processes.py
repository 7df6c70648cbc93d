"""The services of `agi.core.dht.cognitive` on real nodes, while processes are killed."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from pathlib import Path

import pytest

from agi.core.dht import DHTClient
from agi.core.dht.cognitive import PlanCache, PlanGraph, Sessions
from agi.core.dht.local import LocalCluster

pytestmark = pytest.mark.heavy

WRITERS = 32
TURNS_EACH = 30


@pytest.mark.long
async def test_writers_neither_lose_nor_duplicate_turns_when_a_node_is_killed(tmp_path: Path) -> None:
    async with LocalCluster(3, tmp_path) as cluster:
        await cluster.wait_ready()
        clients = [DHTClient() for _ in range(2)]
        for client in clients:
            await client.connect(cluster.addresses)
        sessions = [Sessions(client) for client in clients]
        await sessions[0].create("s")
        half = asyncio.Event()

        async def write(writer: int) -> None:
            for i in range(TURNS_EACH):
                await sessions[writer % 2].append("s", [{"turn_id": f"{writer}-{i}"}], timeout=60)
                if i == TURNS_EACH // 3:
                    half.set()

        writers = [asyncio.ensure_future(write(writer)) for writer in range(WRITERS)]
        await half.wait()
        await cluster.kill(1)
        await asyncio.gather(*writers)
        turns = [turn.turn_id for turn in await sessions[0].turns("s")]
        assert len(turns) == WRITERS * TURNS_EACH
        for writer in range(WRITERS):
            own = [turn for turn in turns if turn.startswith(f"{writer}-")]
            assert own == [f"{writer}-{i}" for i in range(TURNS_EACH)]
        for client in clients:
            await client.close()


PLANNER = """
import asyncio, sys
from agi.core.dht import DHTClient
from agi.core.dht.cognitive import PlanCache, PlanGraph

async def make():
    print("makes", flush=True)
    await asyncio.sleep(float(sys.argv[1]))
    return PlanGraph(goal_text=sys.argv[2])

async def main():
    async with DHTClient() as client:
        await client.connect(sys.argv[3:])
        plans = PlanCache(client)
        found = await asyncio.gather(*(plans.get_or_make("r", make, lease=2) for _ in range(25)))
        print(*{plan.goal_text for plan in found})

asyncio.run(main())
"""


async def planner(seconds: float, name: str, addresses: list[str]) -> asyncio.subprocess.Process:
    return await asyncio.create_subprocess_exec(
        sys.executable, "-c", PLANNER, str(seconds), name, *addresses, stdout=asyncio.subprocess.PIPE
    )


@pytest.mark.long
async def test_processes_create_one_plan_even_if_its_creator_is_killed(tmp_path: Path) -> None:
    async with LocalCluster(3, tmp_path, storage="memory") as cluster, DHTClient() as client:
        first = await planner(600, "never", cluster.addresses)
        assert first.stdout is not None
        assert await first.stdout.readline() == b"makes\n"
        others = [await planner(1, f"by {i}", cluster.addresses) for i in range(3)]
        await client.connect(cluster.addresses)
        await asyncio.sleep(3)  # This is longer than the lease.
        assert await PlanCache(client).find("r") is None, "the first still plans"
        os.kill(first.pid, signal.SIGKILL)
        async with asyncio.timeout(60):
            said = [(await other.communicate())[0].decode().splitlines() for other in others]
            await first.wait()
        assert sum(lines.count("makes") for lines in said) == 1
        assert len({lines[-1] for lines in said}) == 1
        plan = await PlanCache(client).find("r")
        assert isinstance(plan, PlanGraph)
        assert plan.goal_text == said[0][-1]
