"""Job queues with requeued jobs, wrong clocks, lost replies and concurrent dumps, in virtual time."""

from __future__ import annotations

import asyncio
from unittest import mock

import pytest
from cluster import LOST, Cluster
from queue_crashes import in_virtual_time

from agi.core.dht import OutcomeUnknown, TimedOut
from agi.core.dht.jobs.backup import QueueDump
from agi.core.dht.jobs.records import record_of
from agi.core.dht.protocol.registers.queues import NextJobs, WorkersLeft
from agi.core.dht.queues.leases import SPARED_CRASHES


@pytest.mark.parametrize("suspects", [1, 2])
def test_a_skipped_suspect_leaves_the_order_of_the_other_jobs(suspects: int) -> None:
    """J6, Q13."""

    async def run(cluster: Cluster) -> None:
        queue = (await cluster.client()).queue("jobs")
        order = list[int]()
        await queue.add_many([b"suspect"] * suspects)
        for _ in range(SPARED_CRASHES):
            await queue._adding.change(NextJobs("crashing", [*range(suspects)]))
            await queue._adding.change(WorkersLeft(["crashing"]))
        for number in range(8):
            await (queue.add if number % 2 else queue.submit)(b"%d" % number)

        async def function(body: bytes) -> None:
            if body != b"suspect":
                order.append(int(body))
            await asyncio.sleep(20 if body == b"suspect" else 1)

        await queue.work(function, concurrency=2, idle=0)
        assert order == [*range(8)]

    in_virtual_time()(run)()


@pytest.mark.parametrize("body", [b"", bytes(1000)], ids=["inline", "chunk"])
@pytest.mark.parametrize("was_running", [False, True])
def test_cancelling_all_jobs_drains_a_queue_without_workers(was_running: bool, body: bytes) -> None:
    """J7."""

    async def run(cluster: Cluster) -> None:
        client = await cluster.client()
        worker = await cluster.client()
        queue = client.queue("jobs")
        handles = await queue.submit_many([body] * 5)
        for _ in range(2 * was_running):
            await worker.queue("jobs").take()
        await worker.close()
        assert await queue.cancel_many(handles) == 5
        await queue.join(timeout=15)
        await asyncio.sleep(1)
        assert not [key async for key in client.iterate_keys("queue:") if ":piece:" in key]
        assert await handles[0].retry()
        assert (await queue.take()).body == body

    in_virtual_time()(run)()


@pytest.mark.parametrize("skew_s", [0, -600, 600])
def test_join_and_status_follow_the_clocks_of_the_nodes(skew_s: int) -> None:
    async def run(cluster: Cluster) -> None:
        right = (await cluster.client())._core.clock
        clock = mock.Mock(wraps=right, wall_ms=lambda: right.wall_ms() + 1000 * skew_s)
        queue = (await cluster.client(clock=clock)).queue("jobs")
        await queue.add(b"job", delay=3)
        await queue.join(timeout=0.5)
        await asyncio.sleep(5)
        with pytest.raises(TimedOut):
            await queue.join(timeout=0.5)
        assert 2 < (await queue.status()).oldest_s < 4

    in_virtual_time()(run)()


@pytest.mark.parametrize("delay", [0, 60])
def test_an_addition_whose_reply_was_lost_is_not_reported_as_refused(delay: int) -> None:
    async def run(cluster: Cluster) -> None:
        queue = (await cluster.client(host="producer")).queue("jobs")
        is_sent = False

        def fails_after_the_job(source: str, target: str, message: object) -> object:
            nonlocal is_sent
            if is_sent and "producer" in (source, target):
                return LOST
            is_sent |= "the body" in repr(message)
            return None

        cluster.rule(fails_after_the_job)
        [error] = await asyncio.gather(queue.add(b"the body", delay=delay, timeout=30), return_exceptions=True)
        status = await (await cluster.client()).queue("jobs").status()
        assert status.waiting + status.delayed == 1
        assert isinstance(error, OutcomeUnknown)

    in_virtual_time()(run)()


@pytest.mark.parametrize("event", ["none", "fail", "retry_dead", "retry"])
def test_a_dumped_dead_letter_has_a_failed_record(event: str) -> None:
    """Q17."""

    async def run(cluster: Cluster) -> None:
        client = await cluster.client()
        queue = client.queue("jobs", tries=1)
        entries = QueueDump.entries
        handle = await queue.submit(b"job")
        job = await queue.take()
        if event != "fail":
            await job.fail("why")
            # The scan then reads the record after the lane, rather than before it.
            await client.put_many({f"queue:jobs:~padding:{number}": b"" for number in range(1100)})

        async def entries_beside_the_event(dump: QueueDump):
            if dump._keys.priority and event == "fail":
                await job.fail("why")
            async for batch in entries(dump):
                yield batch
            if dump._keys.priority and event.startswith("retry"):
                await (handle.retry() if event == "retry" else queue.retry_dead())

        with mock.patch.object(QueueDump, "entries", entries_beside_the_event):
            dump = {whole.entry.key: whole.entry.value async for whole in client.iterate_whole("queue:")}
        [dead] = [key for key in dump if ":job-dead:" in key]
        records = [record_of(value) for key, value in dump.items() if ":~state:" in key]
        assert [(each.state, each.error) for each in records] == [("failed", "why")]
        assert dead.endswith(f"{records[0].entry.hex()}:{records[0].added_ms}")

    in_virtual_time()(run)()
