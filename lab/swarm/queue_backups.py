"""The calls of the mix that dump, load and repair job queues."""

from __future__ import annotations

from collections.abc import Collection

from agi.core.dht.client import Queue
from agi.core.dht.client.queue_api.restoring import restore_head
from agi.core.dht.queues import admin
from agi.core.dht.queues.keys import QueueKeys
from lab.swarm.caller import Caller
from lab.swarm.model import label


async def dump_queue(caller: Caller) -> None:
    """Dumps the shared queue while it is in use, and loads the dump into a private one. That must then have every job
    that was added before the dump, and had not run by its end (Q17)."""
    world = caller.world
    added = set(caller.world.jobs_added)
    dump, lacks = await _dump(caller, "jobs")
    if lacks:
        if "kept moving" not in lacks:
            world.find("model", f"a dump of the queue is incomplete: {lacks}")
        return
    unfinished = added - world.jobs_done
    copy = _private_queue(caller)
    await _load(caller, copy, dump)
    if caller.rng.getrandbits(1):  # A load may be repeated, also after workers have begun.
        async with caller.patience():
            job = await copy.take(timeout=0.1)
        await _load(caller, copy, dump)
        if job is not None:
            unfinished.discard(label(job.body))
            await job.done()
    await _check_runs(caller, copy, unfinished)


async def lose_chunk(caller: Caller) -> None:
    """Removes a chunk of a private queue, as an incomplete load would. A dump must report that, workers must get past
    it, and its jobs must run once it is back."""
    client = caller.client
    queue = _private_queue(caller)
    bodies = [caller.world.value(600) for _ in range(caller.rng.choice((2, 8, 16)))]
    for first in range(0, len(bodies), 2):
        await queue.add_many(bodies[first : first + 2], timeout=caller.timeout)
    await queue._manager.flush()
    await admin.repair(queue._adding, older_than_s=-60)  # It may delete no chunk that the queue needs, however old.
    chunks = [each async for each in client.iterate(QueueKeys(queue.name).chunk_key(b""), timeout=caller.timeout)]
    chunk = caller.rng.choice(chunks)
    await client.delete(chunk.key, timeout=caller.timeout)
    _, lacks = await _dump(caller, queue.name)
    left = set(map(label, bodies)) - await _work(caller, queue)
    if left and caller.world.strict and not (lacks and [job async for job in queue.dead()]):
        caller.world.find("model", f"{chunk.key} is missing, but neither a dump nor a dead letter shows it: {lacks!r}")
    await queue.retry_dead()  # It must keep the record of a chunk that is still missing.
    await client.put(chunk.key, chunk.value, timeout=caller.timeout)
    await _check_runs(caller, queue, left)


def _private_queue(caller: Caller) -> Queue:
    return caller.client.queue(f"private {label(caller.world.value()).decode()}", lease=max(1.0, caller.timeout))


async def _dump(caller: Caller, name: str) -> tuple[dict[str, bytes], str]:
    """Returns a queue's keys without their prefix, and what the dump lacks."""
    prefix = QueueKeys(name).prefix
    found = [each async for each in caller.client.iterate_whole(prefix, timeout=caller.timeout)]
    lacks = "".join(each.lacks for each in found)
    return {each.entry.key.removeprefix(prefix): each.entry.value for each in found}, lacks


async def _load(caller: Caller, queue: Queue, dump: dict[str, bytes]) -> None:
    """Loads a dump as `agi-dht load` does."""
    keys = QueueKeys(queue.name)
    items = {keys.prefix + key: value for key, value in dump.items()}
    head = items.pop(keys.head, None)
    await caller.client.put_many(items, timeout=caller.timeout)
    if head is not None:
        await restore_head(queue, head)


async def _work(caller: Caller, queue: Queue) -> set[bytes]:
    """Drains a queue, and returns the labels of the jobs that ran."""
    ran: set[bytes] = set()

    async def run(body: bytes) -> None:
        ran.add(label(body))

    async with caller.patience():
        await queue.work(run, concurrency=8, idle=0.01)
    return ran


async def _check_runs(caller: Caller, queue: Queue, jobs: Collection[bytes]) -> None:
    left = set(jobs)
    while left:
        await queue.repair()
        await queue.retry_dead()
        status = await queue.status()
        left -= await _work(caller, queue)
        if left and not (status.waiting or status.delayed or status.running or (await queue.status()).dead):
            caller.world.find("model", f"{queue.name} lacks {len(left)} of {len(jobs)} jobs: {sorted(left)[:3]}")
            return
