"""What a queue needs of a large cluster, and what many workers cost each other."""

from __future__ import annotations

import asyncio
import itertools
import math
import os
import random
from unittest import mock

import msgspec
import pytest
from cluster import Cluster
from queue_crashes import cut_off, in_virtual_time
from queue_scenarios import fail_next
from queues.job_interface_support import echo, now, working
from queues.queue_lifecycle_support import poll

from agi.core.dht import OutcomeUnknown, Unavailable
from agi.core.dht.client.api.queue_store import ClientQueueStore
from agi.core.dht.client.queue_api.calls import manager_of
from agi.core.dht.client.queues import lease_keeper_process as keeping
from agi.core.dht.client.queues.consumer import Consumer
from agi.core.dht.client.queues.lease_keeper import KeptLease
from agi.core.dht.jobs.lanes import Lanes
from agi.core.dht.jobs.records import JobRecord
from agi.core.dht.node import queue_counts
from agi.core.dht.node.queue_store import NodeQueueStore
from agi.core.dht.protocol.registers import queue_transitions
from agi.core.dht.protocol.registers import queues as head
from agi.core.dht.queues.keys import QueueKeys
from agi.core.dht.queues.leases import NEIGHBOURS, LeaseObserver, new_lease


def failing_scans():
    scan = mock.AsyncMock(side_effect=Unavailable("some range has no quorum"))
    return mock.patch.object(ClientQueueStore, "_retry_scan", lambda store, _: store._retry(scan))


@in_virtual_time()
async def test_a_first_submission_reaches_a_worker_at_any_moment_without_a_scan(cluster: Cluster) -> None:
    producer = await cluster.client()
    worker = await cluster.client(host="slow")
    cluster.rule(lambda source, *_: [latency_s] if source == "slow" else None)
    with failing_scans():
        for latency_s, step in itertools.product((0.01, 0.15), range(12)):
            name = f"{latency_s} {step}"
            async with working(worker.queue(name)):
                await asyncio.sleep(step * latency_s)
                assert await (await producer.queue(name).submit(b"job")).result(4) == b"job"


@pytest.mark.parametrize("change", ["resume", "rate", "running", "schedule"])
def test_a_change_reaches_a_worker_at_any_moment_without_a_scan(change: str) -> None:
    @in_virtual_time()
    async def run(cluster: Cluster) -> None:
        operator = await cluster.client()
        worker = await cluster.client(host="slow")
        cluster.rule(lambda source, *_: [latency_s] if source == "slow" else None)
        for latency_s, step in itertools.product((0.01, 0.12), range(16)):
            queue = operator.queue(f"{latency_s} {step}")
            if change != "schedule":
                limits = {"running": 1} if change == "running" else {"per_second": 0.01} if change == "rate" else {}
                await queue.set_limits(**limits)
                await queue.add_many([b"first", b"second"])
                await (queue.take() if limits else queue.pause())
            taking = asyncio.create_task(worker.queue(queue.name).take())
            await asyncio.sleep((step + 0.5) * latency_s)
            assert not taking.done()
            if change == "schedule":
                await queue.schedule("often", every=0.5)
            else:
                await (queue.resume() if change == "resume" else queue.set_limits())
            await asyncio.wait_for(taking, 0.7 + 40 * latency_s)
            for each in [*manager_of(operator).workers.values(), *manager_of(worker).workers.values()]:
                await each.close()

    with failing_scans():
        run()


@in_virtual_time()
async def test_a_pause_stops_a_worker_that_no_head_record_lists(cluster: Cluster) -> None:
    queue, worker = [(await cluster.client()).queue("jobs") for _ in range(2)]
    await queue.add_many([b"job"] * 2)
    await (await worker.take()).done()
    await queue.pause()
    assert await worker.take(timeout=0) is None


@in_virtual_time()
async def test_retry_finds_a_dead_letter_that_an_older_worker_has_written(cluster: Cluster) -> None:
    queue = (await cluster.client()).queue("jobs", tries=1)
    failed = JobRecord.failed
    handle = await queue.submit(b"job")
    with mock.patch.object(JobRecord, "failed", lambda record, error, *_: failed(record, error)):
        await fail_next(queue)
    assert await handle.retry()
    assert (await queue.take()).body == b"job"
    assert not (await queue.status()).dead


@in_virtual_time()
async def test_a_sweep_that_cannot_scan_holds_up_no_ready_jobs(cluster: Cluster) -> None:
    queue = (await cluster.client()).queue("jobs")
    delayed = await queue.submit(b"delayed", priority="high", delay=0.1)
    ready = await queue.submit_many([b"ready"] * 20)
    await asyncio.sleep(0.2)
    async with working(queue):
        with failing_scans():
            await ready[-1].result(1)
            assert (await delayed.status()).state == "waiting"


@in_virtual_time()
async def test_nodes_scan_only_the_queues_that_have_changed(cluster: Cluster) -> None:
    client = await cluster.client()
    backlog, dead, idle = (client.queue(name, tries=1) for name in ("backlog", "dead", "idle"))
    await backlog.submit(b"job")
    await dead.add(b"job")
    await fail_next(dead)
    async with working(idle):
        for _ in range(3):
            await poll(cluster)
        with mock.patch.object(NodeQueueStore, "_page") as scan:
            await asyncio.sleep(60)
            assert await poll(cluster) == {"backlog": (1, 0, 0), "dead": (0, 0, 1), "idle": (0, 0, 0)}
        assert not scan.called
        for count in (1, 2):
            await idle.add(b"job", delay=1000)
            assert (await poll(cluster))["idle"] == (0, count, 0)
        await dead.drop_dead()
        assert "dead" not in await poll(cluster)
        await client.put(f"{QueueKeys('backlog').later}{2:013d}:of a crashed producer", b"")
        with mock.patch.object(queue_counts, "RECOUNT_S", 0):
            assert (await poll(cluster))["backlog"] == (1, 1, 0)


@pytest.mark.parametrize("older", ["", "client", "node"])
def test_a_sweep_runs_although_the_reply_that_assigned_it_is_lost(older: str) -> None:
    change = ClientQueueStore._change
    lost = []

    async def lose_reply(store, key, command, timeout):
        if older == "client" and isinstance(command, head.NextJobs):
            command.request = b""
        answer = await change(store, key, command, timeout)
        if answer.sweep and not lost:
            lost.append(now())
            raise OutcomeUnknown("no reply")
        return answer

    def apply(state, *rest):
        queue_transitions._next_jobs(state, *rest)
        if older == "node":
            state.sweep_request = b""

    @in_virtual_time()
    async def run(cluster: Cluster) -> None:
        queue = (await cluster.client()).queue("jobs")
        await queue.add(b"job", delay=1)
        await (await queue.take()).done()
        assert now() - lost[0] == pytest.approx(head.SWEEP_MS / 1000 if older else 0, abs=0.5)
        assert await queue.work(echo, idle=6) == 0

    with (
        mock.patch.object(ClientQueueStore, "_change", lose_reply),
        mock.patch.dict(queue_transitions._CHANGES, {head.NextJobs: apply}),
    ):
        run()


def test_only_the_request_that_started_a_sweep_is_told_of_it() -> None:
    command = head.NextJobs("worker", [1], request=b"first")
    value, answer = queue_transitions.changed(head.pack(head.QueueHead(due_ms=1)), command, 10)
    repeats = [msgspec.structs.replace(command, request=request) for request in (b"first", b"second", b"")]
    assert [queue_transitions.changed(value, each, 11)[1].sweep for each in repeats] == [answer.sweep, 0, 0]
    assert not queue_transitions.changed(
        queue_transitions.changed(value, head.JobsDue(0, answer.sweep), 12)[0], command, 13
    )[1].sweep


@pytest.mark.parametrize("deaths", [0, 1, 5, 999])
async def test_a_thousand_workers_find_all_dead_ones_with_few_reads(deaths: int) -> None:
    names = [f"{number:03}" for number in range(1000)]
    keys = QueueKeys("jobs")
    reads = []
    dead = set(random.Random(1).sample(names, deaths))
    found = set()
    leases = {keys.worker(name): new_lease("", 30, b"") for name in names if name not in dead}

    async def get(wanted):
        reads.extend(wanted)
        return {key: leases.get(key) for key in wanted}

    store = mock.Mock(get=get, boottime=float)
    for name in sorted({*names} - dead):
        found.update(await LeaseObserver(store, keys).find_dead_peers(name, {*names} - found))
    assert found == dead
    assert len(reads) <= (NEIGHBOURS + 1) * len(names)


@pytest.mark.parametrize("deaths", [1, NEIGHBOURS + 2])
def test_many_workers_recover_the_jobs_of_crashed_ones(deaths: int) -> None:
    @in_virtual_time()
    async def run(cluster: Cluster) -> None:
        living = await cluster.client()
        dying = await cluster.client(host="dying")
        await living.queue("jobs").add_many([b"job"] * 24)
        for number in range(24):
            await (dying if number < deaths else living).queue("jobs", lease=2).take()
        cut_off(cluster, "dying")
        await asyncio.sleep(3)  # The node's own poll comes later.
        assert (await living.queue("jobs").status()).waiting == deaths

    run()


@in_virtual_time()
async def test_a_worker_keeps_its_lease_while_it_cannot_read_the_head_record(cluster: Cluster) -> None:
    queue = (await cluster.client()).queue("jobs", lease=3)
    await queue.add(b"job")
    job = await queue.take()
    with mock.patch.object(Lanes, "read", lambda _: asyncio.Event().wait()):
        await asyncio.sleep(10)
        assert queue._consumer.worker.check_lease()
    await job.done()


@in_virtual_time()
async def test_idle_workers_leave_a_slow_cluster_to_the_last_jobs(cluster: Cluster) -> None:
    queue, idle = [(await cluster.client()).queue("jobs") for _ in range(2)]
    await queue.add(b"job")
    job = await queue.take()
    is_drained = Consumer.is_drained
    checks = []

    async def slow_check(consumer):
        checks.append(await asyncio.sleep(0.5))
        return await is_drained(consumer)

    with mock.patch.object(Consumer, "is_drained", slow_check):
        waiting = asyncio.create_task(idle.work(echo, idle=0))
        await asyncio.sleep(40)
        assert 5 <= len(checks) <= 11
        assert not waiting.done()
        await job.done()
        assert await asyncio.wait_for(waiting, 6) == 0


@pytest.mark.parametrize(("stalls_at", "connects_at"), [(1, 13.5), (15, 17), (math.inf, 21.5)])
def test_a_lease_keeper_connects_late_unless_its_worker_is_blocked(stalls_at: float, connects_at: float) -> None:
    table = mock.Mock(fields=lambda _: fields)
    clock = mock.Mock()
    fields = [0.0] * 8
    fields[keeping.SERIAL] = 1
    fields[keeping.LEASE_S] = 30
    fields[keeping.DEADLINE] = math.inf
    keeper = keeping.Keeper(table, {"valid": 7 / 8, "parent": os.getpid()})
    lease = KeptLease(table, 1)
    with mock.patch.object(keeping, "boottime", clock), mock.patch.object(keeper, "_connect", return_value=False):
        for tick in range(60):
            clock.return_value = tick / 2
            lease.checked(min(clock(), stalls_at))
            keeper._keep(1)
            if keeper._connect.called:
                break
    assert clock() == connects_at


@in_virtual_time()
async def test_retry_needs_no_scan_after_a_result_could_not_be_encoded(cluster: Cluster) -> None:
    async def unencodable(body):
        return object()

    queue = (await cluster.client()).queue("jobs")
    async with working(queue, unencodable):
        handle = await queue.submit(b"job")
        await queue.join()
    with failing_scans():
        assert await handle.retry()
