"""Disks that get more reads than they can do, on each route that a read can take."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections import Counter, deque
from copy import copy
from unittest import mock

import pytest
from cluster import Cluster, KeptStore
from grpc import StatusCode

from agi.core.dht import Consistency, DHTError, Overloaded
from agi.core.dht.coordinator.coordinator import read_records, replied
from agi.core.dht.node import held_requests
from agi.core.dht.node.grpc.gateway import Gateway
from agi.core.dht.node.grpc.messages import raise_first
from agi.core.dht.node.grpc.service import Service
from agi.core.dht.proto.dht_pb2 import GetRequest
from agi.core.dht.protocol.wire.messages import Get, ReplicaRead
from agi.core.dht.ring import token_bytes
from agi.core.dht.storage.prefetch import Prefetcher

READS_PER_S = 20
TIMEOUT_MS = 2000


class QueueingDisk(Prefetcher):
    """Reads one key at a time, in the order of arrival, and caches it."""

    is_cold = True

    def __init__(self):
        super().__init__()
        self._cached = set()
        self._queue = deque()

    def reads_for(self, keys, *, values):
        return sum(key.startswith((b"cold", b"lock:")) and key not in self._cached for key in keys)

    def start(self, keys, *, values):
        if not self.reads_for(keys, values=values):
            return None
        fetching = asyncio.get_running_loop().create_future()
        self._queue.append((fetching, list(keys)))
        if len(self._queue) == 1:
            self._read_next()
        return fetching

    def _read_next(self):
        fetching, keys = self._queue[0]
        reads = 0 if fetching.cancelled() else self.reads_for(keys, values=True)
        asyncio.get_running_loop().call_later(reads / READS_PER_S, self._finish)

    def _finish(self):
        fetching, keys = self._queue.popleft()
        if not fetching.cancelled():
            self._cached.update(keys)
            self.completed += 1
            fetching.set_result(None)
        if self._queue:
            self._read_next()


def slow_store(_):
    store = KeptStore(token_bytes("xxh3"))
    store.prefetcher = QueueingDisk()
    return store


def slow_cluster(nodes):
    return Cluster(nodes, store=slow_store, settings={"network.timeout_ms": TIMEOUT_MS})


async def offer(get, per_s, seconds=12):
    """Returns the outcomes of the gets in the second half of the run."""
    loop = asyncio.get_running_loop()

    async def outcome_of(key):
        began = loop.time()
        try:
            await get(key)
        except DHTError as error:
            return type(error)
        return "ok" if loop.time() - began <= TIMEOUT_MS / 1000 else "late"

    calls = []
    for number in range(int(per_s * seconds)):
        calls.append(asyncio.ensure_future(outcome_of(f"cold:{per_s}:{number}")))
        await asyncio.sleep(1 / per_s)
    outcomes = await asyncio.gather(*calls)
    return Counter(outcomes[len(calls) // 2 :])


def get_message(key, timeout_ms=TIMEOUT_MS, level=Consistency.QUORUM):
    return Get(0, level, timeout_ms, [key.encode()])


async def through_a_client(cluster):
    return (await cluster.client()).get


async def through_grpc(cluster):
    gateways = itertools.cycle(map(Gateway, cluster.living()))
    call = mock.Mock(budget_s=TIMEOUT_MS / 1000, trace="")

    async def get(key):
        reply = await next(gateways).read(get_message(key), call)
        raise_first(reply.errors)

    return get


async def as_parts_of_a_value(cluster):
    nodes = itertools.cycle(cluster.living())
    return lambda key: read_records(next(nodes).start_get, get_message(key), "")


@pytest.mark.parametrize("route", [through_a_client, through_grpc, as_parts_of_a_value])
@pytest.mark.parametrize("nodes", [1, 3])
async def test_at_twice_their_capacity_disks_serve_over_half_of_it_and_then_recover(nodes, route):
    capacity = READS_PER_S * nodes / min(nodes, 2)
    async with slow_cluster(nodes) as cluster:
        get = await route(cluster)

        overloaded = await offer(get, 2 * capacity)
        recovered = await offer(get, capacity / 2)

    assert overloaded["ok"] > overloaded.total() / 4
    assert overloaded[Overloaded] > 0.9 * (overloaded.total() - overloaded["ok"])
    assert set(recovered) == {"ok"}


@pytest.mark.parametrize(
    ("nodes", "keys_max"), [(1, held_requests.KEYS_MAX), (3, held_requests.KEYS_MAX), (3, 10)], ids=str
)
async def test_grpc_reports_a_refused_read_with_the_status_that_its_retry_policy_retries(nodes, keys_max, monkeypatch):
    monkeypatch.setattr(held_requests, "KEYS_MAX", keys_max)
    statuses = Counter()

    async def abort(status, *_):
        statuses[status] += 1
        raise DHTError

    context = mock.Mock(abort=abort, time_remaining=lambda: None, invocation_metadata=lambda: None)
    async with slow_cluster(nodes) as cluster:
        services = itertools.cycle(Service(node, cluster.fatal.append) for node in cluster.living())

        await offer(lambda key: next(services).Get(GetRequest(key=key), context), 3 * READS_PER_S, seconds=6)

        assert all(node.metrics.overloads for node in cluster.living())
    assert set(statuses) == {StatusCode.UNAVAILABLE}


@pytest.mark.parametrize(
    ("read", "is_served"),
    [
        (get_message("cold"), False),
        (get_message("cold", timeout_ms=60_000), True),
        (get_message("cold", timeout_ms=500, level=Consistency.ALL), False),
        (get_message("lock:a"), True),
        (get_message("cached"), True),
        (ReplicaRead(0, 1, "", [b"cold"], timeout_ms=100), False),
        (ReplicaRead(0, 1, "", [b"cold"], timeout_ms=60_000), True),
        (ReplicaRead(0, 1, "", [b"cold"]), True),
    ],
)
async def test_an_overloaded_disk_judges_each_read_by_its_own_deadline(read, is_served):
    async with slow_cluster(3) as cluster:
        node = cluster.node(0)

        def get(key, timeout_ms=TIMEOUT_MS):
            return read_records(node.start_get, get_message(key, timeout_ms, Consistency.ONE), "")

        await offer(get, 2 * READS_PER_S, seconds=5)
        backlog = asyncio.gather(*(get(f"cold:patient:{number}", 60_000) for number in range(READS_PER_S)))
        await asyncio.sleep(0.001)

        if isinstance(read, Get):
            coordinator = cluster.node(1) if read.consistency == Consistency.ALL else node
            reading = replied(coordinator.start_get, copy(read), "")
        else:
            reading = cluster.node(1).calls.call("n0", copy(read))
        with contextlib.nullcontext() if is_served else pytest.raises(Overloaded):
            await reading
        await backlog


async def test_the_disk_skips_a_backlog_whose_callers_have_gone():
    async with slow_cluster(1) as cluster:
        node = cluster.node(0)
        get = await as_parts_of_a_value(cluster)
        began = asyncio.get_running_loop().time()

        await asyncio.gather(*(get(f"cold:{number}") for number in range(500)), return_exceptions=True)

        assert asyncio.get_running_loop().time() - began < held_requests.HELD_S_MAX
        await asyncio.sleep(30)
        assert node.store.prefetcher.completed < 4 * READS_PER_S


@pytest.mark.parametrize("pause_s", [3, 30])
async def test_a_healthy_disk_serves_bursts_again_after_its_node_has_paused(pause_s, monkeypatch):
    async with slow_cluster(1) as cluster:
        clock = cluster.node(0).clock
        get = await as_parts_of_a_value(cluster)
        keys = (f"cold:{number}" for number in itertools.count())

        async def burst(count):
            errors = await asyncio.gather(*(get(next(keys)) for _ in range(count)), return_exceptions=True)
            return sum(isinstance(error, DHTError) for error in errors)

        held = asyncio.ensure_future(burst(READS_PER_S))
        await asyncio.sleep(0.001)
        monotonic = clock.monotonic
        monkeypatch.setattr(clock, "monotonic", lambda: monotonic() + pause_s)
        await held
        failures = []
        for _ in range(10):
            await asyncio.sleep(1)
            failures.append(await burst(READS_PER_S // 4))

    assert failures[1:] == [0] * 9


@pytest.mark.parametrize("call", ["get", "get_many", "scan"])
async def test_a_coordinator_tells_the_replicas_how_long_its_caller_waits(call):
    timeouts = []

    def note(source, _, message):
        if isinstance(message, ReplicaRead) and source != "client":
            timeouts.append(message.timeout_ms)
        return (0.05,)

    async with Cluster(5) as cluster:
        client = await cluster.client()
        keys = [b"key%d" % number for number in range(20 if call == "get_many" else 1)]
        cluster.rule(note)

        if call == "scan":  # The other replicas may have deleted the key.
            cluster.plant(cluster.holders("key")[0], "key", b"1", at_ms=cluster.node(0).clock.wall_ms())
            await client.scan("key", consistency="ALL", timeout=7)
        else:
            await replied(cluster.node(0).start_get, Get(0, Consistency.ALL, 7000, keys), "")

    assert timeouts
    assert all(6000 < timeout_ms <= 7000 for timeout_ms in timeouts)
