"""Watches and live copies on real nodes: what applications see, under faults and with bad input."""

from __future__ import annotations

import asyncio
import gc
import itertools
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from certificates import Certificates
from cluster import LOST, Cluster, KeptStore, ThreadedCluster
from waiting import until

from agi.core.dht import (
    AccessDenied,
    ClientClosed,
    DHTClient,
    InvalidKey,
    InvalidRequest,
    Overloaded,
    TimedOut,
    Unavailable,
    WatchEvent,
)
from agi.core.dht.errors import to_wire
from agi.core.dht.protocol.formats import record
from agi.core.dht.protocol.roles import Role, RoleCommand, pack
from agi.core.dht.protocol.wire.messages import (
    FRESH,
    Changes,
    Follow,
    Get,
    GetReply,
    Message,
    ReplicaPut,
    ReplicaRead,
    ReplicaWrite,
)
from agi.core.dht.ring import token_bytes
from agi.core.dht.runtime.clock import SystemClock
from agi.core.dht.runtime.tasks import cancel_all
from agi.core.dht.storage.base import RecordBatch
from agi.core.dht.watch import subscriptions as following
from agi.core.dht.watch.feeds import FeedPace
from agi.core.dht.watch.interfaces import WatchIntervals
from agi.core.dht.watch.reader import Watch
from agi.core.dht.watch.reconcile import READ_KEYS, VERIFY_INTERVAL_S
from agi.core.dht.watch.start_timeout import StartTimeout


@pytest.fixture
async def cluster() -> AsyncIterator[Cluster]:
    async with Cluster(3) as cluster:
        yield cluster


async def _beginning(watch: Watch) -> dict[str, bytes | None]:
    """Returns the initial snapshot."""
    found = {}
    while not (event := await watch.next(10)).complete:
        found[event.key] = event.value
    return found


async def test_watch_yields_a_snapshot_and_then_each_change(cluster: Cluster) -> None:
    client = await cluster.client()
    other = await cluster.client()
    await client.put("plan:1", b"a")
    await client.put("plan:2", b"b" * 10_000)
    await client.put("plan:3", b"1", if_absent=True)
    await client.put("other", b"x")
    await client.put("plan:gone", b"x")
    await client.delete("plan:gone")
    async with client.watch(prefix="plan:") as watch:
        assert await _beginning(watch) == {"plan:1": b"a", "plan:2": b"b" * 10_000, "plan:3": b"1"}
        version = await other.put("plan:1", b"new")
        assert await watch.next(10) == WatchEvent("plan:1", b"new", version)
        await other.put("plans", b"no plan:")
        version = await other.compare_and_set("plan:3", b"1", b"2")
        assert await watch.next(10) == WatchEvent("plan:3", b"2", version)
        await other.delete("plan:1")
        event = await watch.next(10)
        assert (event.key, event.value) == ("plan:1", None)
        assert event.version > 0
        await other.put("plan:2", b"c" * 10_000)
        assert (await watch.next(10)).value == b"c" * 10_000


async def test_change_to_an_unread_snapshot_entry_is_a_separate_event(cluster: Cluster) -> None:
    client = await cluster.client()
    await client.put("k", b"1")
    async with client.watch("k") as watch:
        await until(lambda: watch._inbox._beginning)
        await client.put("k", b"2")
        await until(lambda: watch._inbox._waiting)
        assert [(await watch.next()).value for _ in range(3)] == [b"1", None, b"2"]


async def test_single_key_is_watched_only_at_its_replicas() -> None:
    async with Cluster(5) as cluster:
        client = await cluster.client()
        async with client.watch("turn") as watch:
            assert await _beginning(watch) == {}
            assert sum(len(node.feeds) for node in cluster.living()) == 3
            await client.put("turn", b"1")
            await client.put("turn0", b"2")
            assert (await watch.next(10)).value == b"1"
            with pytest.raises(TimedOut, match="nothing has changed within"):
                await watch.next(0.5)
        await until(lambda: not any(len(node.feeds) for node in cluster.living()))
        assert all(node.replica.feeds is None for node in cluster.living()), "puts cost what they did before"


async def test_expired_value_is_reported_as_deleted(cluster: Cluster) -> None:
    client = await cluster.client()
    async with client.watch(prefix="service:") as watch:
        await _beginning(watch)
        await client.put("service:a", b"here", ttl_seconds=0.3)
        assert [(await watch.next(10)).value for _ in range(2)] == [b"here", None]


async def test_a_backlog_of_reads_does_not_wait_for_the_timer(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = await cluster.client()
    keys = [f"k{number}" for number in range(4 * READ_KEYS)]
    await client.put_many(dict.fromkeys(keys, b""), consistency="ALL")
    async with client.copy("k") as copy:
        (subscription,) = client._core.live().watch_manager._ranges.values()
        monkeypatch.setattr(subscription, "tick", lambda now: None)
        monkeypatch.setattr(subscription, "take_changes", lambda node, message: None)
        monkeypatch.setattr(following, "READ_TIMEOUT_S", 30.0)
        subscription.read_timeout_s = 30.0
        await until(lambda: not subscription.reading)
        await client.delete_many(keys)
        subscription.reconciler.due.update(dict.fromkeys(map(str.encode, keys), 0.0))  # As when they expire.
        subscription.settle(subscription._owner.clock.monotonic())
        await until(lambda: not copy)


async def test_copy_stays_up_to_date(cluster: Cluster) -> None:
    client = await cluster.client()
    await client.put_many({f"config:{i}": b"%d" % i for i in range(600)})
    async with client.copy("config:") as copy:
        assert len(copy) == 600
        assert copy["config:7"] == b"7"
        assert "config:x" not in copy
        await client.put("config:7", b"new")
        await copy.changed(10)
        assert copy["config:7"] == b"new"
        await client.delete("config:8")
        await copy.changed(10)
        assert "config:8" not in copy
        assert len(list(copy)) == 599
        with pytest.raises(TimedOut):
            await copy.changed(0.2)
    with pytest.raises(InvalidRequest, match="closed"):
        copy.get("config:7")


async def test_a_copy_catches_up_with_everything_that_was_acknowledged(cluster: Cluster) -> None:
    client = await cluster.client(host="watcher")
    writer = await cluster.client()
    async with client.copy("") as copy, client.copy("") as other:
        slow = cluster.rule(lambda src, dst, message: (0.2,) if isinstance(message, Changes) else None)
        for number in range(5):
            await writer.put("k", b"%d" % number)
            await copy.catch_up(10)
            assert copy["k"] == b"%d" % number
        await writer.delete("k")
        await asyncio.gather(copy.catch_up(10), other.catch_up(10))
        assert len(copy) == len(other) == 0
        slow()
        await cluster.down(0)
        await copy.catch_up(10)
        await cluster.down(1)
        with pytest.raises(TimedOut, match="too few nodes reported their changes within"):
            await copy.catch_up(0.5)
        await cluster.up(1)
        await writer.put("k", b"last")
        await copy.catch_up(10)
        assert copy["k"] == b"last"


async def test_nothing_is_missed_while_a_node_restarts_and_links_break(cluster: Cluster) -> None:
    client = await cluster.client()
    writer = await cluster.client()
    async with client.copy("") as copy:
        for round_ in range(3):
            await cluster.down(round_)
            await writer.put_many({f"k{i}": b"%d" % round_ for i in range(20)})
            await writer.delete(f"k{round_}")
            await cluster.up(round_)
            for session in [each for node in cluster.living() for each in node.sessions]:
                if session.name == client._core.live().name:
                    for link in session.links.copy():
                        link.close()
            await writer.put(f"after{round_}", b"x")
        await until(lambda: copy.get("after2") == b"x" and copy.get("k5") == b"2" and "k2" not in copy)
        assert dict(copy) == dict(await writer.scan())


async def test_lost_report_is_resent_although_later_ones_arrive(cluster: Cluster) -> None:
    client = await cluster.client(host="watcher")
    writer = await cluster.client()
    client._core.live().watch_manager.intervals = WatchIntervals(took_s=0.05)
    for node in cluster.living():
        node.feeds.pace = FeedPace(again_s=1.0)
    async with client.copy("") as copy:
        lost = set()

        def lose_first(src: str, dst: str, message: Message) -> Sequence[float] | None:
            if not isinstance(message, Changes) or src in lost:
                return None
            lost.add(src)
            return LOST

        cluster.rule(lose_first)
        await writer.put("first", b"v")
        for number in range(60):  # A node stops sending after 64 unacknowledged reports.
            if "first" in copy:
                break
            await writer.put(f"k{number}", b"v")
            await asyncio.sleep(0.05)
        assert copy.get("first") == b"v"
        assert len(lost) == 3


async def test_key_removal_report_does_not_overtake_an_earlier_report(cluster: Cluster) -> None:
    """The key was deleted, and its tombstone reclaimed, while its first report was in flight (W10)."""
    client = await cluster.client(host="watcher")
    writer = await cluster.client()
    async with client.copy("") as copy:
        slow = cluster.rule(lambda src, dst, message: (0.5,) if isinstance(message, Changes) else None)
        await writer.put("k", b"v")
        await until(lambda: all(feed.sent.batches for node in cluster.living() for feed in node.feeds._feeds.values()))
        slow()
        for node, store in zip(cluster.living(), cluster.stores, strict=True):
            store.write(RecordBatch(purges=[b"k"]))
            node.feeds.changed([b"k"])
        await asyncio.sleep(0.6)
        await copy.catch_up(10)
        assert "k" not in copy


async def test_replica_reports_records_that_repair_delivers(cluster: Cluster) -> None:
    """The write was on n0 and n1, which the watcher cannot reach (W1)."""
    client = await cluster.client(host="watcher")
    writer = await cluster.client()
    async with client.watch("k") as watch:
        await _beginning(watch)
        cluster.rule(lambda src, dst, message: LOST if isinstance(message, Changes) and src != "n2" else None)
        cluster.rule(lambda src, dst, message: LOST if dst == "n2" and _is_fresh_write(message) else None)
        await writer.put("k", b"v")
        with pytest.raises(TimedOut):
            await watch.next(1)
        assert await writer.get("k", consistency="ALL") == b"v"
        assert (await watch.next(30)).value == b"v"


async def test_nodes_that_join_later_are_subscribed_to() -> None:
    """The watch began with one node, which stops responding (W12)."""
    async with Cluster(1) as cluster:
        client = await cluster.client(0, host="watcher")
        writer = await cluster.client(0)
        async with client.watch(prefix="") as watch:
            await _beginning(watch)
            for _ in range(2):
                await cluster.add()
            await until(lambda: all(len(node.feeds) for node in cluster.living()))
            cluster.rule(lambda src, dst, message: LOST if isinstance(message, Changes) and src == "n0" else None)
            await writer.put("k", b"v")
            assert (await watch.next(30)).value == b"v"


def _is_fresh_write(message: Message) -> bool:
    return isinstance(message, ReplicaPut) or (isinstance(message, ReplicaWrite) and message.mode == FRESH)


async def test_slow_reader_costs_bounded_memory_and_gets_the_newest_states(cluster: Cluster) -> None:
    client = await cluster.client()
    writer = await cluster.client()
    client._core.live().watch_manager.intervals = WatchIntervals(ready_max=20)
    for node in cluster.living():
        node.feeds.pace = FeedPace(keys_max=50, batch_keys=10)
    async with client.watch(prefix="job:") as watch, client.watch(prefix="job:") as quick:
        await _beginning(watch)
        await _beginning(quick)
        await until(lambda: len(client._core.live().watch_manager._ranges) == 1)
        for round_ in range(5):
            await writer.put_many({f"job:{i:03d}": b"%d" % round_ for i in range(300)})
            received = [await quick.next(10) for _ in range(300)]
            seen = {event.key: event.value for event in received}
            assert len(seen) == 300, "the slow reader delays no other"
            assert len(watch._inbox) < 20 + 3 * 10
            assert all(len(feed.dirty) <= 50 for node in cluster.living() for feed in node.feeds._feeds.values())
        newest = {}
        while len(newest) < 300 or set(newest.values()) != {b"4"}:
            event = await watch.next(10)
            newest[event.key] = event.value


async def test_a_reader_that_recovers_does_not_wait_for_one_that_is_still_behind(cluster: Cluster) -> None:
    client = await cluster.client()
    manager = client._core.live().watch_manager
    manager.intervals = WatchIntervals(ready_max=10)
    async with client.watch(prefix="") as idle, client.watch(prefix="") as watch:
        await _beginning(idle)
        await _beginning(watch)
        await until(lambda: len(manager) == 1)
        for keys in ([f"k{number}" for number in range(20)], ["last"]):
            await client.put_many(dict.fromkeys(keys, b"v"))
            await asyncio.sleep(1)
        assert "last" in [(await watch.next(10)).key for _ in range(21)]


@asynccontextmanager
async def _writing(client: DHTClient, keys: Callable[[int], Iterable[str]], lifetime: int = 0) -> AsyncIterator[None]:
    """Writes each round's number to its keys, twice a second, and deletes the keys `lifetime` rounds later."""

    async def write() -> None:
        for round_ in itertools.count():
            await client.put_many(dict.fromkeys(keys(round_), b"%d" % round_))
            if 0 < lifetime <= round_:
                await client.delete_many(list(keys(round_ - lifetime)))
            await asyncio.sleep(0.5)

    writer = asyncio.create_task(write())
    try:
        await asyncio.sleep(1)
        yield
    finally:
        await cancel_all([writer])


@pytest.mark.parametrize("keys_max", [1000, 20])
async def test_a_copy_opens_and_catches_up_although_writes_outpace_its_link(keys_max: int) -> None:
    async with Cluster(1) as cluster:
        client = await cluster.client(host="watcher")
        writer = await cluster.client()
        cluster.living()[0].feeds.pace = FeedPace(keys_max=keys_max, batch_keys=10, window=1)
        client._core.live().watch_manager.intervals = WatchIntervals(took_s=0.0)
        cluster.rule(lambda src, dst, message: (0.2,) if isinstance(message, Changes) else None)
        keys = [f"k{number:03}" for number in range(100)]
        async with _writing(writer, lambda _: keys), asyncio.timeout(40), client.copy("k") as copy:
            assert len(copy) == len(keys)
            written = await writer.get_many(keys)
            await copy.catch_up(20)
            assert all(int(copy[key]) >= int(written[key]) for key in keys)


async def test_a_reader_that_stays_behind_gets_a_complete_snapshot() -> None:
    async with Cluster(1) as cluster:
        client = await cluster.client()
        writer = await cluster.client()
        cluster.living()[0].feeds.pace = FeedPace(keys_max=20, batch_keys=5, window=128)
        client._core.live().watch_manager.intervals = WatchIntervals(ready_max=10)
        keys = {f"k{number:03}" for number in range(60)}
        seen = set()
        await writer.put_many({f"{key}:still": b"" for key in keys})
        async with _writing(writer, lambda _: sorted(keys)), asyncio.timeout(60), client.watch(prefix="k") as watch:
            while not (event := await watch.next()).complete:
                seen.add(event.key)
                await asyncio.sleep(0.05)
        assert len(seen) == 2 * len(keys)


async def test_a_reader_that_stays_behind_forgets_deleted_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(following, "GONE_MAX", 20)
    async with Cluster(1) as cluster:
        client = await cluster.client()
        writer = await cluster.client()
        cluster.living()[0].feeds.pace = FeedPace(keys_max=20, batch_keys=5, window=128)
        manager = client._core.live().watch_manager
        manager.intervals = WatchIntervals(ready_max=10, took_s=0.0)
        async with client.watch(prefix="k") as watch:
            await _beginning(watch)
            (subscription,) = manager._ranges.values()
            async with _writing(writer, lambda round_: [f"k{round_:04}:{each}" for each in range(40)], lifetime=2):
                for _ in range(200):
                    await watch.next(10)
                    await asyncio.sleep(0.1)
                assert subscription.reconciler.gone < 100


async def test_changes_are_delivered_after_all_nodes_lost_the_feed(cluster: Cluster) -> None:
    """One key has changed, another was deleted, and its tombstone is gone too."""
    client = await cluster.client(host="watcher")
    writer = await cluster.client()
    await writer.put_many({"changed": b"1", "reclaimed": b"1", "same": b"1"})
    async with client.copy("") as copy:
        for node in cluster.living():
            node.feeds.pace = FeedPace(keep_s=0.0)
        apart = cluster.rule(lambda src, dst, message: LOST if "watcher" in (src, dst) else None)
        for session in [each for node in cluster.living() for each in node.sessions]:
            if session.name == client._core.live().name:
                for link in session.links.copy():
                    link.close()
        await until(lambda: not any(len(node.feeds) for node in cluster.living()))
        await writer.put("changed", b"2")
        for store in cluster.stores:
            store.write(RecordBatch(purges=[b"reclaimed"]))
        apart()
        await until(lambda: copy.get("changed") == b"2" and "reclaimed" not in copy)
        assert dict(copy) == {"changed": b"2", "same": b"1"}


async def test_write_that_a_read_missed_is_delivered_once_it_spreads(cluster: Cluster) -> None:
    """The write is only on n0 when the watcher reads. It then spreads to n1, which the watcher cannot reach."""
    client = await cluster.client(host="watcher")
    writer = await cluster.client()
    await writer.put("k", b"old", consistency="ALL")

    def lose(src: str, dst: str, message: Message) -> Sequence[float] | None:
        writes = isinstance(message, ReplicaPut | ReplicaWrite) and dst != "n0"
        reads = isinstance(message, Get | ReplicaRead) and dst == "n0"
        return LOST if writes or reads else None

    async with client.copy("") as copy:
        watch_manager = client._core.live().watch_manager
        apart = cluster.rule(lose)
        assert await writer.put("k", b"new", consistency="ONE")
        (following,) = watch_manager._ranges.values()
        await until(lambda: watch_manager.reads and not following.reconciler.due)
        assert copy["k"] == b"old"
        cluster.rule(lambda src, dst, message: LOST if {src, dst} == {"n1", "watcher"} else None)
        cluster.rule(
            lambda src, dst, message: (
                LOST if isinstance(message, Get | ReplicaRead | ReplicaWrite) and dst == "n2" else None
            )
        )
        apart()
        assert await writer.get("k") == b"new", "read repair has copied it to n1"
        await copy.catch_up(30)
        assert copy["k"] == b"new"


class FarStore(KeptStore):
    """A store in another process, with slow writes."""

    local = False

    def __init__(self) -> None:
        super().__init__(token_bytes("xxh3"))

    async def get_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        return self.read(list(keys))

    async def apply(self, batch: RecordBatch) -> None:
        await asyncio.sleep(0.4)
        self.write(batch)


async def test_a_store_in_another_process_is_read_after_its_write() -> None:
    async with Cluster(3, store=lambda _: FarStore()) as cluster:
        client = await cluster.client()
        await client.put("k", b"0")
        async with client.watch(prefix="") as watch:
            assert await _beginning(watch) == {"k": b"0"}
            for number in range(1, 4):
                await client.put("k", b"%d" % number)
                assert (await watch.next(5)).value == b"%d" % number
            await client.incr("n")
            assert (await watch.next(5)).value == b"1"
        assert client._core.live().watch_manager.reads < 5, "the feeds reported it"


async def test_lost_listing_request_is_retried_as_a_listing(cluster: Cluster) -> None:
    client = await cluster.client()
    await client.put("k", b"v")
    lost = set()

    def lose_first(src: str, dst: str, message: Message) -> Sequence[float] | None:
        if not isinstance(message, Follow) or not message.lists or dst in lost:
            return None
        lost.add(dst)
        return LOST

    cluster.rule(lose_first)
    assert await _beginning(client.watch("k")) == {"k": b"v"}
    assert len(lost) == 3


# --- bad input and closing


async def test_arguments_are_checked_immediately(cluster: Cluster) -> None:
    client = await cluster.client()
    for wrong in ({}, {"key": "k", "prefix": "p"}):
        with pytest.raises(InvalidRequest, match="exactly one of `key` and `prefix`"):
            client.watch(**wrong)
    for wrong in ({"key": ""}, {"prefix": "p" * 1025}, {"prefix": 7}):
        with pytest.raises(InvalidKey):
            client.watch(**wrong)
    with pytest.raises(InvalidKey):
        client.copy("p" * 1025)


async def test_one_client_has_a_limit_of_watches(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agi.core.dht.watch.manager.WATCHES_MAX", 1)
    client = await cluster.client()
    async with client.watch("a"):
        with pytest.raises(Overloaded, match="close some"):
            await client.watch("b").next()
    async with client.watch("b"):
        pass


async def test_watch_closes_with_its_client_its_with_block_or_its_last_reference(cluster: Cluster) -> None:
    client = await cluster.client()
    watch_manager = client._core.live().watch_manager
    async with client.watch("k") as watch:
        waiting = asyncio.create_task(anext(watch, "ended"))
        await asyncio.sleep(0)
    await waiting
    assert await anext(watch, "ended") == "ended"
    async for event in client.watch("k"):
        assert event.complete
        break
    gc.collect()
    await until(lambda: not watch_manager._ranges)
    last = client.watch("k")
    await _beginning(last)
    await client.close()
    with pytest.raises(ClientClosed):
        await last.next()


async def test_watch_that_cannot_start_fails_in_time(cluster: Cluster) -> None:
    client = await cluster.client(timeout=0.5)
    await cluster.down(0)
    await cluster.down(1)
    with pytest.raises(Unavailable, match="too few nodes responded"):
        await client.watch("k").next(30)


async def test_watch_whose_first_reads_keep_failing_fails_in_time(cluster: Cluster) -> None:
    client = await cluster.client(host="watcher", timeout=3)
    await client.put("large", b"x" * 10_000, consistency="ALL")
    async with client.copy("large") as running:
        cut = cluster.rule(lambda src, dst, message: LOST if isinstance(message, ReplicaRead) else None)
        await client.put("large", b"y" * 10_000)
        with pytest.raises(Unavailable, match="could not read its initial state"):
            await client.watch("large").next(30)
        cut()
        await running.catch_up(30)
        assert running["large"] == b"y" * 10_000


async def test_failed_read_of_a_changed_value_is_retried(cluster: Cluster) -> None:
    client = await cluster.client(host="watcher")
    async with client.watch(prefix="") as watch:
        await _beginning(watch)
        lost = cluster.rule(lambda src, dst, message: LOST if isinstance(message, Get) else None)
        await client.put("large", b"x" * 100_000)
        await asyncio.sleep(2)
        lost()
        assert (await watch.next(10)).value == b"x" * 100_000


@pytest.mark.parametrize(("delay_s", "reads_max"), [(1.5, 1), (12.0, 4)])
async def test_slow_replies_to_reads_are_accepted(cluster: Cluster, delay_s: float, reads_max: int) -> None:
    client = await cluster.client(host="watcher", timeout=5)
    writer = await cluster.client()
    await writer.put("large", b"1" * 10_000, consistency="ALL")
    cluster.rule(lambda src, dst, message: [delay_s] if isinstance(message, GetReply) else None)
    manager = client._core.live().watch_manager
    async with asyncio.timeout(5 * delay_s), client.copy("large") as copy:
        assert copy["large"] == b"1" * 10_000
        before = manager.reads
        await writer.put("large", b"2" * 10_000, consistency="ALL")
        await copy.changed()
        assert copy["large"] == b"2" * 10_000
        assert manager.reads - before <= reads_max


async def test_a_late_reply_does_not_revive_a_forgotten_deletion(cluster: Cluster) -> None:
    client = await cluster.client(host="watcher")
    writer = await cluster.client()
    async with client.copy("large") as copy:
        slow = cluster.rule(lambda src, dst, message: [5.0] if isinstance(message, GetReply) else None)
        await writer.put("large", b"1" * 10_000)
        await asyncio.sleep(0.5)
        slow()
        await writer.delete("large")
        for _ in range(6):
            await asyncio.sleep(1)
            await copy.catch_up()
        assert not copy.changes


async def test_every_task_is_woken_by_a_change_to_a_copy(cluster: Cluster) -> None:
    client = await cluster.client()
    async with client.copy("k") as copy:

        async def follow(work_s: float) -> None:
            while (seen := copy.get("k")) != b"2":
                await asyncio.sleep(work_s if seen else 0)
                await copy.changed(5)

        tasks = [asyncio.create_task(follow(work_s)) for work_s in (0, 0, 1)]
        for value in (b"1", b"2"):
            await asyncio.sleep(0.3)
            await client.put("k", value)
        await asyncio.gather(*tasks)
        with pytest.raises(TimedOut):
            await copy.changed(1)


@pytest.mark.parametrize("way", ["directly", "in wait_for", "in a helper task"])
async def test_a_busy_task_gets_the_change_that_woke_another(cluster: Cluster, way: str) -> None:
    client = await cluster.client()
    async with client.copy("k") as copy:
        applied = {}

        async def helper() -> None:
            await copy.changed()

        async def follow(work_s: float) -> None:
            while True:
                applied[work_s] = copy.get("k")
                await asyncio.sleep(work_s)
                waiting = asyncio.create_task(helper()) if way == "in a helper task" else copy.changed()
                await (asyncio.wait_for(waiting, 60) if way == "in wait_for" else waiting)

        tasks = [asyncio.create_task(follow(work_s)) for work_s in (0, 1)]
        for values in ([b"1"], [b"2", b"3"]):
            for value in values:
                await asyncio.sleep(0.3)
                await client.put("k", value)
            await asyncio.sleep(3)
            assert applied == {0: value, 1: value}
        await cancel_all(tasks)

        async def wait_once() -> None:
            await copy.changed(1)

        with pytest.raises(TimedOut):  # A task that starts now has missed nothing.
            await asyncio.create_task(wait_once())


async def test_a_watch_stops_rereading_a_key_that_no_replica_has(cluster: Cluster) -> None:
    client = await cluster.client()
    manager = client._core.live().watch_manager
    async with client.copy("k") as copy:
        (subscription,) = manager._ranges.values()
        # As if the key had been deleted and collected before the watch could read it.
        subscription.reconciler.report("n0", b"k", record.pack(b"k", b"v", 5, 7), manager.clock.monotonic())
        manager.wake(subscription)
        await cluster.down(2)
        await asyncio.sleep(VERIFY_INTERVAL_S + 1)
        assert subscription.reconciler.overruled  # The replica that is down may have it.
        await cluster.up(2)
        await asyncio.sleep(VERIFY_INTERVAL_S + 1)
        before = manager.reads
        await asyncio.sleep(5)
        assert manager.reads == before
        assert not subscription.reconciler.overruled
        assert not copy.changes


async def test_a_cache_serves_no_expired_value_that_it_read_after_a_suspend(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = await cluster.client()
    writer = await cluster.client()
    await writer.put("k", b"1", ttl_seconds=61)
    boottime = SystemClock().boottime
    with monkeypatch.context() as patch:  # Undone after the loop has stopped, it would restore the loop's frozen clock.
        patch.setattr(SystemClock, "boottime", staticmethod(lambda: boottime() + 60))
        cluster.pass_time(60_000)
        async with client.cache("k", max_stale=10) as cache:
            assert await cache.get("k") == b"1"
            await asyncio.sleep(1.5)
            assert await cache.get("k") is None


async def test_watches_do_not_judge_expiry_by_versions_that_are_ahead(cluster: Cluster) -> None:
    for i in range(3):
        cluster.see_ahead(i, 60_000)
    client = await cluster.client()
    await client.put("k", b"1", ttl_seconds=30)
    expires_at = (await client.get_entry("k")).expires_ms
    assert client._core.time.version_ms() > expires_at > client._core.subscriptions().view.now_ms() + 25_000


async def test_a_watch_does_not_blame_the_nodes_for_a_stall_of_its_own(cluster: Cluster) -> None:
    client = await cluster.client()
    await client.put("k", b"1")
    async with client.watch("k") as watch:
        manager = client._core.subscriptions()
        manager.tick(manager.clock.monotonic() + 60)  # The first tick after the loop was blocked.
        assert (await watch.next(5)).value == b"1"


# --- permissions


@pytest.mark.real_time
async def test_permissions_are_checked_at_the_start_and_when_roles_change(tmp_path: Path) -> None:
    certificates = Certificates(tmp_path / "certs")
    certificates.make("ann", "agent")
    async with Cluster(3, certificates=certificates) as cluster:
        admin = await cluster.client()
        ann = await cluster.client(host="ann")

        async def allow(*prefixes: str) -> None:
            await admin._core.live().query(
                "n0", "access", pack(RoleCommand("set", "agent", Role(prefixes, ("job:",), ())))
            )

        await allow("job:", "plan:")
        with pytest.raises(AccessDenied):
            await ann.watch(prefix="p").next(10)
        async with ann.watch(prefix="plan:") as plans, ann.watch(prefix="job:") as jobs:
            await _beginning(plans)
            await _beginning(jobs)
            await allow("job:")
            with pytest.raises(AccessDenied):
                await plans.next(10)
            await admin.put("job:1", b"x")
            assert (await jobs.next(10)).value == b"x"


# --- the synchronous client


@pytest.fixture(scope="module")
def nodes() -> Iterator[ThreadedCluster]:
    cluster = ThreadedCluster()
    yield cluster
    cluster.stop()


def test_blocking_client_provides_plain_iterators_and_mappings(nodes: ThreadedCluster) -> None:
    with nodes.client() as client:
        client.put("plan:1", b"a")
        with client.watch(prefix="plan:") as watch, client.copy("plan:") as copy:
            assert [next(watch).key, next(watch).complete] == ["plan:1", True]
            client.put("plan:2", b"b")
            assert next(watch).value == b"b"
            copy.changed(10)
            assert dict(copy) == {"plan:1": b"a", "plan:2": b"b"}
            with pytest.raises(TimedOut):
                watch.next(timeout=0.05)
        assert list(watch) == []
        with pytest.raises(InvalidRequest, match="a watch cannot be copied"):
            watch.__reduce__()


def test_every_thread_is_woken_by_a_change_to_a_copy(nodes: ThreadedCluster) -> None:
    with nodes.client() as client, client.copy("mode") as copy, ThreadPoolExecutor(1) as other:
        assert copy.is_complete
        client.put("mode", b"run")
        copy.changed(10)
        other.submit(copy.changed, 10).result()
        with pytest.raises(TimedOut):
            copy.changed(0.01)


def test_blocking_objects_can_be_closed_after_their_client(nodes: ThreadedCluster) -> None:
    with nodes.client() as client, client.watch("a") as watch, client.copy("a"), client.cache("a"):
        client.close()
    with pytest.raises(ClientClosed):
        watch.next(0.01)


async def test_unconnected_client_raises() -> None:
    with pytest.raises(ClientClosed, match="not connected"):
        await DHTClient().watch("k").next()


@pytest.mark.parametrize("nodes", [1, 3, 5])
async def test_the_snapshot_does_not_send_dead_keys(nodes: int) -> None:
    async with Cluster(nodes) as cluster:
        client = await cluster.client(timeout=20)
        dead = [f"k:{i:03}" for i in range(300)]
        await client.delete_many([f"{key}a" for key in dead], consistency="all")
        await client.put_many({f"{key}b": b"1" for key in dead}, ttl_seconds=1, consistency="all")
        await asyncio.gather(*(client.incr(f"{key}c", ttl_seconds=1) for key in dead[::10]))
        await client.put("k:150", b"live")
        cluster.pass_time(120_000)
        async with client.copy("k:") as copy:  # This one has the counters expired by consensus.
            assert dict(copy) == {"k:150": b"live"}
        await until(lambda: not any(node.replica.promises for node in cluster.living()))
        sent: list[bytes] = []
        cluster.rule(lambda src, dst, m: sent.extend(m.keys) if isinstance(m, Changes) else None)
        async with (await cluster.client(timeout=20)).copy("k:") as copy:
            assert dict(copy) == {"k:150": b"live"}
            assert set(sent) == {b"k:150"}
            await client.put("k:200a", b"back")
            await client.delete("k:150")
            await copy.catch_up()
            assert dict(copy) == {"k:200a": b"back"}


async def test_a_consumer_that_passes_its_count_sees_every_change_from_any_task(cluster: Cluster) -> None:
    client = await cluster.client()
    applied = {}
    async with client.copy("k") as copy:

        async def next_value(seen: int) -> tuple[int, bytes]:
            await copy.changed(since=seen)
            return copy.changes, copy["k"]

        async def follow(work_s: float, seen: int) -> None:
            while True:
                seen, applied[work_s] = await asyncio.create_task(next_value(seen))
                await asyncio.sleep(work_s)

        tasks = [asyncio.create_task(follow(work_s, copy.changes)) for work_s in (0, 1)]
        for value in (b"1", b"2"):
            await asyncio.sleep(0.3)
            await client.put("k", value)
        await until(lambda: applied == {0: b"2", 1: b"2"})
        await cancel_all(tasks)
        with pytest.raises(TimedOut):
            await copy.changed(0.1, since=copy.changes)
        with pytest.raises(InvalidRequest, match="since must be a value of `changes`; got 'now'"):
            await copy.changed(since="now")


async def test_nested_helper_tasks_get_a_change_once(cluster: Cluster) -> None:
    client = await cluster.client()
    async with client.copy("k") as copy:

        async def wait(depth: int) -> None:
            copy.get("k")
            await (asyncio.create_task(wait(depth - 1)) if depth else copy.changed(1))

        await client.put("k", b"1")
        await wait(2)
        with pytest.raises(TimedOut):
            await wait(2)


def test_regular_stalls_delay_the_timeout_of_an_unreadable_key_but_do_not_restart_it() -> None:
    timeout = StartTimeout(2, now=0)
    error = to_wire(Unavailable("no quorum"))
    with pytest.raises(Unavailable, match="could not read its initial state"):
        for tick in range(100):
            now = tick / 10 + tick // 10 * 5  # After each second of work, the process stalls for five.
            timeout.check_reads(now)
            timeout.read_failed([b"k"], error, now)
    assert tick > 10
