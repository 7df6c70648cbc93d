"""Task queues lose no task when a worker and a node are killed."""

from __future__ import annotations

import asyncio
import importlib
import itertools
import os
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import redis
import redis_lock
from limits import RateLimitItemPerMinute, storage, strategies
from waiting import HANG_S, blocking_until

from agi.core.dht.local import ClusterOfThreads, LocalCluster
from conftest import PATIENT, SETTINGS, port_of

COUNT = 30
LONGEST_S = HANG_S
DATABASES = itertools.count(1)


@pytest.fixture(scope="module")
def cluster() -> Iterator[ClusterOfThreads]:
    with LocalCluster(4, storage="memory", settings=SETTINGS) as cluster:
        yield cluster


@pytest.fixture
def url(cluster: ClusterOfThreads) -> str:
    """Returns the URL of an empty database at one node. The workers use another node."""
    return f"redis://127.0.0.1:{port_of(cluster, 0)}/{next(DATABASES)}"


def elsewhere(cluster: ClusterOfThreads, url: str) -> str:
    """Returns the same database at another node."""
    return f"redis://127.0.0.1:{port_of(cluster, 1)}/{url.rpartition('/')[2]}"


def jobs(program: str, url: str) -> Any:
    """Returns the tasks module, configured for this test."""
    os.environ.update(REDIS_URL=url, PROGRAM=program)
    sys.modules.pop("jobs", None)
    return importlib.import_module("jobs")


def survive(
    cluster: ClusterOfThreads, url: str, program: str, add: Callable[[int], object], *words: str, idle: bool = False,
    later: Callable[[], object] = lambda: None,
) -> None:  # fmt: skip
    """Adds tasks, and kills a worker and a node while they run. With `idle`, the worker is killed between tasks."""
    client = redis.Redis.from_url(url)
    env = {**os.environ, "PROGRAM": program, "REDIS_URL": elsewhere(cluster, url)}

    def worker() -> subprocess.Popen[bytes]:
        return subprocess.Popen([sys.executable, "-m", *words], env=env, cwd=Path(__file__).parent, process_group=0)

    def until(count: int, worker: subprocess.Popen[bytes]) -> None:
        end = time.monotonic() + LONGEST_S
        while client.scard("done") < count:
            assert worker.poll() is None, sorted(map(int, client.smembers("done")))
            assert time.monotonic() < end, sorted(map(int, client.smembers("done")))
            later()
            time.sleep(0.05)  # noqa: TID251  # The workers are other processes.

    first = worker()
    for number in range(COUNT // 2):
        add(number)
    until(COUNT // 2 if idle else 3, first)
    os.killpg(first.pid, 9)
    first.wait()
    for number in range(COUNT // 2, COUNT):
        add(number)
    cluster.kill(3)
    second = worker()
    try:
        until(COUNT, second)
        assert set(map(int, client.smembers("done"))) == set(range(COUNT))
    finally:
        os.killpg(second.pid, 9)
        second.wait()
        cluster.start_node(3)


def test_celery(cluster: ClusterOfThreads, url: str) -> None:
    app = jobs("celery", url).app
    options = ("worker", "--pool", "solo", "--loglevel", "warning", "--without-mingle", "--without-gossip")
    survive(cluster, url, "celery", lambda n: app.send_task("note", (n,)), "celery", "-A", "jobs", *options)


def test_celery_chords(cluster: ClusterOfThreads, url: str) -> None:
    from celery import chord

    app = jobs("celery", url).app
    words = [sys.executable, "-m", "celery", "-A", "jobs", "worker", "--pool", "solo", "--without-mingle"]
    with subprocess.Popen(words, env={**os.environ}, cwd=Path(__file__).parent) as worker:
        total = chord(app.signature("double", (n,)) for n in range(20))(app.signature("total"))
        assert total.get(timeout=LONGEST_S) == 380
        worker.kill()


@pytest.mark.parametrize("program", ["celery", "rq"])
def test_a_waiting_worker_survives_a_lost_quorum(program: str, tmp_path: Path) -> None:
    from rq import Queue

    with LocalCluster(3, tmp_path, settings=SETTINGS) as cluster:
        url = f"redis://127.0.0.1:{port_of(cluster, 0)}/1"
        client = redis.Redis.from_url(url, retry=PATIENT)
        tasks = jobs(program, url)
        words = {
            "celery": ["celery", "-A", "jobs", "worker", "--pool", "solo", "--without-mingle", "--without-gossip"],
            "rq": ["rq.cli", "worker", "--url", url, "--worker-ttl", "16"],  # It then waits for 1 s at a time.
        }[program]
        log = tmp_path / "worker.log"

        def wait_for(condition: Callable[[], object]) -> None:
            blocking_until(lambda: worker.poll() is not None or condition())
            assert worker.poll() is None, log.read_text()

        def run_task(number: int) -> None:
            if program == "celery":
                tasks.app.send_task("note", (number,))
            else:
                Queue(connection=client).enqueue(tasks.note, number)
            wait_for(lambda: client.sismember("done", number))

        with log.open("w") as output:
            command = [sys.executable, "-m", *words]
            worker = subprocess.Popen(command, cwd=Path(__file__).parent, stdout=output, stderr=output, process_group=0)
        try:
            run_task(0)
            wait_for(lambda: any(each["cmd"] in ("brpop", "blmove") for each in client.client_list()))
            cluster.kill(1)
            cluster.kill(2)
            wait_for(lambda: "nothing was written" in log.read_text())
            cluster.start_node(1)
            cluster.start_node(2)
            run_task(1)
        finally:
            os.killpg(worker.pid, 9)
            worker.wait()


def test_rq(cluster: ClusterOfThreads, url: str) -> None:
    from rq import Queue, Retry, Worker
    from rq.intermediate_queue import IntermediateQueue
    from rq.registry import StartedJobRegistry

    queue = Queue(connection=redis.Redis.from_url(url))
    between = IntermediateQueue(queue.key, queue.connection)
    looks: Counter[str] = Counter()
    tasks = jobs("rq", url)

    def give_back() -> None:  # A worker normally does this when another's lease expires, after 90 s.
        StartedJobRegistry(queue=queue).cleanup(time.time() + 80)
        # It also recovers jobs whose worker died before starting them, a minute after it first sees them.
        left = between.get_job_ids()
        looks.update(left)
        if stuck := [job for job in left if looks[job] > 40]:
            queue.connection.mset(dict.fromkeys(map(between.get_first_seen_key, stuck), 0))
            between.cleanup(Worker([queue], connection=queue.connection), queue)

    survive(
        cluster, url, "rq", lambda n: queue.enqueue(tasks.note, n, retry=Retry(max=3)), "rq.cli", "worker", "--url",
        elsewhere(cluster, url), later=give_back,
    )  # fmt: skip


def test_huey(cluster: ClusterOfThreads, url: str) -> None:
    """Huey loses a killed worker's task even on Redis, so the worker is killed between tasks."""
    task = jobs("huey", url).task
    survive(cluster, url, "huey", task, "huey.bin.huey_consumer", "jobs.huey", idle=True)


def test_dramatiq(cluster: ClusterOfThreads, url: str) -> None:
    actor = jobs("dramatiq", url).actor
    words = ("dramatiq", "jobs", "--processes", "1", "--threads", "2")
    survive(cluster, url, "dramatiq", actor.send, *words)


def test_arq(cluster: ClusterOfThreads, url: str) -> None:
    """Another worker takes over a killed worker's job 10 s after the job's timeout."""
    from arq import create_pool
    from arq.connections import RedisSettings

    async def add(number: int) -> None:
        pool = await create_pool(RedisSettings.from_dsn(url))
        await pool.enqueue_job("arq_note", number)
        await pool.aclose()

    survive(cluster, url, "arq", lambda n: asyncio.run(add(n)), "arq", "jobs.ArqSettings")


STRATEGIES = (
    strategies.FixedWindowRateLimiter,
    strategies.MovingWindowRateLimiter,
    strategies.SlidingWindowCounterRateLimiter,
)


@pytest.mark.parametrize("strategy", STRATEGIES)
def test_limits_library_enforces_a_rate_limit(url: str, strategy: type[strategies.RateLimiter]) -> None:
    limiter = strategy(storage.storage_from_string(url))
    assert [limiter.hit(RateLimitItemPerMinute(3), "ann") for _ in range(5)] == [True, True, True, False, False]
    assert limiter.hit(RateLimitItemPerMinute(3), "bob")
    assert limiter.get_window_stats(RateLimitItemPerMinute(3), "ann").remaining == 0


def test_python_redis_lock(url: str) -> None:
    client = redis.StrictRedis.from_url(url)
    inside = 0
    most = 0

    def work() -> None:
        nonlocal inside, most
        for _ in range(5):
            with redis_lock.Lock(client, "name", expire=10, auto_renewal=True):
                inside += 1
                most = max(most, inside)
                inside -= 1

    threads = [threading.Thread(target=work) for _ in range(3)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert most == 1
    assert redis_lock.Lock(client, "left", expire=1).acquire()  # Its holder dies.
    assert redis_lock.Lock(client, "left", expire=3).acquire(timeout=3)
    redis_lock.reset_all(client)
    assert not client.keys("lock:*")
