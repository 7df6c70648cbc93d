"""The asyncio client's public behaviour: the semantics of each call, batching, failures and deadlines."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Sequence

import pytest
from cluster import CLOCK, LOST, WAIT_S, Cluster
from queue_crashes import in_virtual_time
from waiting import until

import agi.core.dht
from agi.core.dht import (
    BatchError,
    ClientClosed,
    ConnectFailed,
    Consistency,
    DHTClient,
    HelloRefused,
    InvalidAddress,
    InvalidConsistency,
    InvalidKey,
    InvalidRequest,
    InvalidTTL,
    InvalidValue,
    OutcomeUnknown,
    TimedOut,
    Unavailable,
)
from agi.core.dht.client.batching.versions import Versions
from agi.core.dht.client.cluster.view import spread
from agi.core.dht.coordinator.requests import ReplyTo
from agi.core.dht.errors import Overloaded, from_wire, to_wire
from agi.core.dht.node.handlers.queries import QUERIES_MAX
from agi.core.dht.protocol.formats.record import TOMBSTONE
from agi.core.dht.protocol.wire.messages import (
    Delete,
    Get,
    Message,
    Put,
    PutReply,
    Query,
    ReplicaDelete,
    ReplicaPut,
    ReplicaPutReply,
    ReplicaRead,
    ReplicaReadReply,
    ReplicaWrite,
    ReplicaWriteReply,
)
from agi.core.dht.ring import Ring
from agi.core.dht.types import BATCH_BYTES_MAX, KEY_BYTES_MAX, VALUE_BYTES_MAX, Node, replies_needed


def test_public_exports() -> None:
    names = agi.core.dht.__all__
    assert len(names) == len(set(names))
    assert all(hasattr(agi.core.dht, name) for name in names)
    errors = {name for name, value in vars(agi.core.dht.errors).items() if isinstance(value, type)}
    assert {name for name in errors if issubclass(getattr(agi.core.dht.errors, name), Exception)} <= set(names)
    assert set(names) - errors == {
        "Cache", "Codec", "Collection", "CollectionItem", "Consistency", "DHTClient", "DHTConfig", "DHTEntry", "Entry",
        "Fence", "HashRing", "Hit", "Job", "Json", "LiveCopy", "Lock", "LockStatus", "MappingView", "MemberStatus",
        "MessagePack", "NewItem", "Node", "Partition", "Parts", "Queue", "RAW", "SyncCache", "SyncCollection",
        "SyncDHTClient", "SyncJob", "SyncLiveCopy", "SyncLock", "SyncQueue", "SyncTransaction", "SyncWatch", "TEXT",
        "Transaction", "Watch", "WatchEvent", "Arrays",
        "SyncValueReader", "SyncValueWriter", "ValueReader", "ValueWriter",
        "ChangePlan", "ClusterTopology", "KeyLocation", "NodeStatistics", "NodeStatus", "PastEpoch", "RepairReport",
        "SnapshotSummary", "SpanRecord",
        "RateLimit", "Reservation", "SyncRateLimit", "SyncReservation",
        "Stream", "StreamEvent", "StreamWriter", "SyncStream", "SyncStreamWriter",
        "AwaitedJob", "Question", "RunStep",
        "JobHandle", "JobStatus", "Permit", "QueueLimits", "Schedule", "Semaphore", "SyncJobHandle", "SyncPermit",
        "SyncSemaphore", "DeadJob", "Definition", "EntryWithParts", "QueueStatus", "RunningJob", "GroupStatus",
    }  # fmt: skip
    public = {name for name in vars(agi.core.dht) if not name.startswith("_") and name not in names}
    others = {name for name in public if type(getattr(agi.core.dht, name)).__name__ != "module"}
    assert others <= {"TYPE_CHECKING", "annotations"}


# --- single keys


async def test_put_get_basic() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        for level in Consistency:
            key = f"new:{level.name}"
            assert await client.get(key, consistency=level) is None
            assert not await client.exists(key, consistency=level)
            assert await client.get_entry(key, consistency=level) is None
            assert await client.put(key, b"1", consistency=level) > 0
            assert await client.get(key, consistency=Consistency.QUORUM) == b"1"
        assert sum(sum(node.metrics.failures.values()) for node in cluster.living()) == 0


@pytest.mark.parametrize("value", [b"", b"\0", b"x" * 100, bytes(range(256)) * 600])
async def test_values_round_trip_unchanged(value: bytes) -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        await client.put("schlüssel/\u0000/鍵", value)
        assert await client.get("schlüssel/\u0000/鍵") == value
        assert await client.get("schlüssel/\u0000/鍵", consistency="all") == value


async def test_an_overwrite_keeps_created_at_and_a_delete_resets_it() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        first_version = await client.put("k", b"1")
        first = await client.get_entry("k")
        assert first is not None
        assert first.version == first_version
        assert first.key == "k"
        assert first.value == b"1"
        assert first.expires_ms is None
        assert first.created_ms == first.updated_ms == first_version >> 16
        for clock in cluster.clocks:
            clock.ahead_ms = 50
        await client.put("other", b"")  # The client learns the nodes' clocks from this.
        second_version = await client.put("k", b"2")
        second = await client.get_entry("k")
        assert second is not None
        assert second.version == second_version > first_version
        assert second.created_ms == first.created_ms
        assert second.updated_ms >= first.updated_ms + 40
        assert await client.delete("k")
        await client.put("k", b"3")
        third = await client.get_entry("k")
        assert third is not None
        assert third.version > second_version
        assert third.created_ms >= first.created_ms + 40


async def test_versions_grow_whichever_node_coordinates() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        versions = [await client.put("k", b"%d" % i) for i in range(20)]
        assert versions == sorted(set(versions))
        # Every node has coordinated a write.
        assert len({node.metrics.operations["put"] > 0 for node in cluster.living()}) == 1


async def test_delete() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        assert not await client.delete("k")
        await client.put("k", b"1")
        assert await client.delete("k")
        assert not await client.delete("k")
        assert await client.get("k") is None
        assert not await client.exists("k")
        assert await client.get_entry("k") is None
        records = cluster.held("k")
        # The replicas hold a tombstone, not nothing.
        assert all(record is not None and record[16] & TOMBSTONE for record in records)


async def test_a_replica_that_was_down_does_not_resurrect_a_deleted_key() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        await client.put("k", b"1", consistency="ALL")
        await cluster.down(2)
        assert await client.delete("k")
        await cluster.up(2)
        for _ in range(6):
            assert await client.get("k") is None
        assert await client.scan() == []


async def test_ttl_expiry() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        await client.put("k", b"1", ttl_seconds=60)
        await client.put_many({"m1": b"1", "m2": b"2"}, ttl_seconds=60)
        await client.put("kept", b"1", ttl_seconds=60)
        await client.put("kept", b"2")  # A put without a TTL removes the old one.
        await client.put_many({"m3": b"3"}, ttl_seconds=0)
        entry = await client.get_entry("k")
        assert entry is not None
        assert entry.expires_ms is not None
        assert abs(entry.expires_ms - entry.updated_ms - 60_000) <= 1
        cluster.pass_time(59_000)
        assert await client.get("k") == b"1"
        cluster.pass_time(1_500)
        for _ in range(3):
            assert await client.get("k") is None
            assert await client.get_many(["k", "m1", "m2", "kept"]) == {"k": None, "m1": None, "m2": None, "kept": b"2"}
        assert not await client.exists("k")
        assert [key for key, _ in await client.scan()] == ["kept", "m3"]
        assert not await client.delete("m1")  # No live value is left.
        await client.put("k", b"again")
        assert await client.get("k") == b"again"


# --- many keys


async def test_batch_calls_return_a_result_for_each_key() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        items = {f"k{i}": b"%d" % i for i in range(200)}
        versions = await client.put_many(items)
        assert list(versions) == list(items)
        assert len(set(versions.values())) == 200
        assert await client.get_many([*items, "absent"]) == {**items, "absent": None}
        assert await client.delete_many(["k0", "absent", "k1"]) == {"k0": True, "absent": False, "k1": True}
        assert await client.get_many(["k0", "k1", "k2"]) == {"k0": None, "k1": None, "k2": b"2"}
        assert await client.get_many(["k2", "k2"]) == {"k2": b"2"}
        assert await client.get_many([]) == {}
        assert await client.put_many({}) == {}
        assert await client.delete_many([]) == {}


async def test_batch_entries_have_versions_and_timestamps() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        versions = await client.put_many({"a": b"1", "b": b"2"}, ttl_seconds=60)
        versions["c"] = await client.put("c", b"3", if_absent=True)
        entries = await client.get_entries(iter(["a", "c", "absent"]))
        assert entries == {"a": await client.get_entry("a"), "c": await client.get_entry("c"), "absent": None}
        assert [entry and (entry.version, entry.expires_ms is None) for entry in entries.values()] == [
            (versions["a"], False),
            (versions["c"], True),
            None,
        ]
        for name in cluster.names[1:]:
            await cluster.down(cluster.names.index(name))
        with pytest.raises(BatchError) as caught:
            await client.get_entries(["a", "b"], timeout=0.3)
        assert set(caught.value.failed) == {"a", "b"}


async def test_calls_in_one_loop_iteration_are_batched() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        frames: Counter[str] = Counter()

        def count(src: str, dst: str, message: Message) -> None:
            if src == "client":
                frames[type(message).__name__] += 1

        cluster.rule(count)
        await asyncio.gather(*(client.put(f"k{i}", b"%d" % i) for i in range(300)))
        values = await asyncio.gather(*(client.get(f"k{i}") for i in range(300)))
        await asyncio.gather(*(client.delete(f"k{i}") for i in range(300)))
        assert values == [b"%d" % i for i in range(300)]
        assert (frames["ReplicaPut"], frames["ReplicaDelete"]) == (3, 3)
        assert not frames["Put"] + frames["Delete"]
        assert frames["Get"] + frames["ReplicaRead"] <= 2


async def test_a_large_automatic_batch_is_split_into_frames() -> None:
    pad = "k" * (KEY_BYTES_MAX - 8)
    async with Cluster(1, factor=1, settings={"dht.requests.queue_ms": 20_000}) as cluster:
        client = await cluster.client(timeout=20, queue_s=20)
        writes: list[int] = []
        reads: list[int] = []

        def count(src: str, dst: str, message: Message) -> None:
            if isinstance(message, Put | ReplicaPut | Delete | ReplicaDelete):
                writes.append(len(message.keys))
            elif isinstance(message, Get | ReplicaRead):
                reads.append(len(message.keys))

        cluster.rule(count)
        keys = [f"{i:08}{pad}" for i in range(17_000)]  # The keys alone total 17 MiB.
        await asyncio.gather(*(client.put(key, b"") for key in keys))
        assert all(value == b"" for value in await asyncio.gather(*(client.get(key) for key in keys)))
        assert all(await asyncio.gather(*(client.delete(key) for key in keys)))
        assert len(writes) >= 6
        assert sum(writes) == 2 * len(keys)
        assert len(reads) >= 2
        assert sum(reads) >= len(keys)  # Slow reads are hedged.


async def test_values_beyond_one_frame_are_split_on_the_way_in_and_out() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client(timeout=30)
        items = {f"k{i}": bytes([i]) * (2 << 20) for i in range(12)}  # 24 MiB in total.
        frames: list[int] = []
        cluster.rule(
            lambda src, dst, m: (
                frames.append(sum(map(len, m.values))) if isinstance(m, Put) and src == "client" else None
            )
        )
        await client.put_many(items)
        assert max(frames) <= BATCH_BYTES_MAX
        assert sum(frames) == 24 << 20
        assert await client.get_many(items) == items
        assert dict(await client.scan("k")) == items
        got = await asyncio.gather(*(client.get(key) for key in items))
        assert got == list(items.values())


async def test_the_largest_value_that_needs_no_chunks() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client(timeout=30)
        value = b"v" * VALUE_BYTES_MAX
        await client.put("big", value)
        assert await client.get("big") == value
        assert await client.get("big", consistency="ALL") == value
        await client.put_many({"big1": value, "big2": value, "small": b"1"})
        assert await client.get_many(["big1", "big2", "small"]) == {"big1": value, "big2": value, "small": b"1"}
        assert dict(await client.scan("big")) == {"big": value, "big1": value, "big2": value}
        assert not await client.scan("large:")
        other = b"w" * VALUE_BYTES_MAX
        await client.compare_and_set("big", value, other)
        assert await client.get("big") == other


async def test_partly_failed_batch_reports_the_failed_keys_and_keeps_the_rest() -> None:
    async with Cluster(5, settings={"dht.ring.virtual_nodes": 4}) as cluster:
        client = await cluster.client(retry_count=0)
        keys = [f"k{i}" for i in range(200)]
        await client.put_many(dict.fromkeys(keys, b"old"))
        lost = {key for key in keys if {3, 4} <= set(cluster.holders(key))}
        assert 0 < len(lost) < len(keys)
        await cluster.down(3)
        await cluster.down(4)
        with pytest.raises(BatchError) as put:
            await client.put_many(dict.fromkeys(keys, b"new"))
        assert set(put.value.failed) == lost
        for error in put.value.failed.values():
            assert type(error) is Unavailable
            assert (error.needed, error.answered) == (2, 1)
        with pytest.raises(BatchError) as got:
            await client.get_many(keys)
        assert set(got.value.failed) == lost
        good = [key for key in keys if key not in lost]
        assert await client.get_many(good) == dict.fromkeys(good, b"new")
        with pytest.raises(BatchError) as deleted:
            await client.delete_many(keys)
        assert set(deleted.value.failed) == lost
        await cluster.up(3)
        await cluster.up(4)
        left = await client.get_many(keys, timeout=5)
        assert {key for key, value in left.items() if value is not None} == lost
        assert {left[key] for key in lost} == {b"old"}  # No replica wrote a key that got Unavailable.


# --- bad input


async def test_bad_input_is_refused_and_changes_nothing() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        await client.put("k", b"1")
        before = cluster.held("k")
        sent: list[Message] = []
        cluster.rule(
            lambda src, dst, m: sent.append(m) if src == "client" and isinstance(m, Get | Put | Delete) else None
        )
        for bad in ["", "x" * (KEY_BYTES_MAX + 1), "ü" * (KEY_BYTES_MAX // 2 + 1), "\ud800", b"k", 7, None]:
            for call in (client.get, client.exists, client.get_entry, client.delete, client.locate):
                with pytest.raises(InvalidKey):
                    await call(bad)  # type: ignore[operator]
            with pytest.raises(InvalidKey):
                await client.put(bad, b"2")  # type: ignore[arg-type]
            for many in (client.get_many, client.delete_many):
                with pytest.raises(InvalidKey):
                    await many(["k", bad])  # type: ignore[list-item, operator]
            with pytest.raises(InvalidKey):
                await client.put_many({"k": b"2", bad: b"2"})  # type: ignore[dict-item]
        for value in ["text", 1, None, [b"2"], memoryview(bytes(2 * VALUE_BYTES_MAX + 2))[::2]]:
            with pytest.raises(InvalidValue):
                await client.put("k", value)  # type: ignore[arg-type]
            with pytest.raises(InvalidValue):
                await client.put_many({"a": b"2", "k": value})  # type: ignore[dict-item]
        for ttl in [-1, float("nan"), float("inf"), True, "60", 1e12]:
            with pytest.raises(InvalidTTL):
                await client.put("k", b"2", ttl_seconds=ttl)  # type: ignore[arg-type]
            with pytest.raises(InvalidTTL):
                await client.put_many({"k": b"2"}, ttl_seconds=ttl)  # type: ignore[arg-type]
        for level in ["TWO", 9, "", 2.0]:
            with pytest.raises(InvalidConsistency):
                await client.put("k", b"2", consistency=level)  # type: ignore[arg-type]
            for read in (client.get, client.scan):
                with pytest.raises(InvalidConsistency):
                    await read("k", consistency=level)  # type: ignore[operator]
        for timeout in [0, -1, float("nan"), 1e9, "1", True]:
            with pytest.raises(InvalidRequest):
                await client.put("k", b"2", timeout=timeout)  # type: ignore[arg-type]
            with pytest.raises(InvalidRequest):
                await client.get_many(["k"], timeout=timeout)  # type: ignore[arg-type]
        for limit in [0, -1, True, 1.5, None]:
            with pytest.raises(InvalidRequest):
                await client.scan("k", limit)  # type: ignore[arg-type]
        for page_size in [0, 1001, True, 2.5]:
            with pytest.raises(InvalidRequest):
                _ = [pair async for pair in client.iterate("k", page_size=page_size)]  # type: ignore[arg-type]
        assert sent == []
        assert cluster.held("k") == before
        assert await client.get_many(["k", "a"]) == {"k": b"1", "a": None}


async def test_construction_and_connection_are_checked() -> None:
    for options in [{"retry_count": -1}, {"connection_pool_size": 0}, {"timeout": 0}]:
        with pytest.raises(InvalidRequest):
            DHTClient(**options)  # type: ignore[arg-type]
    with pytest.raises(InvalidConsistency):
        DHTClient(read_consistency="TWO")
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        with pytest.raises(InvalidRequest, match="already"):
            await client.connect(["n0:7000"])
    fresh = DHTClient()
    for addresses in [[], "", ",", None, 7000]:
        with pytest.raises(InvalidRequest, match="address"):
            await fresh.connect(addresses)  # type: ignore[arg-type]
    with pytest.raises(InvalidAddress):
        await fresh.connect(["n0"])
    await fresh.close()


async def test_connect_without_addresses_uses_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Cluster(1, factor=1) as cluster:
        client = DHTClient(seed_transport=cluster._transport("x"), data_transport=cluster._transport("x"))
        for unset in ("", " , "):
            monkeypatch.setenv("AGI_DHT_CONNECT", unset)
            with pytest.raises(InvalidRequest, match="AGI_DHT_CONNECT is not set: set it, or pass addresses"):
                await client.connect()
        for given in ("n0", "n0:7000,n1"):
            monkeypatch.setenv("AGI_DHT_CONNECT", given)
            with pytest.raises(InvalidAddress):
                await client.connect()
        monkeypatch.setenv("AGI_DHT_CONNECT", "n7:7000, n0:7000")  # `agi-dht --connect` takes spaces too.
        await client.connect()
        assert await client.get("k") is None
        await client.close()


async def test_a_client_of_another_cluster_is_refused() -> None:
    async with Cluster(1, factor=1) as cluster:
        with pytest.raises(HelloRefused, match="this is cluster 'dht', not 'other'"):
            await cluster.client(cluster="other")
        assert await (await cluster.client(cluster="dht")).get("k") is None


async def test_connect_times_out_if_no_node_responds() -> None:
    async with Cluster(1, factor=1) as cluster:
        client = DHTClient(seed_transport=cluster._transport("x"), data_transport=cluster._transport("x"))
        started = CLOCK.monotonic()
        with pytest.raises(ConnectFailed):
            await client.connect(["n7:7000"], timeout=0.3)
        assert CLOCK.monotonic() - started < 1.0
        with pytest.raises(ConnectFailed, match="n0:7000 was not reached in time"):
            await client.connect(["n0:7000"], timeout=1e-300)
        with pytest.raises(ClientClosed):
            await client.get("k")
        await client.connect(["n0:7000"])  # The client is still usable after a failed attempt.
        assert await client.get("k") is None
        await client.close()


async def test_close_fails_in_flight_and_later_calls() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        with pytest.raises(InvalidRequest, match="already connected"):
            await client.connect(["n0:7000"])
        cluster.rule(lambda src, dst, m: LOST if isinstance(m, PutReply | ReplicaPutReply) else None)
        small = asyncio.create_task(client.put("k", b"1", timeout=30))
        large = asyncio.create_task(client.put("k", b"1" * 200_000, timeout=30))
        await until(lambda: cluster.held("k") != [None] * 3)
        await client.close()
        await client.close()
        for call in (small, large):
            with pytest.raises(ClientClosed):
                await asyncio.wait_for(call, 1)
        for late in (client.get("k"), client.put("k", b"2"), client.delete("k"), client.get_many(["k"]), client.scan()):
            with pytest.raises(ClientClosed):
                await late
        with pytest.raises(ClientClosed, match="the client is closed"):
            await client.connect(["n0:7000"])


async def test_close_fails_calls_made_while_it_releases_its_locks() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client(timeout=60)
        assert await client.try_lock("l") is not None
        cluster.rule(lambda src, dst, m: LOST if isinstance(m, ReplicaReadReply) else None)
        calls = []
        async with asyncio.timeout(WAIT_S):
            while client._core._hold_timer is None:  # Further calls are now held back.
                calls.append(asyncio.create_task(client.get("k")))
                await asyncio.sleep(0)
        calls.append(asyncio.create_task(client.get("k")))  # This one begins only after `close`.
        await client.close()
        ended, waiting = await asyncio.wait(calls, timeout=1)
        assert not waiting
        assert all(isinstance(call.exception(), ClientClosed) for call in ended)


@pytest.mark.parametrize("iterations", [1, 2, 5, 1000])
def test_a_cancelled_close_still_gives_up_locks_and_connections(iterations: int) -> None:
    @in_virtual_time()
    async def run(cluster: Cluster) -> None:
        client = await cluster.client()
        other = await cluster.client()
        await client.queue("q").add(b"job")
        assert await client.queue("q").take()
        assert await client.try_lock("l", ttl=1)
        closing = asyncio.create_task(client.close())
        for _ in range(iterations):
            await asyncio.sleep(0)
        closing.cancel()
        await asyncio.sleep(3)
        assert await other.try_lock("l")
        with pytest.raises(ClientClosed):
            await client.get("k")

    run()


async def test_close_fails_calls_that_are_waiting_to_retry() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client(retry_count=10)
        await cluster.down(1)
        await cluster.down(2)
        call = asyncio.create_task(client.put("k", b"1", timeout=60))
        await until(lambda: cluster.node(0).metrics.failures.get("Unavailable", 0) >= 5)
        await client.close()
        with pytest.raises(ClientClosed):
            await asyncio.wait_for(call, 0.2)


# --- failures


async def test_the_seed_node_may_go_down() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client(0)
        await client.put("k", b"1")
        await cluster.down(0)
        for i in range(10):
            await client.put(f"k{i}", b"2")
            assert await client.get(f"k{i}") == b"2"
        assert await client.get("k") == b"1"
        await cluster.up(0)
        await until(lambda: len(client._core.live().cluster.up) == 3)  # The client uses the node again once it is back.
        await cluster.down(1)
        assert await client.get("k") == b"1"


@pytest.mark.parametrize(
    ("down", "works"),
    [(0, {"ONE": True, "QUORUM": True, "ALL": True}), (1, {"ONE": True, "QUORUM": True, "ALL": False}),
     (2, {"ONE": True, "QUORUM": False, "ALL": False})],
)  # fmt: skip
async def test_consistency_levels(down: int, works: dict[str, bool]) -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client(retry_count=0)
        await client.put("k", b"old", consistency="ALL")
        for i in range(down):
            await cluster.down(2 - i)
        for level, fine in works.items():
            if fine:
                await client.put("k", level.encode(), consistency=level)
                assert await client.get("k", consistency=level) == level.encode()
                continue
            before = cluster.held("k")
            needed = replies_needed(Consistency[level], 3)
            for call in (
                client.put("k", b"lost", consistency=level),
                client.delete("k", consistency=level),
                client.get("k", consistency=level),
                client.scan("k", consistency=level),
            ):
                with pytest.raises(Unavailable) as failed:
                    await call
                assert (failed.value.needed, failed.value.answered) == (needed, 3 - down)
                assert f"needed {needed} replicas, {3 - down} answered" in str(failed.value)
            assert cluster.held("k") == before


async def test_lost_acknowledgements_leave_the_outcome_unknown() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        cluster.rule(lambda src, dst, m: LOST if isinstance(m, ReplicaWriteReply | ReplicaPutReply) else None)
        with pytest.raises(OutcomeUnknown) as failed:
            await client.put("k", b"1", timeout=0.4)
        assert (failed.value.needed, failed.value.answered) == (0, 0) or failed.value.needed == 2
        assert None not in cluster.held("k")  # The write was applied, so Unavailable would be wrong.
        with pytest.raises(OutcomeUnknown):
            await client.delete("k", timeout=0.4)
        with pytest.raises(BatchError) as many:
            await client.put_many({"a": b"1", "b": b"2"}, timeout=0.4)
        assert all(isinstance(error, OutcomeUnknown) for error in many.value.failed.values())


@pytest.mark.parametrize("silent", ["requests", "replies", "replicas"])
async def test_every_call_finishes_by_its_deadline(silent: str) -> None:
    def rule(src: str, dst: str, message: Message) -> Sequence[float] | None:
        if silent == "requests":
            return LOST if src == "client" and type(message).__name__ not in ("Ping", "Pong", "Hello") else None
        if silent == "replies":
            return LOST if dst == "client" and type(message).__name__.endswith("Reply") else None
        return LOST if isinstance(message, ReplicaRead | ReplicaWrite | ReplicaPut | ReplicaDelete) else None

    async with Cluster(3) as cluster:
        client = await cluster.client()
        cluster.rule(rule)
        for round_ in range(3):  # This also holds after replicas have been slow for a while.
            calls = [
                *(client.get(f"k{i}", timeout=0.3) for i in range(40)),
                client.get("k", timeout=0.3, consistency="ALL"),
                client.get_many([f"k{i}" for i in range(100)], timeout=0.3),
                client.put("k", b"1", timeout=0.3),
                client.put("k", b"1" * 200_000, timeout=0.3),
                client.delete("k", timeout=0.3),
            ]
            if silent != "replicas":
                calls.append(client.scan(timeout=0.3))
            due: list[float] = []  # Can be late if the machine stalls.
            asyncio.get_running_loop().call_later(0.3, lambda due=due: due.append(CLOCK.monotonic()))
            results = await asyncio.gather(*calls, return_exceptions=True)
            assert not due or CLOCK.monotonic() - due[0] < 0.25, round_
            kinds = {type(result) for result in results}
            assert kinds <= {Unavailable, TimedOut, OutcomeUnknown, BatchError}, kinds
            reads = results[:41]
            assert {type(result) for result in reads} == {TimedOut}


async def test_a_put_of_unknown_outcome_is_retried_only_with_retry_unknown(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Versions, "stamp", lambda *_: None)  # The coordinator assigns them, as an older node does.
    async with Cluster(3) as cluster:
        careful = await cluster.client(coordinated=True)
        careless = await cluster.client(coordinated=True, retry_unknown=True)
        puts: list[str] = []
        cluster.rule(lambda src, dst, m: puts.append(dst) if isinstance(m, Put) else None)
        for client, tries in ((careful, 1), (careless, 2)):
            puts.clear()
            drop = cluster.rule(lambda src, dst, m: LOST if isinstance(m, PutReply) else None)
            call = asyncio.create_task(client.put("k", b"1", timeout=5))
            await until(lambda: puts)
            coordinator = int(puts[0][1])
            await until(lambda: None not in cluster.held("k"))
            drop()
            await cluster.down(coordinator)
            if tries == 1:
                with pytest.raises(OutcomeUnknown):
                    await call
            else:
                assert await call > 0
            assert len(puts) == tries
            await cluster.up(coordinator)


async def test_a_write_whose_link_broke_is_retried_at_the_same_node_and_applied_once(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(Versions, "stamp", lambda *_: None)  # The coordinator assigns them, as an older node does.
    async with Cluster(3) as cluster:
        client = await cluster.client(coordinated=True)
        puts: list[Put] = []
        cluster.rule(lambda src, dst, m: puts.append(m) if isinstance(m, Put) else None)
        drop = cluster.rule(lambda src, dst, m: LOST if isinstance(m, PutReply) else None)
        call = asyncio.create_task(client.put("k", b"1", timeout=5))
        await until(lambda: None not in cluster.held("k"))
        before = cluster.held("k")
        drop()
        for remote in list(client._core.live().cluster.up):
            cluster.network.cut(remote.links[0])
        version = await call
        assert [put.retry for put in puts] == [False, True]
        assert puts[0].id == puts[1].id
        assert cluster.held("k") == before
        assert before[0] is not None
        assert version == int.from_bytes(before[0][:8], "big")


async def test_a_duplicate_reply_counts_once_towards_the_quorum() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        await client.put("k", b"old", consistency="ALL")
        await cluster.down(2)
        await client.put("k", b"new")
        await cluster.up(2)
        await until(lambda: len(client._core.live().cluster.up) == 3)
        stale: list[bool] = []

        def rule(src: str, dst: str, message: Message) -> Sequence[float] | None:
            if dst != "client" or not isinstance(message, ReplicaReadReply):
                return None
            if src == "n2":
                stale.append(True)
                return (0.0, 0.0)
            return (0.02,)

        cluster.rule(rule)
        for _ in range(6):
            assert await client.get("k") == b"new"
            cluster.plant(2, "k", b"old", at_ms=1)
        assert stale


# --- the cluster


async def test_keys_are_stored_on_their_replicas_and_survive_a_node_failure() -> None:
    async with Cluster(5) as cluster:
        client = await cluster.client()
        asked: list[tuple[str, Message]] = []
        cluster.rule(
            lambda src, dst, m: (
                asked.append((dst, m)) if src == "client" and isinstance(m, Get | Put | Delete | ReplicaRead) else None
            )
        )
        items = {f"k{i}": b"%d" % i for i in range(300)}
        await client.put_many(items)
        for key in list(items)[:30]:
            await client.put(key, items[key])
            assert await client.get(key) == items[key]
        assert await client.get_many(items) == items
        many, *others = asked
        assert len(many[1].keys) == 300  # type: ignore[attr-defined]
        for dst, message in others:
            for key in message.keys:  # type: ignore[attr-defined]
                assert int(dst[1]) in cluster.holders(key.decode())
        for key in items:
            held = [i for i, record in enumerate(cluster.held(key)) if record is not None]
            assert held == sorted(cluster.holders(key))
        await cluster.down(1)
        assert await client.get_many(items) == items
        assert (await client.put_many(items)).keys() == items.keys()
        assert await client.delete_many(items) == dict.fromkeys(items, True)
        assert set((await client.get_many(items)).values()) == {None}


async def test_small_batches_use_one_coordinator_and_large_ones_are_routed_to_replicas() -> None:
    ring = Ring([Node(name, "127.0.0.1", 7000) for name in "abcde"], factor=3)
    for count in (1, 2, 1000):
        ((name, places),) = spread([b"%d" % i for i in range(count)], list("abcde"), ring).items()
        assert places == list(range(count))
        assert name in "abcde"
    assert spread([b"1"], list("abcde"), ring).keys() <= {*ring.replicas(b"1")}
    keys = [b"%d" % i for i in range(1001)]
    dealt = spread(keys, list("abcde"), ring)
    assert sorted(place for places in dealt.values() for place in places) == list(range(1001))
    assert all(name in ring.replicas(keys[place]) for name, places in dealt.items() for place in places)


async def test_cluster_queries() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        await client.put("k", b"1")
        topology = await client.topology()
        assert topology["cluster"] == "dht"
        assert topology["epoch"] == 1
        assert topology["factor"] == 3
        assert [member["node_id"] for member in topology["members"]] == ["n0", "n1", "n2"]
        located = await client.locate("k")
        assert {name: held["state"] for name, held in located["replicas"].items()} == dict.fromkeys(
            ["n0", "n1", "n2"], "live"
        )
        await cluster.down(1)
        status = await client.status()
        assert status["n0"]["ready"]
        assert "error" in status["n1"]
        assert status["n2"]["keys"] == 1
        stats = await client.stats()
        assert sum(stats[name]["puts"] for name in ("n0", "n2")) <= 1
        assert "error" in stats["n1"]
        assert (await client.locate("k"))["replicas"]["n1"]["state"] == "unreachable"


@pytest.mark.real_time
async def test_a_large_value_does_not_delay_small_ones() -> None:
    """Large frames use separate links, which avoids head-of-line blocking."""
    async with Cluster(3, loopback=True) as cluster:
        client = await cluster.client(timeout=30)
        bulk = {f"big{i}": b"v" * (6 << 20) for i in range(4)}
        load = [asyncio.create_task(client.put(key, value)) for key, value in bulk.items()]
        nodes = client._core.live().cluster.up
        assert [len(node.links) for node in nodes] == [1, 1, 1]
        small: list[float] = []
        while not all(task.done() for task in load):
            started = CLOCK.monotonic()
            await client.put("small", b"1")
            small.append(CLOCK.monotonic() - started)
        await asyncio.gather(*load)
        assert small
        await until(lambda: [len(node.links) for node in nodes] == [2, 2, 2])
        for key, value in bulk.items():
            assert await client.get(key) == value


async def test_retry_count_defaults_to_the_clusters_setting() -> None:
    """A failure is retried `network.retry_count` times, and a busy node's refusal until the deadline."""
    cases = [(Unavailable, None, [2]), (Unavailable, 0, [1]), (Overloaded, 0, [1]), (Overloaded, 2, [3])]
    for error, own, tries in [*cases, (Overloaded, None, range(5, 10))]:
        async with Cluster(1, factor=1, settings={"dht.network.retry_count": 1}) as cluster:
            client = await cluster.client(coordinated=True, **({} if own is None else {"retry_count": own}))
            asked = []
            coordinator = cluster.node(0).coordinator
            assert coordinator is not None

            def refuse(request: Put, reply: ReplyTo, *_: str, asked: list[Put] = asked, error=error) -> None:
                asked.append(request)
                reply(PutReply(request.id, [], None, to_wire(error("full"))))

            coordinator.write = refuse  # type: ignore[method-assign]
            with pytest.raises(error):
                await client.put("k", b"v")
            assert len(asked) in tries


async def test_in_flight_queries_at_a_node_are_bounded() -> None:
    async with Cluster(1, factor=1) as cluster:
        node = cluster.node(0)
        release = asyncio.Event()

        async def slow(what: str, key: bytes) -> bytes:
            await release.wait()
            return b"\x80"

        node.queries.answer = slow  # type: ignore[method-assign]
        wire = await cluster.wire(0)
        waiting = [asyncio.ensure_future(wire.ask(Query(0, "stats", 5000))) for _ in range(QUERIES_MAX)]
        await asyncio.sleep(0)
        reply = await wire.ask(Query(0, "stats", 5000))
        assert isinstance(from_wire(*reply.error), Overloaded)
        release.set()
        assert all(answer.error is None for answer in await asyncio.gather(*waiting))
        assert (await wire.ask(Query(0, "stats", 5000))).error is None
