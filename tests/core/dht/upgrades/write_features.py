"""Writes `VERSION/features.tar.xz`: transactions, job queues, collections and Redis streams, available since 0.7.

The same data goes into a node's data directory (`n0`) and a local-mode directory (`state`). Only the node has a Redis
port. Run it with the released package and the clock set back, like `write_data.py`:

    NO_FAKE_STAT=1 FAKETIME_DONT_FAKE_MONOTONIC=1 faketime -f -700d \\
        env PYTHONPATH=PACKAGE python tests/core/dht/upgrades/write_features.py DIRECTORY
    tar -C DIRECTORY --exclude=LOG --exclude='dht.*' -c n0 state results.pickle \\
        | xz -9e > tests/core/dht/upgrades/VERSION/features.tar.xz
"""

from __future__ import annotations

import asyncio
import pickle
import signal
import sys
import threading
import time
from dataclasses import replace
from pathlib import Path

import redis

from agi.core.dht import DHTClient, NewItem, Transaction
from agi.core.dht.local import LocalCluster
from agi.core.dht.redis import read

SETTINGS = {"redis.port": "0", "replication.factor": "1", "health.preset": "local"}
MEMBERS = 500
"""Enough to split a Redis list, a stream or a queue into chunks."""
LARGE_JOB = b"large" * 100_000
CRASH_IN_TRANSACTION = """
import os, sys
from agi.core.dht import SyncDHTClient
from agi.core.dht.transactions.attempt import Attempt
place, prefix, step = sys.argv[1:]
assert hasattr(Attempt, step)
async def declined(*_):
    return False
Attempt._commit_all = declined  # A commit in one round leaves no intents.
setattr(Attempt, step, lambda *_, **__: os.kill(os.getpid(), 9))
SyncDHTClient.open(place).transact(lambda tx: [tx.put(prefix + name, b"new") for name in "abc"])
"""
"""Dies when a transaction reaches the given step, which leaves its write intents unresolved."""
CRASH_IN_JOB = """
import os, sys
from agi.core.dht import SyncDHTClient
assert SyncDHTClient.open(sys.argv[1]).queue("abandoned", lease=1).take()
os.kill(os.getpid(), 9)
"""


async def crash(program: str, *arguments: str) -> None:
    process = await asyncio.create_subprocess_exec(sys.executable, "-c", program, *arguments)
    assert await process.wait() == -signal.SIGKILL


async def write_transactions(client: DHTClient, place: str) -> None:
    await client.put_many({f"{prefix}:{name}": b"old" for prefix in ("done", "committed", "aborted") for name in "abc"})

    async def change(tx: Transaction) -> None:
        tx.put("done:a", b"new")
        tx.put("done:b", b"new")
        tx.delete("done:c")

    await client.transact(change)
    await crash(CRASH_IN_TRANSACTION, place, "committed:", "_complete")
    await crash(CRASH_IN_TRANSACTION, place, "aborted:", "_commit")


async def write_queues(client: DHTClient, place: str) -> list[object]:
    """Returns the results of queue calls, for pickling."""
    jobs = client.queue("jobs", tries=1)
    await jobs.add_many([b"finished", b"poison"])
    await (await jobs.take()).done()
    await (await jobs.take()).fail("cannot parse")
    await jobs.add_many(b"%d" % i for i in range(MEMBERS))
    await jobs.add(LARGE_JOB)
    await jobs.add(b"keyed", key="once")
    await client.queue("delayed").add(b"due in a day", delay=86_400)
    await client.queue("abandoned").add(b"in flight")
    await crash(CRASH_IN_JOB, place)
    return [await jobs.status(), *[job async for job in jobs.dead()]]


async def write_collections(client: DHTClient) -> list[object]:
    """Returns the arguments and results of collection calls, for pickling."""
    notes = await client.collection("notes:", dims=3, metric="dot", model="tiny")
    new = NewItem([0.0, 1.0, 0.0], b"London", {"kind": "place", "year": 2024})
    await notes.put("tea", [1.0, 0.0, 0.0], b"Tea", fields={"kind": "taste", "year": 2026})
    await notes.put_many({"city": new, "two": NewItem([[0.5, 0.0, 0.0], [0.0, 0.0, 1.0]]), "gone": new})
    await notes.delete("gone")
    items = [await notes.get("city"), *await notes.search([1.0, 0.0, 0.0], 1)]
    # The client returns vectors as memoryviews, which cannot be pickled.
    return [new, *(replace(item, vectors=tuple(map(list, item.vectors))) for item in items)]


def write_redis(port: int) -> None:
    with redis.Redis(port=port) as client:
        for number in range(MEMBERS):
            client.rpush("list", number)
            client.xadd("stream", {"n": number}, id=f"{number + 1}-0")
        client.xgroup_create("stream", "group", id="0")
        client.xreadgroup("group", "ann", {"stream": ">"}, count=300)
        client.xack("stream", "group", "1-0")
        client.xdel("stream", f"{MEMBERS}-0")
        client.zadd("scores", {"low": 1, "high": 2.5})


async def write(client: DHTClient, place: str) -> list[object]:
    results = [*await write_queues(client, place), *await write_collections(client)]
    await write_transactions(client, place)
    return results


async def main(directory: Path) -> None:
    state = str(directory / "state")
    async with await DHTClient.open(state) as client:
        await write(client, state)
    async with LocalCluster(1, directory, settings=SETTINGS) as cluster, DHTClient() as client:
        await client.connect(cluster.addresses)
        await asyncio.to_thread(write_redis, cluster.node(0).announced["redis_port"])
        results = [read(await client.get("scores")), *await write(client, cluster.addresses[0])]
    (directory / "results.pickle").write_bytes(pickle.dumps({type(each).__name__: each for each in results}))


if __name__ == "__main__":
    time.sleep = threading.Event().wait  # noqa: TID251  # libfaketime breaks time.sleep, which subprocess calls
    asyncio.run(main(Path(sys.argv[1])))
