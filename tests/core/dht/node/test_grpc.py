"""The gRPC service in front of real nodes: single keys, every refusal, deadlines, and the state of the cluster."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest import mock

import pytest
from cluster import LOST, Cluster
from served import (
    BIG,
    EXHAUSTED,
    INVALID,
    LONG,
    PATIENT_S,
    UNAVAILABLE,
    UNKNOWN,
    Served,
    entry_of,
    failure,
    lose,
    serving,
    stored,
)
from waiting import HANG_S, NEVER_S, until

from agi.core.dht.node.grpc import service as service_module
from agi.core.dht.node.grpc.messages import BATCH_KEYS_MAX, CLIENT_ID_BYTES_MAX, cursor_of
from agi.core.dht.proto import dht_pb2 as pb
from agi.core.dht.protocol.wire.messages import Message, ReplicaRead, ReplicaScan, ReplicaWrite
from agi.core.dht.types import KEY_BYTES_MAX, SCAN_LIMIT_MAX, TTL_MS_MAX, VALUE_BYTES_MAX, Consistency

pytestmark = pytest.mark.real_time

# --- single keys


@pytest.mark.parametrize("value", [b"", b"v", bytes(range(256)) * 4096], ids=["empty", "short", "1 MiB"])
@pytest.mark.parametrize("key", ["k", "ключ:鍵:\U0001f600", "a b\n\0", "x" * KEY_BYTES_MAX], ids=range(4))
async def test_get_returns_a_put_value_until_it_is_deleted(key: str, value: bytes) -> None:
    async with Cluster(3) as cluster, serving(cluster.node(0)) as served:
        assert await served.get(key) == pb.GetResponse()
        before_ms = cluster.clocks[0].wall_ms()
        version = await served.put(key, value)
        got = await served.get(key)
        assert got.found
        assert got.record.value == value
        assert got.record.version == version
        assert got.record.updated_at_ms == version >> 16 >= before_ms
        assert got.record.created_at_ms >= before_ms
        assert got.record.expires_at_ms == 0
        assert await served.put(key, value + b"2") > version
        again = await served.get(key)
        assert again.record.value == value + b"2"
        assert again.record.created_at_ms == got.record.created_at_ms
        delete = pb.DeleteRequest(key=key)
        assert (await served.stub.Delete(delete, timeout=PATIENT_S)).existed
        assert not (await served.stub.Delete(delete, timeout=PATIENT_S)).existed
        assert await served.get(key) == pb.GetResponse()


async def test_the_largest_value_fits(one: Served) -> None:
    value = b"x" * VALUE_BYTES_MAX
    key = "k" * KEY_BYTES_MAX
    await one.put(key, value)
    assert (await one.get(key)).record.value == value
    page = await one.scan()
    assert [entry.key for entry in page.entries] == [key]
    assert page.entries[0].record.value == value
    batch = await one.stub.BatchGet(pb.BatchGetRequest(keys=[key]), timeout=PATIENT_S)
    assert batch.results[0].record.value == value


async def test_ttl_is_returned_as_an_expiry_time(one: Served) -> None:
    version = await one.put("k", ttl_ms=3_600_000)
    assert (await one.get("k")).record.expires_at_ms - (version >> 16) in range(3_599_000, 3_601_000)
    await one.put("short", ttl_ms=1)
    async with asyncio.timeout(HANG_S):
        while (await one.get("short")).found:
            pass


async def test_consistency_levels_set_replica_counts_and_default_to_the_configuration() -> None:
    settings = {"dht.replication.read_consistency": "ONE", "dht.replication.write_consistency": "ALL"}
    async with Cluster(3, settings=settings) as cluster, serving(cluster.node(0)) as served:
        await served.put("k")
        await cluster.down(2)
        assert (await failure(served.put("k")))[1].needed == 3  # The configured level is ALL.
        gone = served.stub.Delete(pb.DeleteRequest(key="k"), timeout=PATIENT_S)
        assert (await failure(gone))[1].needed == 3
        assert (await served.get("k", consistency=Consistency.QUORUM)).found
        await served.put("k", b"2", consistency=Consistency.QUORUM)
        await cluster.down(1)
        assert (await served.get("k")).record.value == b"2"  # The configured level is ONE.
        status, detail = await failure(served.get("k", consistency=Consistency.QUORUM))
        assert (status, detail.code, detail.needed, detail.answered) == (UNAVAILABLE, 30, 2, 1)
        assert detail.retryable
        delete = pb.DeleteRequest(key="k", consistency=Consistency.ONE)
        assert (await served.stub.Delete(delete, timeout=PATIENT_S)).existed


# --- refusals

BAD_FENCES = [
    (pb.Fence(), 11),
    (pb.Fence(token=1), 11),
    (pb.Fence(lock="x" * (KEY_BYTES_MAX - 4), token=1), 11),  # With `lock:` this has one byte more than a key may have.
    (pb.Fence(lock="l"), 10),
    (pb.Fence(lock="l", token=1 << 63), 10),
    (pb.Fence(lock="l", token=2**64 - 1), 10),
]
WRITE = pb.TransactRequest.Write(key="k", value=b"v")
REFUSALS: list[tuple[str, Any, int]] = [
    *[("Get", pb.GetRequest(key="k", fence=fence), code) for fence, code in BAD_FENCES],
    *[("Put", pb.PutRequest(key="k", fence=fence), code) for fence, code in BAD_FENCES],
    *[("Put", pb.PutRequest(key="k", if_absent=True, fence=fence), code) for fence, code in BAD_FENCES],
    *[("Delete", pb.DeleteRequest(key="k", fence=fence), code) for fence, code in BAD_FENCES],
    *[("Transact", pb.TransactRequest(writes=[WRITE], fence=fence), code) for fence, code in BAD_FENCES],
    ("Get", pb.GetRequest(fence=pb.Fence(lock="l", token=1)), 11),
    ("Get", pb.GetRequest(key="k", fence=pb.Fence(lock="l", token=1), consistency=5), 14),  # type: ignore[arg-type]
    ("Put", pb.PutRequest(key="k", fence=pb.Fence(lock="l", token=1), value=BIG), 12),
    ("Put", pb.PutRequest(key="k", fence=pb.Fence(lock="l", token=1), ttl_ms=TTL_MS_MAX + 1), 13),
    ("Put", pb.PutRequest(key="k", fence=pb.Fence(lock="l", token=1), if_version=0), 10),
    ("Put", pb.PutRequest(key="k", fence=pb.Fence(lock="l", token=1), if_version=1, if_absent=True), 10),
    ("Put", pb.PutRequest(key="k", fence=pb.Fence(lock="l", token=1), retry=True), 10),
    ("Delete", pb.DeleteRequest(key="k", fence=pb.Fence(lock="l", token=1), if_version=0), 10),
    ("Get", pb.GetRequest(), 11),
    ("Get", pb.GetRequest(key=LONG), 11),
    ("Get", pb.GetRequest(key="é" * (KEY_BYTES_MAX // 2 + 1)), 11),
    ("Get", pb.GetRequest(key="k", consistency=5), 14),  # type: ignore[arg-type]  # a newer client's
    ("Put", pb.PutRequest(value=b"v"), 11),
    ("Put", pb.PutRequest(key=LONG), 11),
    ("Put", pb.PutRequest(key="k", value=BIG), 12),
    ("Put", pb.PutRequest(key="k", ttl_ms=TTL_MS_MAX + 1), 13),
    ("Put", pb.PutRequest(key="k", ttl_ms=2**64 - 1), 13),
    ("Put", pb.PutRequest(key="k", consistency=-1), 14),  # type: ignore[arg-type]
    ("Put", pb.PutRequest(key="k", client_id="c"), 10),
    ("Put", pb.PutRequest(key="k", client_id="c" * (CLIENT_ID_BYTES_MAX + 1), sequence=1), 10),
    ("Put", pb.PutRequest(key="k", client_id="\x1b[2J", sequence=1), 10),
    ("Delete", pb.DeleteRequest(), 11),
    ("Delete", pb.DeleteRequest(key=LONG), 11),
    ("Delete", pb.DeleteRequest(key="k", consistency=99), 14),  # type: ignore[arg-type]
    ("Delete", pb.DeleteRequest(key="k", client_id="c"), 10),
    ("Put", pb.PutRequest(key="k", if_version=0), 10),
    ("Put", pb.PutRequest(key="k", if_version=1 << 63), 10),
    ("Put", pb.PutRequest(key="k", if_version=1, if_absent=True), 10),
    ("Put", pb.PutRequest(key="k", if_version=0, if_absent=True), 10),
    ("Put", pb.PutRequest(key=LONG, if_absent=True), 11),
    ("Put", pb.PutRequest(key="k", if_absent=True, value=BIG), 12),
    ("Put", pb.PutRequest(key="k", if_absent=True, ttl_ms=2**64 - 1), 13),
    ("Put", pb.PutRequest(key="k", if_absent=True, consistency=5), 14),  # type: ignore[arg-type]
    ("Put", pb.PutRequest(key="k", if_absent=True, client_id="c"), 10),
    ("Put", pb.PutRequest(key="k", if_absent=True, retry=True), 10),  # It does not name the call that it repeats.
    ("Put", pb.PutRequest(key="k", client_id="c", sequence=1, retry=True), 10),  # It has no condition.
    ("Delete", pb.DeleteRequest(key="k", if_version=0), 10),
    ("Delete", pb.DeleteRequest(key="k", if_version=2**64 - 1), 10),
    ("Delete", pb.DeleteRequest(key="k", if_version=1, consistency=5), 14),  # type: ignore[arg-type]
    ("Delete", pb.DeleteRequest(key="k", client_id="c", sequence=1, retry=True), 10),
    ("CompareAndSet", pb.CompareAndSetRequest(value=b"v"), 11),
    ("CompareAndSet", pb.CompareAndSetRequest(key="k", value=BIG), 12),
    ("CompareAndSet", pb.CompareAndSetRequest(key="k", expected=BIG), 12),
    ("CompareAndSet", pb.CompareAndSetRequest(key="k", value=b"v", ttl_ms=TTL_MS_MAX + 1), 13),
    ("CompareAndSet", pb.CompareAndSetRequest(key="k", expected=b"v", ttl_ms=5), 10),
    ("CompareAndSet", pb.CompareAndSetRequest(key="k", value=b"v", client_id="c"), 10),
    ("CompareAndSet", pb.CompareAndSetRequest(key="k", value=b"v", retry=True), 10),
    ("Increment", pb.IncrementRequest(delta=1), 11),
    ("Increment", pb.IncrementRequest(key="k", delta=1, ttl_ms=TTL_MS_MAX + 1), 13),
    ("Increment", pb.IncrementRequest(key="k", delta=1, client_id="c"), 10),
    ("Increment", pb.IncrementRequest(key="k", delta=1, client_id="\x1b[2J", sequence=1), 10),
    ("Increment", pb.IncrementRequest(key="k", delta=1, retry=True), 10),
    ("Scan", pb.ScanRequest(limit=SCAN_LIMIT_MAX + 1), 10),
    ("Scan", pb.ScanRequest(prefix=LONG), 11),
    ("Scan", pb.ScanRequest(start=LONG), 11),
    ("Scan", pb.ScanRequest(end=LONG), 11),
    ("Scan", pb.ScanRequest(consistency=7), 14),  # type: ignore[arg-type]
    ("Scan", pb.ScanRequest(cursor=b"x"), 10),
    ("Scan", pb.ScanRequest(cursor=b"twelve bytes"), 10),
    # The cursor belongs to another scan.
    ("Scan", pb.ScanRequest(prefix="a", cursor=cursor_of(b"b", b"b", b"b\xff", reverse=False)), 10),
    ("Scan", pb.ScanRequest(cursor=cursor_of(b"k" * (KEY_BYTES_MAX + 2), b"", b"", reverse=False)), 10),
    ("BatchGet", pb.BatchGetRequest(keys=["k"], consistency=5), 14),  # type: ignore[arg-type]
    ("BatchGet", pb.BatchGetRequest(keys=["k"] * (BATCH_KEYS_MAX + 1)), 10),
    ("BatchPut", pb.BatchPutRequest(consistency=5), 14),  # type: ignore[arg-type]
    ("BatchPut", pb.BatchPutRequest(ttl_ms=TTL_MS_MAX + 1), 13),
    ("BatchPut", pb.BatchPutRequest(entries=[pb.BatchPutRequest.Entry(key="k")], client_id="c"), 10),
    ("BatchDelete", pb.BatchDeleteRequest(keys=["k"], consistency=5), 14),  # type: ignore[arg-type]
    ("Locate", pb.LocateRequest(), 11),
    ("Locate", pb.LocateRequest(key=LONG), 11),
]


async def test_invalid_requests_fail_with_their_error_code(one: Served) -> None:
    for method, request, code in REFUSALS:
        status, detail = await failure(getattr(one.stub, method)(request, timeout=PATIENT_S))
        assert (status, detail.code) == (INVALID, code), (method, str(request)[:100], detail)
        assert not detail.retryable
    assert not (await one.scan()).entries


@pytest.mark.parametrize("body", [b"\x0a\x02\xff\xfe", b"\xff\xff\xff"], ids=["no UTF-8", "no protobuf"])
async def test_an_undecodable_request_is_refused(one: Served, body: bytes) -> None:
    for method in ("Get", "Put", "CompareAndSet", "BatchDelete", "Locate"):
        call = one.channel.unary_unary(f"/agi.core.dht.v1.DHT/{method}")
        status, detail = await failure(call(body, timeout=PATIENT_S))  # type: ignore[arg-type]
        assert (status, detail.code) == (INVALID, 10)


async def test_node_that_is_not_ready_returns_not_ready() -> None:
    methods = {
        "Get": pb.GetRequest(key="k"),
        "Put": pb.PutRequest(key="k"),
        "Delete": pb.DeleteRequest(key="k", if_version=1),
        "CompareAndSet": pb.CompareAndSetRequest(key="k"),
        "Increment": pb.IncrementRequest(key="k"),
        "Scan": pb.ScanRequest(),
        "BatchGet": pb.BatchGetRequest(keys=["k"]),
        "BatchPut": pb.BatchPutRequest(entries=[pb.BatchPutRequest.Entry(key="k")]),
        "BatchDelete": pb.BatchDeleteRequest(keys=["k"]),
        "GetTopology": pb.GetTopologyRequest(),
        "Locate": pb.LocateRequest(key="k"),
    }

    async def all_refused(served: Served, reason: str) -> None:
        for method, request in methods.items():
            status, detail = await failure(getattr(served.stub, method)(request, timeout=PATIENT_S))
            assert (status, detail.code, detail.retryable) == (UNAVAILABLE, 31, True), method
            assert reason in detail.message
        answer = await served.stub.Status(pb.StatusRequest(), timeout=PATIENT_S)
        assert not answer.ready
        assert reason in answer.reason

    cluster = Cluster(3, formed=False)
    cluster.rule(lambda src, dst, message: LOST)
    async with cluster, serving(cluster.node(0)) as served:
        await until(lambda: "n1:7000" in cluster.node(0).waiting_for)
        await all_refused(served, "n1:7000")
        status = await served.stub.Status(pb.StatusRequest(), timeout=PATIENT_S)
        assert status.node_id == "n0"
        assert status.epoch == 0
        assert not status.peers
    async with Cluster(1) as cluster, serving(cluster.node(0)) as served:
        cluster.node(0).stopping = True
        await all_refused(served, "stopping")


# --- deadlines, cancellation, bounds


@contextmanager
def deadline(served: Served, seconds: float) -> Iterator[None]:
    """Gives calls a deadline, and checks that each has its answer by then. The loop's timers judge that, because they
    fire in order. The caller's timer would not wait for a loop that a busy machine has delayed."""
    gateway = served.service._gateway
    loop = asyncio.get_running_loop()
    new_call = gateway.new_call
    answer = gateway._answer
    in_time: list[asyncio.Future[Any]] = []
    timers: list[asyncio.TimerHandle] = []

    def hurried(request: Any, context: Any) -> Any:
        return new_call(request, mock.Mock(wraps=context, time_remaining=lambda: seconds))

    async def watched(future: asyncio.Future[Any], *more: Any) -> Any:
        in_time.append(future)
        timers.append(loop.call_later(seconds, lambda: future.done() or in_time.remove(future)))
        return await answer(future, *more)

    with mock.patch.multiple(gateway, new_call=hurried, _answer=watched):
        yield
    assert len(in_time) == len(timers) > 0, "every call is answered before its deadline"


async def test_a_quorum_that_does_not_answer_is_a_typed_error_before_the_deadline() -> None:
    async with Cluster(3) as cluster, serving(cluster.node(0)) as served:
        cluster.rule(lose(ReplicaWrite, ReplicaRead, ReplicaScan))
        batch = pb.BatchPutRequest(entries=[pb.BatchPutRequest.Entry(key=key, value=b"v") for key in "ab"])
        with deadline(served, 1.0):
            got, put, many, page = await asyncio.gather(
                failure(served.get("k")),
                failure(served.put("k")),
                served.stub.BatchPut(batch, timeout=PATIENT_S),
                failure(served.scan()),
            )
        assert (got[0], got[1].code, got[1].needed, got[1].answered) == (UNAVAILABLE, 30, 2, 1)
        assert (put[0], put[1].code, put[1].needed, put[1].answered) == (UNKNOWN, 40, 2, 1)
        for result in many.results:
            error = result.error
            assert (error.code, error.needed, error.answered, error.retryable) == (40, 2, 1, False)
            assert result.version == 0
        assert (page[0], page[1].code, page[1].needed) == (UNAVAILABLE, 30, 2)


async def test_short_deadlines_also_fail_with_typed_errors() -> None:
    async with Cluster(3) as cluster, serving(cluster.node(0)) as served:
        cluster.rule(lose(ReplicaWrite, ReplicaRead))
        with deadline(served, 0.4):
            assert (await failure(served.get("k")))[1].code == 30
            assert (await failure(served.put("k")))[1].code == 40


async def test_typed_error_arrives_before_the_deadline_whatever_the_coordinator_does(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with Cluster(3) as cluster, serving(cluster.node(0)) as served:
        node = cluster.node(0)
        cluster.rule(lose(ReplicaWrite))
        # Nothing checks deadlines from now on.
        next(task for task in node.tasks if task.get_name() == "tick").cancel()
        with deadline(served, 1.0):
            status, detail = await failure(served.put("k"))
        assert (status, detail.code, detail.needed, detail.answered) == (UNKNOWN, 40, 2, 1)
        monkeypatch.setattr(node.coordinator, "advance", lambda now: None)
        with deadline(served, 0.5):
            status, detail = await failure(served.put("k"))
        assert (status, detail.code, detail.message) == (
            UNKNOWN,
            40,
            "the replicas did not answer by the deadline: the operation may have taken effect",
        )


async def test_a_call_that_was_answered_leaves_no_timer(one: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    late: list[object] = []
    monkeypatch.setattr(one.service._gateway, "_time_out", lambda *what: late.append(what))
    with deadline(one, 0.4):
        await one.get("k")
    await asyncio.sleep(0.5)
    assert not late


async def test_a_call_without_a_deadline_gets_the_configured_one() -> None:
    async with Cluster(3, settings={"dht.network.timeout_ms": 3000}) as cluster, serving(cluster.node(0)) as served:
        cluster.rule(lose(ReplicaWrite))
        began = time.monotonic()
        async with asyncio.timeout(HANG_S):
            status, detail = await failure(served.stub.Put(pb.PutRequest(key="k", value=b"v")))
        assert (status, detail.code) == (UNKNOWN, 40)
        assert time.monotonic() - began > 2.5, "the default is 2 s"


async def test_a_longer_deadline_than_the_configured_one_is_used() -> None:
    async with Cluster(3, settings={"dht.network.timeout_ms": 50}) as cluster, serving(cluster.node(0)) as served:
        cluster.rule(lambda src, dst, message: (0.3,) if isinstance(message, ReplicaWrite) else None)
        await served.put("k")


async def test_cancelled_call_leaks_nothing_but_its_write_may_apply() -> None:
    async with Cluster(3) as cluster, serving(cluster.node(0)) as served:
        node = cluster.node(0)
        assert node.coordinator is not None
        links = [list(peer.links) for peer in node.peers.all.values()]
        heal = cluster.rule(
            lambda src, dst, message: (0.2,) if isinstance(message, ReplicaWrite | ReplicaRead) else None
        )
        calls = [
            served.stub.Put(pb.PutRequest(key="k", value=b"v", client_id="c", sequence=1), timeout=PATIENT_S),
            served.stub.Get(pb.GetRequest(key="k"), timeout=PATIENT_S),
            served.stub.BatchGet(pb.BatchGetRequest(keys=["k"]), timeout=PATIENT_S),
        ]
        await until(lambda: len(served.service._gateway._waiting) == 3)
        for call in calls:
            call.cancel()
        await until(lambda: not served.service._gateway._waiting and not served.service._gateway.in_flight)
        await until(lambda: not node.coordinator.pending and not served.service._gateway._writes)  # type: ignore[union-attr]
        heal()
        version = await served.put("k", client_id="c", sequence=1)
        got = await served.get("k")
        assert got.record.version == version
        assert {version} == stored(cluster, "k")
        assert node.metrics.retries_deduplicated == 1
        assert [peer.links for peer in node.peers.all.values()] == links  # No reply ended a link with an error.


async def test_calls_above_the_concurrency_limit_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(service_module, "CALLS_MAX", 2)
    async with Cluster(3) as cluster, serving(cluster.node(0)) as served:
        await served.put("k")
        heal = cluster.rule(lose(ReplicaRead))
        waiting = [served.stub.Get(pb.GetRequest(key="k"), timeout=PATIENT_S) for _ in range(2)]
        await until(lambda: len(served.service._gateway._waiting) == 2)
        for call in (served.get("k"), served.put("k"), served.stub.Status(pb.StatusRequest(), timeout=PATIENT_S)):
            status, detail = await failure(call)
            assert (status, detail.code, detail.retryable) == (EXHAUSTED, 32, True)
        waiting[0].cancel()
        heal()
        await until(lambda: served.service._gateway.in_flight == 1)
        assert (await served.get("k")).found
        waiting[1].cancel()
        await until(lambda: served.service._gateway.in_flight == 0)


async def test_a_request_level_error_fails_the_whole_call() -> None:
    settings = {"dht.requests.pending_bytes_max_mb": 16}
    async with Cluster(1, settings=settings) as cluster, serving(cluster.node(0)) as served:
        entries = [entry_of(f"k{i}", bytes(7_500_000 if i < 2 else 0)) for i in range(9000)]  # The key counts too.
        status, detail = await failure(served.stub.BatchPut(pb.BatchPutRequest(entries=entries), timeout=PATIENT_S))
        assert (status, detail.code) == (EXHAUSTED, 32)
        await served.put("k", bytes(7_500_000))


async def test_pending_calls_fail_when_the_node_stops() -> None:
    async with Cluster(3) as cluster, serving(cluster.node(0)) as served:
        cluster.rule(lose(ReplicaWrite, ReplicaRead))
        pending = (served.get("k", timeout=NEVER_S), served.put("k", timeout=NEVER_S))
        calls = [asyncio.ensure_future(failure(call)) for call in pending]
        await until(lambda: len(served.service._gateway._waiting) == 2)
        await cluster.down(0, noticed=False)
        await served.service.stop()
        async with asyncio.timeout(HANG_S):
            got, put = await asyncio.gather(*calls)
        assert (got[0], got[1].code, put[0], put[1].code) == (UNAVAILABLE, 30, UNKNOWN, 40)
        assert "stopped" in got[1].message


# --- correlation


async def test_the_correlation_id_reaches_the_replicas() -> None:
    async with Cluster(3) as cluster, serving(cluster.node(0)) as served:
        seen: list[str] = []

        def watch(src: str, dst: str, message: Message) -> None:
            if isinstance(message, ReplicaWrite | ReplicaRead | ReplicaScan) and message.trace not in seen:
                seen.append(message.trace)

        cluster.rule(watch)

        async def traces(trace: str | None, **pair: Any) -> list[str]:
            seen.clear()
            metadata = (("x-correlation-id", trace),) if trace is not None else ()
            more = {"timeout": PATIENT_S, "metadata": metadata}
            await served.stub.Put(pb.PutRequest(key="k", value=b"v", **pair), **more)
            await served.stub.Get(pb.GetRequest(key="k"), **more)
            await served.stub.Scan(pb.ScanRequest(), **more)
            await served.stub.Delete(pb.DeleteRequest(key="k"), **more)
            return seen

        for given in ("job 42/step-7", "x" * 128):
            assert await traces(given) == [given]
        for ignored in ("x" * 129, "", None):
            found = await traces(ignored)
            assert len(found) == 4
            assert all(trace.startswith("grpc-") for trace in found)
        assert "grpc-client:alice:9" in await traces(None, client_id="alice", sequence=9)


# --- the cluster


async def test_topology_locate_and_status_describe_the_cluster() -> None:
    async with Cluster(4) as cluster, serving(cluster.node(0)) as served:
        topology = await served.stub.GetTopology(pb.GetTopologyRequest(), timeout=PATIENT_S)
        assert (topology.cluster, topology.epoch, topology.replication_factor) == ("dht", 1, 3)
        assert topology.hash_algorithm == "xxh3"
        assert [(node.node_id, node.address) for node in topology.nodes] == [(f"n{i}", f"n{i}:7000") for i in range(4)]
        assert all(node.weight == 1 and node.virtual_nodes == 8 for node in topology.nodes)
        assert [node.address for node in topology.nodes] == [cluster.node(i).address for i in range(4)]

        located = await served.stub.Locate(pb.LocateRequest(key="k"), timeout=PATIENT_S)
        ring = cluster.node(0).ring
        assert ring is not None
        assert located.token == ring.token(b"k")
        assert located.epoch == 1
        assert list(located.node_ids) == [f"n{i}" for i in cluster.holders("k")]

        for i in range(9):
            await served.put(f"k{i}", consistency=3)
        status = await served.stub.Status(pb.StatusRequest(), timeout=PATIENT_S)
        assert (status.node_id, status.cluster, status.ready, status.reason) == ("n0", "dht", True, "")
        assert (status.epoch, status.replication_factor, status.failures_tolerated) == (1, 3, 1)
        assert status.protocol_version == 1
        assert status.program_version
        assert status.keys == sum(0 in cluster.holders(f"k{i}") for i in range(9)) > 0
        assert abs(status.started_at_ms - cluster.clocks[0].wall_ms()) < 60_000
        expected = [(f"n{i}", f"n{i}:7000", True, pb.MEMBER_STATUS_ALIVE) for i in (1, 2, 3)]
        assert [(peer.node_id, peer.address, peer.connected, peer.status) for peer in status.peers] == expected
        await cluster.down(2)
        status = await served.stub.Status(pb.StatusRequest(), timeout=PATIENT_S)
        assert [peer.connected for peer in status.peers] == [True, False, True]
        cluster.node(0).detector.leave()
        status = await served.stub.Status(pb.StatusRequest(), timeout=PATIENT_S)
        assert all(peer.status != pb.MEMBER_STATUS_UNSPECIFIED for peer in status.peers)


async def test_failures_tolerated_counts_only_existing_replicas() -> None:
    for nodes, tolerated in ((1, 0), (2, 0), (3, 1)):
        async with Cluster(nodes) as cluster, serving(cluster.node(0)) as served:
            status = await served.stub.Status(pb.StatusRequest(), timeout=PATIENT_S)
            assert status.failures_tolerated == tolerated


async def test_a_traced_call_has_spans_at_the_nodes() -> None:
    async with Cluster(3) as cluster, serving(cluster.node(0)) as served:
        parent = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
        request = pb.PutRequest(key="k", value=b"v", consistency=pb.CONSISTENCY_ALL)
        await served.stub.Put(request, timeout=PATIENT_S, metadata=(("traceparent", parent),))
        await served.put("other")
        found = [span for node in cluster.living() for span in node.spans.of("")]
    first, *others = found
    assert (first.name, first.node_id, first.parent_id) == ("coordinate put", "n0", "b7ad6b7169203331")
    assert [(span.name, span.node_id, span.parent_id) for span in others] == [
        ("replica write", node, first.span_id) for node in ("n1", "n2")
    ]
