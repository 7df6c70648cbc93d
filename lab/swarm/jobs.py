"""The calls of the mix for submitted jobs and semaphores."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Any

from agi.core.dht import errors
from agi.core.dht.client import JobHandle, Queue
from agi.core.dht.queues.keys import PRIORITIES
from agi.core.dht.runtime.tasks import all_of
from lab.swarm.caller import Caller

PERMITS = 2
MAPPED = 12
DAY_S = 86400.0


GROUPS = (None, None, "acme", "bolt", "cask")


def _queue(caller: Caller) -> Queue:
    return caller.client.queue("submitted", lease=max(1.0, caller.timeout))


async def follow_jobs(caller: Caller) -> None:
    """Submits jobs that return their bodies, cancels one, and works until they have ended."""
    queue = _queue(caller)
    rng = caller.rng
    bodies = [caller.value() for _ in range(3)]

    async def run(body: bytes) -> bytes:
        job = queue.current_job()
        if job.id in wanted and job.group != group:
            caller.world.find("model", f"job {job.id} of the group {group} runs in {job.group}")
        await job.report(len(body))
        return body

    group = rng.choice(GROUPS)
    handles = await queue.submit_many(bodies[:2], priority=rng.choice(PRIORITIES), group=group, timeout=caller.timeout)
    handles.append(await queue.submit(bodies[2], group=group, delay=rng.choice((0.0, 0.1)), timeout=caller.timeout))
    wanted = {handle.id: body for handle, body in zip(handles, bodies, strict=True)}
    cancelled = handles[0].id if await queue.handle(handles[0].id).cancel() else None
    with contextlib.suppress(TimeoutError):  # Other callers may never let it become idle.
        async with asyncio.timeout(1.0):
            await queue.work(run, concurrency=2, idle=0.1, grace=0.01)
    with contextlib.suppress(errors.TimedOut, errors.JobFailed):
        async for handle in queue.as_completed(handles, timeout=0.1):
            state = (await handle.status()).state
            if (state == "cancelled") != (handle.id == cancelled):
                caller.world.find("model", f"job {handle.id} is {state}, but cancel() has said otherwise")
            elif state != "cancelled" and await handle.result(caller.timeout) != wanted[handle.id]:
                caller.world.find("model", f"job {handle.id} has the result of another job")


async def steer_jobs(caller: Caller) -> None:
    """Pauses a private queue, cancels and retries a job, and maps over bodies, so the result of each step is known."""
    queue = caller.client.queue(caller.fresh(), lease=max(1.0, caller.timeout))
    bodies = [b"a", b"b"]

    async def echo(body: bytes) -> bytes:
        return body

    async def results() -> list[bytes]:
        return [result async for result in queue.map(bodies, timeout=caller.timeout)]

    await queue.pause()
    handle = await queue.submit(b"retried", timeout=caller.timeout)
    steps = [await queue.is_paused(), await queue.cancel_many([handle])]
    try:
        steps.append(await handle.retry())
    except errors.NotFound as error:
        if caller.world.fills_up and "to free space" in error.message:  # A full store keeps no cancelled job's body.
            return
        raise
    await queue.resume()
    worker = asyncio.create_task(queue.work(echo, grace=0.01))
    try:
        found = [*steps, await results()]
        if found != [True, 1, True, bodies]:
            caller.world.find("model", f"a queue must pause, cancel, retry and map; got {found}")
    finally:
        queue.stop()  # Cancelling does not end a worker in a thread.
        worker.cancel()
        await asyncio.gather(worker, return_exceptions=True)


async def map_jobs(caller: Caller) -> None:
    """Maps over a private queue until the end, a failure or a cancellation. Small constants make the map busy."""
    queue = caller.client.queue(caller.fresh(), lease=max(1.0, caller.timeout), tries=1)
    bodies = [b"%d" % number for number in range(MAPPED)]
    last = caller.rng.randrange(MAPPED)
    ending = caller.rng.choice((None, errors.JobFailed, errors.JobCancelled))

    async def echo(body: bytes) -> bytes:
        if body == bodies[last] and ending is errors.JobFailed:
            raise ValueError("this job fails")
        if body == bodies[last] and ending is errors.JobCancelled:
            await queue.handle(queue.current_job().id).cancel()
        return body

    results = []
    worker = asyncio.create_task(queue.work(echo, concurrency=4, grace=0.01))
    try:
        async for result in queue.map(bodies, timeout=2 * caller.timeout):
            results.append(result)
        is_right = results == bodies and ending is None
    except errors.JobCancelled:
        is_right = results == bodies[:last] and ending is errors.JobCancelled
    except errors.JobFailed:  # A lost lease fails any job, because it has only one attempt.
        is_right = results == bodies[: len(results)] and (ending is None or len(results) <= last)
    finally:
        queue.stop()
        worker.cancel()
        await asyncio.gather(worker, return_exceptions=True)
    if not is_right:
        caller.world.find("model", f"a map that ends with {ending} at job {last} has yielded {results}")


async def join_jobs(caller: Caller) -> None:
    """Runs a random graph in a private queue. Each job returns its name and its dependencies' results."""
    queue = caller.client.queue(caller.fresh(), lease=max(1.0, caller.timeout))
    rng = caller.rng
    postponed = set()

    async def run(body: bytes) -> bytes | None:
        job = queue.current_job()
        if body == b"1" and body not in postponed:
            postponed.add(body)
            await job.postpone(0.01)
            return None
        parts = await job.dependencies()
        for part in parts:
            if (state := (await part.status()).state) != "done":
                caller.world.find("model", f"job {job.id} has started, although job {part.id} is {state}")
        return body + b"".join([await part.result(caller.timeout) for part in parts])

    wanted = [b"0", b"1"]
    handles = await queue.submit_many(wanted, keys=["0", "1"], result_ttl=DAY_S, timeout=caller.timeout)
    for body in (b"2", b"3", b"4"):
        after = rng.sample(range(len(handles)), rng.randint(1, 2))
        handles.append(await queue.submit(body, after=[handles[each] for each in after], timeout=caller.timeout))
        wanted.append(body + b"".join(wanted[each] for each in after))
    worker = asyncio.create_task(queue.work(run, concurrency=2, grace=0.01))
    try:
        with contextlib.suppress(errors.JobFailed):  # Faults may use up a job's attempts.
            if (results := [await handle.result(caller.timeout) for handle in handles]) != wanted:
                caller.world.find("model", f"a graph of jobs must return {wanted}; got {results}")
    finally:
        queue.stop()
        worker.cancel()
        await asyncio.gather(worker, return_exceptions=True)
    if await caller.client.queues(queue.name) == []:
        caller.world.find("model", f"the queue {queue.name} is not listed")


async def compete_for_jobs(caller: Caller) -> None:
    """Two versions of a script replace each other's jobs in a private queue. The join waits for an approval."""
    queue = caller.client.queue(caller.fresh(), lease=max(1.0, caller.timeout))
    options: dict[str, Any] = {"if_changed": "rerun", "result_ttl": DAY_S, "timeout": caller.timeout}

    async def run(body: bytes) -> bytes | None:
        job = queue.current_job()
        inputs = await job.dependencies()
        if job.key != "join" or len(inputs) > 2:
            return body + b"".join([await each.result(caller.timeout) for each in inputs])
        approval = await queue.submit(b"", delay=DAY_S, timeout=caller.timeout)
        await job.postpone(after=[approval])
        await approval.resolve(b"!")
        return None

    async def script(version: bytes) -> list[JobHandle]:
        await asyncio.sleep(caller.rng.random() * 0.05)
        parts = await queue.submit_many([b"a", version], keys=["a", "b"], **options)
        join = await queue.submit(b"", key="join", after=parts, **options)
        with contextlib.suppress(errors.JobChanged, errors.JobFailed, errors.TimedOut):
            if (result := await join.result(1.0)) != b"a" + version + b"!":
                caller.world.find("model", f"version {version!r} of a script got the result {result!r}")
        return [*parts, join]

    worker = asyncio.create_task(queue.work(run, concurrency=2, grace=0.01))
    try:
        first, _ = await all_of(map(script, (b"1", b"2")))
        await queue.handle(key="join").cancel(dependencies=True)
        await queue.prune(first[:1])
        await first[0].status()
        if awaited := await first[0].waits_for():
            caller.world.find("model", f"a job without dependencies waits for {awaited}")
    finally:
        queue.stop()
        worker.cancel()
        await asyncio.gather(worker, return_exceptions=True)


async def run_agent(caller: Caller) -> None:
    """Runs steps, children and a question in a private queue, and perhaps cancels and resumes the run. No step or child
    returns the same value twice."""
    queue = caller.client.queue(caller.fresh(), lease=max(1.0, caller.timeout))
    world = caller.world
    returned: dict[str, object] = {}
    children: dict[bytes, str] = {}

    def expect(known: dict[Any, Any], name: object, value: object) -> None:
        if known.setdefault(name, value) != value:
            world.find("model", f"{name!r} of a run was {known[name]!r:.60}, and then {value!r:.60}")

    async def new_value() -> bytes:
        return caller.value()

    async def run(body: bytes) -> object:
        job = queue.current_job()
        if body != b"run":
            expect(children, body, job.id)
            return caller.value()
        for name in "abc":
            expect(returned, name, await job.step(name, new_value))
        expect(returned, "found", found := await job.gather("found", [b"1", b"2"]))
        return await job.ask("answer", found)

    handle = await queue.submit(b"run", group=caller.rng.choice(GROUPS), timeout=caller.timeout)
    worker = asyncio.create_task(queue.work(run, concurrency=2, grace=0.01))
    try:
        async with caller.patience():
            await asyncio.sleep(caller.rng.random() * 0.1)
            if not world.fills_up and caller.rng.random() < 0.3 and await handle.cancel(dependencies=True):
                await handle.retry()
            while not (asked := [each async for each in queue.questions()]):
                if (status := await handle.status()).state not in ("waiting", "running"):
                    if world.strict:
                        world.find("model", f"a run is {status.state} before its question: {status.error}")
                    return
                await asyncio.sleep(0.1)
            expect(returned, "found", asked[0].payload)
            expect({"steps": [*"abc", "found", "answer"]}, "steps", [each.name for each in await handle.steps()])
            answers = [await handle.answer(asked[0].id, each) for each in ("first", "second")]
            with contextlib.suppress(errors.JobFailed):  # Faults may use up a job's attempts.
                expect({"answer": "first"}, "answer", await handle.result(caller.timeout))
                expect({"second": False}, "second", answers[1])
    finally:
        queue.stop()
        worker.cancel()
        await asyncio.gather(worker, return_exceptions=True)


async def configure_queue(caller: Caller) -> None:
    queue = _queue(caller)
    rng = caller.rng
    await queue.set_limits(
        running=rng.choice((None, 1, 3)), per_second=rng.choice((None, 100)), running_per_group=rng.choice((None, 1))
    )
    running = (await queue.limits()).running
    if running not in (None, 1, 3):
        caller.world.find("model", f"the queue has a limit of {running}, which nobody has set")
    await (queue.schedule("tick", every=0.5) if rng.random() < 0.5 else queue.unschedule("tick"))
    async for job in queue.jobs(state="running"):
        if not job.attempts:
            caller.world.find("model", f"job {job.id} is running, but has never started")
    names = [each.name for each in await queue.schedules()]
    if names not in ([], ["tick"]):
        caller.world.find("model", f"the queue has the schedules {names}")


async def hold_permit(caller: Caller) -> None:
    world = caller.world
    semaphore = caller.client.semaphore("slots", PERMITS, ttl=caller.timeout, timeout=caller.timeout)
    permit = await (semaphore.acquire() if caller.rng.random() < 0.7 else semaphore.try_acquire())
    if permit is not None:
        async with permit:
            if permit.slot >= PERMITS or permit.token == world.tokens[permit.name]:
                world.find("model", f"{permit.name} was granted with the token {permit.token}")
            world.tokens[permit.name] = permit.token
            permit.check()
        if caller.rng.random() < 0.2:
            another = await semaphore.try_acquire()
            if another is not None:
                await another.release()
