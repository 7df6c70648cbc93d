"""The calls of the mix whose keys have an invariant of their own."""

from __future__ import annotations

import asyncio
import contextlib
import io
from collections.abc import Awaitable, Callable
from functools import partial

from agi.core.dht import errors
from agi.core.dht.client import NewItem, Queue, Transaction
from agi.core.dht.queues import admin
from lab.chunked import delete_chunked, put_chunked
from lab.swarm.caller import Caller
from lab.swarm.model import label

ACCOUNTS = [f"bank:{number}" for number in range(4)]
ITEMS = [f"item {number}" for number in range(30)]
LARGE_KEYS = ["big:0", "big:1"]
ONCE = "once:"
"""Clients cache the keys under this prefix forever."""

# --- counters, locks and accounts


async def incr(caller: Caller) -> None:
    await check_incr(caller, lambda: caller.client.incr("counter", timeout=caller.timeout))


async def check_incr(caller: Caller, increment: Callable[[], Awaitable[int]]) -> None:
    world = caller.world
    least = world.increments + 1
    world.increments_tried += 1
    total = await increment()
    world.increments += 1
    if not least <= total <= world.increments_tried:
        world.find("model", f"incr must return {least} to {world.increments_tried}; got {total}")


async def lock(caller: Caller) -> None:
    world = caller.world
    client = caller.client
    timeout = caller.timeout
    name = f"lock {caller.rng.randrange(2)}"
    key = f"fenced:{name}"
    value = caller.value()
    last_token = world.tokens[name]
    if caller.rng.random() < 0.2:
        await client.lock_status(name, timeout=timeout)
    if caller.rng.random() < 0.7:
        lease = client.lock(name, ttl=timeout, timeout=timeout)
    elif tried := await client.try_lock(name, ttl=timeout):
        lease = tried
    else:
        return

    async def change(tx: Transaction) -> None:
        tx.put(key, value)

    async with lease:
        if lease.token <= last_token:
            world.find("model", f"{name} granted token {lease.token} after {last_token}")
        world.tokens[name] = max(world.tokens[name], lease.token)
        began = world.now()
        world.check_read("fenced get", {key: await client.get(key, fence=lease, timeout=timeout)}, [key], began)
        lease.check()
        with caller.writing({key: value}, "fenced write", atomic=True):
            if caller.rng.getrandbits(1):
                await client.put(key, value, fence=lease, timeout=timeout)
            else:
                await client.transact(change, fence=lease, timeout=timeout)


async def transfer(caller: Caller) -> None:
    """Moves money between accounts, or only reads them. The total is always 0, and an empty account is deleted."""
    rng = caller.rng
    own = list(filter(caller.may_write, ACCOUNTS))
    deltas = dict(zip(rng.sample(own, 2), (1, -1), strict=True)) if rng.random() < 0.7 else {}
    order = rng.sample(ACCOUNTS, len(ACCOUNTS))
    one_by_one = rng.getrandbits(1)

    async def change(tx: Transaction) -> int:
        found = {key: await tx.get(key) for key in order} if one_by_one else await tx.get_many(order)
        balances = {key: int(value or 0) for key, value in found.items()}
        if sum(balances.values()) and None not in found.values():
            caller.world.find("opacity", f"a function saw the accounts {balances} at {caller.world.now():.4f}")
        for key, delta in deltas.items():
            if balance := balances[key] + delta:
                tx.put(key, b"%d" % balance)
            else:
                tx.delete(key)
        return sum(balances.values())

    if total := await caller.client.transact(change, timeout=caller.timeout):
        caller.world.find("model", f"the accounts add up to {total} at {caller.world.now():.4f}")


async def transfer_burst(caller: Caller) -> None:
    """Makes many transfers at once through one client, so that they share commits."""
    outcomes = await asyncio.gather(
        *(transfer(caller) for _ in range(caller.rng.choice((4, 12)))), return_exceptions=True
    )
    if failures := [each for each in outcomes if isinstance(each, BaseException)]:
        raise next((each for each in failures if not isinstance(each, errors.DHTError)), failures[0])


# --- large and immutable values


async def large(caller: Caller) -> None:
    world = caller.world
    client = caller.client
    timeout = caller.timeout
    key = caller.rng.choice(LARGE_KEYS)
    began = world.now()
    choice = caller.rng.random()
    if choice < 0.2:
        value = world.value(caller.rng.choice(world.large_sizes))
        with caller.writing({key: value}, "put in chunks"):
            await put_chunked(client, key, value, timeout=timeout)
    elif choice < 0.35:
        await _write_stream(caller, key)
    elif choice < 0.42:
        await client.touch(key, caller.rng.choice((2 * 86_400, None)), timeout=timeout)
    elif choice < 0.5:
        with caller.writing({key: None}, "delete with chunks"):
            await delete_chunked(client, key, timeout=timeout)
    elif choice < 0.65:
        world.check_read(
            "linearizable get", {key: await client.get(key, timeout=timeout, consistency="linearizable")}, [key], began
        )
    elif choice < 0.75:
        world.check_read("get", {key: await client.get(key, timeout=timeout)}, [key], began)
    elif choice < 0.9:
        with contextlib.suppress(errors.VersionConflict):  # The value was replaced meanwhile.
            world.check_read("open_reader", {key: await _read_stream(caller, key)}, [key], began)
    else:
        entries = [whole.entry async for whole in client.iterate_whole("big:", timeout=timeout)]
        world.check_read("iterate_whole", {entry.key: entry.value for entry in entries}, [key], began)


async def _write_stream(caller: Caller, key: str) -> None:
    value = caller.world.value(caller.rng.choice(caller.world.large_sizes))
    writer = caller.client.open_writer(key, ttl_seconds=caller.rng.choice((86_400, None)), timeout=caller.timeout)
    await writer.write(value[: len(value) // 2])
    if caller.rng.random() < 0.2:
        await writer.abort()
        return
    with caller.writing({key: value}, "open_writer"):
        await writer.write_from(io.BytesIO(value[len(value) // 2 :]))
        await writer.commit()


async def _read_stream(caller: Caller, key: str) -> bytes | None:
    reader = await caller.client.open_reader(key, timeout=caller.timeout)
    if reader is None:
        return None
    third = reader.size // 3
    middle = bytearray(third)
    await reader.read_into(middle, third)
    rest = io.BytesIO()
    await reader.write_to(rest, 2 * third)
    return await reader.read(offset=0, size=third) + middle + rest.getvalue()


async def read_immutable(caller: Caller) -> None:
    world = caller.world
    key = f"{ONCE}{caller.rng.randrange(8)}"
    began = world.now()
    found = await caller.client.get(key, timeout=caller.timeout)
    world.check_read("get of an immutable key", {key: found}, [key], began)
    if found is None:
        value = caller.value()
        with caller.writing({key: value}, "put of an immutable key", atomic=True):
            await caller.client.put(key, value, if_absent=True, timeout=caller.timeout)


async def put_fresh(caller: Caller) -> None:
    """Writes new keys to all replicas, so it fails if any node has stalled."""
    fresh = {f"fresh:{caller.world.value().decode()}": b"" for _ in range(8)}
    await caller.client.put_many(fresh, consistency="all", timeout=caller.timeout)


# --- job queues


def _queue(caller: Caller) -> Queue:
    return caller.client.queue("jobs", lease=max(1.0, caller.timeout), tries=caller.rng.choice((1, 3)))


def _ran(caller: Caller, body: bytes) -> None:
    if label(body) not in caller.world.jobs_tried:
        caller.world.find("model", f"job {label(body)!r} was never added")
    caller.world.jobs_done.add(label(body))


async def add_jobs(caller: Caller) -> None:
    world = caller.world
    queue = _queue(caller)
    if len(world.jobs_added - world.jobs_done) > 40 + world.span // 4:
        return  # The backlog has to be drained at the end.
    count = caller.rng.choice((1, 1, 2, 5, 20))
    delay = caller.rng.choice((0.0, 0.0, 0.3))
    bodies = [caller.value() for _ in range(count)]
    world.jobs_tried.update(map(label, bodies))

    async def change(tx: Transaction) -> None:
        await queue.add_many(bodies[1:], delay=delay, tx=tx)
        await queue.add(bodies[0], key=label(bodies[0]).decode(), tx=tx)

    if caller.rng.random() < 0.2:
        await caller.client.transact(change, timeout=caller.timeout)
    elif count == 1:
        key = caller.rng.choice(("", label(bodies[0]).decode()))
        await queue.add(bodies[0], delay=delay, key=key, timeout=caller.timeout)
    else:
        await queue.add_many(bodies, delay=delay, timeout=caller.timeout)
    world.jobs_added.update(map(label, bodies))


async def take_jobs(caller: Caller) -> None:
    queue = _queue(caller)
    async with caller.patience():
        for _ in range(8):
            job = await queue.take(timeout=0.2)
            if job is None:
                return
            try:
                if caller.rng.random() < 0.3:
                    await job.fail("on purpose", delay=caller.rng.choice((0.0, 0.2)))
                else:
                    _ran(caller, job.body)
                    await job.done()
            except errors.JobLost:
                if caller.world.strict:
                    raise


async def work(caller: Caller) -> None:
    async def run(body: bytes) -> None:
        await asyncio.sleep(caller.rng.random() * 0.02)
        job = queue.current_job()
        if job.body != body:
            caller.world.find("model", f"job {label(body)!r} has the current job {label(job.body)!r}")
        if caller.rng.random() < 0.2:
            raise ValueError("this attempt fails on purpose")
        _ran(caller, body)

    queue = _queue(caller)
    stop = asyncio.get_running_loop().call_later(caller.rng.choice((0.05, 5.0)), queue.stop)
    try:
        with contextlib.suppress(TimeoutError):  # Producers may never let it become idle.
            async with asyncio.timeout(caller.rng.choice((0.1, 2.0))):
                await queue.work(run, concurrency=caller.rng.choice((1, 3)), idle=0.1, grace=0.01)
    finally:
        stop.cancel()
    with contextlib.suppress(errors.TimedOut):
        await queue.join(timeout=0)


async def manage_queue(caller: Caller) -> None:
    queue = _queue(caller)
    await caller.rng.choice((queue.status, queue.repair, queue.retry_dead))()
    async for job in queue.dead():
        if label(job.body) not in caller.world.jobs_tried:
            caller.world.find("model", f"dead-lettered job {label(job.body)!r} was never added: {job.error}")
    private = caller.client.queue(f"deleted {label(caller.world.value()).decode()}")
    await private.add(caller.value(), timeout=caller.timeout)
    await private.delete()
    if (await private.status()).waiting and caller.world.strict:  # Otherwise a retry of the addition may arrive late.
        caller.world.find("model", f"{private.name} has a job after it was deleted")


async def drain_queue(caller: Caller, patience_s: float) -> None:
    """Runs the remaining jobs, and checks that every acknowledged one has run or was dead-lettered."""
    world = caller.world
    queue = _queue(caller)
    deadline = world.now() + patience_s
    with contextlib.suppress(errors.Unavailable, errors.OutcomeUnknown):
        await admin.repair(queue._adding, older_than_s=0)  # No producer is left, so no chunk is about to be referenced.
    while world.jobs_added - world.jobs_done and world.now() < deadline:
        with contextlib.suppress(errors.Unavailable, errors.OutcomeUnknown, errors.JobLost):
            job = await queue.take(timeout=1.0)
            if job is None:
                world.jobs_done.update([label(each.body) async for each in queue.dead()])
                continue
            _ran(caller, job.body)
            await job.done()
            deadline = world.now() + patience_s
    if lost := world.jobs_added - world.jobs_done:
        world.find("model", f"{len(lost)} of {len(world.jobs_added)} jobs were lost: {sorted(lost)[:3]}")
    await queue.drop_dead()


# --- vector search


async def search(caller: Caller) -> None:
    world = caller.world
    rng = caller.rng
    timeout = caller.timeout
    items = await caller.client.collection("v:", dims=3, timeout=timeout)
    values = {key: world.value() for key in rng.sample(ITEMS, rng.choice((1, 1, 2, 5)))}
    new = {key: NewItem([rng.uniform(0.1, 1) for _ in range(3)], value, {"n": 1}) for key, value in values.items()}
    (first, item) = next(iter(new.items()))
    choice = rng.random()

    async def change(tx: Transaction) -> None:
        for key, each in new.items():
            tx.put(f"v:{key}", items.packed(each.vector, each.value, each.fields))

    if choice < 0.2:
        with caller.writing(values, "items in a transaction", atomic=True):
            await caller.client.transact(change, timeout=timeout)
    elif choice < 0.5:
        with caller.writing(values, "items"):
            if len(new) == 1:
                await items.put(first, item.vector, item.value, fields=item.fields, timeout=timeout)
            else:
                await items.put_many(new, timeout=timeout)
    elif choice < 0.7:
        with caller.writing(dict.fromkeys(values), "delete items"):
            await (items.delete(first, timeout=timeout) if len(new) == 1 else items.delete_many(new, timeout=timeout))
    elif choice < 0.8:
        began = world.now()
        stored = await items.get_many(new, timeout=timeout) | {first: await items.get(first, timeout=timeout)}
        world.check_read("get items", {key: each.value for key, each in stored.items() if each}, new, began)
    began = world.now()
    k = rng.choice((2, len(ITEMS)))
    where = rng.choice((None, {"n": 1}, {"$or": [{"n": {"$gt": 0}}, {"m": None}]}))
    find = items.list_items if rng.random() < 0.3 else partial(items.search, [1, 1, 1])
    hits = await find(k, where=where, timeout=timeout)
    found = {hit.key: hit.value for hit in hits}
    world.check_read(f"search {k=}", found, ITEMS if len(hits) < k else found, began)


async def manage_collection(caller: Caller) -> None:
    """Takes a private collection through its whole life, so the result of each step is known."""
    client = caller.client
    timeout = caller.timeout
    prefix = caller.fresh()
    items = await client.collection(prefix, dims=1, language="simple", timeout=timeout)
    await items.put_many({str(n): NewItem([1], fields={"n": n}) for n in range(3)}, timeout=timeout)
    await items.update_fields("0", {"tags": ["a"]}, remove=["n"], timeout=timeout)
    await items.delete_where({"n": {"$gte": 2}}, timeout=timeout)
    counts = [await items.count(where=where, timeout=timeout) for where in (None, {"tags": {"$contains": "a"}})]
    await items.index_texts(lambda item: f"word{item.key}", timeout=timeout)
    found = [hit.key for hit in await items.search(text="word1 word2", timeout=timeout)]
    if found != ["1"]:
        caller.world.find("model", f"a keyword search must find item 1; got {found}")
    await client.drop_collection(prefix, timeout=timeout)
    with contextlib.suppress(errors.NotFound):
        counts.append(await items.count(timeout=timeout))
    if counts != [2, 1]:
        caller.world.find("model", f"a collection must count 2 and 1 items, and be gone after a drop; got {counts}")


# --- operations


async def inspect(caller: Caller) -> None:
    client = caller.client
    client.on_member_status(lambda member, status: None)
    requests = (client.status, client.stats, client.topology, client.history)
    await caller.rng.choice((*requests, lambda: client.locate(caller.key()), lambda: client.spans("0" * 31 + "1")))()


async def repair(caller: Caller) -> None:
    caller.may_be_denied()
    first, last = sorted(caller.rng.getrandbits(64) for _ in range(2))
    async with caller.patience():
        await caller.client.repair(tokens=caller.rng.choice((None, (first, last))))
    await asyncio.sleep(1.0)  # A repair compares whole replicas, so it would dominate the cost of a seed.


async def snapshot(caller: Caller) -> None:
    """Pauses the writes of all other calls. lab/workloads/snapshots.py checks the contents of snapshots."""
    caller.may_be_denied()
    damage = [errors.StorageCorrupt] if caller.world.damaged else []
    with contextlib.suppress(errors.Unavailable, *damage):  # Other callers take snapshots and change the members too.
        async with caller.patience():
            await caller.client.snapshot(keep=2, max_pause=caller.timeout / 10)
    await asyncio.sleep(1.0)


async def change_members(caller: Caller) -> None:
    """Changes a weight or lets a node leave, where the run allows it. Calls that can lose data must be refused."""
    client = caller.client
    rng = caller.rng
    timeout = 60.0
    caller.may_be_denied()
    members = [member["node_id"] for member in (await client.topology())["members"]]
    node = rng.choice(members)
    choice = rng.random() if caller.world.reshapes else 1.0
    with contextlib.suppress(errors.ChangeRefused, errors.InvalidRequest):  # Other callers change the members too.
        await client.plan("weight", node, weight=2.0)
        if choice < 0.4:
            await client.set_weight(node, rng.choice((0.5, 1.0, 2.0)), timeout=timeout)
        elif choice < 0.55 and node != members[0]:
            await client.leave(node, host=choice < 0.45, timeout=timeout)
        elif choice < 0.58:
            await client.spread(timeout=timeout)
        elif choice < 0.7:
            await client.cancel_change(timeout=timeout)
        elif choice < 0.8:
            await client.wait_healthy(timeout)
        else:
            refused = (
                lambda: client.remove("unknown", timeout=timeout),
                lambda: client.recover(["unknown"], confirm="", timeout=timeout),
                lambda: client.wait_replaced("unknown", timeout=timeout),
            )
            await rng.choice(refused)()
            caller.world.find("model", "a change of an unknown member succeeded")
    await asyncio.sleep(0.5)
