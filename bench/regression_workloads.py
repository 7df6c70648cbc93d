"""The workloads of `bench.regressions`. They use only the public interface, so that they run on every release.

As a program, it starts three syncing nodes and a local store. For each workload named on stdin, it prints the CPU time
per operation of this process and all its descendants, in microseconds.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import pickle
import random
import signal
import subprocess
import sys
import tempfile
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import redis
from bench.usage import tree_cpu_s
from redis.backoff import ConstantBackoff
from redis.retry import Retry

from agi.core.dht import DHTClient, SyncDHTClient, SyncTransaction
from agi.core.dht.local import LocalCluster

VALUE = bytes(range(100))
KEYS = [f"stored:{number}" for number in range(2000)]
WORKLOAD_TIMEOUT_S = 300
_numbers = itertools.count()


@dataclass(frozen=True)
class Clients:
    blocking: SyncDHTClient
    local: SyncDHTClient
    asyncio: DHTClient
    runner: asyncio.Runner
    redis: redis.Redis


WORKLOADS: dict[str, tuple[Callable[[Clients, int], object], int]] = {}
"""Each workload's function, and how many operations it is asked to do in one round."""


def workload(count: int) -> Callable[[Callable[[Clients, int], object]], None]:
    def register(function: Callable[[Clients, int], object]) -> None:
        WORKLOADS[function.__name__] = function, count

    return register


def fresh(count: int) -> list[str]:
    return [f"fresh:{next(_numbers)}" for _ in range(count)]


def with_32_callers(clients: Clients, call: Callable[[str], Awaitable[object]], keys: list[str]) -> None:
    async def caller(share: list[str]) -> None:
        for key in share:
            await call(key)

    async def run() -> None:
        await asyncio.gather(*(caller(keys[first::32]) for first in range(32)))

    clients.runner.run(run())


@workload(2000)
def get(clients: Clients, count: int) -> None:
    assert all(clients.blocking.get(key) == VALUE for key in KEYS[:count])


@workload(500)
def put(clients: Clients, count: int) -> None:
    for key in fresh(count):
        clients.blocking.put(key, VALUE)


@workload(20_000)
def concurrent_get(clients: Clients, count: int) -> None:
    with_32_callers(clients, clients.asyncio.get, KEYS * (count // len(KEYS)))


@workload(4000)
def concurrent_put_with_ttl(clients: Clients, count: int) -> None:
    with_32_callers(clients, lambda key: clients.asyncio.put(key, VALUE, ttl_seconds=3600), fresh(count))


@workload(10_000)
def put_many(clients: Clients, count: int) -> None:
    clients.blocking.put_many(dict.fromkeys(fresh(count), VALUE))


@workload(20_000)
def scan(clients: Clients, count: int) -> None:
    assert sum(1 for _ in range(count // len(KEYS)) for _ in clients.blocking.iterate("stored:")) == count


@workload(300)
def counter(clients: Clients, count: int) -> None:
    for _ in range(count):
        clients.blocking.incr("counter")


@workload(100)
def lock(clients: Clients, count: int) -> None:
    for _ in range(count):
        with clients.blocking.lock("lock", ttl=10) as held:
            assert held.token


@workload(60)
def transaction(clients: Clients, count: int) -> None:
    def swap(tx: SyncTransaction) -> None:
        left = tx.get("left")
        right = tx.get("right")
        tx.put("left", right or VALUE)
        tx.put("right", left or VALUE)

    for _ in range(count):
        clients.blocking.transact(swap)


@workload(100)
def job(clients: Clients, count: int) -> None:
    queue = clients.blocking.queue("jobs")
    done = list[object]()
    for _ in range(count):
        queue.add(VALUE)
    queue.work(done.append, idle=0)
    assert len(done) == count


@workload(20)
def listing_of_running_jobs(clients: Clients, count: int) -> None:
    queue = clients.blocking.queue("backlog")
    if not queue.status().waiting:
        queue.submit_many([VALUE] * 2000)
    job = queue.take(timeout=30)
    assert job is not None
    for _ in range(count):
        assert len(list(queue.jobs("running"))) == 1
    job.done()


@workload(len(KEYS))
def event_of_a_blocking_watch(clients: Clients, count: int) -> None:
    with clients.blocking.watch(prefix="stored:") as watch:
        for _ in range(count):
            watch.next(30)


@workload(16)
def large_value_mib(clients: Clients, count: int) -> None:
    value = random.Random(0).randbytes(count << 20)
    (key,) = fresh(1)
    clients.blocking.put(key, value)
    assert clients.blocking.get(key) == value


def files() -> Any:
    import fsspec  # `make bench-regressions` installs it.

    return fsspec.filesystem("dht")


@workload(50_000)
def line_of_a_text_file(clients: Clients, count: int) -> None:
    with files().open("log.txt", "w") as file:
        file.writelines(f"line {number}\n" for number in range(count))
    with files().open("log.txt", "r") as file:
        assert sum(1 for _ in file) == count


@workload(20_000)
def line_of_a_binary_file(clients: Clients, count: int) -> None:
    files().pipe("rows.csv", b"0.25,0.5,0.75\n" * count)
    with files().open("rows.csv") as file:
        assert sum(1 for _ in file) == count


@workload(20_000)
def unpickled_item(clients: Clients, count: int) -> None:
    files().pipe("items.pickle", pickle.dumps(list(range(count)), protocol=3))  # Without frames, it reads item by item.
    with files().open("items.pickle") as file:
        assert len(pickle.load(file)) == count


@workload(200)
def vector_search(clients: Clients, count: int) -> None:
    rng = random.Random(0)
    collection = clients.blocking.collection("notes:", dims=64)
    for number in range(count // 2):
        collection.put(str(number), [rng.random() for _ in range(64)], VALUE)
        assert collection.search([rng.random() for _ in range(64)], k=5)


@workload(2000)
def local_put_and_get(clients: Clients, count: int) -> None:
    for key in fresh(count // 2):
        clients.local.put(key, VALUE)
        assert clients.local.get(key) == VALUE


@workload(400)
def redis_set_and_get(clients: Clients, count: int) -> None:
    for key in fresh(count // 2):
        clients.redis.set(key, VALUE)
        assert clients.redis.get(key) == VALUE


@workload(20_000)
def redis_pipelined_get(clients: Clients, count: int) -> None:
    for _ in range(count // 1000):
        pipeline = clients.redis.pipeline(transaction=False)
        for key in KEYS[:1000]:
            pipeline.get(key)
        assert pipeline.execute() == [VALUE] * 1000


@workload(2000)
def redis_pipelined_set(clients: Clients, count: int) -> None:
    pipeline = clients.redis.pipeline(transaction=False)
    for key in fresh(count):
        pipeline.set(key, VALUE)
    assert all(pipeline.execute())


@workload(50)
def redis_multi(clients: Clients, count: int) -> None:
    for key in fresh(count):
        clients.redis.pipeline().hset(key, "status", "queued").rpush("list", key).lpop("list").execute()


_ADMIT_NEXT_JOB = """
local job
repeat job = redis.call('zpopmin', KEYS[1])[1] until redis.call('exists', job) == 1
redis.call('zadd', KEYS[1], ARGV[1], job)
return job
"""
"""Like RQ's rate limit, it skips deleted jobs. It then puts the job last, so that the backlog keeps its size."""


@workload(5)
def redis_script_with_a_backlog(clients: Clients, count: int) -> None:
    if not clients.redis.exists("waiting"):
        clients.redis.zadd("waiting", dict.fromkeys(KEYS, 0))
    for _ in range(count):
        assert clients.redis.eval(_ADMIT_NEXT_JOB, 1, "waiting", next(_numbers) + 1)


@workload(2)
def command_line(clients: Clients, count: int) -> None:
    for key in KEYS[:count]:
        subprocess.run([sys.executable, "-m", "agi.core.dht.cli", "get", key], check=True, stdout=subprocess.DEVNULL)


def cost_us(clients: Clients, name: str) -> float:
    function, count = WORKLOADS[name]
    began = tree_cpu_s(os.getpid())
    function(clients, count)
    return (tree_cpu_s(os.getpid()) - began) / count * 1e6


def main() -> None:
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        nodes = LocalCluster(3, folder, per_node={0: {"redis.port": "0"}})
        cluster = stack.enter_context(nodes)
        os.environ["AGI_DHT_CONNECT"] = addresses = ",".join(cluster.addresses)
        runner = stack.enter_context(asyncio.Runner())
        clients = Clients(
            cluster.client(),
            stack.enter_context(SyncDHTClient.open(str(folder / "local"))),
            runner.run(DHTClient.open(addresses)),
            runner,
            redis.Redis(port=nodes.node(0).announced["redis_port"], retry=Retry(ConstantBackoff(0.1), 100)),
        )
        stack.callback(lambda: runner.run(clients.asyncio.close()))
        clients.blocking.put_many(dict.fromkeys(KEYS, VALUE))
        for line in sys.stdin:
            signal.alarm(WORKLOAD_TIMEOUT_S)
            print(cost_us(clients, line.strip()), flush=True)
            signal.alarm(0)


if __name__ == "__main__":
    main()
