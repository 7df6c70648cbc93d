"""The load of the aging test: one function for each feature, which uses it under new names in every generation.

A function deletes what it creates, as a careful application would, or gives it a TTL. Whatever else remains is the
store's own garbage. A test fails for a public call that no function makes.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from functools import partial

from agi.core.dht import DHTClient
from agi.core.dht.client import NewItem, Question, Queue, Transaction
from agi.core.dht.cognitive import (
    AgentStates,
    MemoryIndex,
    PlanCache,
    PlanGraph,
    ServiceDirectory,
    Sessions,
    SkillRegistry,
)
from lab.chunked import delete_chunked, put_chunked

Feature = Callable[[DHTClient, int], Awaitable[None]]
FEATURES: dict[str, Feature] = {}
"""Each takes a client and the number of the generation."""
SLOW = {
    "orphans": 12,
    "run_histories": 12,
    "expired_streams": 12,
    "fences": 24,
    "queue_names": 24,
    "submitted_jobs": 24,
    "job_groups": 24,
    "deleted_queues": 24,
}
"""The features whose garbage is kept by design, and for how many hours. They cannot level off in a run of less than
four times that, so they then stop after its first quarter."""
KEYS = 10
TTL_S = 60
WAIT_S = 30


def feature(function: Feature) -> Feature:
    FEATURES[function.__name__] = function
    return function


@feature
async def plain(client: DHTClient, n: int) -> None:
    keys = [f"plain:{n}:{i}" for i in range(KEYS)]
    await client.put_many({f"cached:{n}:{i}": bytes(100) for i in range(KEYS)}, ttl_seconds=TTL_S)
    await client.put_many(dict.fromkeys(keys, bytes(100)))
    await client.get(keys[0])
    await client.get_many(keys)
    await client.scan("plain:")
    await client.count_keys(f"plain:{n}:")
    await client.delete_many(keys[::2])
    await client.delete_prefix(f"plain:{n}:")


@feature
async def counters(client: DHTClient, n: int) -> None:
    await asyncio.gather(*(client.incr(f"rate:{n}:{i}", ttl_seconds=TTL_S) for i in range(5 * KEYS)))


@feature
async def rate_limits(client: DHTClient, n: int) -> None:
    for i in range(KEYS):
        async with client.rate_limit(f"user:{n}:{i}", per_minute=100, burst=100).reserve(50) as use:
            use.amount = 20 * i
    await client.rate_limit(f"model:{n}", per_second=1).pause(TTL_S)


@feature
async def conditional(client: DHTClient, n: int) -> None:
    await client.delete(f"claim:{n}", if_version=await client.put(f"claim:{n}", b"x", if_absent=True))
    await client.update(f"state:{n}", lambda _: b"1")
    await client.compare_and_set(f"state:{n}", b"1", b"2")
    await client.touch(f"state:{n}", TTL_S)
    await client.touch(f"absent:{n}", TTL_S)


@feature
async def locks(client: DHTClient, n: int) -> None:
    async with client.lock(f"order-{n}"):
        await client.try_lock(f"order-{n}")
        await client.lock_status(f"order-{n}")


@feature
async def fences(client: DHTClient, n: int) -> None:
    async with client.lock("leader") as lock:
        await client.put(f"fenced:{n}", b"x", fence=lock)
        await client.delete(f"fenced:{n}", fence=lock)


@feature
async def transactions(client: DHTClient, n: int) -> None:
    keys = [f"tx:{n}:{i}" for i in range(3)]

    async def create(tx: Transaction) -> None:
        await tx.get(f"tx:{n}:absent")
        for key in keys:
            tx.put(key, b"x")

    async def remove(tx: Transaction) -> None:
        for key in await tx.get_many(keys):
            tx.delete(key)

    await client.transact(create)
    await client.transact(remove)


@feature
async def jobs(client: DHTClient, n: int) -> None:
    queue = client.queue("work")

    async def add(tx: Transaction) -> None:
        await queue.add(b"in a transaction", tx=tx)

    await queue.add(b"keyed", key=f"k{n}")
    await queue.add_many([bytes(2000)] * 10)  # They fill a chunk.
    await queue.add(b"delayed", delay=0.01)
    await client.transact(add)
    await queue.work(lambda _: asyncio.sleep(0), idle=0.1)
    await queue.join(timeout=WAIT_S)


@feature
async def submitted_jobs(client: DHTClient, n: int) -> None:
    queue = client.queue(f"submitted-{n % 3 and n}", tries=1)

    async def run(body: bytes) -> bytes:
        await queue.current_job().report(0.5)
        return bytes(int(body))

    await queue.set_limits(running=2, per_second=100)
    await queue.schedule("tick", b"0", every=0.1)
    cancelled = await queue.submit(b"0", priority="low", key=f"k{n}")
    await queue.pause()
    assert await cancelled.cancel()
    assert await cancelled.retry()
    assert await queue.is_paused()
    await queue.cancel_many([cancelled])
    await queue.resume()
    handles = [await queue.submit(b"70000", priority="high"), *await queue.submit_many([b"1", b"fails"])]
    await asyncio.sleep(0.1)
    job = await queue.take(timeout=WAIT_S)
    assert job is not None
    await job.done(bytes(70_000))
    await queue.unschedule("tick")
    await queue.work(run, idle=0.1)
    states = [(await each.status()).state async for each in queue.as_completed(handles, timeout=WAIT_S)]
    assert sorted(states) == ["done", "done", "failed"]
    await queue.handle(handles[0].id).result(WAIT_S)
    await queue.drop_dead()
    await queue.set_limits()


@feature
async def job_groups(client: DHTClient, n: int) -> None:
    queue = client.queue("groups", tries=1)

    async def run(body: bytes) -> int:
        return int(body)

    await queue.set_limits(running_per_group=1)
    await queue.submit_many([b"1", b"fails", b" " * 600 + b"1"], group=f"busy {n}", result_ttl=TTL_S)
    await queue.submit(b"1", group=f"delayed {n}", delay=0.05, result_ttl=TTL_S)
    await (await queue.submit(b"1", group=f"cancelled {n}", result_ttl=TTL_S)).cancel()
    await queue.work(run, concurrency=2, idle=0.1)
    await queue.drop_dead()
    assert not (await queue.status()).groups
    await queue.set_limits()


@feature
async def job_graphs(client: DHTClient, n: int) -> None:
    """A random graph in two queues, with large results, a postponed job and one that fails."""
    rng = random.Random(n)
    queues = [client.queue(f"graph-{name}", tries=1) for name in "ab"]
    postponed: set[str] = set()

    async def run(queue: Queue, body: bytes) -> bytes:
        job = queue.current_job()
        if job.id not in postponed and (not postponed or rng.random() < 0.2):
            postponed.add(job.id)
            await job.postpone(0.01)
        elif body == b"fails":
            await job.fail("on purpose", retry=False)
        else:
            return bytes(len(await job.dependencies()) % 2 * 70_000)
        return b""

    handles = await queues[0].submit_many([b"", b"fails"], keys=[f"{n}a", f"{n}b"], result_ttl=TTL_S)
    for _ in range(4):
        handles.append(await rng.choice(queues).submit(b"", after=rng.sample(handles, 2), result_ttl=TTL_S))
    await asyncio.gather(*(queue.work(partial(run, queue), idle=0.1) for queue in queues))
    await queues[0].drop_dead()
    assert await client.queues("graph-")


@feature
async def job_runs(client: DHTClient, n: int) -> None:
    """Replaces and prunes jobs with large results, resolves an approval, and cancels a run with its child."""
    queue = client.queue("runs")
    for body in (b"old", b"new"):
        part = await queue.submit(body, key=f"part {n}", if_changed="rerun")
        await part.resolve(bytes(70_000))
    root = await queue.submit(b"", key=f"run {n}", after=[part], any_outcome=True, result_ttl=TTL_S)
    job = await queue.take(timeout=WAIT_S)
    assert job is not None
    children = await queue.submit_many([b"", b""], keys=[f"approval {n}", f"child {n}"], delay=0.5, result_ttl=TTL_S)
    await job.postpone(after=children)
    await root.waits_for()
    assert await queue.handle(key=f"approval {n}").resolve(b"yes")
    assert await root.cancel(dependencies=True)
    await queue.work(lambda _: asyncio.sleep(0), idle=1)
    assert await queue.prune(children[:1]) >= 3


@feature
async def run_histories(client: DHTClient, n: int) -> None:
    """Runs with chunks, children and questions. One is answered, one times out, and one is cancelled."""
    queue = client.queue("histories")

    async def run(body: bytes) -> object:
        job = queue.current_job()
        if body == b"child":
            return None
        await job.step("reply", asyncio.sleep, 0, bytes(2000))
        await job.gather("tools", [b"child"])
        return await job.ask("approval", timeout=float(body))

    handles = await queue.submit_many([b"60", b"60", b"1"], result_ttl=TTL_S)
    worker = asyncio.create_task(queue.work(run, idle=0))
    for handle in handles[:2]:
        asked: list[Question] = []
        while not asked:
            await asyncio.sleep(0.1)
            asked = [each async for each in queue.questions() if each.job_id == handle.id]
        assert len(await handle.steps()) == 3
        assert await (handle.answer(asked[0].id, True) if handle is handles[0] else handle.cancel())
    await worker


@feature
async def semaphores(client: DHTClient, n: int) -> None:
    async with client.semaphore(f"slots-{n}", 2), client.semaphore(f"slots-{n}", 2):
        assert await client.semaphore(f"slots-{n}", 2).try_acquire() is None
    await (await client.semaphore(f"slots-{n}", 2).acquire()).release()


@feature
async def barriers(client: DHTClient, n: int) -> None:
    await asyncio.gather(*(client.barrier(f"step-{n}", rank=rank, size=2) for rank in range(2)))
    await asyncio.gather(*(client.all_gather("values", b"x", rank=rank, size=2) for rank in range(2)))
    await asyncio.gather(client.wait_for(f"awaited:{n}"), client.put(f"awaited:{n}", b"", TTL_S))


@feature
async def failed_jobs(client: DHTClient, n: int) -> None:
    queue = client.queue("failing", tries=1)
    await queue.add(b"x")
    for after in (queue.retry_dead, queue.drop_dead):
        job = await queue.take(timeout=WAIT_S)
        assert job is not None
        await job.fail("on purpose")
        await after()


@feature
async def queue_names(client: DHTClient, n: int) -> None:
    queue = client.queue(f"run-{n}")
    await queue.add(b"x")
    job = await queue.take(timeout=WAIT_S)
    assert job is not None
    await job.done()


@feature
async def deleted_queues(client: DHTClient, n: int) -> None:
    queue = client.queue(f"deleted-{n}")

    async def finish(tx: Transaction) -> None:
        assert job is not None
        await job.done(tx=tx)

    await queue.add_many([bytes(2000)] * 10)
    await queue.add(b"delayed", delay=3600)
    job = await queue.take(timeout=WAIT_S)
    await client.transact(finish)
    await queue.delete()


@feature
async def large_values(client: DHTClient, n: int) -> None:
    if n % 4 == 1:
        await put_chunked(client, f"big:{n}", bytes(1_100_000))
        await client.get(f"big:{n}", consistency="linearizable")
        async with client.open_writer(f"big:{n}") as writer:
            await writer.write(bytes(1_100_000))
        await client.open_writer(f"big:{n}").abort()
        await delete_chunked(client, f"big:{n}")


@feature
async def orphans(client: DHTClient, n: int) -> None:
    if n % 4 == 1:
        await put_chunked(client, f"orphaned:{n}", bytes(1_100_000))
        await client.delete(f"orphaned:{n}")  # This leaves the chunks to the nodes.
    if n == 1:  # Enough data that the collectors cannot read it in one reply.
        await client.open_writer("unfinished").write(bytes(17 << 20))
        for key in ("replaced:1", "replaced:2", "replaced:3"):
            await put_chunked(client, key, bytes(1_100_000))
            await client.put(key, bytes(3 << 20), ttl_seconds=3 * 3600)


@feature
async def collections(client: DHTClient, n: int) -> None:
    items = await client.collection("items:", dims=2)
    await items.put(f"{n}a", [1.0, n], fields={"at": n, "run": f"run {n}"})
    await items.put_many({f"{n}{name}": NewItem([1.0, n], b"", {"run": f"run {n}"}) for name in "bc"})
    await items.search([1.0, 1.0], where={"run": f"run {n}"})
    await items.update_fields(f"{n}a", {"seen": True})
    await items.delete(f"{n}a")
    await items.delete_many([f"{n}b"])
    await items.delete_where({"run": f"run {n}"})


@feature
async def keywords(client: DHTClient, n: int) -> None:
    texts = await client.collection("texts:", language="english")
    await texts.put(f"{n}a", value=f"stored run_{n}".encode(), text=f"indexed run_{n}")
    await texts.index_texts()
    await texts.search(text=f"run_{n}")
    await texts.delete(f"{n}a")


@feature
async def collection_names(client: DHTClient, n: int) -> None:
    items = await client.collection(f"scratch{n}:", dims=2)
    await items.put("a", [1.0, n])
    await items.search([1.0, 1.0])
    await client.drop_collection(f"scratch{n}:")


@feature
async def watches(client: DHTClient, n: int) -> None:
    prefix = f"seen:{n}:"
    async with client.copy(prefix) as copy, client.watch(prefix) as watch, client.cache(prefix) as cache:
        await cache.get(f"{prefix}1")
        await client.put(f"{prefix}1", b"x", ttl_seconds=TTL_S)
        await watch.next(WAIT_S)
        await copy.catch_up(WAIT_S)


@feature
async def streams(client: DHTClient, n: int) -> None:
    run = client.stream(f"run{n}")
    async with run.writer("model") as writer:
        for _ in range(3):
            await writer.write(bytes(1000))
            await writer.flush()
    await client.transact(lambda tx: run.append(bytes(3000), tx=tx))
    await run.close()
    assert [event async for event in run.read()] == [event async for event in run.follow()]
    await run.delete()


@feature
async def expired_streams(client: DHTClient, n: int) -> None:
    """Also keeps two streams at their limits, whose writers crash. They expire once the load has stopped."""
    await client.stream(f"brief{n}", ttl_seconds=TTL_S).append_many([bytes(1000)] * 3)
    by_length = client.stream("by length", ttl_seconds=3 * 3600, max_length=4)
    by_bytes = client.stream("by bytes", ttl_seconds=3 * 3600, max_bytes=8000)
    for stream in (by_length, by_bytes):
        writer = await stream.writer(f"crashed{n}").__aenter__()
        await writer.write(bytes(3000))
        await writer.flush()


@feature
async def sessions(client: DHTClient, n: int) -> None:
    store = Sessions(client)
    await store.create(f"s{n}")
    await store.append(f"s{n}", [{"turn_id": f"t{i}", "text": "hello"} for i in range(70)])
    await store.update(f"s{n}", lambda session: session.data.update({"step": 1}))
    await store.end(f"s{n}")


@feature
async def agents(client: DHTClient, n: int) -> None:
    states = AgentStates(client)
    plans = PlanCache(client)
    memories = MemoryIndex(client)
    await states.put({"agent_id": f"a{n}"})
    await states.update(f"a{n}", lambda state: state.data.update({"step": 1}))
    await states.delete(f"a{n}")
    plan = await plans.get_or_make({"task": n}, lambda: PlanGraph(goal_text=f"goal {n}"))
    await plans.delete(plan.plan_id)
    await memories.put({"memory_type": "episode", "key": f"e{n}", "session_id": f"s{n}"}, vector=[1.0, n])
    await memories.delete("episode", f"e{n}")
    async with ServiceDirectory(client).announce(f"service{n}", "host", 1):
        await ServiceDirectory(client).lookup()


@feature
async def skills(client: DHTClient, n: int) -> None:
    registry = SkillRegistry(client)
    await registry.register({"skill_id": "grasp", "name": "Grasp"})  # Each version is kept, as documented.
    await registry.record("grasp", success=True)
    await registry.retire("grasp")
