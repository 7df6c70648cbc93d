"""The gRPC service: retried writes, consensus operations and fencing."""

from __future__ import annotations

import asyncio
from typing import Any

import grpc
import pytest
from cluster import LOST, Cluster
from served import (
    FAILED,
    INVALID,
    PATIENT_S,
    UNAVAILABLE,
    UNKNOWN,
    Served,
    entry_of,
    failure,
    lose,
    serving,
    stored,
    timed_out,
)
from waiting import until

from agi.core.dht.errors import FenceRejected, VersionConflict
from agi.core.dht.proto import dht_pb2 as pb
from agi.core.dht.protocol.registers.consensus import COUNTER_MAX, HISTORY_OPS, MOVE_AFTER_S, is_register
from agi.core.dht.protocol.registers.lineage import Lineage
from agi.core.dht.protocol.wire.messages import (
    Message,
    Put,
    RegisterAccept,
    RegisterPrepare,
    RegisterPromises,
    ReplicaWrite,
)
from agi.core.dht.types import Consistency, Fence

pytestmark = pytest.mark.real_time

# --- retries


async def test_a_retried_write_is_deduplicated() -> None:
    async with Cluster(3) as cluster, serving(cluster.node(0)) as served:
        pair: dict[str, Any] = {"client_id": "alice", "sequence": 1}
        first = await served.put("k", b"1", **pair)
        between = await served.put("k", b"2", client_id="alice", sequence=2)
        assert await served.put("k", b"1", **pair) == first
        assert (await served.get("k")).record.version == between
        other = await served.put("k", b"3", client_id="bob", sequence=1)
        assert (await served.get("k")).record.version == other > between

        delete = pb.DeleteRequest(key="k", client_id="alice", sequence=3)
        assert (await served.stub.Delete(delete, timeout=PATIENT_S)).existed
        assert (await served.stub.Delete(delete, timeout=PATIENT_S)).existed  # The first answer is repeated.
        entries = [pb.BatchPutRequest.Entry(key=key, value=b"v") for key in ("a", "b", "")]
        batch = pb.BatchPutRequest(entries=entries, client_id="alice", sequence=4)
        done = await served.stub.BatchPut(batch, timeout=PATIENT_S)
        assert await served.stub.BatchPut(batch, timeout=PATIENT_S) == done
        gone = pb.BatchDeleteRequest(keys=["a", "x"], client_id="alice", sequence=5)
        for _ in range(2):
            answer = await served.stub.BatchDelete(gone, timeout=PATIENT_S)
            assert [result.existed for result in answer.results] == [True, False]
        assert cluster.node(0).metrics.retries_deduplicated == 4


async def test_writes_without_a_client_id_are_never_deduplicated() -> None:
    async with Cluster(1) as cluster, serving(cluster.node(0)) as first, serving(cluster.node(0)) as second:
        versions = [await served.put("k", sequence=1) for served in (first, second, first, second)]
        assert sorted(set(versions)) == versions


async def test_reusing_an_id_for_a_different_write_is_refused(one: Served) -> None:
    version = await one.put("k", client_id="c", sequence=1)
    entry = pb.BatchPutRequest.Entry(key="k", value=b"other")
    for call in (
        one.stub.Delete(pb.DeleteRequest(key="k", client_id="c", sequence=1), timeout=PATIENT_S),
        one.stub.BatchPut(pb.BatchPutRequest(entries=[entry] * 2, client_id="c", sequence=1), timeout=PATIENT_S),
    ):
        status, detail = await failure(call)
        assert (status, detail.code) == (INVALID, 10)
    assert (await one.get("k")).record.version == version


async def test_grpc_and_native_client_ids_do_not_collide() -> None:
    async with Cluster(1) as cluster, serving(cluster.node(0)) as served:
        wire = await cluster.wire(0, "alice")
        native = await wire.ask(Put(7, Consistency.QUORUM, 5000, [b"k"], [b"native"]))
        assert await served.put("k", b"foreign", client_id="alice", sequence=7) > native.versions[0]
        assert (await served.get("k")).record.value == b"foreign"


async def test_retries_join_an_in_flight_write() -> None:
    async with Cluster(3) as cluster, serving(cluster.node(0)) as served:
        writes: list[Message] = []

        def slow(src: str, dst: str, message: Message) -> Any:
            if not isinstance(message, ReplicaWrite):
                return None
            writes.append(message)
            return (0.3,)

        cluster.rule(slow)
        pair: dict[str, Any] = {"client_id": "alice", "sequence": 1}
        gone = served.stub.Put(pb.PutRequest(key="k", value=b"v", **pair), timeout=PATIENT_S)
        await until(lambda: writes)
        calls = [asyncio.ensure_future(served.put("k", **pair)) for _ in range(3)]
        await until(lambda: len(served.service._gateway._waiting) == 4)
        gone.cancel()
        await until(lambda: len(served.service._gateway._waiting) == 3)
        assert [len(waiting) for waiting in served.service._gateway._writes.values()] == [3]
        versions = set(await asyncio.gather(*calls))
        assert len(versions) == 1
        assert len(writes) == 2
        await until(lambda: stored(cluster, "k") == versions and None not in cluster.held("k"))
        assert not served.service._gateway._writes
        assert not served.service._gateway._waiting


async def test_a_write_that_stored_nothing_runs_again_on_retry() -> None:
    async with Cluster(3) as cluster, serving(cluster.node(0)) as served:
        await cluster.down(1)
        await cluster.down(2)
        pair: dict[str, Any] = {"client_id": "alice", "sequence": 1}
        for _ in range(2):
            status, detail = await failure(served.put("k", **pair))
            assert (status, detail.code, detail.needed, detail.answered) == (UNAVAILABLE, 30, 2, 1)
        await cluster.up(1)
        version = await served.put("k", **pair)
        assert await served.put("k", **pair) == version
        assert (await served.get("k")).record.version == version


async def test_a_write_with_unknown_outcome_does_not_run_again_on_retry() -> None:
    async with Cluster(3) as cluster, serving(cluster.node(0)) as served:
        heal = cluster.rule(lose(ReplicaWrite))
        pair: dict[str, Any] = {"client_id": "alice", "sequence": 1}
        assert (await timed_out(served.put("k", **pair)))[1].code == 40
        heal()
        version = await served.put("k", b"newer")
        status, detail = await failure(served.put("k", **pair))
        assert (status, detail.code) == (UNKNOWN, 40)  # The first answer is repeated.
        assert (await served.get("k")).record.version == version


# --- under consensus


async def test_a_write_can_be_conditional_on_a_version_or_on_absence() -> None:
    async with Cluster(3) as cluster, serving(cluster.node(0)) as served, serving(cluster.node(1)) as other:
        first = await served.put("k", b"1", if_absent=True)
        status, detail = await failure(other.put("k", b"x", if_absent=True))
        assert (status, detail.code, detail.current_version, detail.retryable) == (FAILED, 43, first, False)
        second = await other.put("k", b"2", if_version=first, ttl_ms=3_600_000)
        assert second > first
        for call in (served.put("k", b"x", if_version=first), served.delete("k", if_version=first)):
            status, detail = await failure(call)
            assert (status, detail.code, detail.current_version) == (FAILED, 43, second)
        got = await served.get("k", consistency=Consistency.LINEARIZABLE)
        assert (got.record.value, got.record.version) == (b"2", second)
        assert got.record.expires_at_ms - got.record.updated_at_ms in range(3_599_000, 3_601_000)
        assert await served.delete("k", if_version=second)
        for call in (served.put("k", b"x", if_version=second), served.delete("k", if_version=second)):
            status, detail = await failure(call)
            assert (status, detail.code, detail.current_version) == (FAILED, 43, 0)
        assert await other.put("k", b"3", if_absent=True) > second
        assert (await other.get("k")).record.value == b"3"


async def test_compare_and_set_compares_the_value() -> None:
    async with Cluster(3) as cluster, serving(cluster.node(0)) as served, serving(cluster.node(1)) as other:
        first = await served.swap("k", None, b"")
        status, detail = await failure(other.swap("k", None, b"x"))  # An empty value is still a value.
        assert (status, detail.code, detail.current_version) == (FAILED, 43, first)
        second = await other.swap("k", b"", b"2", ttl_ms=3_600_000)
        status, detail = await failure(served.swap("k", b"", b"x"))
        assert (status, detail.code, detail.current_version) == (FAILED, 43, second > first and second)
        assert (await served.get("k")).record.value == b"2"
        assert (await served.get("k")).record.expires_at_ms
        assert await served.swap("k", b"2", None) > second
        assert not (await other.get("k")).found
        status, detail = await failure(served.swap("k", b"2", None))
        assert (status, detail.code, detail.current_version) == (FAILED, 43, 0)


async def test_increment_updates_a_counter() -> None:
    async with Cluster(3) as cluster, serving(cluster.node(0)) as served, serving(cluster.node(1)) as other:
        # A value remembers this many operations. With more, an overtaken one may end in OutcomeUnknown.
        seen = await asyncio.gather(*(served.add("n") for _ in range(8)), *(other.add("n") for _ in range(8)))
        assert sorted(seen) == list(range(1, 17))
        answer = await served.stub.Increment(
            pb.IncrementRequest(key="n", delta=-26, ttl_ms=3_600_000), timeout=PATIENT_S
        )
        got = (await other.get("n")).record
        assert (answer.value, answer.version) == (-10, got.version)
        assert got.value == b"-10"
        assert got.expires_at_ms
        assert await other.add("n", 0) == -10
        assert (await other.get("n")).record.expires_at_ms == got.expires_at_ms


async def test_a_new_value_keeps_the_expiry(one: Served) -> None:
    await one.put("k", b"1", ttl_ms=60_000)
    expires = (await one.get("k")).record.expires_at_ms
    await one.put("k", b"2", keep_ttl=True)
    swap = pb.CompareAndSetRequest(key="k", expected=b"2", value=b"3", keep_ttl=True)
    await one.stub.CompareAndSet(swap, timeout=PATIENT_S)
    got = (await one.get("k")).record
    assert (got.value, got.expires_at_ms) == (b"3", expires)
    swap.ttl_ms = 5
    status, detail = await failure(one.stub.CompareAndSet(swap, timeout=PATIENT_S))
    assert (status, detail.code) == (INVALID, 10)


async def test_touch_sets_the_expiry(one: Served) -> None:
    await one.put("k", b"1")
    for ttl_ms in (60_000, 0):
        touched = await one.stub.Touch(pb.TouchRequest(key="k", ttl_ms=ttl_ms), timeout=PATIENT_S)
        got = (await one.get("k")).record
        assert (touched.found, touched.version, got.value) == (True, got.version, b"1")
        assert bool(got.expires_at_ms) == bool(ttl_ms)
    assert await one.stub.Touch(pb.TouchRequest(key="x", ttl_ms=1), timeout=PATIENT_S) == pb.TouchResponse()
    assert one.service._node.client_calls.operations["update"].keys == 3, "each call counts once"


async def test_increment_leaves_a_non_counter_unchanged(one: Served) -> None:
    versions = [await one.put("word", b"word"), await one.put("n", b"%d" % COUNTER_MAX)]
    for key, delta in (("word", 1), ("word", 0), ("n", 1), ("n", COUNTER_MAX)):
        status, detail = await failure(one.add(key, delta))
        assert (status, detail.code, detail.current_version) == (INVALID, 16, 0)
    assert [(await one.get(key)).record.version for key in ("word", "n")] == versions


async def test_linearizable_level_puts_keys_under_consensus() -> None:
    async with Cluster(3) as cluster, serving(cluster.node(0)) as served, serving(cluster.node(1)) as other:
        level: dict[str, Any] = {"consistency": Consistency.LINEARIZABLE}
        version = await served.put("k", b"1", **level)
        assert all(is_register(record) for record in cluster.held("k") if record is not None)
        page = await other.scan(**level)
        assert [(entry.key, entry.record.value, entry.record.version) for entry in page.entries] == [
            ("k", b"1", version)
        ]
        await served.stub.BatchPut(pb.BatchPutRequest(entries=[entry_of("b", b"2")], **level), timeout=PATIENT_S)
        got = await other.stub.BatchGet(pb.BatchGetRequest(keys=["b", "k"], **level), timeout=PATIENT_S)
        assert [result.record.value for result in got.results] == [b"2", b"1"]
        assert await other.delete("k", **level)
        assert not await served.delete("k", **level)
        assert not (await served.get("k", **level)).found


async def test_retried_operation_takes_effect_once_at_any_node() -> None:
    async with Cluster(3) as cluster, serving(cluster.node(0)) as served, serving(cluster.node(1)) as other:
        pair: dict[str, Any] = {"client_id": "alice", "sequence": 1}
        for again in (served, served, other):
            assert await again.add("n", 5, **pair) == 5
        assert await other.add("n", 5, retry=True, **pair) == 5
        assert await served.add("n", 5, client_id="alice", sequence=2) == 10
        assert await served.add("n", 5, client_id="bob", sequence=1) == 15
        pair["sequence"] = 7
        put = await served.put("k", b"1", if_absent=True, **pair)
        assert {await again.put("k", b"1", if_absent=True, **pair) for again in (served, other)} == {put}
        pair["sequence"] = 3
        swapped = await served.swap("k", b"1", b"2", **pair)
        assert {await again.swap("k", b"1", b"2", **pair) for again in (served, other)} == {swapped}
        pair["sequence"] = 4
        for again in (served, other):
            assert await again.delete("k", if_version=swapped, **pair)
        assert cluster.node(0).metrics.retries_deduplicated == 3
        calls = [served.add("m", client_id="c", sequence=9) for _ in range(5)]
        assert await asyncio.gather(*calls) == [1] * 5
        assert cluster.node(0).metrics.retries_deduplicated == 7  # Four shared the first one's result.


async def test_operation_without_a_client_id_is_never_deduplicated(one: Served) -> None:
    assert [await one.add("n", sequence=1) for _ in range(3)] == [1, 2, 3]


async def test_an_id_can_be_reused_after_a_conflict(one: Served) -> None:
    pair: dict[str, Any] = {"client_id": "alice", "sequence": 1}
    version = await one.put("k", b"1")
    for _ in range(2):
        assert (await failure(one.swap("k", b"2", b"3", **pair)))[1].current_version == version
    version = await one.put("k", b"2")
    assert await one.swap("k", b"2", b"3", **pair) > version


async def test_a_refused_retry_is_final(one: Served) -> None:
    """The first attempt may still be in flight. The caller was told that nothing happened, so it must have no
    effect."""
    pair: dict[str, Any] = {"client_id": "alice", "sequence": 1}
    await one.put("k", b"1")
    await failure(one.swap("k", b"2", b"3", retry=True, **pair))
    version = await one.put("k", b"2")
    for retry in (False, True):
        status, detail = await failure(one.swap("k", b"2", b"3", retry=retry, **pair))
        assert (status, detail.current_version) == (grpc.StatusCode.FAILED_PRECONDITION, version)
    assert (await one.get("k")).record.value == b"2"


async def test_an_operation_id_cannot_be_reused_for_different_content(one: Served) -> None:
    pair: dict[str, Any] = {"client_id": "alice", "sequence": 1}
    await one.add("n", **pair)
    for call in (one.add("n", 2, **pair), one.add("m", **pair), one.swap("n", b"1", b"7", **pair)):
        status, detail = await failure(call)
        assert (status, detail.code) == (INVALID, 10)
    assert (await one.get("n")).record.value == b"1"


async def test_only_late_retries_on_a_hot_key_have_an_unknown_outcome() -> None:
    async with Cluster(3) as cluster, serving(cluster.node(0)) as served, serving(cluster.node(1)) as other:
        pair: dict[str, Any] = {"client_id": "alice", "sequence": 1}
        assert await served.add("n", **pair) == 1
        for number in range(2, HISTORY_OPS + 4):
            assert await served.add("n", client_id="alice", sequence=number) == number
        assert await served.add("n", **pair) == 1  # This node remembers the result longer.
        cluster.node(1).acceptor.lineage = Lineage()  # As after a restart.
        status, detail = await failure(other.add("n", retry=True, **pair))
        assert (status, detail.code, detail.retryable) == (UNKNOWN, 40, False)
        assert (await other.get("n")).record.value == b"%d" % (HISTORY_OPS + 3)


async def test_a_partitioned_node_does_not_reapply_an_operation(monkeypatch: pytest.MonkeyPatch) -> None:
    # A real link would break instead of losing the promises, which also restarts the round.
    monkeypatch.setattr("agi.core.dht.coordinator.phases.phase_deadline", lambda now, _: now + 1)
    async with Cluster(3) as cluster, serving(cluster.node(0)) as served, serving(cluster.node(1)) as other:
        pair: dict[str, Any] = {"client_id": "alice", "sequence": 1}
        heal = cluster.rule(lambda src, dst, m: LOST if dst == "n0" and isinstance(m, RegisterPromises) else None)
        gone = served.stub.Increment(pb.IncrementRequest(key="n", delta=1000, **pair), timeout=6 * PATIENT_S)
        await until(lambda: served.service._gateway._waiting)
        gone.cancel()
        assert await other.add("n", 1000, retry=True, **pair) == 1000
        for _ in range(HISTORY_OPS + 1):  # The first operation has now left the deduplication window.
            await other.add("n")
        clock = cluster.clocks[0]
        boottime = clock.boottime
        monkeypatch.setattr(clock, "boottime", lambda: boottime() + MOVE_AFTER_S)
        heal()
        proposer = cluster.node(0).coordinator.proposer  # type: ignore[union-attr]
        await until(lambda: not proposer.pending)
        assert await other.add("n", 0) == 1000 + HISTORY_OPS + 1


async def test_operation_ids_of_different_clients_do_not_collide(one: Served) -> None:
    await one.add("n", 5, client_id="a:1", sequence=1)
    entries = [pb.BatchPutRequest.Entry(key=key, value=b"7") for key in ("x", "n")]
    batch = pb.BatchPutRequest(entries=entries, client_id="a", sequence=1)
    reply = await one.stub.BatchPut(batch, timeout=PATIENT_S)
    assert not any(result.HasField("error") for result in reply.results)
    assert (await one.get("n")).record.value == b"7"


async def test_a_leaving_node_returns_cached_results_to_retries() -> None:
    async with Cluster(1) as cluster, serving(cluster.node(0)) as served:
        pair: dict[str, Any] = {"client_id": "alice", "sequence": 1}
        version = await served.put("k", **pair)
        assert await served.add("n", client_id="bob", sequence=1) == 1
        cluster.node(0)._leaving = True
        assert await served.put("k", **pair) == version
        assert await served.add("n", client_id="bob", sequence=1) == 1
        for call in (served.put("k"), served.put("k", client_id="alice", sequence=2), served.add("n")):
            assert (await failure(call))[1].code == 31


async def test_a_retry_resolves_an_unknown_outcome() -> None:
    async with Cluster(3) as cluster, serving(cluster.node(0)) as served:
        pair: dict[str, Any] = {"client_id": "alice", "sequence": 1}
        heal = cluster.rule(lose(RegisterAccept))
        status, detail = await timed_out(served.add("n", **pair))
        assert (status, detail.code) == (UNKNOWN, 40)
        heal()
        assert await served.add("n", **pair) == 1
        assert (await served.get("n")).record.value == b"1"
        heal = cluster.rule(lose(RegisterAccept))
        pair["sequence"] = 2
        assert (await timed_out(served.add("n", **pair)))[1].code == 40
        heal()
        await asyncio.gather(*(served.add("n") for _ in range(HISTORY_OPS)))
        # It took effect, but the value no longer shows that.
        assert (await served.get("n")).record.value == b"%d" % (HISTORY_OPS + 2)
        assert await served.add("n", **pair) == 2  # The nodes remember it (R14).
        assert (await served.get("n")).record.value == b"%d" % (HISTORY_OPS + 2)


async def test_an_operation_proven_ineffective_is_no_longer_a_retry() -> None:
    async with Cluster(3) as cluster, serving(cluster.node(0)) as served, serving(cluster.node(1)) as other:
        pair: dict[str, Any] = {"client_id": "alice", "sequence": 1}
        heal = cluster.rule(lose(RegisterAccept))
        assert (await timed_out(served.swap("k", None, b"1", **pair)))[1].code == 40
        heal()
        heal = cluster.rule(lambda src, dst, m: LOST if isinstance(m, RegisterPrepare) and dst == "n0" else None)
        version = await other.swap("k", None, b"2")  # The deciding nodes never saw the first attempt.
        heal()
        status, detail = await failure(served.swap("k", None, b"1", **pair))
        assert (status, detail.code, detail.current_version) == (FAILED, 43, version)
        for number in range(HISTORY_OPS):
            await other.swap("k", b"%d" % (number + 2), b"%d" % (number + 3))
        assert await other.delete("k")
        assert await served.swap("k", None, b"1", **pair) > version


async def test_without_a_quorum_an_operation_fails_in_time_and_changes_nothing() -> None:
    async with Cluster(3) as cluster, serving(cluster.node(0)) as served:
        heal = cluster.rule(lose(RegisterPromises))
        status, detail = await timed_out(served.add("n"))
        assert (status, detail.code, detail.needed, detail.answered) == (UNAVAILABLE, 30, 2, 1)
        assert detail.retryable
        heal()
        assert not (await served.get("n")).found


async def test_a_cancelled_operation_is_still_deduplicated() -> None:
    async with Cluster(3) as cluster, serving(cluster.node(0)) as served:
        heal = cluster.rule(lambda src, dst, message: (0.2,) if isinstance(message, RegisterAccept) else None)
        pair: dict[str, Any] = {"client_id": "alice", "sequence": 1}
        gone = served.stub.Increment(pb.IncrementRequest(key="n", delta=1, **pair), timeout=PATIENT_S)
        await until(lambda: served.service._gateway._waiting)
        gone.cancel()
        await until(lambda: not served.service._gateway._waiting and not served.service._gateway.in_flight)
        heal()
        assert await served.add("n", **pair) == 1
        assert (await served.get("n")).record.value == b"1"


# --- fences


def fence(token: int, lock: str = "l") -> pb.Fence:
    return pb.Fence(lock=lock, token=token)


async def refused_for_ever(served: Served, key: str, shown: pb.Fence, status: grpc.StatusCode, code: int) -> None:
    """Every operation with this fence is refused, and the key stays the same."""
    level = Consistency.LINEARIZABLE
    before = await served.get(key, consistency=level)
    for call in (
        served.put(key, b"late", fence=shown),
        served.put(key, b"late", fence=shown, if_absent=True),
        served.put(key, b"late", fence=shown, if_version=before.record.version or 1),
        served.put(key, b"late", fence=shown, client_id="late", sequence=shown.token),
        served.delete(key, fence=shown),
        served.get(key, fence=shown),
    ):
        got, detail = await failure(call)
        assert (got, detail.code, detail.retryable, detail.current_version) == (status, code, False, 0), detail
    assert await served.get(key, consistency=level) == before


async def test_a_stale_fencing_token_is_refused() -> None:
    async with Cluster(3) as cluster, serving(cluster.node(0)) as served, serving(cluster.node(1)) as other:
        client = await cluster.client()
        async with client.lock("l", ttl=30) as lock:
            former = fence(lock.token)
            first = await served.put("k", b"1", fence=former, ttl_ms=3_600_000)
            got = (await other.get("k", fence=former)).record
            assert (got.value, got.version) == (b"1", first)
            assert got.expires_at_ms - got.updated_at_ms in range(3_599_000, 3_601_000)
        async with client.lock("l", ttl=30) as lock:
            second = await other.put("k", b"2", fence=fence(lock.token))
            assert second > first
            await refused_for_ever(served, "k", former, FAILED, 44)
            with pytest.raises(FenceRejected):  # All clients share the key's fencing token.
                await client.put("k", b"late", fence=Fence("l", former.token))
            await client.put("k", b"3", fence=lock)
            assert await served.put("k", b"4", fence=fence(lock.token)) > second
            assert (await other.get("k")).record.value == b"4"


async def test_the_fence_of_another_lock_is_refused() -> None:
    async with Cluster(3) as cluster, serving(cluster.node(0)) as served, serving(cluster.node(1)) as other:
        await served.put("k", b"1", fence=fence(5))
        for token in (4, 5, 99):
            await refused_for_ever(other, "k", fence(token, "nobody's"), INVALID, 17)
        await served.put("k", b"2", fence=fence(5))
        await other.put("k", b"3")  # A write without a fence needs none.
        await refused_for_ever(other, "k", fence(99, "nobody's"), INVALID, 17)
        assert (await served.get("k")).record.value == b"3"


async def test_a_fenced_get_fences_off_former_holders() -> None:
    async with Cluster(3) as cluster, serving(cluster.node(0)) as served, serving(cluster.node(1)) as other:
        version = await served.put("k", b"1", fence=fence(5))
        got = await other.get("k", fence=fence(9))
        assert got == await served.get("k")
        assert (got.record.value, got.record.version) == (b"1", version)
        await refused_for_ever(served, "k", fence(8), FAILED, 44)
        assert await served.get("nothing", fence=fence(9)) == pb.GetResponse()
        await refused_for_ever(other, "nothing", fence(8), FAILED, 44)
        assert await other.put("k", b"2", fence=fence(9), if_version=version) > version


async def test_fenced_get_sees_the_latest_write_at_any_consistency_level() -> None:
    async with Cluster(3) as cluster, serving(cluster.node(0)) as served, serving(cluster.node(1)) as other:
        cluster.rule(lambda src, dst, message: LOST if isinstance(message, ReplicaWrite) and dst == "n0" else None)
        version = await other.put("k", b"1", consistency=Consistency.QUORUM)
        assert cluster.held("k")[0] is None
        assert not (await served.get("k", consistency=Consistency.ONE)).found
        got = await served.get("k", consistency=Consistency.ONE, fence=fence(1))
        assert (got.record.value, got.record.version) == (b"1", version)


async def test_a_fenced_delete_keeps_the_fencing_token() -> None:
    async with Cluster(3) as cluster, serving(cluster.node(0)) as served, serving(cluster.node(1)) as other:
        version = await served.put("k", b"1", fence=fence(5))
        status, detail = await failure(other.delete("k", fence=fence(9), if_version=version - 1))
        assert (status, detail.code, detail.current_version) == (FAILED, 43, version)
        assert await other.delete("k", fence=fence(9), if_version=version)
        assert not (await served.get("k")).found
        await refused_for_ever(served, "k", fence(8), FAILED, 44)
        assert not await served.delete("k", fence=fence(10))
        await refused_for_ever(other, "k", fence(9), FAILED, 44)


async def test_a_failed_condition_records_the_fencing_token(one: Served) -> None:
    first = await one.put("k", b"1", fence=fence(5), if_absent=True)
    for more in ({"if_absent": True}, {"if_version": first + 1}):
        status, detail = await failure(one.put("k", b"x", fence=fence(9), **more))
        assert (status, detail.code, detail.current_version) == (FAILED, 43, first)
    assert "token 9" in (await failure(one.put("k", b"2", fence=fence(5), if_version=first)))[1].message
    assert await one.put("k", b"2", fence=fence(9), if_version=first) > first
    assert (await one.get("k")).record.value == b"2"


async def test_retried_fenced_write_takes_effect_once() -> None:
    async with Cluster(3) as cluster, serving(cluster.node(0)) as served, serving(cluster.node(1)) as other:
        pair: dict[str, Any] = {"client_id": "alice", "sequence": 1}
        version = await served.put("k", b"1", fence=fence(5), **pair)
        status, detail = await failure(served.put("k", b"1", fence=fence(6), **pair))  # This is another call.
        assert (status, detail.code) == (INVALID, 10)
        newer = await other.put("k", b"2", fence=fence(9))
        for again in (served, other):
            # The first answer is repeated.
            assert await again.put("k", b"1", fence=fence(5), retry=True, **pair) == version
        assert (await served.get("k")).record.version == newer
        pair["sequence"] = 2
        for again in (served, other):
            assert await again.delete("k", fence=fence(9), retry=True, **pair)


@pytest.mark.parametrize(("lock", "refusal"), [("l", (FAILED, 44)), ("another", (INVALID, 17))])
async def test_a_rejected_fence_proves_that_no_earlier_attempt_took_effect(
    lock: str, refusal: tuple[grpc.StatusCode, int]
) -> None:
    async with Cluster(3) as cluster, serving(cluster.node(0)) as served, serving(cluster.node(1)) as other:
        late: dict[str, Any] = {"client_id": "alice", "sequence": 1, "fence": fence(5, lock)}
        heal = cluster.rule(lose(RegisterAccept))
        assert (await timed_out(served.put("k", b"1", **late)))[1].code == 40
        heal()
        heal = cluster.rule(lambda src, dst, m: LOST if isinstance(m, RegisterPrepare) and dst == "n0" else None)
        await other.put("k", b"2", fence=fence(9))  # The deciding nodes never saw the first attempt.
        heal()
        for _ in range(2):
            status, detail = await failure(served.put("k", b"1", **late))
            assert (status, detail.code) == refusal
            for _ in range(HISTORY_OPS):  # These writes would hide an earlier one that may have taken effect.
                await other.put("k", b"3", fence=fence(9))
        assert (await served.get("k")).record.value == b"3"


@pytest.mark.parametrize(
    ("lost", "ending"), [(RegisterPromises, (UNAVAILABLE, 30, True)), (RegisterAccept, (UNKNOWN, 40, False))]
)
async def test_failed_fenced_get_may_be_retried(
    lost: type[Message], ending: tuple[Any, int, bool], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The error must say whether the get may have fenced off earlier holders."""
    async with Cluster(3) as cluster, serving(cluster.node(0)) as served:
        node = cluster.node(0)
        node.stopping = True
        status, detail = await failure(served.get("k", fence=fence(1)))
        assert (status, detail.code, detail.retryable) == (UNAVAILABLE, 31, True)
        node.stopping = False
        heal = cluster.rule(lose(lost))
        status, detail = await timed_out(served.get("k", fence=fence(1)))
        assert (status, detail.code, detail.retryable) == ending
        with monkeypatch.context() as patch:
            patch.setattr(node.coordinator, "advance", lambda now: None)
            status, detail = await timed_out(served.get("k", fence=fence(1)))
            assert (status, detail.code, detail.message) == (
                UNKNOWN,
                40,
                "the replicas did not answer by the deadline: the operation may have taken effect",
            )
        heal()
        assert not (await served.get("k", fence=fence(1))).found


# --- transactions


async def test_several_keys_change_atomically() -> None:
    async with Cluster(3) as cluster, serving(cluster.node(0)) as served:
        version = await served.put("a", b"5")
        await served.put("gone", b"x")
        read = pb.TransactRequest.Read
        write = pb.TransactRequest.Write
        request = pb.TransactRequest(
            reads=[read(key="a", version=version), read(key="b", version=0)],
            writes=[write(key="a", value=b"4"), write(key="b", value=b"1"), write(key="gone")],
        )
        await served.stub.Transact(request, timeout=PATIENT_S)
        found = [(await served.get(key)).record.value for key in ("a", "b")]
        assert found == [b"4", b"1"]
        assert not (await served.get("gone")).HasField("record")
        status, detail = await failure(served.stub.Transact(request, timeout=PATIENT_S))  # `a` has changed since.
        assert status == grpc.StatusCode.FAILED_PRECONDITION
        assert detail.code == VersionConflict.code
        status, _ = await failure(
            served.stub.Transact(pb.TransactRequest(writes=[write(key="lock:a", value=b"")]), timeout=PATIENT_S)
        )
        assert status == INVALID


@pytest.mark.parametrize("nodes", [1, 3])
async def test_transactions_conflict_only_over_keys_that_they_read(nodes: int) -> None:
    async with Cluster(nodes) as cluster, serving(cluster.node(0)) as served:

        async def commit(value: bytes, *reads: pb.TransactRequest.Read) -> None:
            writes = [pb.TransactRequest.Write(key=key, value=value) for key in ("a", "b")]
            await served.stub.Transact(pb.TransactRequest(reads=reads, writes=writes), timeout=PATIENT_S)

        await asyncio.gather(*(commit(b"%d" % number) for number in range(8)))
        for stale in (pb.TransactRequest.Read(key="a", version=0), pb.TransactRequest.Read(key="c", version=1)):
            status, _ = await failure(commit(b"stale", stale))
            assert status == FAILED
        a, b = [(await served.get(key)).record.value for key in ("a", "b")]
        assert a == b != b"stale"
