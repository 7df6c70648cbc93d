"""Followers, whether their stream has a watch, shares a subscription or is polled."""

from __future__ import annotations

import asyncio
from functools import partial

import pytest
from cluster import LOST, Cluster
from streams.streams_support import cut_off, following, listed, values_of
from waiting import until

from agi.core.dht import AccessDenied, ClientClosed, EventsDropped, InvalidRequest, JobCancelled, JobFailed
from agi.core.dht.client.core import topology
from agi.core.dht.client.streams import heads
from agi.core.dht.protocol.formats.streams import as_loaded
from agi.core.dht.protocol.wire.messages import Changes, Get, ReplicaRead


@pytest.fixture(params=["watched", "shared", "polled"])
def route(request, monkeypatch):
    if request.param != "watched":
        monkeypatch.setattr(heads, "WATCHED_MAX", 0)
    if request.param == "polled":
        monkeypatch.setattr(heads._SharedHeads, "_subscribe", lambda self: self.failed(AccessDenied()))
    return request.param


async def test_a_follower_waits_for_its_stream_and_ends_when_it_is_closed(client, route):
    stream = client.stream("s")
    seen, follower = following(stream)
    await asyncio.sleep(1)
    for count, size in enumerate([1, 1500, 1500, 5000, 1], 1):
        await stream.append(bytes(size))
        await until(lambda count=count: len(seen) == count, timeout_s=0.6 if route == "polled" else 0.1)
    await stream.close()
    await follower
    assert seen == await listed(stream.read())
    await asyncio.sleep(1)
    assert len(client._core.subscriptions()) == 0
    assert [task for task in asyncio.all_tasks() if task.get_name().startswith("stream")] == []


@pytest.mark.parametrize("end", ["deleted", "recreated", "expired"])
async def test_a_follower_notices_the_end_of_its_stream(client, route, end):
    stream = client.stream("s", ttl_seconds=3 if end == "expired" else None)
    await stream.append(b"old")
    seen, follower = following(stream)
    await asyncio.sleep(1)
    if end != "expired":
        await stream.delete()
    if end == "recreated":
        await stream.append(b"new")
    with pytest.raises(EventsDropped):
        await asyncio.wait_for(follower, 3 + heads.SWEEP_S)
    assert [event.value for event in seen] == [b"old"]


@pytest.mark.parametrize("route", ["polled"], indirect=True)
async def test_a_follower_notices_the_end_of_a_stream_that_no_poll_has_seen(client, route):
    stream = client.stream("s")
    _, waiting = following(stream)
    await asyncio.sleep(2.1 * heads.POLL_S)
    await stream.append(b"brief")
    seen, follower = following(stream)
    await until(lambda: seen)
    await stream.delete()
    with pytest.raises(EventsDropped):
        await asyncio.wait_for(follower, 1 + heads.SWEEP_S)
    assert not waiting.done()
    waiting.cancel()


async def test_a_follower_that_has_waited_for_its_stream_misses_nothing_silently(client):
    """E6."""
    stream = client.stream("s", max_length=2)
    _, follower = following(stream)
    await asyncio.sleep(1)
    await stream.append_many([b"1", b"2", b"3"])
    with pytest.raises(EventsDropped):
        await asyncio.wait_for(follower, 1)


async def test_a_follower_notices_that_a_backup_has_replaced_its_stream(client, route):
    """E6: it would skip the next event, which reuses an offset."""
    stream = client.stream("s")
    await stream.append(b"saved")
    backup = await client.get("stream:s")
    await stream.append(b"lost")
    _, follower = following(stream)
    await asyncio.sleep(1)
    await client.put("stream:s", backup)
    with pytest.raises(InvalidRequest, match="last offset"):
        await asyncio.wait_for(follower, 1)


@pytest.mark.parametrize("in_transaction", [False, True])
async def test_a_restored_stream_reuses_no_offset(client, in_transaction):
    """E11: the reader that has seen the lost event would skip the first new one."""
    stream = client.stream("s")
    saved = await stream.append(b"saved")
    backup = await client.get("stream:s")
    lost = await stream.append(b"lost")
    async with Cluster(4) as other:
        copy = await other.client()
        await copy.put("stream:s", backup)
        stream = copy.stream("s")
        seen, follower = following(stream, saved)
        await asyncio.sleep(1)
        append = partial(stream.append_many, [b"1", b"2"])
        last = await (copy.transact(lambda tx: append()) if in_transaction else append())
        assert await stream.append(b"3") == last + 1
        await stream.close()
        await follower
        assert [(each.offset, each.value) for each in seen] == [(last - 1, b"1"), (last, b"2"), (last + 1, b"3")]
        for events in (stream.read(lost), stream.follow(lost)):
            with pytest.raises(EventsDropped, match="restored"):
                await values_of(events)


@pytest.mark.parametrize("in_transaction", [False, True])
async def test_a_client_that_runs_through_a_restore_reuses_no_offset(in_transaction, monkeypatch):
    """E11: it reconnects to a lone node before it has polled the new topology."""
    monkeypatch.setattr(topology, "REFRESH_MIN_S", 1000)
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        stream = client.stream("s")
        await stream.append(b"saved")
        backup = await client.get("stream:s")
        lost = await stream.append(b"lost")
        await cluster.down(0)
        await cluster.renewed(0)
        await cluster.settled()
        operator = await cluster.client(host="operator")
        await operator.put("stream:s", backup)
        await asyncio.sleep(2)

        append = partial(stream.append, b"new")
        first = await (client.transact(lambda tx: append()) if in_transaction else append())
        assert first > lost
        assert await operator.stream("s").append(b"next") == first + 1
        assert await (client.transact(lambda tx: append()) if in_transaction else append()) == first + 2


@pytest.mark.parametrize("has_jumped", [False, True])
async def test_a_writer_does_not_continue_after_events_that_a_load_has_removed(client, has_jumped):
    """E11."""
    stream = client.stream("s")
    with pytest.raises(EventsDropped, match="restored"):
        async with stream.writer("w") as writer:
            backup = await client.get("stream:s")
            await writer.write(b"lost")
            await writer.flush()
            await asyncio.sleep(1)
            await client.put("stream:s", as_loaded("stream:s", backup))
            if has_jumped:
                await stream.append(b"other")
            await writer.write(b"late")
    assert b"late" not in await values_of(stream.read())


async def test_a_follower_waits_through_an_outage(cluster, client, route):
    stream = client.stream("s")
    await stream.append(b"")
    seen, follower = following((await cluster.client(host="web")).stream("s"))
    await until(lambda: seen)
    heal = cut_off(cluster, "web")
    await stream.append(bytes(5000))
    await stream.close()
    await asyncio.sleep(40)
    heal()
    await asyncio.wait_for(follower, 20)
    assert seen == await listed(stream.read())


async def test_closing_the_client_ends_its_followers(client, route):
    _, follower = following(client.stream("s"))
    await asyncio.sleep(1)
    await client.close()
    with pytest.raises(ClientClosed):
        await asyncio.wait_for(follower, 1)


async def test_a_follower_that_keeps_up_sends_no_read(cluster, client):
    stream = client.stream("s")
    await stream.append(b"")
    seen, follower = following((await cluster.client(host="web")).stream("s"))
    await asyncio.sleep(1)
    sent = []
    cluster.rule(lambda source, _, message: sent.append(type(message)) if source == "web" else None)
    for _ in range(20):
        await stream.append(b"token")
        await asyncio.sleep(0.05)
    assert len(seen) == 21
    assert not {Get, ReplicaRead} & set(sent)
    follower.cancel()


async def test_a_slow_follower_holds_up_no_other(client, route):
    stream = client.stream("s")
    await stream.append(b"")
    slow = stream.follow()
    await anext(slow)
    seen, follower = following(stream)
    for _ in range(50):
        await stream.append_many([bytes(100)] * 100)
    await stream.close()
    await asyncio.wait_for(follower, 1)
    assert await listed(slow) == seen[1:]
    assert len(seen) == 5001


async def test_a_subscription_with_much_other_traffic_gives_way_to_polling(client, monkeypatch):
    monkeypatch.setattr(heads, "WATCHED_MAX", 0)
    monkeypatch.setattr(heads, "READ_KEYS", 2)
    followers = [following(client.stream(name)) for name in "ab"]
    await asyncio.sleep(1)
    assert len(client._core.subscriptions()) == 1
    for number in range(100):
        await client.stream(f"other {number}").append(b"")
    await asyncio.sleep(heads.SWEEP_S)
    assert len(client._core.subscriptions()) == 0
    for name, (seen, follower) in zip("ab", followers, strict=True):
        await client.stream(name).append(b"")
        await until(seen.__len__, timeout_s=1)
        follower.cancel()


@pytest.mark.parametrize("count", [300, pytest.param(10_000, marks=pytest.mark.heavy)])
async def test_one_client_follows_many_streams(cluster, client, count):
    web = await cluster.client(host="web")
    followers = [following(web.stream(f"run {number}")) for number in range(count)]
    await asyncio.sleep(1)
    for first in range(0, count, 100):
        await asyncio.gather(*(client.stream(f"run {number}").append(b"") for number in range(first, first + 100)))
    await asyncio.sleep(0.5)
    assert [len(seen) for seen, _ in followers] == [1] * count
    async with web.watch("k") as watch:
        assert (await watch.next()).complete
    for _, follower in followers:
        follower.cancel()


@pytest.mark.parametrize("error", [None, JobFailed])
async def test_following_ends_with_the_job_after_its_last_event(cluster, client, error):
    """E5: the follower's watch reports nothing."""
    queue = client.queue("q", tries=2)
    web = await cluster.client(host="web")
    cluster.rule(lambda *sent: LOST if type(sent[2]) is Changes and b"stream:s" in sent[2].keys else None)

    async def answer(body):
        attempt = queue.current_job().attempt
        async with client.stream("s").writer("w") as writer:
            await writer.write(b"%d" % attempt)
        if attempt == 1 or error:
            raise ValueError

    job = await web.queue("q").submit(b"")
    seen, follower = following(web.stream("s"), until=job)
    await asyncio.sleep(1)
    working = asyncio.create_task(queue.work(answer))
    (outcome,) = await asyncio.gather(follower, return_exceptions=True)
    assert type(outcome) is (error or type(None))
    assert [event.value for event in seen] == [None, b"1", None, b"2"]
    queue.stop()
    await working


async def test_following_ends_if_the_worker_vanishes(cluster, client):
    worker = await cluster.client(host="worker")
    job = await client.queue("q").submit(b"")
    seen, follower = following(client.stream("s"), until=job)
    await worker.queue("q", lease=1, tries=1).take()
    await (await worker.stream("s").writer("w").__aenter__()).write(b"token")
    await until(lambda: len(seen) == 2)
    cut_off(cluster, "worker")
    queue = client.queue("q", lease=1, tries=1)
    working = asyncio.create_task(queue.work(lambda body: asyncio.sleep(0)))
    with pytest.raises(JobFailed):
        await asyncio.wait_for(follower, 60)
    queue.stop()
    await working


async def test_a_closed_or_absent_stream_still_reports_its_jobs_outcome(client):
    job = await client.queue("q").submit(b"")
    await client.stream("closed").close()
    followers = [asyncio.create_task(values_of(client.stream(name).follow(until=job))) for name in ("closed", "absent")]
    await asyncio.sleep(1)
    await job.cancel()
    for follower in followers:
        with pytest.raises(JobCancelled):
            await follower
