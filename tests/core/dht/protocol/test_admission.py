"""Admission control admits bursts, but not a standing queue."""

from __future__ import annotations

import asyncio
import random
from collections import deque

import pytest
from cluster import LOST, Cluster

from agi.core.dht.client import DHTClient
from agi.core.dht.client.async_client import ADMITTED_CALLS_MIN
from agi.core.dht.errors import BatchError, InvalidRequest, OutcomeUnknown, Overloaded
from agi.core.dht.protocol.admission import BURST_MAX, Admission
from agi.core.dht.protocol.wire.messages import PutReply, ReplicaPutReply

DELAY_S = 0.5
LEAST = 100
PERIOD_S = 0.4


class Server:
    """A simulated server that completes calls at a steady rate, `lump` at a time. With `works` below 1, it works only
    during that fraction of each PERIOD_S. `offer` submits calls at a given rate, in steps of a millisecond."""

    def __init__(self, rate: float, lump: int = 1, works: float = 1.0) -> None:
        self.admission = Admission(DELAY_S, LEAST)
        self.rate = rate
        self.lump = lump
        self.works = works
        self.now = 0.0
        self.queue: deque[float] = deque()
        self.waits: list[float] = []
        self.refused = 0
        self._part = 0.0

    def offer(self, rate: float, seconds: float) -> None:
        self.waits = []
        self.refused = 0
        rng = random.Random(1)
        coming = 0.0
        for _ in range(int(seconds * 1000)):
            self.now += 0.001
            coming += rate / 1000 * rng.uniform(0.5, 1.5)
            while coming >= 1:
                coming -= 1
                self.call()
            if self.now % PERIOD_S >= PERIOD_S * (1 - self.works):
                self._part += self.rate / 1000 / self.works
            while self._part >= self.lump:
                self._part -= self.lump
                done = [self.queue.popleft() for _ in range(min(self.lump, len(self.queue)))]
                self.waits += [self.now - began for began in done]
                self.admission.leave(len(done), self.now)

    def call(self) -> None:
        if self.admission.admits(self.now):
            self.admission.enter(1)
            self.queue.append(self.now)
        else:
            self.refused += 1


def test_nothing_is_refused_while_throughput_matches_arrivals() -> None:
    server = Server(rate=10_000)
    server.offer(9_000, 20)
    assert server.refused == 0
    assert max(server.waits) < 0.05


@pytest.mark.heavy
@pytest.mark.parametrize("times", [1.5, 3, 20])
def test_admitted_work_finishes_in_time_under_overload(times: float) -> None:
    server = Server(rate=10_000)
    server.offer(8_000, 2)
    server.offer(10_000 * times, 30)
    assert len(server.waits) > 0.99 * 30 * 10_000  # The server is never idle.
    late = server.waits[100_000:]  # Admission takes a new queue for a burst until it has lasted a while.
    assert max(late) < 1.1 * DELAY_S
    assert max(server.waits) < min(DELAY_S * (times + 1), (BURST_MAX + 1) / 10_000)
    server.offer(5_000, 5)
    assert server.refused == 0
    assert max(server.waits[-5_000:]) < 0.05


@pytest.mark.heavy
def test_bursty_completions_do_not_inflate_the_throughput_estimate() -> None:
    server = Server(rate=10_000, works=0.3)
    server.offer(8_000, 2)
    server.offer(30_000, 30)
    late = server.waits[100_000:]
    assert max(late) < DELAY_S + PERIOD_S
    assert sum(late) / len(late) < 1.25 * DELAY_S


@pytest.mark.heavy
def test_batched_replies_do_not_disguise_overload_as_bursts() -> None:
    server = Server(rate=10_000, lump=3000)
    server.offer(8_000, 2)
    server.offer(30_000, 30)
    late = server.waits[100_000:]
    assert max(late) < 1.1 * DELAY_S + 3000 / 10_000
    assert len(server.waits) > 0.95 * 30 * 10_000


def test_requests_refused_elsewhere_do_not_count_as_throughput() -> None:
    """A call that another node refused does not count as throughput. Otherwise a node that refuses many calls would
    look fast, and would get even more of them."""
    admission = Admission(DELAY_S, LEAST)
    for tick in range(300):
        now = tick / 100
        for ended, done in ((10, True), (1000, False)):
            admission.enter(ended)
            admission.leave(ended, now, done=done)
    admission.enter(1000)
    refused = [tick for tick in range(100) if not admission.admits(3.0 + tick / 100)]
    assert refused[0] == pytest.approx(50, abs=1)  # Of 1000 calls a second, no more than 500 may wait.


async def test_client_counts_only_executed_calls_as_throughput() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client(timeout=0.2)
        counted: list[tuple[int, bool]] = []

        class Noted(Admission):
            def leave(self, count: int, now: float, *, done: bool = True) -> None:
                counted.append((count, done))
                super().leave(count, now, done=done)

        client._core.admission = Noted(DELAY_S, LEAST)
        await client.put("k", b"1")
        await client.get_many(["k", "other"])
        await client.incr("n")
        await client.put("n", b"no number")
        with pytest.raises(InvalidRequest):
            await client.incr("n")
        cluster.rule(lambda src, dst, message: LOST if isinstance(message, PutReply | ReplicaPutReply) else None)
        with pytest.raises(OutcomeUnknown):
            await client.put("k", b"2")
        with pytest.raises(BatchError):
            await client.put_many({"k": b"3", "other": b"4"})
        assert counted == [(1, True), (2, True), (1, True), (1, True), (1, True), (1, False), (2, False)]


def test_burst_is_admitted_in_full() -> None:
    server = Server(rate=10_000)
    server.offer(1_000, 1)
    for _ in range(50_000):
        server.call()
    assert server.refused == 0
    server.offer(0, 6)
    assert not server.queue
    assert server.admission.pending == 0


def test_a_stalled_server_admits_no_more_work() -> None:
    server = Server(rate=10_000)
    server.offer(9_000, 2)
    server.rate = 0
    server.offer(9_000, 10)
    assert len(server.queue) < 9_000 * 2 * DELAY_S + 10_000 * DELAY_S + LEAST
    server.rate = 10_000
    server.offer(5_000, 2)
    server.offer(5_000, 2)
    assert server.refused == 0


def test_slow_work_is_admitted_up_to_the_minimum_limit() -> None:
    server = Server(rate=10)
    for _ in range(40):
        for _ in range(LEAST - len(server.queue)):
            server.call()
        server.offer(0, 0.5)
    assert server.refused == 0


def _crowd(client: DHTClient, timeout: float) -> asyncio.Future[list[dict[str, int]]]:
    """Puts one key more than a client always admits, in two calls. One call never sends that many at once."""
    names = [f"k{number}" for number in range(ADMITTED_CALLS_MIN + 1)]
    halves = names[::2], names[1::2]
    return asyncio.gather(*(client.put_many(dict.fromkeys(half, b"v"), timeout=timeout) for half in halves))


async def test_client_sheds_calls_that_would_wait_too_long() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client(coordinated=True, queue_s=0.05)
        lost = cluster.rule(lambda src, dst, message: LOST if isinstance(message, PutReply | ReplicaPutReply) else None)
        waiting = _crowd(client, timeout=3.0)
        await asyncio.sleep(0)
        burst = asyncio.ensure_future(client.put("burst", b"v", timeout=3.0))
        await asyncio.sleep(0.2)
        for call in (client.put("k", b"v"), client.get("k"), client.get_many(["k"]), client.incr("n")):
            with pytest.raises(Overloaded, match="4098 calls are already waiting for the cluster"):
                await call
        with pytest.raises(OutcomeUnknown):
            await burst
        with pytest.raises(BatchError):
            await waiting
        lost()
        await client.put("k", b"v")
        for wrong in (0, -1.0, True, "1"):
            with pytest.raises(InvalidRequest, match="timeout"):
                await cluster.client(queue_s=wrong)


async def test_client_admits_lock_renewals_and_releases_under_overload() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client(queue_s=0.05)
        async with client.lock("kept", ttl=0.6) as lock:
            cluster.rule(lambda src, dst, message: LOST if isinstance(message, PutReply | ReplicaPutReply) else None)
            waiting = _crowd(client, timeout=4.0)
            refused = 0
            while refused < 20:
                await asyncio.sleep(0.05)
                lock.check()
                try:
                    await client.incr("n")
                except Overloaded:
                    refused += 1
        assert not waiting.done()
        status = await (await cluster.client()).lock_status("kept")
        assert status is not None
        assert not status.holder
        with pytest.raises(BatchError):
            await waiting


async def test_nodes_admit_lock_renewals_under_overload() -> None:
    async with Cluster(1) as cluster:
        client = await cluster.client()
        coordinator = cluster.node(0).coordinator
        assert coordinator is not None
        coordinator._requests._load.admission.enter(BURST_MAX)
        with pytest.raises(Overloaded, match="keys are already queued at"):
            await client.put("k", b"v", timeout=0.5)
        async with client.lock("kept", ttl=0.6) as lock:
            await asyncio.sleep(1.0)
            lock.check()
        with pytest.raises(Overloaded, match="keys are already queued at"):
            await client.put("k", b"v", timeout=0.5)
