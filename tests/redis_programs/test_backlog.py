"""Task queues work off a large backlog, although a node is killed meanwhile. A real Redis server is the control.

`make test-redis-backlog` runs them at full size. Without `--backlog`, only one small backlog is tested.
"""

from __future__ import annotations

import asyncio
import contextlib
import importlib
import os
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, TypeAlias

import pytest
import redis

from agi.core.dht.local import LocalCluster
from conftest import PATIENT, SETTINGS, port_of

pytestmark = pytest.mark.timeout(0)
HERE = Path(__file__).parent
STALL_S = 120.0
"""A test fails if no task finishes for this long."""
THREADS = 32
"""Concurrent commands on the same keys share a commit, so many producers and consumers need less CPU time than one."""


Worker: TypeAlias = subprocess.Popen[bytes]


@dataclass
class Server:
    """The URLs for the producer and the worker, and a function that kills a node that has neither."""

    producer: str
    worker: str
    kill_node: Callable[[], object]


@contextlib.contextmanager
def cluster() -> Iterator[Server]:
    with LocalCluster(3, settings=SETTINGS) as nodes:
        yield Server(*(f"redis://127.0.0.1:{port_of(nodes, at)}/1" for at in (0, 1)), lambda: nodes.kill(2))


@pytest.fixture(params=["redis", "cluster"])
def server(request: pytest.FixtureRequest, scale: float, tmp_path: Path) -> Iterator[Server]:
    if request.param == "cluster":
        with cluster() as found:
            yield found
        return
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--dir", str(tmp_path), "--save", ""]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
        try:
            redis.Redis(port=port, retry=PATIENT).ping()
            url = f"redis://127.0.0.1:{port}/1"
            yield Server(url, url, lambda: None)
        finally:
            process.kill()


@pytest.fixture
def scale(request: pytest.FixtureRequest) -> float:
    return request.config.getoption("--backlog") or pytest.skip("needs --backlog")


def tasks_of(program: str, server: Server) -> Any:
    os.environ.update(REDIS_URL=server.producer, PROGRAM=program)
    sys.modules.pop("backlog_jobs", None)
    return importlib.import_module("backlog_jobs")


@contextlib.contextmanager
def worker(server: Server, *command: str) -> Iterator[Worker]:
    env = {**os.environ, "REDIS_URL": server.worker}
    with subprocess.Popen(command, env=env, cwd=HERE, process_group=0) as process:
        try:
            yield process
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, 9)


def produce(add: Callable[[int], object], numbers: range) -> None:
    with ThreadPoolExecutor(THREADS) as pool:
        for _ in pool.map(add, numbers):
            pass


def reach(workers: list[Worker], measure: Callable[[], int], goal: int) -> None:
    """Waits until `measure` reaches `goal`, as long as the workers live and make progress."""
    best = -1
    since = time.monotonic()
    while (now := measure()) < goal:
        if now > best:
            best = now
            since = time.monotonic()
        assert all(each.poll() is None for each in workers), f"a worker exited at {now} of {goal}"
        assert time.monotonic() - since < STALL_S, f"no progress at {now} of {goal}"
        time.sleep(0.5)  # noqa: TID251  # The worker is another process.


def work_off(server: Server, count: int, *command: str, processes: int = 1) -> None:
    """Runs workers until each of the tasks has run. A node is killed after a third of them."""
    client = redis.Redis.from_url(server.producer, retry=PATIENT)
    with contextlib.ExitStack() as stack:
        workers = [stack.enter_context(worker(server, *command)) for _ in range(processes)]
        reach(workers, lambda: client.scard("done"), count // 3)
        server.kill_node()
        reach(workers, lambda: client.scard("done"), count)
    assert set(map(int, client.smembers("done"))) == set(range(count))


def run_dramatiq(server: Server, count: int) -> None:
    produce(tasks_of("dramatiq", server).actor.send, range(count))
    assert redis.Redis.from_url(server.worker).hlen("dramatiq:default.msgs") == count
    work_off(server, count, sys.executable, "-m", "dramatiq", "backlog_jobs", "--processes=1", f"--threads={THREADS}")


def test_dramatiq_with_a_small_backlog() -> None:
    """Its messages fill a tree of several leaves. test_task_queues.py covers a killed node."""
    with cluster() as server:
        run_dramatiq(replace(server, kill_node=lambda: None), 300)


def test_dramatiq(server: Server, scale: float) -> None:
    run_dramatiq(server, round(100_000 * scale))


def test_celery(server: Server, scale: float) -> None:
    """A worker keeps all tasks with a countdown in one hash and one sorted set. These are due when it has them all."""
    count = round(10_000 * scale)
    app = tasks_of("celery", server).app
    client = redis.Redis.from_url(server.producer, retry=PATIENT)
    produce(lambda number: app.send_task("record", (number, "x" * 500), countdown=86_400), range(count))
    options = ("worker", "--pool", "solo", "--loglevel", "warning", "--without-mingle", "--without-gossip")
    with worker(server, sys.executable, "-m", "celery", "-A", "backlog_jobs", *options) as process:
        reach([process], lambda: client.zcard("unacked_index"), count)
        assert client.hlen("unacked") == count
        assert not client.exists("done")
        server.kill_node()
        client.set("due", 1)
        reach([process], lambda: client.scard("done"), count)
        reach([process], lambda: -client.hlen("unacked"), 0)


def test_rq(server: Server, scale: float) -> None:
    from rq import Queue

    count = round(20_000 * scale)
    tasks = tasks_of("rq", server)
    queue = Queue(connection=redis.Redis.from_url(server.producer))
    for first in range(0, count, 100):
        queue.enqueue_many([Queue.prepare_data(tasks.record, (number,)) for number in range(count)[first:][:100]])
    assert len(queue) == count
    options = ("--url", server.worker, "--worker-class", "rq.SimpleWorker", "--quiet")
    work_off(server, count, sys.executable, "-m", "rq.cli", "worker", *options, processes=16)


def test_arq(server: Server, scale: float) -> None:
    from arq import create_pool

    count = round(20_000 * scale)
    tasks = tasks_of("arq", server)

    async def add() -> None:
        pool = await create_pool(tasks.ArqSettings.redis_settings)
        for first in range(0, count, THREADS):
            await asyncio.gather(*(pool.enqueue_job("arq_record", number) for number in range(count)[first:][:THREADS]))
        assert await pool.zcard(pool.default_queue_name) == count
        await pool.aclose()

    asyncio.run(add())
    work_off(server, count, sys.executable, "-m", "arq", "backlog_jobs.ArqSettings")


def test_bullmq(server: Server, scale: float) -> None:
    """One script promotes all due jobs, while a producer at another node adds more."""
    count = max(200, round(1000 * scale))  # Always more keys than an ordinary transaction may have.
    os.environ["PRODUCER_URL"] = server.producer
    subprocess.run(["node", "bullmq_backlog.js", str(count)], cwd=HERE, check=True, timeout=STALL_S + count)
    work_off(server, count, "node", "bullmq_backlog.js")
