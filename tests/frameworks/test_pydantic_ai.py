"""The concurrency limit for model calls applies across all processes."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys

import pytest

from agi.core.dht import DHTClient, InvalidRequest
from agi.core.dht.integrations.pydantic_ai import DHTConcurrencyLimiter
from agi.core.dht.integrations.slots import LockSlots

PROGRAM = """
import asyncio, json, sys, time
from pydantic_ai import Agent, ConcurrencyLimitedModel
from pydantic_ai.messages import ModelResponse, TextPart
from pydantic_ai.models.function import FunctionModel
from agi.core.dht.integrations.pydantic_ai import DHTConcurrencyLimiter

spans = []

async def answer(messages, info):
    began = time.monotonic()
    await asyncio.sleep(0.1)
    spans.append((began, time.monotonic()))
    return ModelResponse(parts=[TextPart("ok")])

async def main():
    with DHTConcurrencyLimiter.connect(sys.argv[1], prefix=sys.argv[2], max_running=3) as limiter:
        agent = Agent(ConcurrencyLimitedModel(FunctionModel(answer), limiter=limiter))
        await asyncio.gather(*(agent.run("x") for _ in range(12)))

asyncio.run(main())
print(json.dumps(spans))
"""


def test_two_processes_share_one_limit(nodes, prefix, tmp_path):
    (tmp_path / "program.py").write_text(PROGRAM)
    command = [sys.executable, tmp_path / "program.py", nodes, prefix]
    processes = [subprocess.Popen(command, stdout=subprocess.PIPE, text=True) for _ in range(2)]
    spans = [span for process in processes for span in json.loads(process.communicate(timeout=100)[0])]
    assert len(spans) == 24
    assert max(sum(began <= now < ended for began, ended in spans) for now, _ in spans) == 3


def test_the_slot_of_a_crashed_process_is_freed(nodes, client, prefix):
    hold = f"""
import asyncio
from agi.core.dht.integrations.pydantic_ai import DHTConcurrencyLimiter
limiter = DHTConcurrencyLimiter.connect({nodes!r}, prefix={prefix!r}, max_running=1, lease=2)
asyncio.run(limiter.acquire("model"))
print("held", flush=True)
input()
"""
    process = subprocess.Popen([sys.executable, "-c", hold], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    assert process.stdout.readline() == b"held\n"

    async def take() -> None:
        limiter = DHTConcurrencyLimiter(client, prefix=prefix, max_running=1, lease=2)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(limiter.acquire("model"), 3)  # The holder renews its lease.
        process.kill()
        await asyncio.wait_for(limiter.acquire("model"), 60)
        limiter.release()

    asyncio.run(take())
    process.communicate()


@pytest.mark.parametrize("kind", ["asyncio", "threads"])
async def test_a_cancelled_caller_holds_no_slot(nodes, client, prefix, kind):
    async with DHTClient() as other:
        await other.connect(nodes)
        limiter = DHTConcurrencyLimiter(other if kind == "asyncio" else client, prefix=prefix, max_running=2)
        for delay in range(40):
            task = asyncio.create_task(limiter.acquire("model"))
            await asyncio.sleep(delay / 10_000)
            if task.cancel():
                await asyncio.wait([task])
            if not task.cancelled():
                limiter.release()
        for _ in range(2):
            await asyncio.wait_for(limiter.acquire("model"), 30)
        limiter.release(), limiter.release()


def test_invalid_limit_is_refused(client):
    for wrong in (0, -1, 1.5, "3", True):
        with pytest.raises(InvalidRequest, match="max_running must be a positive integer"):
            DHTConcurrencyLimiter(client, max_running=wrong)


async def test_a_lost_slot_does_not_outlast_its_call(client, prefix, monkeypatch):
    limiter = DHTConcurrencyLimiter(client, prefix=prefix, max_running=1)
    locks = []
    acquire = LockSlots.acquire

    async def recorded(slots):
        locks.append(await acquire(slots))
        return locks[-1]

    monkeypatch.setattr(LockSlots, "acquire", recorded)
    await limiter.acquire("slow")
    await limiter._run(locks[0].release())  # The same as an expired lease.
    await limiter.acquire("next")
    limiter.release()
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(limiter.acquire("one too many"), 0.5)
    limiter.release()
    await asyncio.wait_for(limiter.acquire("last"), 30)
    limiter.release()
