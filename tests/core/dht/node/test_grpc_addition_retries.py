"""`AddJobs` with an idempotency key adds each job once, or reports that it cannot tell, however busy the queue is."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections import Counter
from typing import Any

import grpc
import pytest
from cluster import Cluster
from grpc_calls import Context, Failed, call, services

from agi.core.dht.client import DHTClient
from agi.core.dht.errors import NotReady
from agi.core.dht.node.grpc import additions as keyed_additions
from agi.core.dht.node.grpc.queue_store import CallQueueStore
from agi.core.dht.node.grpc.receipts import Claim
from agi.core.dht.node.queue_store import NodeQueueStore
from agi.core.dht.proto import dht_pb2 as pb
from agi.core.dht.protocol.registers.queues import ADDED, JobsDue
from agi.core.dht.protocol.registers.slot_table import IDLE_S, TICK_S
from agi.core.dht.queues import additions
from agi.core.dht.queues.keys import QueueKeys

BODIES = [b"a", b"b", b"c"]


class Stall:
    """Holds the first attempt back before its write number `at`, of which the last stores its result."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, at: int) -> None:
        self.reached = asyncio.Event()
        self.over = asyncio.Event()
        self._left = at
        for owner, name in (CallQueueStore, "change"), (CallQueueStore, "put"), (Claim, "finish"):
            monkeypatch.setattr(owner, name, self._held(getattr(owner, name)))

    def _held(self, method: Any) -> Any:
        async def held(*arguments: Any, **options: Any) -> Any:
            self._left -= 1
            if self._left == -1:
                self.reached.set()
                await self.over.wait()
            return await method(*arguments, **options)

        return held


async def displace_ids(client: DHTClient) -> None:
    await asyncio.gather(*(client.queue("q").add(b"other") for _ in range(ADDED)))


async def forget_slots(cluster: Cluster) -> None:
    store = NodeQueueStore(cluster.node(2), 3)
    for _ in range(IDLE_S // TICK_S + 2):
        cluster.pass_time(1000 * TICK_S)
        await store.change(QueueKeys("q").head, JobsDue(0))


async def run_jobs(client: DHTClient, runs: Counter[bytes]) -> None:
    async def run(body: bytes) -> None:
        runs[body] += 1

    await client.queue("q").work(run, idle=0.5)


@pytest.mark.parametrize(
    ("at", "is_busy", "is_late", "delay_ms"),
    [
        pytest.param(*case, marks=() if case[0] == 1 and case[1] else pytest.mark.long)
        for case in itertools.product(range(3), [False, True], [False, True], [0, 20_000])
    ],
)
async def test_no_attempt_adds_a_job_again(
    at: int, is_busy: bool, is_late: bool, delay_ms: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first attempt stalls, other producers and a retry come, and after more of both it continues."""
    monkeypatch.setattr(additions, "ADD_JOBS", 2)
    monkeypatch.setattr(Context, "time_remaining", lambda _: 30.0)
    request = pb.AddJobsRequest(queue="q", bodies=BODIES, delay_ms=delay_ms, idempotency_key="id")
    runs = Counter[bytes]()
    async with Cluster(3) as cluster:
        client = await cluster.client()
        first, second, _ = services(cluster)

        async def carry_on() -> None:
            if is_busy:
                await displace_ids(client)
            if is_late:
                await forget_slots(cluster)
                await run_jobs(client, runs)

        stall = Stall(monkeypatch, at)
        stalled = asyncio.ensure_future(call(first, request))
        await stall.reached.wait()
        await carry_on()
        result = await call(second, request)
        await carry_on()
        stall.over.set()
        await stalled
        cluster.pass_time(delay_ms)
        await run_jobs(client, runs)

    counts = {runs[body] for body in BODIES}
    if is_late and (is_busy or delay_ms):
        assert isinstance(result, Failed)
        assert (result.status, result.detail.retryable) == (grpc.StatusCode.UNKNOWN, False)
        assert counts <= {0, 1}
    else:
        assert result == pb.AddJobsResponse()
        assert counts == {1}


@pytest.mark.parametrize("delay_ms", [0, 1])
async def test_a_slow_attempt_without_a_retry_adds_its_jobs(delay_ms: int, monkeypatch: pytest.MonkeyPatch) -> None:
    runs = Counter[bytes]()
    async with Cluster(3) as cluster:
        client = await cluster.client()
        await displace_ids(client)
        stall = Stall(monkeypatch, 0)
        request = pb.AddJobsRequest(queue="q", bodies=[b"a"], delay_ms=delay_ms, idempotency_key="id")
        slow = asyncio.ensure_future(call(services(cluster)[0], request))
        await stall.reached.wait()
        await forget_slots(cluster)
        stall.over.set()
        assert await slow == pb.AddJobsResponse()
        await run_jobs(client, runs)
    assert runs[b"a"] == 1


async def test_a_later_call_does_not_hide_the_jobs_of_a_failed_one(monkeypatch: pytest.MonkeyPatch) -> None:
    async def fail(*_: Any) -> None:
        raise NotReady("stopping")

    failing, later = (pb.AddJobsRequest(queue="q", bodies=[b"job"], idempotency_key=key) for key in "ab")
    async with Cluster(1) as cluster:
        (service,) = services(cluster)
        with monkeypatch.context() as patch:
            patch.setattr(CallQueueStore, "change", fail)
            assert isinstance(await call(service, failing), Failed)
        for request in later, failing:
            assert await call(service, request) == pb.AddJobsResponse()
        assert (await (await cluster.client()).queue("q").status()).waiting == 2


async def test_a_receipt_without_a_slot_has_an_unknown_outcome(monkeypatch: pytest.MonkeyPatch) -> None:
    """Version 0.17.0 has stored such receipts."""
    request = pb.AddJobsRequest(queue="q", bodies=[b"job"], idempotency_key="id")
    async with Cluster(1) as cluster:
        (service,) = services(cluster)
        with monkeypatch.context() as patch:
            patch.setattr(keyed_additions.ReceiptSlots, "reserve", lambda _: contextlib.nullcontext())
            await call(service, request)
        result = await call(service, request)
        assert isinstance(result, Failed)
        assert (result.status, result.detail.retryable) == (grpc.StatusCode.UNKNOWN, False)
        assert (await (await cluster.client()).queue("q").status()).waiting == 0


def test_sequential_calls_share_a_slot() -> None:
    slots = keyed_additions.ReceiptSlots()
    with slots.reserve() as first:
        pass
    with slots.reserve() as second, slots.reserve() as concurrent:
        assert second == (first.id, first.sequence + keyed_additions.JOBS_MAX)
        assert concurrent.id != first.id
