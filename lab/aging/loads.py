"""Steady loads, in which many callers repeat one use of a feature under random names.

The live data of a load never grows, so neither may the cost of an iteration. The aging test counts the records that
one reads (lab/aging/steady.py), and `python -m bench steady` measures its CPU time on real nodes.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from functools import partial

from agi.core.dht import DHTClient
from agi.core.dht.client import Queue, Transaction
from agi.core.dht.cognitive import AgentStates, MemoryIndex, ServiceDirectory, Sessions
from agi.core.dht.runtime.tasks import cancel_all

CALLERS = 32
TTL_S = 1
WAIT_S = 60
TURNS = 3
SHARED_QUEUE_SLOTS = 4 * CALLERS

Iteration = Callable[[DHTClient, str], Awaitable[None]]
Handler = Callable[[DHTClient, Queue, bytes], Awaitable[bytes | None]]


@dataclass(frozen=True)
class Load:
    """A load, whose `iteration` takes a client and a new random name. A `handler` runs the jobs of the queue that has
    the load's name."""

    iteration: Iteration
    handler: Handler | None = None

    @contextlib.asynccontextmanager
    async def served(self, client: DHTClient) -> AsyncIterator[None]:
        """Runs the load's worker, if it has one."""
        workers = []
        if self.handler is not None:
            queue = client.queue(self.iteration.__name__)
            work = queue.work(partial(self.handler, client, queue), concurrency=SHARED_QUEUE_SLOTS)
            workers.append(asyncio.create_task(work))
        try:
            yield
        finally:
            await cancel_all(workers)


LOADS: dict[str, Load] = {}


def load(handler: Handler | None = None) -> Callable[[Iteration], Iteration]:
    def register(iteration: Iteration) -> Iteration:
        LOADS[iteration.__name__] = Load(iteration, handler)
        return iteration

    return register


# --- keys


@load()
async def expiring_keys(client: DHTClient, name: str) -> None:
    await client.put(f"expiring:{name}", b"x", ttl_seconds=TTL_S)
    await client.scan("expiring:", 10)


@load()
async def deleted_keys(client: DHTClient, name: str) -> None:
    await client.put(f"deleted:{name}", b"x")
    await client.scan("deleted:", 10)
    await client.delete(f"deleted:{name}")


@load()
async def claims(client: DHTClient, name: str) -> None:
    await client.put(f"claim:{name}", b"x", if_absent=True)
    await client.scan("claim:", 10)
    await client.delete(f"claim:{name}")


@load()
async def counts(client: DHTClient, name: str) -> None:
    await client.put(f"counted:{name}", b"x", if_absent=True)
    await client.count_keys("counted:")
    await client.delete(f"counted:{name}")


@load()
async def counters(client: DHTClient, name: str) -> None:
    await client.incr(f"counter:{name}", ttl_seconds=TTL_S)
    await client.scan("counter:", 10, reverse=True)


@load()
async def directories(client: DHTClient, name: str) -> None:
    await client.put_many({f"directory:{name}/{number}": b"x" for number in range(3)})
    async for _ in client.iterate_keys("directory:"):
        pass
    await client.delete_prefix(f"directory:{name}/")


@load()
async def transactions(client: DHTClient, name: str) -> None:
    keys = [f"transacted:{name}:{number}" for number in range(2)]

    async def create(tx: Transaction) -> None:
        for key in keys:
            tx.put(key, b"x")

    async def remove(tx: Transaction) -> None:
        for key in await tx.get_many(keys):
            tx.delete(key)

    await client.transact(create)
    await client.scan("transacted:", 10)
    await client.transact(remove)


@load()
async def watches(client: DHTClient, name: str) -> None:
    await client.put(f"watched:{name}", b"x", if_absent=name < "8")
    async with client.copy("watched:"):
        await client.delete(f"watched:{name}")


@load()
async def large_values(client: DHTClient, name: str) -> None:
    async with client.open_writer(f"large:{name}") as writer:
        await writer.write(bytes(1_100_000))
    await client.delete(f"large:{name}")


# --- coordination


@load()
async def locks(client: DHTClient, name: str) -> None:
    async with client.lock(name) as lock:
        await client.put(f"fenced:{name}", b"x", fence=lock)
        await client.delete(f"fenced:{name}", fence=lock)


@load()
async def semaphores(client: DHTClient, name: str) -> None:
    async with client.semaphore(name, 2), client.semaphore("shared", CALLERS // 2):
        pass


@load()
async def barriers(client: DHTClient, name: str) -> None:
    await asyncio.gather(*(client.all_gather(name, b"x", rank=rank, size=2) for rank in range(2)))


# --- rate limits


@load()
async def rate_limits(client: DHTClient, name: str) -> None:
    """Reserves from a limit of its own, and from one that all callers share."""
    await client.rate_limit(name, per_second=1 / TTL_S).reserve(timeout=0)
    async with client.rate_limit("shared", per_second=1e9, burst=1e9).reserve(100) as use:
        use.amount = 50


# --- streams


@load()
async def streams(client: DHTClient, name: str) -> None:
    """Writes and follows a stream of its own, and appends to one that all callers share."""
    stream = client.stream(name)

    async def write() -> None:
        async with stream.writer("model") as writer:
            for _ in range(10):
                await writer.write(bytes(300))
        await stream.close()

    async def follow() -> None:
        async for _ in stream.follow():
            pass

    await asyncio.gather(write(), follow())
    await client.stream("shared", max_length=1000).append(bytes(300))
    await stream.delete()


# --- queues


async def _echo(client: DHTClient, queue: Queue, body: bytes) -> bytes:
    return body


async def _signal(client: DHTClient, queue: Queue, body: bytes) -> bytes:
    await client.put(f"done:{body.decode()}", b"", ttl_seconds=WAIT_S)
    return b""


@load(_signal)
async def added_jobs(client: DHTClient, name: str) -> None:
    await client.queue("added_jobs").add(name.encode(), key=name, delay=0.01 if name < "8" else 0)
    await client.wait_for(f"done:{name}", timeout=WAIT_S)
    await client.delete(f"done:{name}")


@load(_echo)
async def submitted_jobs(client: DHTClient, name: str) -> None:
    queue = client.queue("submitted_jobs")
    handle = await queue.submit(b"", key=name, result_ttl=WAIT_S)
    await handle.result(WAIT_S)
    await queue.status()


@load(_echo)
async def job_groups(client: DHTClient, name: str) -> None:
    queue = client.queue("job_groups")
    for group in (name, name[0]):  # One is new each time, and the callers share the other.
        handles = await queue.submit_many([b""] * 2, group=group, result_ttl=WAIT_S)
    await handles[-1].result(WAIT_S)


async def _fail(client: DHTClient, queue: Queue, body: bytes) -> None:
    await queue.current_job().fail("on purpose", retry=False)


@load(_fail)
async def failed_jobs(client: DHTClient, name: str) -> None:
    queue = client.queue("failed_jobs")
    async for _ in queue.as_completed([await queue.submit(b"", result_ttl=WAIT_S)], timeout=WAIT_S):
        await queue.drop_dead()


@load(_echo)
async def job_graphs(client: DHTClient, name: str) -> None:
    queue = client.queue("job_graphs")
    parts = await queue.submit_many([b""] * 3, result_ttl=WAIT_S)
    join = await queue.submit(b"", after=parts, result_ttl=WAIT_S)
    await join.result(WAIT_S)


async def _take_turns(client: DHTClient, queue: Queue, body: bytes) -> None:
    job = queue.current_job()
    for turn in range(TURNS if body == b"run" else 0):
        await job.step(f"reply {turn}", asyncio.sleep, 0, bytes(300))
        await job.gather(f"tools {turn}", [b"child"] * 3)


@load(_take_turns)
async def runs(client: DHTClient, name: str) -> None:
    run = await client.queue("runs").submit(b"run", key=name, result_ttl=WAIT_S)
    await run.result(WAIT_S)


@load()
async def queue_names(client: DHTClient, name: str) -> None:
    queue = client.queue(f"brief-{name}")
    await queue.add(b"x")
    job = await queue.take(timeout=WAIT_S)
    assert job is not None
    await job.done()
    await queue.delete()


# --- search and agents


@load()
async def collections(client: DHTClient, name: str) -> None:
    items = await client.collection("steady-items:", dims=2, language="english")
    await items.put(name, [1.0, int(name[:2], 16)], text=f"about {name}", fields={"name": name})
    await items.search([1.0, 1.0], k=3)
    await items.search(text=name, k=3)
    await items.count()
    await items.list_items(limit=10)
    await items.delete_where({"name": name})


@load()
async def sessions(client: DHTClient, name: str) -> None:
    store = Sessions(client)
    await store.create(name)
    await store.append(name, [{"turn_id": "first", "text": "hello"}])
    await store.end(name)


@load()
async def agents(client: DHTClient, name: str) -> None:
    states = AgentStates(client)
    memories = MemoryIndex(client)
    await states.put({"agent_id": name})
    await memories.put({"memory_type": "episode", "key": name, "session_id": "shared"})
    async with ServiceDirectory(client).announce(name, "host", 1):
        await ServiceDirectory(client).lookup()
    await memories.delete("episode", name)
    await states.delete(name)
