"""Where holding a request for the disk differs from a delay on the network."""

from __future__ import annotations

import asyncio
import math
from types import SimpleNamespace
from unittest import mock

import msgspec
import pytest
from cluster import Cluster, KeptStore
from waiting import until

from agi.core.dht import Consistency
from agi.core.dht.errors import Overloaded, Unavailable, to_wire
from agi.core.dht.node import held_requests
from agi.core.dht.node.grpc.gateway import Gateway, OperationState
from agi.core.dht.node.http.prometheus import NodeSamples
from agi.core.dht.protocol.access import BUSY, DISK_WAIT
from agi.core.dht.protocol.formats.record import HEADER, hlc_of
from agi.core.dht.protocol.registers.consensus import ADD, NAME_BYTES
from agi.core.dht.protocol.wire.messages import Get, GetReply, Op, Put, PutReply, Query, Update
from agi.core.dht.ring import token_bytes
from agi.core.dht.runtime.tasks import resolve
from agi.core.dht.storage.prefetch import Prefetcher


class SlowDisk(Prefetcher):
    """Takes `delay_s` for any batch with a key that begins with "cold", and completes reads meanwhile."""

    is_cold = True
    is_hung = False
    delay_s = 0.3

    def __init__(self):
        super().__init__()
        self.fetched = []

    def reads_for(self, keys, *, values):
        return sum(key.startswith(b"cold") for key in keys) if self.is_cold else 0

    def start(self, keys, *, values):
        if not self.reads_for(keys, values=values):
            return None
        self.fetched += keys
        loop = asyncio.get_running_loop()
        fetching = loop.create_future()
        if not self.is_hung:
            loop.call_later(self.delay_s, resolve, fetching, None)
            for step in range(50):
                loop.call_later(self.delay_s * step / 50, self._complete_read)
        return fetching

    def _complete_read(self):
        self.completed += 1


def cold_store(i):
    store = KeptStore(token_bytes("xxh3"))
    store.prefetcher = SlowDisk()
    return store


@pytest.fixture
async def cluster():
    async with Cluster(store=cold_store, settings={"network.timeout_ms": 5000}) as cluster:
        yield cluster


def get(number, *keys):
    return Get(number, Consistency.ONE, 5000, list(keys))


def put(number, *keys, timeout_ms=5000, retry=False):
    return Put(number, Consistency.ONE, timeout_ms, list(keys), [b"%d" % number] * len(keys), retry=retry)


async def replies(wire, *requests):
    wire.heard.clear()
    for request in requests:
        wire.link.send(request)

    def heard():
        return [each for each in wire.heard if isinstance(each, GetReply | PutReply)]

    await until(lambda: len(heard()) == len(requests))
    return heard()


async def holding(cluster, request):
    wire = await cluster.wire(0)
    wire.link.send(request)
    await until(lambda: cluster.node(0).held.count)
    return wire


async def test_every_kind_of_call_waits_for_the_disk_without_failing(cluster, monkeypatch):
    monkeypatch.setattr(SlowDisk, "delay_s", 0.02)
    client = await cluster.client()

    async def move(tx):
        tx.put("cold:b", await tx.get("cold:a"))

    await client.put("cold:a", b"1")
    await client.transact(move)
    assert await client.incr("cold:counter") == 1
    assert await client.delete("cold:a")
    assert await client.get_many(["cold:a", "cold:b"]) == {"cold:a": None, "cold:b": b"1"}
    for node in cluster.living():
        assert {b"cold:a", b"cold:b", b"cold:counter"} <= set(node.store.prefetcher.fetched)


async def test_a_link_keeps_its_order_except_for_unrelated_cached_reads(cluster):
    wire = await cluster.wire(0)

    heard = await replies(wire, put(1, b"cold", b"k"), put(2, b"k"), get(3, b"k"), get(4, b"other"))

    assert [reply.id for reply in heard] == [4, 1, 2, 3]
    assert heard[-1].records[0][HEADER:] == b"2"


@pytest.mark.parametrize("batch", [1, 2, 3, 5])
async def test_a_backlog_is_prefetched_one_window_at_a_time_and_delays_nobody_else(cluster, batch):
    disk = cluster.node(0).store.prefetcher
    disk.window = 4
    per_window = math.ceil(disk.window / batch)
    cold_keys = [b"cold%d" % number for number in range(batch)]
    backlog = [get(number, b"warm", *cold_keys) for number in range(1, 9)]
    wire = await cluster.wire(0)
    other = await cluster.wire(0)
    began = asyncio.get_running_loop().time()

    answered = asyncio.ensure_future(replies(wire, *backlog, get(9, b"cached")))
    await asyncio.sleep(disk.delay_s / 2)
    assert disk.fetched.count(b"cold0") == per_window
    await replies(other, get(1, b"cold"))
    assert not answered.done()

    assert [reply.id for reply in await answered] == [9, *range(1, 9)]
    assert disk.fetched.count(b"cold0") == 8
    assert asyncio.get_running_loop().time() - began == pytest.approx(8 / per_window * disk.delay_s, abs=0.1)


@pytest.mark.parametrize("disturbance", ["stalled read", "warm while waiting", "warm on arrival"])
async def test_a_backlog_is_not_read_on_the_event_loop_after_a_disturbance(cluster, disturbance):
    disk = cluster.node(0).store.prefetcher
    disk.window = 4
    missed = []
    ahead = []

    def handle(request, _):
        ahead.append(len(disk.fetched) - request.id)
        if request.keys[0] not in disk.fetched:
            missed.append(request.id)
            disk.is_cold = True

    start = cluster.node(0).held.prefetching(handle)
    stalled = asyncio.get_running_loop().create_future()
    asyncio.get_running_loop().call_later(1.0 if disturbance == "stalled read" else 0.05, resolve, stalled, None)
    with mock.patch.object(disk, "start", return_value=stalled):
        start(put(0, b"cold"), None)
    disk.fetched.append(b"cold")

    disk.delay_s = 0.02
    disk.is_cold = disturbance != "warm on arrival"
    for number in range(1, 40):
        start(put(number, b"cold%d" % number), None)
    disk.is_cold = disturbance != "warm while waiting"
    await until(lambda: len(ahead) == 40)

    assert missed == ([disk.window] if disturbance == "warm while waiting" else [])
    assert max(ahead) <= disk.window + (5 if disturbance == "stalled read" else 0)


async def test_held_writes_are_handled_before_their_link_is_forgotten(cluster):
    wire = await holding(cluster, put(1, b"cold"))
    links = cluster.node(0).links

    wire.link.close()
    await until(lambda: cluster.node(0).links < links)

    assert cluster.held("cold")[0][HEADER:] == b"1"


async def test_a_handlers_exception_closes_the_link_and_drops_its_later_requests(cluster):
    cluster.node(0)._for_clients[Get] = mock.Mock(side_effect=ValueError)
    wire = await holding(cluster, get(1, b"cold"))
    wire.link.send(put(2, b"k"))

    await until(lambda: wire.closed)

    assert cluster.held("k") == [None] * 3


async def test_nothing_is_read_for_a_request_that_is_not_permitted(cluster):
    wire = await cluster.wire(0)
    node = cluster.node(0)
    [session] = [session for session in node.sessions if session.kind == "client"]
    session.permissions = mock.Mock()
    denial = GetReply(1, [], None, to_wire(Unavailable("denied")))

    with mock.patch.object(node, "guard"), mock.patch("agi.core.dht.node.node.refusal", return_value=denial):
        await replies(wire, get(1, b"cold"))

    assert node.store.prefetcher.fetched == []


async def test_the_time_held_counts_towards_the_timeout(cluster):
    [reply] = await replies(await cluster.wire(0), put(1, b"cold", timeout_ms=200))

    assert "after its deadline; nothing was written" in reply.error[1]
    assert cluster.held("cold") == [None] * 3


@pytest.mark.parametrize(("impatient_every", "is_overload"), [(1, True), (10, False), (100, False)])
async def test_a_backlog_refuses_reads_only_once_many_time_out(cluster, impatient_every, is_overload):
    """The disk does ten reads a second, and gets twice as many."""
    disk = cluster.node(0).store.prefetcher
    disk.window = 1
    disk.delay_s = 0.1
    wire = await cluster.wire(0)

    for number in range(1, 161):
        timeout_ms = 20_000 if number % impatient_every else 1000
        wire.link.send(Get(number, Consistency.ONE, timeout_ms, [b"cold%d" % number]))
        await asyncio.sleep(0.05)
    await until(lambda: sum(isinstance(each, GetReply) for each in wire.heard) == 160)

    last = [each for each in wire.heard if isinstance(each, GetReply) and each.id > 140]
    errors = [each.error[0] for each in last if each.error]
    assert set(errors) == ({Overloaded.code} if is_overload else set())
    assert len(errors) < len(last)


async def test_a_full_hold_refuses_reads_but_gives_a_resend_its_first_answer(cluster, monkeypatch):
    monkeypatch.setattr(held_requests, "KEYS_MAX", 2)
    wire = await cluster.wire(0)
    [first] = await replies(wire, put(1, b"cold"))
    await holding(cluster, get(9, b"cold:a", b"cold:b"))

    [refused] = await replies(wire, get(2, b"cold"))
    resending = asyncio.ensure_future(replies(wire, put(1, b"cold", retry=True), put(3, b"cold:c", b"cold:d")))
    await asyncio.sleep(0.05)
    assert cluster.node(0).held.count == 1
    resent, new = await resending

    assert refused.error[0] == Overloaded.code
    assert (resent.error, resent.versions) == (None, first.versions)
    assert new.error is None


async def test_a_resend_on_another_link_is_the_same_write_as_its_held_original(cluster):
    first_link = await holding(cluster, put(1, b"cold"))
    second_link = await cluster.wire(0)

    [resent] = await replies(second_link, put(1, b"cold", retry=True))
    await until(lambda: not cluster.node(0).held.count)

    answers = [each for each in first_link.heard if isinstance(each, PutReply)]
    assert resent.error is None
    assert all(each.versions == resent.versions for each in answers)
    assert hlc_of(cluster.held("cold")[0]) == resent.versions[0]


async def test_the_oldest_write_goes_ahead_once_the_held_values_exceed_their_limit(cluster, monkeypatch):
    monkeypatch.setattr(held_requests, "BYTES_MAX", 2500)
    started = []
    start = cluster.node(0).held.prefetching(lambda request, _: started.append(request.id))

    for number in range(5):
        start(Put(number, Consistency.ONE, 5000, [b"cold%d" % number], [bytes(1000)]), None)

    assert started == [0, 1, 2]


async def test_the_metrics_show_the_time_held(cluster):
    await replies(await cluster.wire(0), get(1, b"cold"))

    families = NodeSamples(cluster.node(0), None).collect()
    samples = {sample.name: sample.value for family in families for sample in family.samples}

    assert samples["dht_read_wait_seconds_count"] == 1
    assert samples["dht_read_wait_seconds_sum"] == pytest.approx(SlowDisk.delay_s, abs=0.01)


async def test_queries_bypass_the_hold_and_report_it(cluster):
    cluster.node(0).store.prefetcher.delay_s = 2
    wire = await holding(cluster, get(1, b"cold"))
    await asyncio.sleep(1)

    busy = await wire.ask(Query(0, BUSY, 0))
    waits = await cluster.node(1).calls.call("n0", Query(0, DISK_WAIT, 1000))

    assert "n0" in msgspec.msgpack.decode(busy.body)
    assert msgspec.msgpack.decode(waits.body) is True
    assert cluster.node(0).held.count == 1


async def test_a_hung_disk_counts_as_no_progress_and_ends_the_hold(cluster):
    cluster.node(0).store.prefetcher.is_hung = True
    wire = await holding(cluster, get(1, b"cold"))
    wire.heard.clear()

    await asyncio.sleep((held_requests.HUNG_TICKS + 1) * held_requests.TICK_S)

    assert list(map(type, wire.heard)) == [GetReply]
    assert cluster.node(1).busy.delays() == {}


async def test_a_grpc_update_is_stamped_before_it_is_held(cluster):
    """R15."""
    node = cluster.node(0)
    update = Update(1, 5000, [Op(bytes(range(NAME_BYTES)), b"cold", ADD, delta=1)])
    began = node.clock.boottime()

    operation = Gateway(node)._operate(update, OperationState(b"content"), "", SimpleNamespace(budget_s=5))
    result = await operation

    assert result.number == 1
    assert update.timeout_ms < 4750
    assert update.asked_us / 1e6 == pytest.approx(began, abs=0.05)


async def test_requests_without_a_link_keep_their_order(cluster):
    started = []
    start = cluster.node(0).held.prefetching(lambda request, _: started.append(request.id))

    start(put(1, b"cold", b"k"), None)
    start(put(2, b"k"), None)
    await until(lambda: len(started) == 2)

    assert started == [1, 2]


async def test_one_stuck_read_ends_its_hold_although_others_complete(cluster):
    cluster.node(0).store.prefetcher.delay_s = 2 * held_requests.HELD_S_MAX
    await holding(cluster, get(1, b"cold"))

    await asyncio.sleep(held_requests.HELD_S_MAX + 2 * held_requests.TICK_S)

    assert cluster.node(0).held.count == 0


async def test_a_warm_node_offers_no_message_to_the_hold(cluster):
    node = cluster.node(0)
    node.store.prefetcher.is_cold = False
    wire = await cluster.wire(0)

    with mock.patch.object(node.held, "take") as take:
        await replies(wire, get(1, b"cold"))

    assert not take.called
