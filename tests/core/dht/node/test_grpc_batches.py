"""The gRPC service: batches and scans."""

from __future__ import annotations

from typing import Any

import pytest
from cluster import Cluster
from served import BIG, INVALID, LONG, PATIENT_S, UNAVAILABLE, Served, entry_of, failure, serving
from wine import large_grpc_messages

from agi.core.dht.node.grpc.messages import BATCH_KEYS_MAX, cursor_of
from agi.core.dht.proto import dht_pb2 as pb
from agi.core.dht.types import Consistency

pytestmark = pytest.mark.real_time

# --- batches


async def test_batches_answer_key_by_key_in_order() -> None:
    async with Cluster(3) as cluster, serving(cluster.node(0)) as served:
        keys = [f"k{i}" for i in range(500)] + ["鍵", "empty"]
        values = {key: b"" if key == "empty" else key.encode() for key in keys}
        put = await served.stub.BatchPut(
            pb.BatchPutRequest(entries=[entry_of(*item) for item in values.items()], ttl_ms=60_000), timeout=PATIENT_S
        )
        assert all(result.version and not result.HasField("error") for result in put.results)
        asked = ["absent", *reversed(keys), "k3"]
        got = await served.stub.BatchGet(pb.BatchGetRequest(keys=asked), timeout=PATIENT_S)
        assert [r.record.value if r.found else None for r in got.results] == [values.get(key) for key in asked]
        versions = dict(zip(keys, (result.version for result in put.results), strict=True))
        assert [r.record.version for r in got.results[1:]] == [versions[key] for key in asked[1:]]
        assert all(r.record.expires_at_ms for r in got.results[1:])
        assert not got.results[0].HasField("error")
        gone = await served.stub.BatchDelete(pb.BatchDeleteRequest(keys=["absent", "k1", "鍵"]), timeout=PATIENT_S)
        assert [result.existed for result in gone.results] == [False, True, True]
        assert not (await served.get("鍵")).found


async def test_empty_batches_are_answered(one: Served) -> None:
    assert not (await one.stub.BatchGet(pb.BatchGetRequest(), timeout=PATIENT_S)).results
    assert not (await one.stub.BatchPut(pb.BatchPutRequest(), timeout=PATIENT_S)).results
    assert not (await one.stub.BatchDelete(pb.BatchDeleteRequest(), timeout=PATIENT_S)).results


async def test_repeated_key_in_a_batch_gets_its_last_value(one: Served) -> None:
    await one.put("k", b"0")
    entries = [entry_of("k", b"1"), entry_of("other", b"x"), entry_of("k", b"2")]
    put = await one.stub.BatchPut(pb.BatchPutRequest(entries=entries), timeout=PATIENT_S)
    got = await one.get("k")
    assert got.record.value == b"2"
    assert got.record.version == put.results[2].version


@large_grpc_messages
async def test_invalid_keys_fail_without_affecting_their_batch(one: Served) -> None:
    entries = [entry_of("", b"v"), entry_of("a", b"1"), entry_of("b", BIG), entry_of(LONG, b"v"), entry_of("c", b"3")]
    put = await one.stub.BatchPut(pb.BatchPutRequest(entries=entries), timeout=PATIENT_S)
    assert [result.error.code for result in put.results] == [11, 0, 12, 11, 0]
    assert [bool(result.version) for result in put.results] == [False, True, False, False, True]
    got = await one.stub.BatchGet(pb.BatchGetRequest(keys=["a", LONG, "b", "", "c"]), timeout=PATIENT_S)
    assert [result.error.code for result in got.results] == [0, 11, 0, 11, 0]
    assert [result.record.value for result in got.results] == [b"1", b"", b"", b"", b"3"]
    gone = await one.stub.BatchDelete(pb.BatchDeleteRequest(keys=["", "a", LONG]), timeout=PATIENT_S)
    assert [(r.existed, r.error.code) for r in gone.results] == [(False, 11), (True, 0), (False, 11)]
    for result in (put.results[0], got.results[1], gone.results[0]):
        assert not result.error.retryable
        assert "key" in result.error.message
    only = await one.stub.BatchPut(pb.BatchPutRequest(entries=[entry_of("", b"")]), timeout=PATIENT_S)
    assert [result.error.code for result in only.results] == [11]


async def test_keys_without_a_quorum_fail_without_affecting_their_batch() -> None:
    async with Cluster(5) as cluster, serving(cluster.node(0)) as served:
        keys = [f"k{i}" for i in range(60)]
        entries = [entry_of(key, b"v") for key in keys]
        await served.stub.BatchPut(pb.BatchPutRequest(entries=entries), timeout=PATIENT_S)
        lacking = {key for key in keys if {3, 4} <= set(cluster.holders(key))}
        assert 0 < len(lacking) < len(keys)
        await cluster.down(3)
        await cluster.down(4)
        bad = entry_of("", b"")
        put = await served.stub.BatchPut(pb.BatchPutRequest(entries=[bad, *entries]), timeout=PATIENT_S)
        got = await served.stub.BatchGet(pb.BatchGetRequest(keys=["", *keys]), timeout=PATIENT_S)
        gone = await served.stub.BatchDelete(pb.BatchDeleteRequest(keys=["", *keys]), timeout=PATIENT_S)
        for results, done in ((put.results, "version"), (got.results, "found"), (gone.results, "existed")):
            assert results[0].error.code == 11
            for key, result in zip(keys, results[1:], strict=True):
                assert bool(getattr(result, done)) is (key not in lacking)
                assert result.HasField("error") is (key in lacking)
                if key in lacking:
                    assert (result.error.code, result.error.needed, result.error.answered) == (30, 2, 1)


@large_grpc_messages
async def test_values_that_do_not_fit_one_message_are_marked_truncated() -> None:
    async with Cluster(3) as cluster, serving(cluster.node(0), options=()) as served:  # gRPC's own limit of 4 MiB
        keys = [f"k{i}" for i in range(9)]
        for key in keys:
            await served.put(key, key.encode() * 500_000)
        asked = [*keys, "absent"]
        rounds = 0
        found: dict[str, bytes] = {}
        while asked:
            rounds += 1
            got = await served.stub.BatchGet(pb.BatchGetRequest(keys=asked), timeout=PATIENT_S)
            later = []
            for key, result in zip(asked, got.results, strict=True):
                if result.HasField("error"):
                    assert result.error.code == 33
                    assert result.error.retryable
                    assert not result.found
                    later.append(key)
                elif result.found:
                    found[key] = result.record.value
                else:
                    assert key == "absent"
            assert len(later) < len(asked)
            asked = later
        assert found == {key: key.encode() * 500_000 for key in keys}
        assert rounds == 3


@large_grpc_messages
async def test_errors_beside_a_large_value_fit_the_default_message_limit() -> None:
    async with Cluster(1) as cluster, serving(cluster.node(0), options=()) as served:
        await served.put("big", bytes(4_000_000))
        await served.put("k")
        asked = pb.BatchGetRequest(keys=["big", *["k"] * (BATCH_KEYS_MAX - 1)])
        big, *others = (await served.stub.BatchGet(asked, timeout=PATIENT_S)).results
        assert big.found
        assert others[0].error.message
        assert {(each.error.code, each.error.retryable) for each in others} == {(33, True)}


async def test_the_errors_of_the_largest_batch_fit_a_message(one: Served) -> None:
    keys = ["" for _ in range(BATCH_KEYS_MAX)]
    got = await one.stub.BatchGet(pb.BatchGetRequest(keys=keys), timeout=PATIENT_S)
    assert len(got.results) == BATCH_KEYS_MAX
    assert got.results[-1].error.code == 11


# --- scans


async def pages(served: Served, **fields: Any) -> list[pb.ScanResponse]:
    found = [await served.scan(**fields)]
    while found[-1].next_cursor:
        found.append(await served.scan(**fields, cursor=found[-1].next_cursor))
        assert len(found) < 1000
    return found


async def test_scan_pages_are_in_utf8_byte_order() -> None:
    async with Cluster(3) as cluster, serving(cluster.node(0)) as served, serving(cluster.node(1)) as other:
        keys = [f"k{i}" for i in range(120)] + ["a", "k", "kä", "k\uffff", "k\U0001f600", "l", "鍵"]
        await served.stub.BatchPut(
            pb.BatchPutRequest(entries=[entry_of(key, key.encode()) for key in keys]), timeout=PATIENT_S
        )
        order = sorted(keys, key=str.encode)

        async def scanned(**fields: Any) -> list[str]:
            found = [entry for page in await pages(served, **fields) for entry in page.entries]
            assert all(entry.record.value == entry.key.encode() for entry in found)
            return [entry.key for entry in found]

        for limit in (0, 1, 7, 126, 127, 1000):
            assert await scanned(limit=limit) == order
        sized = await pages(served, limit=50)
        assert [len(page.entries) for page in sized] == [50, 50, 27]
        under_k = [key for key in order if key.startswith("k")]
        assert await scanned(prefix="k", limit=10) == under_k
        assert await scanned(prefix="kä") == ["kä"]
        assert await scanned(prefix="nothing") == []
        assert await scanned(start="k2", end="k30") == [key for key in order if "k2" <= key < "k30"]
        assert await scanned(prefix="k1", start="k15", end="k3", limit=3) == [
            key for key in order if key.startswith("k1") and key >= "k15"
        ]
        assert await scanned(prefix="k", end="k11") == [key for key in under_k if key < "k11"]
        assert await scanned(prefix="k", start="a") == under_k
        assert await scanned(prefix="k", start="l") == []
        assert await scanned(start="l", end="a") == []
        for limit in (0, 1, 50):
            assert await scanned(limit=limit, reverse=True) == order[::-1]
            assert await scanned(prefix="k1", end="k15", limit=limit, reverse=True) == [
                key for key in order[::-1] if key.startswith("k1") and key < "k15"
            ]
        assert (await served.scan(reverse=True)).reverse
        assert not (await served.scan()).reverse
        first = await served.scan(prefix="k", limit=3, reverse=True)
        assert (await failure(served.scan(prefix="k", cursor=first.next_cursor)))[0] == INVALID
        for beyond in (b"", b"zzz"):
            forged = cursor_of(beyond, b"k1", b"k1\xff", reverse=True)
            page = await served.scan(prefix="k1", reverse=True, cursor=forged)
            assert page.entries
            assert all(entry.key.startswith("k1") for entry in page.entries)
        first = await served.scan(prefix="k", limit=3)
        rest = await other.scan(prefix="k", cursor=first.next_cursor)  # A cursor is valid at any node.
        assert [entry.key for entry in [*first.entries, *rest.entries]] == under_k
        status, detail = await failure(served.scan(prefix="k1", cursor=first.next_cursor))
        assert (status, detail.code) == (INVALID, 10)


async def test_keys_only_omits_just_the_values(one: Served) -> None:
    version = await one.put("k", b"value", ttl_ms=60_000)
    whole = await one.scan()
    bare = await one.scan(keys_only=True)
    whole.entries[0].record.value = b""
    assert whole == bare
    assert bare.entries[0].record.version == version
    assert bare.entries[0].record.expires_at_ms


@large_grpc_messages
async def test_a_page_fits_the_default_message_limit() -> None:
    async with Cluster(1) as cluster, serving(cluster.node(0), options=()) as served:
        keys = [f"k{i}" for i in range(9)]
        for key in keys:
            await served.put(key, bytes(1_000_000))
        found = await pages(served)
        assert [entry.key for page in found for entry in page.entries] == keys
        assert [len(page.entries) for page in found] == [3, 3, 3]


async def test_scan_fails_if_a_token_range_is_not_covered() -> None:
    async with Cluster(3) as cluster, serving(cluster.node(0)) as served:
        await cluster.down(1)
        await cluster.down(2)
        status, detail = await failure(served.scan())
        assert (status, detail.code, detail.needed, detail.answered) == (UNAVAILABLE, 30, 2, 1)
        assert not (await served.scan(consistency=Consistency.ONE)).entries
