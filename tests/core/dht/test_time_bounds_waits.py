"""A wait for something that never happens ends when the manual says (see test_time_bounds.py)."""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import AsyncIterator
from unittest import mock

import pytest
from cluster import CLOCK, LOST, Cluster
from redis_callers import Caller, pairs
from waiting import until

from agi.core.dht.client.queues.lease_keeper import LeaseKeeper
from agi.core.dht.client.queues.work_loop import WorkLoop
from agi.core.dht.cognitive.plans import PlanCache
from agi.core.dht.errors import DHTError, LockHeld, NotFound, TimedOut, Unavailable, VersionConflict
from agi.core.dht.integrations import base
from agi.core.dht.integrations.keyspace import OwnKeys
from agi.core.dht.local_mode import standby
from agi.core.dht.node.grpc import streams
from agi.core.dht.node.http.server import HttpServer
from agi.core.dht.node.lifecycle import leave
from agi.core.dht.node.lifecycle.local_mode import IdleTracker
from agi.core.dht.observability import logs
from agi.core.dht.protocol.admission import Admission
from agi.core.dht.protocol.formats.vectors import definition_key
from agi.core.dht.protocol.registers.transactions import decode_heartbeat_timeout, encode_heartbeat_timeout
from agi.core.dht.protocol.wire.messages import Get, ReplicaRead
from agi.core.dht.redis.engine import atomic, trees
from agi.core.dht.redis.lua import runner
from agi.core.dht.redis.model import tree
from agi.core.dht.redis.resp.replies import RedisError
from agi.core.dht.replica.acceptor import KeyAcceptor
from agi.core.dht.runtime.tasks import cancel_all
from agi.core.dht.transactions.groups import GroupQueue
from agi.core.dht.transport.grpc import SERVER_OPTIONS
from agi.core.dht.transport.keepalive import KeepaliveAction
from agi.core.dht.transport.native import NativeLink, NativeTransport
from agi.core.dht.transport.ucx_links import UcxLink, UcxTransport
from agi.core.dht.types import Consistency

DAY_MS = 86_400_000


@contextlib.asynccontextmanager
async def takes(seconds: float, *, late_s: float = 0.1) -> AsyncIterator[None]:
    began = CLOCK.monotonic()
    async with asyncio.timeout(seconds + late_s):
        yield
    assert seconds - 0.1 < CLOCK.monotonic() - began < seconds + late_s


async def never(*_: object, **__: object) -> None:
    await asyncio.Event().wait()


@pytest.fixture
def virtual_monotonic(monkeypatch: pytest.MonkeyPatch) -> None:
    """Gives the loop's time to the modules that read `time.monotonic` themselves."""
    clock = mock.Mock(wraps=time, monotonic=lambda: asyncio.get_running_loop().time())
    for module in ("redis.lua.runner", "redis.engine.executor", "integrations.base"):
        monkeypatch.setattr(f"agi.core.dht.{module}.time", clock)


# --- connections


async def test_a_new_link_has_five_seconds_for_its_handshake() -> None:
    link = NativeLink(NativeTransport(), mock.Mock(), accepted=True)
    assert link.hello_by - CLOCK.monotonic() == pytest.approx(5)


@pytest.mark.parametrize(("awaits_reply", "pinged_s", "closed_s"), [(True, 1, 6), (False, 15, None)])
def test_a_silent_link_is_pinged_and_closed_on_time(awaits_reply: bool, pinged_s: int, closed_s: int | None) -> None:
    keepalive = NativeTransport().keepalive(0)
    first_at = {}
    for now in range(30):
        first_at.setdefault(keepalive.judge(0, now, now, unanswered=awaits_reply), now)
    assert (first_at.get(KeepaliveAction.ASK), first_at.get(KeepaliveAction.GONE)) == (pinged_s, closed_s)


async def test_a_flooded_link_yields_to_the_others_after_five_milliseconds(monkeypatch: pytest.MonkeyPatch) -> None:
    handler = mock.Mock()
    monkeypatch.setattr("agi.core.dht.transport.native.monotonic", lambda: handler.message.call_count * 0.0011)
    NativeLink.handle(mock.MagicMock(_handler=handler, closed=False), iter([mock.Mock()] * 100))
    assert handler.message.call_count == 5


def test_a_link_waits_ten_seconds_for_a_message_over_ucx() -> None:
    link = mock.Mock()
    UcxLink._await(link, mock.Mock(), iter(()))
    link.loop.call_later.assert_called_once_with(10, link._give_up)


async def test_a_silent_grpc_stream_ends_after_a_minute() -> None:
    caller = mock.Mock(read=never, write=never)
    async with takes(60):
        with pytest.raises(Unavailable, match="sent nothing"):
            await streams.receive(caller, "data")
    async with takes(60):
        with pytest.raises(Unavailable, match="read nothing"):
            await streams._send(mock.Mock(context=caller), mock.Mock())


@pytest.mark.parametrize("sent", [b"", b"GET / HTTP/1.1\r\nHost: n0\r\n\r\n"], ids=["sends nothing", "reads nothing"])
async def test_a_silent_http_connection_is_closed_after_thirty_seconds(sent: bytes) -> None:
    reader = asyncio.StreamReader()
    writer = mock.Mock(drain=never, get_extra_info=lambda _: None)
    reader.feed_data(sent)
    async with takes(30):
        await HttpServer({})._accept(None, reader, writer)
    writer.transport.abort.assert_called_once()


async def test_a_node_ends_its_watches_after_five_seconds_without_a_quorum() -> None:
    async with Cluster(3) as cluster:
        watches = cluster.node(0).relayed_watches
        await watches.changes(1, b"=k")
        await cluster.down(1)
        await cluster.down(2)
        async with takes(5, late_s=1):
            with pytest.raises(DHTError, match="is cut off"):
                await watches.changes(1, b"=k")


def test_a_grpc_client_may_ping_every_five_seconds() -> None:
    assert dict(SERVER_OPTIONS)["grpc.http2.min_ping_interval_without_data_ms"] == 5000


@pytest.mark.parametrize("arriving_s", [0.024, 0.026])
def test_a_slow_message_is_reported_after_twenty_five_milliseconds(arriving_s: float) -> None:
    link = mock.Mock(_unreported_since=1, heard_at=1 + arriving_s, hello_by=math.inf, slow_transfer_s=0)
    NativeLink._report_progress(link)
    assert link.note_slow_arrival.called == (arriving_s > 0.025)


def test_new_links_use_tcp_for_a_minute_after_ucx_fails() -> None:
    transport = mock.Mock(_distrusted={}, _endpoints={})
    link = mock.Mock(**{"loop.time.return_value": 100})
    UcxTransport.distrust(transport, link, b"peer", "a message was lost")
    assert transport._distrusted == {b"peer": 160}


# --- requests


@pytest.mark.parametrize("timeout_ms", [600, 1400])
async def test_a_read_without_a_hedge_budget_is_hedged_after_150_milliseconds(timeout_ms: int) -> None:
    async with Cluster(3, settings={"dht.requests.hedge_budget": 0}) as cluster:
        wire = await cluster.wire(0)
        fates = iter([LOST])
        cluster.rule(lambda src, dst, message: next(fates, None) if isinstance(message, ReplicaRead) else None)
        async with takes(0.15):
            assert (await wire.ask(Get(0, Consistency.QUORUM, timeout_ms, [b"k"]))).error is None


async def test_a_small_batch_waits_a_millisecond_for_the_one_in_flight() -> None:
    async with Cluster(1) as cluster:
        client = await cluster.client()
        sent_at = []
        client._core.live().cluster.write_s.value = 0.1  # Fast writes shorten the wait.
        cluster.rule(lambda src, dst, message: (0.05,))
        first = asyncio.ensure_future(client.put("a", b"v"))
        await asyncio.sleep(0.01)
        cluster.rule(lambda src, dst, message: sent_at.append(CLOCK.monotonic()))
        began = CLOCK.monotonic()
        await asyncio.gather(first, client.put("b", b"v"))
        assert 0.001 <= sent_at[0] - began < 0.0015


async def test_a_group_of_transactions_waits_fifty_milliseconds_for_a_function() -> None:
    member = mock.Mock(writes=asyncio.Future(), called=asyncio.Event(), reads=0, read_s=0)
    began = CLOCK.monotonic()
    await GroupQueue._give_turn(mock.Mock(_steps=CLOCK), member)
    assert CLOCK.monotonic() - began == pytest.approx(0.05, abs=0.002)


def test_a_transaction_may_announce_a_silence_of_up_to_a_minute() -> None:
    assert [decode_heartbeat_timeout(encode_heartbeat_timeout(seconds)) for seconds in (59, 61)] == [59, 60]


def test_a_promise_counts_as_abandoned_after_two_seconds() -> None:
    acceptor = mock.Mock(_promised_at={b"k": 0}, _timeouts_s={}, **{"_replica.promises": {b"k": b""}})
    acceptor._clock.monotonic.side_effect = [1.9, 2.1]
    assert [KeyAcceptor.abandoned(acceptor, 1) for _ in range(2)] == [{}, {b"k": 2}]


# --- clients


async def test_a_client_relies_on_a_collections_definition_for_a_quarter_of_a_second() -> None:
    async with Cluster(1) as cluster:
        client = await cluster.client()
        items = await client.collection("items:", dims=2)
        await client.delete(definition_key("items:"))
        await asyncio.sleep(0.2)
        await items.get("k")
        await asyncio.sleep(0.05)
        with pytest.raises(NotFound):
            await items.get("k")


async def test_nodes_and_clients_tolerate_a_backlog_for_half_a_second() -> None:
    with mock.patch.object(Admission, "__init__", autospec=True, side_effect=Admission.__init__) as created:
        async with Cluster(1) as cluster:
            await cluster.client()
    of_node, of_client = (call.args[0] for call in created.call_args_list)
    for admission in (of_node, of_client):
        admission.enter(5000)
        assert [admission.admits(now) for now in (0, 0.49, 0.51)] == [True, True, False]


async def test_a_stopped_worker_gives_its_jobs_eight_seconds() -> None:
    async with Cluster(1) as cluster:
        queue = (await cluster.client()).queue("jobs")
        await queue.add(b"job")
        with mock.patch.object(WorkLoop, "__init__", autospec=True, side_effect=WorkLoop.__init__) as created:
            working = asyncio.create_task(queue.work(never))
            await asyncio.sleep(1)
        created.call_args.args[0].stop()
        async with takes(8):
            await working


async def test_an_integration_retries_for_thirty_seconds() -> None:
    keys = OwnKeys(mock.Mock(), None, base.Integration.patience_s)
    async with takes(29, late_s=1.1):  # It makes no pause that would end too late.
        with pytest.raises(Unavailable):
            await keys.call_with_retries(mock.AsyncMock(side_effect=Unavailable("no quorum")))


@pytest.mark.usefixtures("virtual_monotonic")
async def test_an_integration_tries_an_unreachable_cluster_every_ten_seconds(monkeypatch: pytest.MonkeyPatch) -> None:
    client = mock.Mock(**{"connect.side_effect": Unavailable("no node answers")})
    monkeypatch.setattr(base, "SyncDHTClient", lambda **_: client)
    shared = base.SharedClient(addresses="n0:7000")
    for second in range(25):
        with pytest.raises(Unavailable):
            shared._connected()
        assert client.connect.call_count == 1 + second // 10
        await asyncio.sleep(1)


@pytest.mark.parametrize(("producer_exits", "seconds"), [(False, 2), (True, 13)])
async def test_a_dead_idle_worker_delays_a_job_by_a_second_or_one_poll(producer_exits: bool, seconds: int) -> None:
    async with Cluster(1) as cluster:
        producer = await cluster.client()
        taking = []
        for host in ("dead", "alive"):
            queue = (await cluster.client(host=host)).queue("jobs", lease=600)  # A renewal would find the job too.
            taking.append(asyncio.create_task(queue.take(timeout=60)))
            await asyncio.sleep(0.2)
        heal = cluster.rule(lambda src, dst, message: LOST if "dead" in (src, dst) else None)
        await producer.queue("jobs").add(b"job")
        if producer_exits:
            await producer.close()
        try:
            async with takes(1, late_s=seconds - 1):
                assert await taking[1] is not None
        finally:
            heal()
            await cancel_all(taking)


async def test_a_crashed_waiter_delays_a_semaphores_line_by_up_to_five_seconds() -> None:
    async with Cluster(1) as cluster:
        client = await cluster.client()
        crashing = await cluster.client(host="crashing")
        async with client.semaphore("s", 1, ttl=60):
            waiting = asyncio.create_task(crashing.semaphore("s", 1, ttl=60).__aenter__())
            await asyncio.sleep(0.1)
            heal = cluster.rule(lambda src, dst, message: LOST if src == "crashing" else None)
        async with takes(4.9, late_s=0.3), client.semaphore("s", 1, ttl=60):
            waiting.cancel()
        heal()
        await asyncio.wait([waiting])


@pytest.mark.parametrize(("apart_s", "places"), [(0.009, 1), (0.011, 2)])
async def test_callers_share_a_place_in_a_semaphores_line_only_within_ten_milliseconds(
    apart_s: float, places: int
) -> None:
    async with Cluster(1) as cluster:
        semaphore = (await cluster.client()).semaphore("s", 1)
        waiting = []
        with mock.patch.object(semaphore, "_serve", side_effect=never) as serve:
            for _ in range(2):
                waiting.append(asyncio.create_task(semaphore.__aenter__()))
                await asyncio.sleep(apart_s)
        await cancel_all(waiting)
        assert serve.call_count == places


async def test_a_caller_waits_ten_minutes_for_anothers_plan() -> None:
    async with Cluster(1) as cluster:
        plans = PlanCache(await cluster.client())
        making = asyncio.create_task(plans.get_or_make("request", never, lease=3600))
        await asyncio.sleep(0.1)
        asyncio.get_running_loop().call_later(1, asyncio.get_running_loop().take, 590)
        async with takes(600):
            with pytest.raises(LockHeld):
                await plans.get_or_make("request", never)
        await cancel_all([making])


# --- jobs


async def test_a_failed_job_is_retried_after_a_second_and_then_two() -> None:
    async with Cluster(1) as cluster:
        queue = (await cluster.client()).queue("jobs")
        job = mock.AsyncMock(side_effect=ValueError)
        await queue.add(b"job")
        working = asyncio.create_task(queue.work(job))
        await until(lambda: job.called)
        for failures in (1, 2):
            async with takes(0.25 + failures):  # Each failure first waits for a signal that would excuse it.
                await until(lambda failures=failures: job.call_count > failures)
        await cancel_all([working])


async def test_a_result_is_kept_for_a_day() -> None:
    async with Cluster(1) as cluster:
        queue = (await cluster.client()).queue("jobs")
        handle = await queue.submit(b"job")
        await (await queue.take()).done(b"result")
        cluster.pass_time(DAY_MS - 60_000)
        assert await queue.handle(handle.id).result() == b"result"
        cluster.pass_time(120_000)
        with pytest.raises(NotFound):
            await queue.handle(handle.id).result()


@pytest.mark.parametrize(("crashes", "days"), [(False, 1), (True, 30)])
async def test_a_completion_mark_lasts_a_day_or_thirty_after_a_crash(crashes: bool, days: int) -> None:
    async with Cluster(1) as cluster:
        client = await cluster.client()
        await client.queue("jobs").add(b"job")
        job = await client.queue("jobs").take()
        mark = job._delivery.steps.keys.done(job._delivery.job.stored)
        with (
            mock.patch("agi.core.dht.client.queue_api.job.post_commit_actions") if crashes else contextlib.nullcontext()
        ):
            await client.transact(lambda tx: job.done(tx=tx))
        await asyncio.sleep(5)
        cluster.pass_time(days * DAY_MS - 60_000)
        assert await client.exists(mark)
        cluster.pass_time(120_000)
        assert not await client.exists(mark)


@pytest.mark.parametrize("lease_s", [9.9, 10])
async def test_a_worker_waits_for_its_lease_keeper_if_its_lease_is_below_ten_seconds(lease_s: float) -> None:
    keeper = mock.Mock(**{"_table.header": bytes(64), "_core.clock": CLOCK, "_process.has_ended.return_value": False})
    began = CLOCK.monotonic()
    await LeaseKeeper.start(keeper, lease_s)
    assert (CLOCK.monotonic() - began > 0.1) == (lease_s < 10)


# --- membership


@pytest.mark.parametrize(("members", "seconds"), [(1, 3), (3, 0.5)], ids=["needed for a quorum", "needed for ALL"])
async def test_a_topology_waits_only_briefly_for_an_unreachable_joiner(members: int, seconds: float) -> None:
    async with Cluster(members) as cluster:
        node = cluster.node(0)
        asked_at = CLOCK.monotonic()
        cluster.rule(lambda src, dst, message: LOST if node.coming and f"n{members}" in (src, dst) else None)
        await cluster.add(wait=False)
        await until(lambda: node.coming)
        assert 1 <= CLOCK.monotonic() - asked_at < 1.5, "other joiners have a second to ask"
        async with takes(seconds):
            await until(lambda: node.epoch == 2)


# --- stopping


@pytest.mark.parametrize(("drain_s", "waited_s"), [(30, 2), (0.5, 0.5)])
async def test_a_stopping_node_waits_up_to_two_seconds_for_its_clients(drain_s: float, waited_s: float) -> None:
    async with Cluster(1) as cluster:
        await cluster.client()
        cluster.rule(lambda src, dst, message: LOST)
        async with takes(waited_s):
            await cluster.node(0).stop(drain_s=drain_s)


async def test_a_node_that_cannot_leave_stops_at_its_leave_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leave, "_try_leave", never)
    requested = asyncio.Event()
    stop = asyncio.Event()
    asyncio.get_running_loop().call_later(100, requested.set)
    async with takes(100 + 600):
        await leave.leave_on_request(mock.Mock(), requested, stop, 600, lambda: range(1))
    assert stop.is_set()


def test_a_local_node_gives_its_clients_ten_seconds_after_the_first_signal() -> None:
    tracker = IdleTracker(0)
    for now in (0, 5, 9.9, 10.1):
        tracker.request_stop(now)
        tracker.observe(now, links=1, frames=0)
        assert tracker.is_gone(now) == (now > 10)


def test_a_local_node_stays_on_standby_for_two_seconds() -> None:
    listener = mock.MagicMock(**{"accept.side_effect": TimeoutError})
    assert standby.wait(listener) is None
    listener.settimeout.assert_called_once_with(2)


def test_a_critical_line_waits_a_tenth_of_a_second_to_be_written() -> None:
    writer = mock.Mock()
    logs._LogLines(writer).critical(b"line")
    writer.flush.assert_called_once_with(0.1)


# --- the Redis port


@pytest.mark.usefixtures("virtual_monotonic")
async def test_a_script_is_killed_after_five_seconds(monkeypatch: pytest.MonkeyPatch) -> None:
    worker = mock.Mock(wait=mock.AsyncMock(), **{"stdin.drain": mock.AsyncMock(), "stdout.readexactly": never})
    monkeypatch.setattr(runner, "_encode", bytes)
    scripts = runner.Scripts()
    scripts._process = worker
    async with takes(5):
        with pytest.raises(RedisError, match="took longer"):
            await scripts.run(b"endless")
    worker.kill.assert_called_once()


@pytest.mark.usefixtures("virtual_monotonic")
async def test_a_command_retries_conflicts_for_four_and_a_half_seconds() -> None:
    async with Cluster(1) as cluster:
        ask = Caller(await cluster.client())
        await ask("SET k v")
        with mock.patch.object(await ask.session.store(), "write", side_effect=VersionConflict("changed")):
            async with takes(4.5):
                with pytest.raises(RedisError, match="LOADING"):
                    await ask("EXPIRE k 100 NX")


@pytest.mark.parametrize(
    ("command", "seconds"),
    [("SMOVE a b m", 4.5), (f"MSETNX {pairs(range(250))}", 60 + 250 * 0.004)],
    ids=["2 keys", "250 keys"],
)
async def test_a_command_on_several_keys_gets_its_time(command: str, seconds: float) -> None:
    async with Cluster(1) as cluster:
        ask = Caller(await cluster.client())
        with mock.patch.object(ask.client, "transact", wraps=ask.client.transact) as transact:
            await ask(command)
        assert transact.call_args.kwargs["timeout"] == pytest.approx(seconds, abs=0.01)


@pytest.mark.parametrize(
    ("command", "bytes_max", "seconds"),
    [("COPY z out", 4 << 20, 4.5), ("COPY z out", 500, 60), ("ZUNIONSTORE out 1 z", 4 << 20, 64.5)],
)
async def test_a_command_on_many_members_gets_a_minute(
    command: str, bytes_max: int, seconds: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tree, "NODE_BYTES", 200)
    monkeypatch.setattr(trees, "BUFFER_BYTES", 200)
    monkeypatch.setattr(trees, "HEAVY_ENTRIES", 50)
    monkeypatch.setattr(atomic, "BYTES_MAX", bytes_max)
    async with Cluster(1) as cluster:
        ask = Caller(await cluster.client())
        await ask(f"ZADD z {pairs(range(100))}")
        monkeypatch.setattr(trees.TreeStore, "_store", never)
        async with takes(seconds):
            with pytest.raises((RedisError, TimedOut)):
                await ask(command)
