"""Kills a job queue's workers, and checks that every acknowledged job still runs.

The workers are separate processes (`python -m lab.chaos.jobs`), so that SIGKILL can hit them at any step. Each appends
its completed jobs to a file.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
import random
import signal
import sys
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import IO

from agi.core.dht.client import DHTClient, Queue
from agi.core.dht.errors import DHTError
from lab.chaos.auditor import PromiseChecker, PromiseKind, WriteOutcome
from lab.chaos.load import TIMEOUT_S, nothing_written
from lab.chaos.nodes import guard
from lab.chaos.report import RunJournal
from lab.workloads.job_locations import describe_missing

WORKERS = 2
LEASE_S = 2.0
TRIES = 1000
THINK_S = 0.1
LIVES_S = 4.0
"""A worker is killed after about this time."""
CONNECT_S = 60.0
PROGRAM = ("-m", "lab.chaos.jobs")


def queue_of(client: DHTClient) -> Queue:
    return client.queue("chaos", lease=LEASE_S, tries=TRIES)


async def drain(queue: Queue) -> Counter[str]:
    """Runs all remaining jobs, and returns how often each one ran."""
    done: Counter[str] = Counter()

    async def function(body: bytes) -> None:
        done[body.decode()] += 1

    await queue.work(function, concurrency=16, idle=3 * LEASE_S)
    return done


class JobCounter:
    """Adds jobs, kills their workers, and tracks which jobs were completed.

    Args:
        directory: the directory for the workers' files.
        nodes: returns the addresses of the nodes that should be running.
    """

    def __init__(
        self,
        directory: Path,
        nodes: Callable[[], Sequence[str]],
        client: DHTClient,
        auditor: PromiseChecker,
        journal: RunJournal,
        rng: random.Random,
    ) -> None:
        self._directory = directory
        self._nodes = nodes
        self._queue = queue_of(client)
        self._auditor = auditor
        self._journal = journal
        self._rng = rng
        self._added: set[str] = set()
        self._killed = 0

    async def run(self, stop: asyncio.Event) -> None:
        """Adds jobs, and kills workers, until `stop` is set."""
        async with asyncio.TaskGroup() as group:
            for number in range(WORKERS):
                group.create_task(self._worker(number, stop))
            await self._add(stop)

    async def _add(self, stop: asyncio.Event) -> None:
        rng = self._rng
        tally = self._journal.tally
        while not stop.is_set():
            names = [f"job-{rng.getrandbits(48):x}" for _ in range(rng.choice((1, 1, 3, 100)))]
            began = self._journal.now
            delay = rng.choice((0.0, 0.0, 1.0))
            try:
                await self._queue.add_many([name.encode() for name in names], delay=delay, timeout=TIMEOUT_S)
            except DHTError as error:
                outcome = WriteOutcome.FAILED if nothing_written(error) else WriteOutcome.UNKNOWN
                tally.failed("add jobs", self._journal.now - began, outcome, error)
            else:
                self._added.update(names)
                tally.acknowledged("add jobs", self._journal.now, self._journal.now - began)
            await asyncio.sleep(rng.expovariate(1.0 / THINK_S))

    async def _worker(self, number: int, stop: asyncio.Event) -> None:
        """Repeatedly starts a worker process and kills it."""
        with (self._directory / f"jobs-{number}.log").open("wb") as log:
            while not stop.is_set():
                done = self._directory / f"jobs-{number}.done"
                words = [*guard(), sys.executable, *PROGRAM, ",".join(self._nodes()), str(done)]
                process = await asyncio.create_subprocess_exec(*words, stderr=log, start_new_session=True)
                try:
                    with contextlib.suppress(TimeoutError):
                        async with asyncio.timeout(self._rng.expovariate(1.0 / LIVES_S) + 1.0):
                            await stop.wait()
                finally:
                    with contextlib.suppress(ProcessLookupError):
                        os.killpg(process.pid, signal.SIGKILL)
                    await process.wait()
                self._killed += 1

    def added(self) -> set[str]:
        """Returns the jobs whose addition has been acknowledged so far."""
        return set(self._added)

    def completed(self) -> Counter[str]:
        """Returns how often the workers have completed each job so far."""
        files = self._directory.glob("jobs-*.done")
        return Counter(name for path in files for name in path.read_text(encoding="utf-8").split())

    async def judge(self, operator: DHTClient) -> None:
        """Drains the queue, and checks that every job was completed."""
        queue = queue_of(operator)
        done = await drain(queue) + self.completed()
        if lost := sorted(self._added - done.keys()):
            where = await describe_missing(queue._adding, lost)
            text = f"{len(lost)} of {len(self._added)} jobs were never done: {where}"
            self._auditor.found(PromiseKind.LOST, "queue", text, self._journal.now)
        figures = self._journal.figures
        figures["jobs"] = len(self._added)
        figures["jobs_workers_killed"] = self._killed
        figures["jobs_done_again"] = sum(count > 1 for count in done.values())


async def work(nodes: str, file: IO[str]) -> None:
    """Runs jobs until the process is killed."""

    async def function(body: bytes) -> None:
        await asyncio.sleep(0.001)
        file.write(f"{body.decode()}\n")

    async with DHTClient(unix=False) as client:
        await client.connect(nodes, timeout=CONNECT_S)
        await queue_of(client).work(function, concurrency=4)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m lab.chaos.jobs", description=__doc__.split("\n")[0])
    parser.add_argument("nodes", help="comma-separated node addresses")
    parser.add_argument("done", help="file to append completed jobs to")
    given = parser.parse_args()
    with Path(given.done).open("a", buffering=1, encoding="utf-8") as done:
        asyncio.run(work(given.nodes, done))
