"""The recipes in docs/locks.md keep working while processes crash."""

from __future__ import annotations

import asyncio
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from agi.core.dht import DHTClient, Fence, FenceRejected

PAGE = (Path(__file__).parents[2] / "docs/locks.md").read_text(encoding="utf-8")


def recipe(heading: str) -> str:
    text = PAGE[PAGE.index(f"## {heading}\n") :]
    return re.search(r"^```python\n(.*?)^```", text, re.MULTILINE | re.DOTALL)[1]


def functions(heading: str) -> dict[str, object]:
    names = {"__name__": "recipe"}
    exec(recipe(heading), names)
    return names


@pytest.fixture
async def dht(nodes):
    async with DHTClient() as client:
        await client.connect(nodes)
        yield client


def process_of(heading: str, nodes: str, work: str) -> subprocess.Popen[bytes]:
    """Starts a process that runs this code with a recipe's functions, reports it, and then hangs."""
    program = (
        recipe(heading).partition("async def main()")[0]
        + f"""
async def main():
    async with DHTClient() as client:
        await client.connect({nodes!r})
        {work}
        print("ready", flush=True)
        await asyncio.sleep(100)

asyncio.run(main())
"""
    )
    process = subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE)
    assert process.stdout.readline() == b"ready\n"
    return process


async def test_a_crashed_leader_is_replaced(dht, nodes):
    work = "lock = await client.lock('leader', ttl=2).__aenter__()"
    leader = await asyncio.to_thread(process_of, "Leader election", nodes, work)
    following = asyncio.create_task(functions("Leader election")["lead"](dht, "b"))
    done, _ = await asyncio.wait([following], timeout=3)
    assert not done
    former = (await dht.lock_status("leader")).token
    leader.send_signal(signal.SIGKILL)
    await asyncio.wait_for(following, 60)
    assert await dht.get("leader:progress") == b"b did step 2"
    with pytest.raises(FenceRejected):
        await dht.put("leader:progress", b"late", fence=Fence("leader", former))
    leader.wait()
