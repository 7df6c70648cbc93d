"""What tells an operator why a job is blocked or has failed: keys, causes, awaited jobs and dead letters."""

from __future__ import annotations

import asyncio
import itertools
from unittest import mock

import pytest
from cluster import Cluster
from job_graphs_support import crash_after, end
from job_interface_support import echo
from queue_crashes import in_virtual_time

from agi.core.dht import AwaitedJob, InvalidKey, InvalidRequest, JobFailed, NotFound
from agi.core.dht.client.queue_api.base import lanes_of, records_of
from agi.core.dht.jobs.awaited import AwaitedJobs
from agi.core.dht.jobs.lookup import find_job
from agi.core.dht.queues import entries
from agi.core.dht.queues.operations import QueueSteps


@pytest.mark.parametrize("outcome", ["failed", "cancelled"])
def test_a_stopped_job_names_its_first_cause(outcome) -> None:
    async def run(cluster: Cluster) -> None:
        client = await cluster.client()
        frames, film = map(client.queue, ("frames", "film"))
        frame = await frames.submit(b"", key="frame 0")
        last = await film.submit(b"", after=[await film.submit(b"", key="movie", after=[frame])])
        await end(frames, frame, outcome)
        await asyncio.sleep(1)
        assert (await last.status()).error.startswith("the dependency 'frame 0' in 'frames' ")
        assert (await records_of(film).get(last.id)).cause == ("frames", bytes.fromhex(frame.id))
        for handle in (frame, film.handle(key="movie"), last):
            await handle.retry()
        assert (await records_of(film).get(last.id)).cause is None

    in_virtual_time()(run)()


@in_virtual_time()
async def test_a_cycle_is_named_by_its_keys(cluster: Cluster) -> None:
    queue = (await cluster.client()).queue("q")
    first = await queue.submit(b"", key="a")
    await queue.submit(b"", key="b", after=[first])
    await (await queue.take()).postpone(after=[queue.handle(key="b")])
    with pytest.raises(JobFailed, match=r"job 'a' has failed: .* 'a' in 'q' -> 'b' in 'q' -> 'a' in 'q'"):
        await first.result(5)


@in_virtual_time()
async def test_a_blocked_job_names_what_it_waits_for(cluster: Cluster) -> None:
    client = await cluster.client()
    film, sound = map(client.queue, ("film", "sound"))
    frames = await film.submit_many([b""] * 600)
    score = await sound.submit(b"", key="score")
    mix = await sound.submit(b"", key="mix", after=[score])
    trailer = await film.submit(b"", after=[*frames, score, mix, score])
    assert [job.id for job in await trailer.waits_for()] == [frame.id for frame in frames[:100]]
    bounded = AwaitedJobs(lanes_of(film).plain.store, reads_max=1)
    await asyncio.gather(*(frame.resolve() for frame in frames))
    await sound.take()
    expected = [AwaitedJob("sound", score.id, "score", "running"), AwaitedJob("sound", mix.id, "mix", "blocked")]
    assert await trailer.waits_for() == expected
    assert await trailer.waits_for(1) == expected[:1]
    assert await score.waits_for() == []
    assert await bounded.of(lanes_of(film).plain.keys, await records_of(film).get(trailer.id), 5) == []
    assert bounded.is_exhausted
    with pytest.raises(InvalidRequest):
        await trailer.waits_for(0)


@in_virtual_time()
async def test_every_job_is_found_by_its_id_and_by_its_key(cluster: Cluster) -> None:
    queue = (await cluster.client()).queue("q")
    plain = lanes_of(queue).plain
    for key in ("dead", "running"):
        await queue.add(b"", key=key)
    await (await queue.take()).fail("broken", retry=False)
    await queue.take()
    await queue.add(b"", key="delayed", delay=300)
    for _ in range(5):
        await queue.add(bytes(5000))
    await queue.add(b"", key="waiting")
    with mock.patch.object(entries, "READ_BYTES", 1):
        for key in ("dead", "running", "delayed", "waiting"):
            found = await find_job(plain, key)
            assert (found.state, found.stored.key) == (key, key)
            assert await find_job(plain, found.stored.id.hex()) == found
    for key in ("frame", "0" * 24):
        handle = await queue.submit(b"", key=key)
        assert [(await find_job(plain, name)).key for name in (key, handle.id)] == [key, key]
    for name, size, error in [("other", 1 << 20, NotFound), ("waiting", 5000, NotFound), ("", 1, InvalidKey)]:
        with pytest.raises(error):
            await find_job(plain, name, size)


@pytest.mark.parametrize(("call", "failures"), list(itertools.product(["add", "submit"], [1, 2, 5])))
def test_a_dead_letter_has_the_key_and_the_true_attempts(call, failures) -> None:
    async def run(cluster: Cluster) -> None:
        queue = (await cluster.client()).queue("q", tries=5)
        await getattr(queue, call)(b"", key="k")
        for attempt in range(1, failures + 1):
            await (await queue.take()).fail("broken", retry=attempt < failures or failures == 5)
        assert [(job.key, job.tries) async for job in queue.dead()] == [("k", failures)]

    in_virtual_time()(run)()


async def broken(_):
    raise ValueError("broken")


@pytest.mark.parametrize(("call", "crashes"), list(itertools.product(["add", "submit"], [0, 1, 3])))
def test_a_dead_letter_counts_the_attempts_of_dead_workers(call, crashes) -> None:
    async def run(cluster: Cluster) -> None:
        queue = (await cluster.client()).queue("q", tries=3)
        await getattr(queue, call)(b"")
        for number in range(crashes):
            doomed = await cluster.client(host=f"worker{number}")
            assert await doomed.queue("q", lease=1, tries=3).take(timeout=30)
            crash_after(cluster, f"worker{number}", 0)
        await queue.work(broken, idle=0)
        assert [job.tries async for job in queue.dead()] == [3]

    in_virtual_time()(run)()


@pytest.mark.parametrize("tries", [1, 3])
def test_an_added_job_is_either_done_or_dead_after_a_crash_during_its_failure(tries) -> None:
    async def run(cluster: Cluster) -> None:
        client = await cluster.client()
        for count in itertools.count():
            queue = client.queue(f"q{count}", lease=1, tries=tries)
            await queue.add(b"")
            doomed = await cluster.client(host=f"worker{count}")
            job = await doomed.queue(queue.name, lease=1, tries=tries).take()
            crashed = crash_after(cluster, f"worker{count}", count)
            failing = asyncio.create_task(job.fail("broken", retry=False))
            await asyncio.wait([failing], timeout=0.1)
            is_whole = failing.done()
            crashed.set()
            failing.cancel()
            letters = [each async for each in queue.dead()]
            done = await queue.work(echo, idle=0)
            assert done + (await queue.status()).dead == 1, count
            assert not letters or [each async for each in queue.dead()] == letters, count
            if is_whole:
                return

    in_virtual_time()(run)()


@pytest.mark.parametrize("retry", ["submit", "handle", "retry_dead"])
@pytest.mark.parametrize("is_final", [False, True])
def test_no_crash_during_a_failure_leaves_a_false_dead_letter(retry, is_final) -> None:
    async def run(cluster: Cluster) -> None:
        client = await cluster.client()
        for count in itertools.count():
            queue = client.queue(f"q{count}", lease=1, tries=3)
            handle = await queue.submit(b"", key="k")
            doomed = await cluster.client(host=f"worker{count}")
            job = await doomed.queue(queue.name, lease=1, tries=3).take()
            crashed = crash_after(cluster, f"worker{count}", count)
            failing = asyncio.create_task(job.fail("broken", delay=0.5, retry=not is_final))
            await asyncio.wait([failing], timeout=0.1)
            is_whole = failing.done()
            crashed.set()
            failing.cancel()
            await queue.work(broken, idle=0)
            (letter,) = [each async for each in queue.dead()]
            assert letter.tries <= (await handle.status()).attempts
            calls = {"submit": lambda: queue.submit(b"", key="k", retry=True), "handle": handle.retry}  # noqa: B023
            await calls.get(retry, queue.retry_dead)()
            await queue.work(echo, idle=0)
            assert ((await handle.status()).state, (await queue.join()).dead) == ("done", 0), count
            if is_whole:
                return

    in_virtual_time()(run)()


@in_virtual_time()
async def test_a_retry_that_overtakes_a_slow_worker_leaves_no_dead_letter(cluster: Cluster) -> None:
    queue = (await cluster.client()).queue("q", tries=1)
    await queue.submit(b"", key="k")
    write = QueueSteps._dead_letter

    async def write_late(*arguments):
        await queue.submit(b"", key="k", retry=True)
        await write(*arguments)

    with mock.patch.object(QueueSteps, "_dead_letter", write_late):
        await (await queue.take()).fail("broken")
    assert await queue.work(echo, idle=0) == 1
    assert (await queue.status()).dead == 0
