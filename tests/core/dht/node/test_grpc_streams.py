"""Values of any size over gRPC, which are interchangeable with Python's."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any
from unittest import mock

import pytest
from cluster import Cluster
from served import EXHAUSTED, FAILED, INVALID, UNAVAILABLE, Served, failure, serving
from waiting import result_of
from wine import large_grpc_messages

from agi.core.dht.client import DHTClient
from agi.core.dht.client.api import large_values
from agi.core.dht.coordinator.coordinator import read_records
from agi.core.dht.errors import FenceRejected, StorageCorrupt
from agi.core.dht.node.grpc import streams
from agi.core.dht.node.grpc.receipts import Claim
from agi.core.dht.node.queue_store import NodeQueueStore
from agi.core.dht.parts import large
from agi.core.dht.proto import dht_pb2 as pb
from agi.core.dht.uploads.upload import ChunkUpload
from lab.chunked import put_chunked

pytestmark = pytest.mark.real_time
Part = pb.PutStreamRequest
CHUNK = 1000
VALUE = random.Random(1).randbytes(10 * CHUNK + 7)


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(streams, "CHUNK_BYTES", CHUNK)
    monkeypatch.setattr(streams, "DRAIN_S", 30.0)
    monkeypatch.setattr(large_values, "CHUNK_BYTES", 700)


def parts(value: bytes, step: int = 1500, key: str = "k", **fields: Any) -> Iterator[Part]:
    yield Part(put=pb.PutRequest(key=key, value=value[:3], **fields))
    for at in range(3, len(value), step):
        yield Part(data=value[at : at + step])
    yield Part(size=len(value))


async def upload(served: Served, value: bytes, **fields: Any) -> int:
    return await send(served, *parts(value, **fields))


async def send(served: Served, *messages: Part) -> int:
    return int((await served.stub.PutStream(iter(messages), timeout=60)).version)


async def download(served: Served, key: str = "k", **fields: Any) -> tuple[Any, bytes]:
    first, *rest = [each async for each in served.stub.GetStream(pb.GetStreamRequest(key=key, **fields), timeout=60)]
    assert all(0 < len(each.data) <= streams.CHUNK_BYTES for each in rest)
    assert not first.data
    return first, b"".join(each.data for each in rest)


async def left(client: DHTClient, count: int) -> None:
    """Waits until this many chunks and work records exist."""

    async def keys() -> list[str]:
        return [key async for key in client.iterate_keys("large:")]

    await result_of(keys, lambda found: len(found) == count)


async def test_streams_and_python_read_each_others_values() -> None:
    rng = random.Random(2)
    async with Cluster(1) as cluster, serving(cluster.node(0)) as served:
        client = await cluster.client()
        assert await download(served) == (pb.GetStreamResponse(), b"")
        manifest = large.packed(large.LargeHead(5, 1, "none"))
        for value in (manifest, b"", *(VALUE[:size] for size in (CHUNK, CHUNK + 1, 4 * CHUNK, 8 * CHUNK + 1)), VALUE):
            await put_chunked(client, "k", value[::-1])
            assert (await download(served))[1] == value[::-1]
            version = await upload(served, value, step=rng.choice([333, CHUNK, 20 * CHUNK]))
            entry = await client.get_entry("k")
            assert entry is not None
            assert (entry.value, entry.version) == (value, version)
            assert (await served.get("k")).record.value == value
            for offset, length in [(0, None), (0, 0), (1 << 63, 1 << 63), (rng.randint(0, len(value)), 4321)]:
                first, data = await download(served, offset=offset, length=length, if_version=version)
                assert (first.found, first.size, first.record.version) == (True, len(value), version)
                assert data == value[offset:][:length]
            await left(client, -(-len(value) // CHUNK) if len(value) > CHUNK else 0)


@large_grpc_messages
async def test_a_value_over_the_limits_of_grpc_is_streamed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.undo()
    value = random.Random(3).randbytes(1 << 16) * 290
    async with Cluster(1) as cluster, serving(cluster.node(0), options=()) as served:
        await upload(served, value, step=1 << 20)
        assert (await download(served))[1] == value == await (await cluster.client()).get("k")


async def test_a_streamed_item_is_found_by_searches() -> None:
    async with Cluster(1) as cluster, serving(cluster.node(0)) as served:
        client = await cluster.client()
        items = await client.collection("c:", dims=2)
        await items.put("a", [1, 0], VALUE)
        await upload(served, (await download(served, "c:a"))[1], key="c:b")
        assert [(hit.key, hit.value) for hit in await items.search([1, 0])] == [("a", VALUE), ("b", VALUE)]


async def test_an_unfinished_upload_leaves_nothing() -> None:
    async with Cluster(1) as cluster, serving(cluster.node(0)) as served:
        client = await cluster.client()
        (first, *data, size) = parts(VALUE)
        await client.put("k", b"old")
        for wrong in ([], data[:1], [first, *data], [first, *data, first], [first, *data[1:], size], [first, Part()]):
            assert (await failure(send(served, *wrong)))[0] == INVALID
            await left(client, 0)
        undecodable = served.channel.stream_unary("/agi.core.dht.v1.DHT/PutStream")
        assert (await failure(undecodable(iter([b"\xff"]))))[0] == INVALID

        call = served.stub.PutStream()
        for message in (first, *data):
            await call.write(message)
        await left(client, 8 + 1)  # The node stores the chunks as they come.
        with mock.patch.object(streams, "STREAMS_MAX", 1):
            assert (await failure(download(served)))[0] == EXHAUSTED
        call.cancel()
        await left(client, 0)

        with mock.patch.object(streams, "IDLE_S", 0.05):
            call = served.stub.PutStream()
            assert (await failure(call))[0] == UNAVAILABLE
        assert await client.get("k") == b"old"


async def test_concurrent_calls_share_the_nodes_byte_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agi.core.dht.runtime.transfer_window.WINDOW_BYTES", 2 * streams.GROUP * CHUNK)
    monkeypatch.setattr("agi.core.dht.node.grpc.parts.UNCHUNKED_BYTES_MAX", CHUNK)
    value = VALUE[: 10 * CHUNK]
    in_flight = list[int]()
    most = list[int]()

    def counting(call: Any, keys_of: Any) -> Any:
        async def counted(first: Any, second: Any, *rest: Any) -> Any:
            count = str(keys_of(second)).count(large.CHUNK_PREFIX)
            in_flight.append(count)
            most.append(sum(in_flight))
            try:
                await asyncio.sleep(0.005)
                return await call(first, second, *rest)
            finally:
                in_flight.remove(count)

        return counted

    monkeypatch.setattr(NodeQueueStore, "put", counting(NodeQueueStore.put, list))
    monkeypatch.setattr("agi.core.dht.node.grpc.parts.read_records", counting(read_records, lambda get: get.keys))
    async with Cluster(1) as cluster, serving(cluster.node(0)) as served:
        await asyncio.gather(*(upload(served, value, key=key) for key in "abcdef"))
        assert {data for _, data in await asyncio.gather(*(download(served, key) for key in "abcdef"))} == {value}
        counted = cluster.node(0).client_calls.operations
        assert (counted["put"].keys, counted["get"].keys) == (6, 6)
        await asyncio.gather(*map(served.get, "abcdef"))
        assert max(most) == 2 * streams.GROUP


async def test_a_long_key_gets_an_owner_record() -> None:
    async with Cluster(1) as cluster, serving(cluster.node(0)) as served:
        client = await cluster.client()
        key = "k" * 1000
        await upload(served, VALUE, key=key)
        await left(client, 11 + 1)
        assert (await client.scan(large.CHUNK_PREFIX))[-1].value == key.encode()
        await upload(served, b"small", key=key)
        await left(client, 0)


async def test_a_manifest_is_not_written_after_the_lease_on_its_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    assert (large.UPLOAD_LEASE_MS, large.OUTLIVE_S) == (2_700_000, 60.0)
    monkeypatch.setattr("agi.core.dht.uploads.upload.UPLOAD_LEASE_MS", -60_000)
    async with Cluster(1) as cluster, serving(cluster.node(0)) as served:
        assert (await failure(upload(served, VALUE)))[0] == UNAVAILABLE
        assert not (await served.get("k")).found
        await left(await cluster.client(), 0)


async def test_conditions_fences_and_ttls_apply() -> None:
    async with Cluster(1) as cluster, serving(cluster.node(0)) as served:
        client = await cluster.client()
        version = await upload(served, VALUE, if_absent=True, ttl_ms=3_600_000)
        first, _ = await download(served, fence=pb.Fence(lock="l", token=2))
        assert 3_500_000 < first.record.expires_at_ms - first.record.updated_at_ms < 3_700_000
        async for chunk in client.iterate_entries(large.CHUNK_PREFIX):
            assert first.record.expires_at_ms < (chunk.expires_ms or 0) < first.record.expires_at_ms + 120_000
        for fields in ({"if_absent": True}, {"if_version": version + 1}):
            status, detail = await failure(upload(served, VALUE[1:], **fields))
            assert (status, detail.current_version) == (FAILED, version)
        assert (await failure(download(served, if_version=version + 1)))[1].current_version == version
        stale = pb.Fence(lock="l", token=1)
        assert (await failure(upload(served, VALUE[1:], fence=stale)))[1].code == FenceRejected.code
        assert (await failure(upload(served, VALUE, key="k" * 1000, keep_ttl=True)))[0] == INVALID
        await left(client, 11)
        await upload(served, VALUE[::-1], if_version=version, keep_ttl=True)
        second, data = await download(served)
        assert (data, second.record.expires_at_ms) == (VALUE[::-1], first.record.expires_at_ms)
        await left(client, 11)


@pytest.mark.parametrize("reply_lost", ["of the call", "of the commit"])
async def test_a_retry_at_another_node_takes_effect_once(reply_lost: str) -> None:
    async with Cluster(3) as cluster, serving(cluster.node(0)) as first, serving(cluster.node(1)) as second:
        client = await cluster.client()
        fields = {"idempotency_key": "once", "if_absent": True}
        with ExitStack() as faults:
            if reply_lost == "of the commit":  # The node dies before it can store the receipt's result.
                faults.enter_context(mock.patch.object(Claim, "finish", mock.AsyncMock()))
            version = await upload(first, VALUE, **fields)
        await left(client, 11)
        assert await upload(second, VALUE, step=777, **fields) == version
        assert (await failure(upload(second, VALUE[:-1], **fields)))[0] == INVALID
        await left(client, 11)
        assert await client.get("k") == VALUE
        await put_chunked(client, "k", b"later")
        assert await upload(first, VALUE, **fields) == version
        assert await client.get("k") == b"later"
        await left(client, 0)


async def test_a_retry_with_a_sequence_is_recognized() -> None:
    async with Cluster(1) as cluster, serving(cluster.node(0)) as served:
        client = await cluster.client()
        fields = {"client_id": "c", "sequence": 1}
        assert await upload(served, VALUE, **fields) == await upload(served, VALUE, **fields)
        await left(client, 11)
        assert await client.get("k") == VALUE


async def test_a_read_never_mixes_versions() -> None:
    async with Cluster(1) as cluster, serving(cluster.node(0)) as served:
        client = await cluster.client()
        read_range = large.read_range
        await upload(served, VALUE)

        async def replaced_meanwhile(read: Any, key: str, head: Any, offset: int, size: int) -> bytes | None:
            if offset:
                await put_chunked(client, "k", VALUE[::-1])
            return await read_range(read, key, head, offset, size)

        with mock.patch.object(large, "read_range", replaced_meanwhile):
            status, detail = await failure(download(served))
        assert (status, detail.current_version) == (FAILED, (await served.get("k")).record.version)
        await client.delete([key async for key in client.iterate_keys(large.CHUNK_PREFIX)][-1])
        assert (await failure(download(served)))[1].code == StorageCorrupt.code


@pytest.mark.parametrize("collected", [False, True])
async def test_a_slow_upload_keeps_its_work_record(collected: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agi.core.dht.uploads.upload.ABANDONED_MS", 400)
    async with Cluster(1) as cluster, serving(cluster.node(0)) as served:
        client = await cluster.client()
        (*start, size) = parts(VALUE)
        call = served.stub.PutStream()
        for message in start:
            await call.write(message)
        await left(client, 8 + 1)
        (first,) = await client.scan(large.WORK_PREFIX)
        await result_of(lambda: client.get_entry(first.key), lambda entry: entry.version > first.version)
        (work,) = [entry async for entry in client.iterate_entries(large.WORK_PREFIX)]
        assert work.version > min([entry.version async for entry in client.iterate_entries(large.CHUNK_PREFIX)])
        if collected:
            await client.delete(work.key, consistency="linearizable")
        await call.write(size)
        await call.done_writing()
        assert (await failure(call))[0] == UNAVAILABLE if collected else await call
        assert await client.get("k") == (None if collected else VALUE)
        await left(client, 0 if collected else 11)


async def test_an_upload_deletes_a_bounded_number_of_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(streams, "DELETE_CHUNKS_MAX", 8)
    async with Cluster(1) as cluster, serving(cluster.node(0)) as served:
        client = await cluster.client()
        await upload(served, VALUE)
        await left(client, 11)
        await upload(served, b"small")
        await left(client, 3)


@pytest.mark.parametrize("fields", [{}, {"idempotency_key": "once"}, {"client_id": "c", "sequence": 1}])
async def test_a_manifest_that_misses_its_deadline_is_written_under_a_new_lease(fields: dict[str, Any]) -> None:
    finish = ChunkUpload.finish

    async def pausing(self: ChunkUpload) -> bytes:
        manifest = await finish(self)
        cluster.clocks[0].ahead_ms += large.UPLOAD_LEASE_MS + 1000
        return manifest

    async with Cluster(1) as cluster, serving(cluster.node(0)) as served:
        with mock.patch.object(ChunkUpload, "finish", pausing):
            version = await upload(served, VALUE, if_absent=True, **fields)
        first, data = await download(served)
        assert (first.record.version, data) == (version, VALUE)
        if fields:
            assert await upload(served, VALUE, if_absent=True, **fields) == version
        await left(await cluster.client(), 11)


@pytest.mark.parametrize("fields", [{}, {"idempotency_key": "once"}, {"client_id": "c", "sequence": 1, "retry": True}])
async def test_a_manifest_expires_before_its_chunks_if_the_node_was_suspended(fields: dict[str, Any]) -> None:
    finish = ChunkUpload.finish

    async def suspended(self: ChunkUpload) -> bytes:
        cluster.clocks[0].ahead_ms += int(2000 * large.OUTLIVE_S)  # The monotonic clock stands still meanwhile.
        return await finish(self)

    async with Cluster(1) as cluster, serving(cluster.node(0)) as served:
        with mock.patch.object(ChunkUpload, "finish", suspended):
            await upload(served, VALUE, ttl_ms=3_600_000, **fields)
        first, data = await download(served)
        assert data == VALUE
        client = await cluster.client()
        chunks_expire_ms = min([entry.expires_ms async for entry in client.iterate_entries(large.CHUNK_PREFIX)])
        assert chunks_expire_ms - first.record.expires_at_ms > 1000 * large.OUTLIVE_S / 2
