"""Job queues over gRPC: delivery, completion, failure and redelivery, alongside native workers."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Any
from unittest import mock

import grpc
import pytest
from cluster import WAIT_S, Cluster
from served import failure, serving
from waiting import HANG_S, NEVER_S, until
from wine import large_grpc_messages

from agi.core.dht.errors import InvalidRequest, Unavailable
from agi.core.dht.node.grpc.queues import POLL_INTERVAL_S
from agi.core.dht.node.queue_store import NodeQueueStore
from agi.core.dht.proto import dht_pb2 as pb
from agi.core.dht.protocol.registers.queues import ADDED
from agi.core.dht.queues import additions
from agi.core.dht.queues.keys import QueueKeys
from agi.core.dht.queues.operations import QueueSteps


@pytest.mark.real_time
async def test_grpc_and_native_clients_share_a_queue() -> None:
    async with Cluster(3) as cluster, serving(cluster.node(0)) as served:
        client = await cluster.client()
        queue = client.queue("jobs")
        add = served.stub.AddJobs
        following = served.stub.NextJob
        await add(pb.AddJobsRequest(queue="jobs", bodies=[b"1", b"2"]))
        for _ in range(2):
            await add(pb.AddJobsRequest(queue="jobs", bodies=[b"3"], key="once"))
        first = await following(pb.NextJobRequest(queue="jobs", worker="w", number=1))
        again = await following(pb.NextJobRequest(queue="jobs", worker="w", number=1))
        assert first == again, "it renews its lease"
        assert (first.found, first.body) == (True, b"1"), "it renews its lease"
        second = await following(pb.NextJobRequest(queue="jobs", worker="w", number=2, done=first.id))
        failed = pb.NextJobRequest.Failure(id=second.id, error="no", delay_ms=10)
        third = await following(pb.NextJobRequest(queue="jobs", worker="w", number=3, failed=failed))
        assert (second.body, third.body, third.key) == (b"2", b"3", "once")
        wait = pb.NextJobRequest(queue="jobs", worker="w", number=4, done=third.id, wait_ms=5000)
        again = await following(wait, timeout=8)
        assert (again.body, again.tries) == (b"2", 1)
        wait = pb.NextJobRequest(queue="jobs", worker="w", number=5, done=again.id, wait_ms=5000)
        waiting = asyncio.ensure_future(following(wait, timeout=8))
        await asyncio.sleep(0.1)
        await queue.add(b"4")
        async with asyncio.timeout(HANG_S):
            assert (await waiting).body == b"4"
        status = await queue.status()
        assert (status.waiting, status.done, [job.worker for job in status.running]) == (0, 3, ["w"])
        assert not (await following(pb.NextJobRequest(queue="jobs", worker="w"))).found
        job = await queue.take()
        assert job is not None, "the worker gave it back"
        assert (job.body, job.tries) == (b"4", 0), "the worker gave it back"
        check = pb.NextJobRequest(queue="jobs", worker="w", check_drained=True)
        assert not (await following(check)).drained
        await job.done()
        assert (await following(check)).drained
        _, detail = await failure(following(pb.NextJobRequest(queue="jobs", worker="no name", number=1)))
        assert detail.code == InvalidRequest.code
        assert "letters" in detail.message


@pytest.mark.real_time
async def test_a_paused_queue_gives_a_grpc_worker_no_new_job(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agi.core.dht.node.grpc.queues.POLL_INTERVAL_S", 600)  # No poll finds the queue resumed.
    async with Cluster(1) as cluster, serving(cluster.node(0)) as served:
        queue = (await cluster.client()).queue("q")
        following = served.stub.NextJob
        await queue.add_many([b"1", b"2"])
        request = pb.NextJobRequest(queue="q", worker="w", number=1)
        first = await following(request)
        await queue.pause()
        assert await following(request) == first, "it renews its lease"
        assert not (await following(pb.NextJobRequest(queue="q", worker="w", number=2, done=first.id))).found
        waiting = following(
            pb.NextJobRequest(queue="q", worker="w", number=2, wait_ms=60_000, lease_ms=600_000), timeout=60
        )
        await asyncio.sleep(0.1)
        await queue.resume()
        assert (await waiting).body == b"2"


@pytest.mark.real_time
@pytest.mark.parametrize("limits", [{"running": 5}, {"per_second": 100}])
async def test_a_queue_with_limits_lets_a_grpc_worker_finish_and_then_refuses_it(limits: dict[str, int]) -> None:
    async with Cluster(1) as cluster, serving(cluster.node(0)) as served:
        queue = (await cluster.client()).queue("q")

        def ask(worker: str, number: int, **fields: Any) -> Any:
            return served.stub.NextJob(pb.NextJobRequest(queue="q", worker=worker, number=number, **fields))

        await queue.add(b"1")
        first = await ask("busy", 1)
        waiting = ask("idle", 1, wait_ms=1000)
        await queue.set_limits(**limits)
        await queue.add(b"2")
        with contextlib.suppress(grpc.RpcError):  # It is refused if the limits came first.
            assert not (await waiting).found
        assert await ask("busy", 1) == first, "it renews its lease"
        assert not (await ask("busy", 2, done=first.id)).found

        for worker in ("busy", "idle", "new"):
            code, detail = await failure(ask(worker, 2, wait_ms=1000))
            assert code == grpc.StatusCode.INVALID_ARGUMENT
            assert "'q' has limits" in detail.message
        status = await queue.status()
        assert (status.done, status.waiting, len(status.running)) == (1, 1, 0)

        await queue.set_limits()
        await queue.schedule("later", b"tick", every=3600)
        assert (await ask("busy", 2)).body == b"2"


@pytest.mark.real_time
async def test_a_late_renewal_leaves_the_next_job_alone() -> None:
    async with Cluster(1) as cluster, serving(cluster.node(0)) as served:

        async def ask(number: int, done: str = "") -> pb.NextJobResponse:
            return await served.stub.NextJob(pb.NextJobRequest(queue="q", worker="w", number=number, done=done))

        await served.stub.AddJobs(pb.AddJobsRequest(queue="q", bodies=[b"1", b"2", b"3"]))
        second = await ask(2, (await ask(1)).id)
        assert not (await ask(1)).found
        assert (second.body, (await ask(3, second.id)).body) == (b"2", b"3")
        client = await cluster.client()
        lease = QueueKeys("q").worker("w")
        assert await client.delete(lease)  # The worker has restarted under its old name, and its lease has expired.
        assert [(await ask(1)).body for _ in range(2)] == [b"", b"3"]


async def until_waiting(steps: QueueSteps, workers: int) -> None:
    async def reached() -> bool:
        return len((await steps.head()).waiting) == workers

    await until(reached, f"{workers} workers wait", every_s=0.01)


@pytest.mark.real_time
async def test_a_job_that_arrives_after_a_long_wait_has_a_fresh_lease() -> None:
    async with Cluster(1) as cluster, serving(cluster.node(0)) as served:
        client = await cluster.client()
        following = served.stub.NextJob
        waiting = following(pb.NextJobRequest(queue="q", worker="a", number=1, wait_ms=30_000), timeout=40)
        steps = QueueSteps(NodeQueueStore(cluster.node(0), HANG_S), QueueKeys("q"), 5)
        await until_waiting(steps, 1)
        assert await client.delete(steps.keys.worker("a"))  # As if the lease had expired.
        await served.stub.AddJobs(pb.AddJobsRequest(queue="q", bodies=[b"pay"]))
        assert (await waiting).body == b"pay"
        assert not (await following(pb.NextJobRequest(queue="q", worker="b", number=1))).found


@pytest.mark.real_time
async def test_a_waiting_worker_keeps_a_short_lease() -> None:
    async with Cluster(1) as cluster, serving(cluster.node(0)) as served:
        request = pb.NextJobRequest(queue="q", worker="a", number=1, wait_ms=30_000, lease_ms=1000)
        waiting = served.stub.NextJob(request, timeout=40)
        lease = QueueKeys("q").worker("a")
        client = await cluster.client()
        versions = set[int]()
        async with asyncio.timeout(POLL_INTERVAL_S / 2):
            while len(versions) < 4:  # The first two are written before the wait.
                entry = await client.get_entry(lease)
                if entry is not None:
                    versions.add(entry.version)
                await asyncio.sleep(0.02)
        waiting.cancel()


@pytest.mark.real_time
@pytest.mark.parametrize("ends", ["node", "worker"])
async def test_an_interrupted_wait_does_not_hold_up_the_queue(ends: str) -> None:
    async with Cluster(1) as cluster, serving(cluster.node(0)) as served, asyncio.timeout(HANG_S):
        request = pb.NextJobRequest(queue="q", worker="a", number=1, wait_ms=int(1000 * NEVER_S))
        waiting = served.stub.NextJob(request, timeout=NEVER_S)
        steps = QueueSteps(NodeQueueStore(cluster.node(0), HANG_S), QueueKeys("q"), 5)
        await until_waiting(steps, 1)
        if ends == "node":
            served.service.withdraw()
            _, detail = await failure(waiting)
            assert detail.retryable
            assert "is stopping" in detail.message
        else:
            waiting.cancel()
            await until_waiting(steps, 0)


@pytest.mark.real_time
@large_grpc_messages
async def test_a_job_above_the_receive_limit_is_dead_lettered() -> None:
    async with (
        Cluster(1) as cluster,
        serving(cluster.node(0)) as served,
        asyncio.timeout(HANG_S),
    ):
        queue = (await cluster.client()).queue("q")
        await queue.add_many([bytes(4 << 20), b"small"])
        bodies = []
        for number in range(1, 6):
            try:
                job = await served.stub.NextJob(pb.NextJobRequest(queue="q", worker="w", number=number, tries=2))
                bodies.append((job.body[:5], job.tries))
            except grpc.RpcError as error:
                assert error.code() == grpc.StatusCode.RESOURCE_EXHAUSTED
        assert bodies[-3:] == [(b"small", 0)] * 3, "a small job is handed back without using up an attempt"
        assert ["receive limit" in job.error async for job in queue.dead()] == [True]


@pytest.mark.real_time
@pytest.mark.parametrize("delay_ms", [60_000, 2**63 - 1])
async def test_a_repeated_failure_schedules_one_retry(delay_ms: int) -> None:
    async with Cluster(1) as cluster, serving(cluster.node(0)) as served:
        queue = (await cluster.client()).queue("q")
        await queue.add(b"x")
        job = await served.stub.NextJob(pb.NextJobRequest(queue="q", worker="w", number=1))
        failed = pb.NextJobRequest.Failure(id=job.id, delay_ms=delay_ms)
        request = pb.NextJobRequest(queue="q", worker="w", number=2, failed=failed)
        with mock.patch.object(QueueSteps, "_remove_job", side_effect=Unavailable("cut off")):
            await failure(served.stub.NextJob(request))
        assert (await queue.status()).delayed == 1
        await served.stub.NextJob(request)
        status = await queue.status()
        assert (status.delayed, status.running) == (1, ())


async def test_a_repeated_addition_resumes_after_its_last_part(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(additions, "ADD_JOBS", 1)
    async with Cluster(1) as cluster:
        steps = QueueSteps(NodeQueueStore(cluster.node(0), WAIT_S), QueueKeys("q"), 5)
        append = steps.append
        bodies = [b"x"] * (ADDED + 5)

        async def interrupted(jobs: list[bytes], name: bytes, **options: Any) -> bool:
            if (await steps.head()).ready == ADDED + 2:
                raise Unavailable("cut off")
            return await append(jobs, name, **options)

        with mock.patch.object(steps, "append", interrupted), pytest.raises(Unavailable):
            await steps.add(bodies, 0, b"once")
        for _ in range(2):
            await steps.add(bodies, 0, b"once")
            assert (await steps.head()).ready == len(bodies)
