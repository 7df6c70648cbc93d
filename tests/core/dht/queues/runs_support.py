"""A simulated cluster with a queue of runs and one of tools, for the tests of `step`, `gather` and `ask`."""

from __future__ import annotations

import asyncio
import functools
import inspect

import pytest

from agi.core.dht import JobCancelled, JobFailed, Json
from agi.core.dht.testing import quiet_logs, run_simulation
from lab.healthy import SMALL, healthy_cluster, in_new_process

WAIT_S = 120


async def eventually(read):
    """Returns the first true value of a coroutine function."""
    async with asyncio.timeout(WAIT_S):
        while not (found := await read()):  # noqa: ASYNC110  # The time is virtual.
            await asyncio.sleep(0.05)
    return found


async def questions_of(run):
    async def asked():
        return (await run.status()).questions

    return await eventually(asked)


async def error_of(run):
    with pytest.raises((JobFailed, JobCancelled)) as raised:
        await run.result(WAIT_S)
    return str(raised.value)


class Agents:
    """`log` has the steps and tools that have run. Those in `broken` fail, except that "slow" waits instead."""

    def __init__(self, sim, cluster, client):
        self.sim = sim
        self.cluster = cluster
        self.client = client
        self.runs = client.queue("runs", codec=Json(), tries=3)
        self.tools = client.queue("tools", codec=Json(), tries=1)
        self.log = []
        self.broken = set()
        self.workers = []

    def serve(self, agent):
        """Starts the workers. `agent` takes the job and its body."""
        work = self.runs.work(lambda body: agent(self.runs.current_job(), body))
        self.workers += map(asyncio.create_task, [work, self.tools.work(self._tool, concurrency=4)])

    async def _tool(self, body):
        self.log.append(body)
        while body == "slow" and body in self.broken:  # noqa: ASYNC110  # The time is virtual.
            await asyncio.sleep(0.1)
        if body in self.broken:
            raise ConnectionError("503")
        return body.upper()

    async def do(self, name):
        self.log.append(name)
        if name in self.broken:
            raise ConnectionError("503")
        return name

    async def stop(self):
        self.runs.stop()
        self.tools.stop()
        await asyncio.gather(*self.workers)


async def returning(value):
    return value


def simulated(test):
    """Runs a test, whose first argument is a new `Agents`, on three simulated nodes."""

    @functools.wraps(test)
    def run(**arguments):
        async def main(sim):
            cluster = await healthy_cluster(sim, 3, {**SMALL, "expiry.parts_interval_ms": 10_000})

            async def program(client):
                agents = Agents(sim, cluster, client)
                await test(agents, **arguments)
                await agents.stop()

            await in_new_process(cluster, "app", program)
            assert not cluster.findings

        with quiet_logs():
            run_simulation(main, seed=1, steps_max=10**9)

    signature = inspect.signature(test)
    run.__signature__ = signature.replace(parameters=[*signature.parameters.values()][1:])
    del run.__wrapped__
    return run
