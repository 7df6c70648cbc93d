"""Measures the time from submitting a job to having its result, beside RQ and Celery on a real Redis.

    python -m bench jobs [--callers 1,32] [--batches 5000] [--seconds 5] [--nodes 1,3] [--peers RQ] [--json FILE]

Each caller submits a job of 100 bytes, waits for its result, and repeats. A batch is submitted at once, and
its results are gathered. The job returns its body. The CPU time is that of the callers, workers and servers together.
Redis and the nodes sync each write. Each peer gets its cheapest worker: RQ's does not fork, and Celery's uses threads.
`make figures-setup` installs them.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from bench import pages
from bench.machine import provenance
from bench.queues import JOB, PROCESSES, WARM_S
from bench.redis_server import redis_server
from bench.transport import OVER_TCP
from bench.usage import tree_cpu_s

from agi.core.dht import SyncDHTClient
from agi.core.dht.local import LocalCluster

RESULT_TIMEOUT_S = 60
BATCH_WORKERS = 32
Call = Callable[[], object]


def echo(body: bytes) -> bytes:
    return body


def celery_app(address: str) -> Any:
    from celery import Celery

    app = Celery(broker=address, backend=address)
    app.conf.update(task_acks_late=True, broker_pool_limit=None)
    app.task(name="echo")(echo)
    return app


# --- in the processes of workers


def work(kind: str, address: str, concurrency: int) -> None:
    if kind == "dht":
        SyncDHTClient.open(address).queue("bench").work(echo, concurrency=concurrency)
    elif kind == "rq":
        from redis import Redis
        from rq import SimpleWorker

        SimpleWorker(["default"], connection=Redis.from_url(address)).work(logging_level="ERROR")
    else:
        quiet = ["--without-gossip", "--without-mingle", "--without-heartbeat", "--loglevel=ERROR"]
        celery_app(address).worker_main(["--quiet", "worker", "--pool=threads", f"--concurrency={concurrency}", *quiet])


# --- the callers


@contextmanager
def caller_of(kind: str, address: str) -> Iterator[Call]:
    """Yields a function, for any thread, that submits a job and returns its result."""
    if kind == "dht":
        with SyncDHTClient.open(address) as client:
            queue = client.queue("bench")
            yield lambda: queue.submit(JOB).result(RESULT_TIMEOUT_S)
    elif kind == "rq":
        from redis import Redis
        from rq import Queue

        jobs = Queue(connection=Redis.from_url(address, socket_timeout=2 * RESULT_TIMEOUT_S))
        yield lambda: jobs.enqueue("bench.jobs.echo", JOB).latest_result(RESULT_TIMEOUT_S).return_value
    else:
        app = celery_app(address)
        yield lambda: app.send_task("echo", [JOB]).get(RESULT_TIMEOUT_S)


def measure(kind: str, address: str, callers: int, seconds: float) -> dict[str, float]:
    latencies: list[float] = []
    is_over = threading.Event()

    def repeat(call: Call) -> None:
        while not is_over.is_set():
            began = time.monotonic()
            result = call()
            if result != JOB:
                raise RuntimeError(f"a job must return its body; got {result!r:.40}")
            latencies.append(time.monotonic() - began)

    with ExitStack() as stack:
        for _ in range(min(callers, PROCESSES) if kind == "rq" else 1):  # A worker of RQ runs one job at a time.
            command = [sys.executable, "-m", "bench.jobs", "--as", kind, address, str(callers)]
            worker = stack.enter_context(subprocess.Popen(command))
            stack.callback(worker.kill)
        call = stack.enter_context(caller_of(kind, address))
        call()
        pool = stack.enter_context(ThreadPoolExecutor(callers))
        stack.callback(is_over.set)
        running = [pool.submit(repeat, call) for _ in range(callers)]
        is_over.wait(2 * WARM_S)
        first = len(latencies)
        before = tree_cpu_s(os.getpid())
        is_over.wait(seconds)
        measured = latencies[first:]
        spent_s = tree_cpu_s(os.getpid()) - before
        is_over.set()
        for each in running:
            each.result()
        assert worker.poll() is None
    return {
        "jobs per second": round(len(measured) / seconds),
        "median ms": round(1000 * statistics.median(measured), 1),
        "CPU ms per job": round(1000 * spent_s / len(measured), 2),
    }


def measure_batch(kind: str, address: str, count: int) -> dict[str, float]:
    """Submits `count` jobs at once, and gathers their results."""
    with ExitStack() as stack:
        for _ in range(PROCESSES if kind == "rq" else 1):
            command = [sys.executable, "-m", "bench.jobs", "--as", kind, address, str(BATCH_WORKERS)]
            stack.callback(stack.enter_context(subprocess.Popen(command)).kill)
        with caller_of(kind, address) as call:
            call()
        began = time.monotonic()
        before = tree_cpu_s(os.getpid())
        if gather(kind, address, count) != [JOB] * count:
            raise RuntimeError("every job must return its body")
        seconds = time.monotonic() - began
        spent_s = tree_cpu_s(os.getpid()) - before
    return {"jobs per second": round(count / seconds), "CPU ms per job": round(1000 * spent_s / count, 2)}


def gather(kind: str, address: str, count: int) -> list[object]:
    if kind == "dht":
        with SyncDHTClient.open(address) as client:
            queue = client.queue("bench")
            return [job.result() for job in queue.as_completed(queue.submit_many([JOB] * count))]
    if kind == "rq":
        from redis import Redis
        from rq import Queue

        jobs = Queue(connection=Redis.from_url(address, socket_timeout=2 * RESULT_TIMEOUT_S))
        enqueued = jobs.enqueue_many([Queue.prepare_data("bench.jobs.echo", (JOB,)) for _ in range(count)])
        return [job.latest_result(RESULT_TIMEOUT_S).return_value for job in enqueued]
    from celery import group

    signature = celery_app(address).signature
    return list(group(signature("echo", (JOB,)) for _ in range(count))().get())


async def of_nodes(nodes: int, run: Callable[[str, str], dict[str, float]]) -> dict[str, float]:
    with tempfile.TemporaryDirectory() as directory:
        async with LocalCluster(nodes, Path(directory), settings=OVER_TCP) as cluster:
            return await asyncio.to_thread(run, "dht", ",".join(cluster.addresses))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--callers", default="1,32")
    parser.add_argument("--batches", default="5000")
    parser.add_argument("--peers", default="RQ,Celery")
    parser.add_argument("--seconds", type=float, default=5)
    parser.add_argument("--nodes", default="1,3")
    parser.add_argument("--json", type=Path)
    parser.add_argument("--as", dest="worker", nargs=3, help=argparse.SUPPRESS)
    pages.add_option(parser)
    given = parser.parse_args()
    if given.worker:
        return work(given.worker[0], given.worker[1], int(given.worker[2]))
    runs: dict[str, Callable[[str, str], dict[str, float]]] = {}
    for callers in map(int, filter(None, given.callers.split(","))):
        runs[pages.callers(callers)] = partial(measure, callers=callers, seconds=given.seconds)
    for count in map(int, filter(None, given.batches.split(","))):
        runs[f"{count:,} at once"] = partial(measure_batch, count=count)
    found = {}
    for name, run in runs.items():
        for nodes in map(int, given.nodes.split(",")):
            found[f"{name}, {nodes} node{'s' * (nodes > 1)}"] = asyncio.run(of_nodes(nodes, run))
        for peer in filter(None, given.peers.split(",")):
            with redis_server() as (port, _):
                found[f"{name}, {peer}"] = run(peer.lower(), f"redis://127.0.0.1:{port}")
    print(provenance())
    for name, figures in found.items():
        print(f"{name:24}", ", ".join(f"{value} {what}" for what, value in figures.items()))
    if given.json:
        given.json.write_text(json.dumps(found, indent=1), "utf-8")
    if given.docs:
        columns = ["jobs per second", "median ms", "CPU ms per job"]
        rows = [
            [name, *(pages.rounded(row[each]) if each in row else "" for each in columns)]
            for name, row in found.items()
        ]
        pages.write(given.docs, "jobs", pages.table(["", *columns], rows))
    return None


if __name__ == "__main__":
    main()
