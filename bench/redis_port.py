"""Measures the server CPU time of the Redis port: per job of each task queue, and per command in pipelines and by
collection size.

    python -m bench redis [--jobs 200] [--programs rq,celery] [--sizes 1000,1000000] [--beside OTHER/src]

Each job is enqueued and then run, and does no work. Our time is that of three RocksDB nodes and one port, above their
idle time. Redis is one server that syncs each write, like the nodes. `--beside` also runs the
jobs on nodes from another version's source directory. `--docs` measures only the jobs.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import logging
import os
import random
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from typing import Any
from unittest import mock

import redis
from bench import pages
from bench.machine import provenance
from bench.redis_server import redis_server
from bench.usage import tree_cpu_s
from redis.backoff import ConstantBackoff
from redis.retry import Retry

from agi.core.dht import SyncDHTClient
from agi.core.dht.local import LocalCluster
from agi.core.dht.redis.engine.trees import BATCH_NODES, GRACE_S, as_large, new_nodes
from agi.core.dht.redis.model.values import Scores, dump

IDLE_S = 3.0
LONGEST_S = 600.0
COMMANDS = 256
BULLMQ = """
const { Queue, Worker } = require("bullmq"), [port, jobs] = process.argv.slice(1).map(Number);
const connection = { host: "127.0.0.1", port, db: 1 };
(async () => {
  const queue = new Queue("q", { connection });
  for (let n = 0; n < jobs; n++) await queue.add("job", { n });
  let done = 0;
  new Worker("q", async () => {}, { connection }).on("completed", () => ++done == jobs && process.exit(0));
})();
"""


def url_of(port: int) -> str:
    return f"redis://127.0.0.1:{port}/1"


def wait_for(done: list[int], jobs: int) -> None:
    until = time.monotonic() + LONGEST_S
    while len(done) < jobs:
        if time.monotonic() > until:
            raise TimeoutError(f"only {len(done)} of {jobs} jobs ran")
        time.sleep(0.02)  # noqa: TID251  # Other processes do the work.


def run_rq(port: int, jobs: int) -> None:
    import rq

    queue = rq.Queue(connection=redis.Redis.from_url(url_of(port)))
    for _ in range(jobs):
        queue.enqueue(len, "x")
    rq.SimpleWorker([queue], connection=queue.connection).work(burst=True, logging_level="WARNING")
    assert queue.finished_job_registry.count == jobs


def run_celery(port: int, jobs: int) -> None:
    from celery import Celery
    from celery.contrib.testing.worker import start_worker

    app = Celery(broker=url_of(port), backend=url_of(port))
    done = []

    @app.task(name=f"job{port}")
    def job(number: int) -> None:
        done.append(number)

    for number in range(jobs):
        job.delay(number)
    with start_worker(app, pool="solo", perform_ping_check=False, loglevel="ERROR", shutdown_timeout=30):
        wait_for(done, jobs)


def run_dramatiq(port: int, jobs: int) -> None:
    import dramatiq
    from dramatiq.brokers.redis import RedisBroker

    broker = RedisBroker(url=url_of(port))
    done = []

    @dramatiq.actor(broker=broker)
    def job(number: int) -> None:
        done.append(number)

    for number in range(jobs):
        job.send(number)
    worker = dramatiq.Worker(broker, worker_threads=2)
    worker.start()
    wait_for(done, jobs)
    worker.stop()


def run_arq(port: int, jobs: int) -> None:
    from arq import Worker, create_pool, func
    from arq.connections import RedisSettings

    async def job(_: object) -> None: ...

    async def run() -> None:
        pool = await create_pool(RedisSettings.from_dsn(url_of(port)))
        for _ in range(jobs):
            await pool.enqueue_job("job")
        worker = Worker([func(job, name="job")], redis_pool=pool, burst=True, poll_delay=0.1, handle_signals=False)
        await worker.main()
        assert worker.jobs_complete == jobs

    asyncio.run(run())


def run_bullmq(port: int, jobs: int) -> None:
    environment = {"NODE_PATH": f"{sys.prefix}/node_modules", **os.environ}
    subprocess.run(["node", "-e", BULLMQ, str(port), str(jobs)], env=environment, check=True, timeout=LONGEST_S)


PROGRAMS = {"rq": run_rq, "celery": run_celery, "dramatiq": run_dramatiq, "arq": run_arq, "bullmq": run_bullmq}
TITLES = {"rq": "RQ", "celery": "Celery", "bullmq": "BullMQ"}


class Meter:
    """Measures the CPU time of a server's processes, above what they use when idle."""

    def __init__(self, port: int, pids: list[int]) -> None:
        self.port = port
        self._pids = pids
        self._idle = 0.0
        redis.Redis(port=port, retry=Retry(ConstantBackoff(0.1), 300)).eval("return redis.call('set', 'warm', 1)", 0)
        time.sleep(IDLE_S)  # noqa: TID251  # Other processes do the work.
        self._idle = self.ms_each(partial(threading.Event().wait, IDLE_S), 1) / 1000 / IDLE_S

    def ms_each(self, work: Callable[[], object], count: int) -> float:
        began = time.monotonic()
        before = tree_cpu_s(*self._pids)
        work()
        used = tree_cpu_s(*self._pids) - before
        return 1000 * (used - self._idle * (time.monotonic() - began)) / count


@contextlib.contextmanager
def our_port(source: Path | None = None) -> Iterator[tuple[Meter, SyncDHTClient]]:
    with contextlib.ExitStack() as stack:
        with mock.patch.dict(os.environ, {"PYTHONPATH": str(source.resolve(strict=True))} if source else {}):
            cluster = stack.enter_context(LocalCluster(3, per_node={0: {"redis.port": "0"}}))
        nodes = [cluster._cluster.node(at) for at in range(3)]
        yield Meter(nodes[0].announced["redis_port"], [node.process.pid for node in nodes]), cluster.client()


@contextlib.contextmanager
def real_redis() -> Iterator[Meter]:
    with redis_server() as (port, pid):
        yield Meter(port, [pid])


def job_costs(servers: dict[str, Meter], program: str, jobs: int) -> dict[str, float]:
    """Runs a program against all servers at once, so that the machine's other load affects them alike."""

    def cost(meter: Meter) -> float:
        with ProcessPoolExecutor(1, get_context("spawn"), logging.disable, (logging.WARNING,)) as process:
            return meter.ms_each(lambda: process.submit(PROGRAMS[program], meter.port, jobs).result(), jobs)

    with ThreadPoolExecutor(len(servers)) as threads:
        return dict(zip(servers, threads.map(cost, servers.values()), strict=True))


def pipeline_costs(meter: Meter) -> dict[str, float]:
    """Returns the cost per command of pipelines without MULTI."""
    client = redis.Redis(port=meter.port, db=2, socket_timeout=LONGEST_S)

    def run(command: str, length: int, count: int) -> None:
        for first in range(0, count, length):
            pipeline = client.pipeline(transaction=False)
            for number in range(first, first + length):
                pipeline.execute_command(*command.format(number).split())
            pipeline.execute()

    cases = (
        ("SET k{} v", 2, 200), ("SET k{} v", 1000, 4000), ("GET k{}", 1000, 4000), ("HSET h{} f v", 1000, 2000),
        ("RPUSH l {}", 500, 500),
    )  # fmt: skip
    return {f"{case[1]} {case[0].split()[0]}": meter.ms_each(partial(run, *case), case[2]) for case in cases}


def store(native: SyncDHTClient, key: str, small: Any) -> None:
    """Stores a collection as `load` does, so that the port starts with none of it in its cache."""
    large = as_large(small)
    large.tree.flush()
    nodes = list(new_nodes(key, large.tree).items())
    for first in range(0, len(nodes), BATCH_NODES):
        native.put_many(dict(nodes[first : first + BATCH_NODES]), timeout=LONGEST_S)
    native.put(key, dump(large))


def command_costs(meter: Meter, native: SyncDHTClient, size: int) -> dict[str, float]:
    """Returns the cost of commands on random members. COMMANDS is large enough to include several flushes."""
    client = redis.Redis(port=meter.port, socket_timeout=LONGEST_S)
    rng = random.Random(size)
    members = [b"%016x" % rng.getrandbits(64) for _ in range(size)]
    new = [b"%016x" % rng.getrandbits(64) for _ in range(COMMANDS)]
    store(native, "h", dict(zip(members, members, strict=True)))
    store(native, "s", set(members))
    store(native, "z", Scores((member, rng.random()) for member in members))
    time.sleep(IDLE_S)  # noqa: TID251  # The stores compact.
    commands: dict[str, Callable[[bytes], object]] = {
        "HSET": lambda member: client.hset("h", member, member),
        "HGET": lambda _: client.hget("h", rng.choice(members)),
        "HDEL": lambda member: client.hdel("h", member),
        "SADD": lambda member: client.sadd("s", member),
        "SPOP": lambda _: client.spop("s"),
        "ZADD": lambda member: client.zadd("z", {member: rng.random()}),
        "ZRANK": lambda _: client.zrank("z", rng.choice(members)),
        "ZPOPMIN": lambda _: client.zpopmin("z"),
    }

    def run(name: str) -> None:
        for member in new:
            commands[name](member)
        if name not in ("HGET", "ZRANK"):
            time.sleep(1.2 * GRACE_S + 1)  # noqa: TID251  # The port deletes the nodes that these writes have replaced.

    costs = {name: meter.ms_each(partial(run, name), COMMANDS) for name in commands}
    client.delete("h", "s", "z")
    return costs


def publish(costs: dict[str, dict[str, float]], jobs: int, root: Path) -> None:
    ratios = [cost["port"] / cost["Redis"] for cost in costs.values()]
    rows = [
        ["Redis port", *(f"{cost['port']:.1f}" for cost in costs.values())],
        ["Redis", *(f"{cost['Redis']:.2f}" for cost in costs.values())],
        ["ratio", *(f"{ratio:.0f}" for ratio in ratios)],
    ]
    table = pages.table(["ms of CPU per job", *(TITLES.get(name, name) for name in costs)], rows)
    pages.write(root, "redis", f"{table}\nMeans of {jobs} jobs.")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--jobs", type=int, default=200)
    parser.add_argument("--programs", default=",".join(PROGRAMS))
    parser.add_argument("--sizes", default="1000,1000000")
    parser.add_argument("--beside", type=Path)
    pages.add_option(parser)
    options = parser.parse_args()
    print(provenance(), flush=True)
    logging.disable(logging.WARNING)
    with our_port() as (ours, native), real_redis() as real, contextlib.ExitStack() as stack:
        servers = {"port": ours, "Redis": real}
        if options.beside:
            servers[str(options.beside)], _ = stack.enter_context(our_port(options.beside))
        per_job = {}
        for name in filter(None, options.programs.split(",")):
            found = per_job[name] = job_costs(servers, name, options.jobs)
            costs = ", ".join(f"{server} {ms:.2f}" for server, ms in found.items())
            ratio = f"; ratio to --beside {found['port'] / found[str(options.beside)]:.2f}" if options.beside else ""
            print(f"{name}, ms per job: {costs}{ratio}", flush=True)
        if options.docs:
            publish(per_job, options.jobs, options.docs)
            return
        for server, meter in servers.items():
            costs = ", ".join(f"{name} {ms:.3f}" for name, ms in pipeline_costs(meter).items())
            print(f"{server}, ms per pipelined command: {costs}", flush=True)
        stack.close()
        for size in filter(None, options.sizes.split(",")):
            costs = ", ".join(f"{name} {ms:.2f}" for name, ms in command_costs(ours, native, int(size)).items())
            print(f"{int(size):,} members, ms per command: {costs}", flush=True)


if __name__ == "__main__":
    main()
