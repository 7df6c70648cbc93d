"""`map` and `as_completed` with slow inputs, slow readers, outages and processes that exit."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import threading
from pathlib import Path
from unittest import mock

import pytest
from cluster import Cluster, ThreadedCluster
from queue_crashes import cut_off, in_virtual_time
from queues.job_interface_support import echo, now, working
from waiting import HANG_S

from agi.core.dht import InvalidValue, Json, SyncDHTClient, TimedOut
from agi.core.dht.client.queue_api import handles


@in_virtual_time()
async def test_map_encodes_each_input_when_it_takes_it_and_leaves_no_result(cluster: Cluster) -> None:
    client = await cluster.client()
    for codec, reused in ((None, bytearray(100_000)), (Json(), [0])):

        def bodies(reused=reused):
            for reused[0] in range(40):
                yield reused

        queue = client.queue("jobs", codec=codec)
        async with working(queue):
            assert [result[0] async for result in queue.map(bodies())] == list(range(40))
            await queue.join()
    assert [key async for key in client.iterate_keys("queue:jobs:~")] == ["queue:jobs:~normal:head"]


@in_virtual_time()
async def test_an_async_input_may_wait_for_the_results_and_may_fail(cluster: Cluster) -> None:
    queue = (await cluster.client()).queue("jobs")
    results = asyncio.Queue()

    async def bodies():
        for body in (b"1", b"2"):
            yield body
            assert await results.get() == body
        raise TimeoutError("of the input")

    async with working(queue):
        with pytest.raises(TimeoutError, match="of the input"):
            async for result in queue.map(bodies(), timeout=5):
                results.put_nowait(result)


def test_a_blocking_map_starts_each_job_before_its_next_input(nodes: ThreadedCluster) -> None:
    def bodies():
        for reused[0] in range(3):
            yield reused
            queue.take(timeout=HANG_S).done(reused[0])

    with nodes.client() as client:
        queue = client.queue("slow input")
        reused = bytearray(1)
        assert list(queue.map(bodies())) == [0, 1, 2]
        assert list(queue.map([])) == list(queue.jobs()) == []


@pytest.mark.parametrize("timeout", [None, 20])
@pytest.mark.parametrize("buffersize", [1, 10])
def test_map_waits_out_an_outage_until_its_timeout(buffersize: int, timeout: float | None) -> None:
    @in_virtual_time()
    async def run(cluster: Cluster) -> None:
        queue = (await cluster.client(host="cut")).queue("jobs")
        results = []
        began = now()
        async with working((await cluster.client()).queue("jobs")):
            try:
                async for result in queue.map([bytes(100_000)] * 3, buffersize=buffersize, timeout=timeout):
                    if not results:
                        await asyncio.sleep(buffersize - 1)
                        asyncio.get_running_loop().call_later(100, cut_off(cluster, "cut"))
                    results.append(result)
            except TimedOut:
                assert timeout <= now() - began < timeout + 4
        assert len(results) == (1 if timeout else 3)

    run()


@pytest.mark.parametrize("ttl", [4, 1000])
def test_a_slow_loop_keeps_in_memory_only_the_results_that_would_expire(ttl: int) -> None:
    @in_virtual_time()
    async def run(cluster: Cluster) -> None:
        queue = (await cluster.client()).queue("jobs")
        submitted = await queue.submit_many([bytes(100_000), bytes(1000)] * 10, result_ttl=ttl)
        await queue.work(echo, idle=0)
        with mock.patch.object(handles, "BUFFERED_BYTES_MAX", 1):
            async for handle in queue.as_completed(submitted):
                await asyncio.sleep(5)
                assert len(await handle.result()) >= 1000
                assert any(each._done and each._done.result.value for each in submitted if each != submitted[1]) == (
                    ttl == 4
                )

    run()


@pytest.mark.parametrize("call", ["add", "add_many", "submit"])
def test_a_producer_may_vanish_as_soon_as_its_call_returns(call: str) -> None:
    @in_virtual_time()
    async def run(cluster: Cluster) -> None:
        queue = (await cluster.client(host="producer")).queue("jobs")
        taking = asyncio.create_task((await cluster.client()).queue("jobs").take())
        await asyncio.sleep(1)
        await getattr(queue, call)([b"job"] if call == "add_many" else b"job")
        cut_off(cluster, "producer")
        await asyncio.wait_for(taking, 1)

    run()


SCRIPT = """
import asyncio, multiprocessing, sys, threading
from agi.core.dht import DHTClient, SyncDHTClient

def blocking():
    global results
    next(results := SyncDHTClient.open(sys.argv[1]).queue("jobs").map([b""] * 50))

def in_a_daemon():
    blocking()
    threading.Thread(target=list, args=(results,), daemon=True).start()

def in_a_child():
    multiprocessing.get_context("fork").Process(target=blocking).start()

async def in_asyncio(kept):
    kept.append((await DHTClient.open(sys.argv[1])).queue("jobs").map([b""] * 50))
    await anext(kept[0])
"""


@pytest.mark.heavy
@pytest.mark.real_time
@pytest.mark.parametrize(
    "main",
    [
        *("blocking()", "in_a_daemon()", pytest.param("in_a_child()", marks=pytest.mark.linux)),
        *("asyncio.run(in_asyncio([]))", "asyncio.run(in_asyncio(kept := []))"),
    ],
)
def test_a_process_that_exits_cancels_the_jobs_of_its_map(main: str, tmp_path: Path) -> None:
    with SyncDHTClient.open(tmp_path) as client:
        queue = client.queue("jobs")
        worker = threading.Thread(target=lambda: queue.take(timeout=HANG_S).done())
        worker.start()
        ended = subprocess.run([sys.executable, "-c", SCRIPT + main, tmp_path], capture_output=True, timeout=HANG_S)
        worker.join()
        assert (ended.returncode, ended.stderr.decode()) == (0, "")
        assert {job.state for job in queue.jobs()} == {"cancelled"}


@in_virtual_time()
async def test_the_loop_may_change_the_container_that_map_was_given(cluster: Cluster) -> None:
    queue = (await cluster.client()).queue("jobs", codec=Json())
    async with working(queue):
        for todo in (list(range(20)), set(range(20))):
            async for result in queue.map(todo, buffersize=4):
                todo.remove(result)
            assert not todo


@in_virtual_time()
async def test_a_full_window_takes_its_next_input_after_the_loop_has_handled_a_result(cluster: Cluster) -> None:
    state = b""
    queue = (await cluster.client()).queue("jobs")
    async with working(queue):
        async for result in queue.map((state for _ in range(4)), buffersize=1):
            await asyncio.sleep(0.1)
            state = result + b"x"
    assert state == b"xxxx"


@in_virtual_time()
async def test_a_map_that_ends_early_keeps_the_results_that_it_has_not_yielded(cluster: Cluster) -> None:
    queue = (await cluster.client()).queue("jobs")
    async with working(queue):
        results = queue.map([b"read", b"unread", b"unread"])
        await anext(results)
        await queue.join()
        await results.aclose()
    assert [await queue.handle(job.id).result() async for job in queue.jobs("done")] == [b"unread"] * 2


def test_a_blocking_map_keeps_a_result_that_it_cannot_decode(nodes: ThreadedCluster) -> None:
    def bodies():
        for result in (b"1", b"not JSON"):
            yield b""
            raw.take(timeout=HANG_S).done(result)

    with nodes.client() as client:
        raw = client.queue("undecodable")
        results = client.queue("undecodable", result_codec=Json()).map(bodies())
        assert next(results) == 1
        with pytest.raises(InvalidValue):
            next(results)
        assert [raw.handle(job.id).result() for job in raw.jobs("done")] == [b"not JSON"]


@in_virtual_time()
async def test_a_map_that_has_yielded_every_result_does_not_time_out(cluster: Cluster) -> None:
    queue = (await cluster.client()).queue("jobs")
    async with working(queue):
        assert [await asyncio.sleep(2, each) async for each in queue.map([b"a"], buffersize=1, timeout=1)] == [b"a"]
        with pytest.raises(TimedOut):
            async for _ in queue.map([b"a", b"b"], buffersize=1, timeout=1):
                await asyncio.sleep(2)
