"""Authorization of every gRPC method for every role."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any
from unittest.mock import patch

import grpc
import msgspec
import pytest
from certificates import Certificates
from cluster import Cluster
from grpc import aio
from served import Served, failure, serving

from agi.core.dht.errors import AccessDenied, StorageCorrupt
from agi.core.dht.parts.redis_lists import LONG_LIST, MARK, SequenceHead
from agi.core.dht.proto import dht_pb2 as pb
from agi.core.dht.protocol.formats.chunked_list import PIECE, Segment
from agi.core.dht.protocol.roles import Role, RoleCommand, pack

pytestmark = pytest.mark.real_time
ENTRY = pb.BatchPutRequest.Entry(key="k", value=b"v")
ITEM = pb.PutItemsRequest.Item(key="k", vector=[1, 0])
HELD: dict[str, Any] = {"lock": "l", "holder": "h" * 16}
ANSWER = {"queue": "q", "key": "k", "question_id": "0" * 18, "answer_encoding": "bytes"}
UPLOAD = [pb.PutStreamRequest(put={"key": "s", "value": b"v"}), pb.PutStreamRequest(size=1)]
CALLS: dict[str, tuple[str, Callable[[Any], Awaitable[Any]]]] = {
    "Get": ("read", lambda stub: stub.Get(pb.GetRequest(key="k"))),
    "Put": ("write", lambda stub: stub.Put(pb.PutRequest(key="k", value=b"v"))),
    "Delete": ("write", lambda stub: stub.Delete(pb.DeleteRequest(key="k"))),
    "CompareAndSet": ("write", lambda stub: stub.CompareAndSet(pb.CompareAndSetRequest(key="c", value=b"v"))),
    "Increment": ("write", lambda stub: stub.Increment(pb.IncrementRequest(key="n", delta=1))),
    "Transact": ("write", lambda stub: stub.Transact(pb.TransactRequest(writes=[{"key": "t", "value": b"v"}]))),
    "AddJobs": ("write", lambda stub: stub.AddJobs(pb.AddJobsRequest(queue="q", bodies=[b"job"]))),
    "NextJob": ("write", lambda stub: stub.NextJob(pb.NextJobRequest(queue="q", worker="w", number=1))),
    "SubmitJob": ("write", lambda stub: stub.SubmitJob(pb.SubmitJobRequest(queue="q", body=b"job"))),
    "GetJob": ("read", lambda stub: stub.GetJob(pb.GetJobRequest(queue="q", id="0" * 24))),
    "CancelJob": ("write", lambda stub: stub.CancelJob(pb.CancelJobRequest(queue="q", id="0" * 24))),
    "ResolveJob": ("write", lambda stub: stub.ResolveJob(pb.ResolveJobRequest(queue="q", key="k"))),
    "ListQuestions": ("read", lambda stub: stub.ListQuestions(pb.ListQuestionsRequest(queue="q"))),
    "AnswerJob": ("write", lambda stub: stub.AnswerJob(pb.AnswerJobRequest(**ANSWER))),
    "AcquireLock": ("write", lambda stub: stub.AcquireLock(pb.AcquireLockRequest(**HELD))),
    "RenewLock": ("write", lambda stub: stub.RenewLock(pb.RenewLockRequest(**HELD))),
    "ReleaseLock": ("write", lambda stub: stub.ReleaseLock(pb.ReleaseLockRequest(**HELD))),
    "PutStream": ("write", lambda stub: stub.PutStream(iter(UPLOAD))),
    "GetStream": ("read", lambda stub: last_of(stub.GetStream(pb.GetStreamRequest(key="s")))),
    "Collection": ("write", lambda stub: stub.Collection(pb.CollectionRequest(collection="new", dims=2))),
    "PutItems": ("write", lambda stub: stub.PutItems(pb.PutItemsRequest(collection="c", items=[ITEM]))),
    "Search": ("read", lambda stub: stub.Search(pb.SearchRequest(collection="c", vector=[1, 0]))),
    "ListItems": ("read", lambda stub: stub.ListItems(pb.ListItemsRequest(collection="c"))),
    "CountItems": ("read", lambda stub: stub.CountItems(pb.CountItemsRequest(collection="c"))),
    "DeleteItems": ("write", lambda stub: stub.DeleteItems(pb.DeleteItemsRequest(collection="c", under="k"))),
    "Touch": ("write", lambda stub: stub.Touch(pb.TouchRequest(key="k", ttl_ms=60_000))),
    "Scan": ("read", lambda stub: stub.Scan(pb.ScanRequest())),
    "Watch": ("read", lambda stub: stub.Watch(pb.WatchRequest()).read()),
    "BatchGet": ("read", lambda stub: stub.BatchGet(pb.BatchGetRequest(keys=["k"]))),
    "BatchPut": ("write", lambda stub: stub.BatchPut(pb.BatchPutRequest(entries=[ENTRY]))),
    "BatchDelete": ("write", lambda stub: stub.BatchDelete(pb.BatchDeleteRequest(keys=["k"]))),
    "GetTopology": ("", lambda stub: stub.GetTopology(pb.GetTopologyRequest())),
    "Locate": ("read", lambda stub: stub.Locate(pb.LocateRequest(key="k"))),
    "Status": ("", lambda stub: stub.Status(pb.StatusRequest())),
}
MAY = {"admin": {"", "read", "write"}, "writer": {"", "read", "write"}, "reader": {"", "read"}, "unheard-of": {""}}


async def last_of(stream: Any) -> Any:
    return [message async for message in stream][-1]


def test_every_method_is_in_the_table() -> None:
    offered = {method.name for method in pb.DESCRIPTOR.services_by_name["DHT"].methods}
    assert offered == CALLS.keys()


@pytest.mark.parametrize("role", MAY)
@patch("agi.core.dht.node.grpc.streams.DRAIN_S", 30.0)
async def test_each_role_can_call_only_its_permitted_methods(role: str, tmp_path: Path) -> None:
    certificates = Certificates(tmp_path)
    certificates.make("ann", role)
    async with (
        Cluster(1, certificates=certificates) as cluster,
        serving(cluster.node(0), caller=certificates.user("ann")) as served,
    ):
        cluster.plant(0, "vectors:c", b'{"dims":2}', at_ms=1000)
        for name, (right, call) in CALLS.items():
            if right in MAY[role]:
                await call(served.stub)
            else:
                status, detail = await failure(call(served.stub))
                assert (status, detail.code) == (grpc.StatusCode.PERMISSION_DENIED, AccessDenied.code), name


async def test_a_reader_opens_a_collection_with_dims_and_changes_nothing(tmp_path: Path) -> None:
    certificates = Certificates(tmp_path)
    certificates.make("ann", "reader")
    async with (
        Cluster(1, certificates=certificates) as cluster,
        serving(cluster.node(0), caller=certificates.user("ann")) as served,
    ):
        cluster.plant(0, "vectors:c", b'{"dims":2}', at_ms=1000)
        found = await served.stub.Collection(pb.CollectionRequest(collection="c", dims=2, model="m"))
        assert (found.dims, found.model) == (2, "")
        status, _ = await failure(served.stub.Collection(pb.CollectionRequest(collection="c", dims=3)))
        assert status == grpc.StatusCode.INVALID_ARGUMENT


async def test_denied_key_does_not_fail_its_batch(tmp_path: Path) -> None:
    certificates = Certificates(tmp_path)
    keys = ["c:no", "c:ok1", "c:no2", "c:ok2"]
    certificates.make("ann", "partial")
    async with Cluster(1, certificates=certificates) as cluster:
        admin = await cluster.client()
        role = Role(("c:ok",), ("c:ok",))
        await admin._core.live().query("n0", "access", pack(RoleCommand("set", "partial", role)))
        items = await admin.collection("c:", dims=1)
        await admin.put("c:no", b"secret")
        async with serving(cluster.node(0), caller=certificates.user("ann")) as served:

            async def results(call: Awaitable[Any]) -> list[Any]:
                found = (await call).results
                assert [each.error.code for each in found] == [AccessDenied.code, 0] * 2
                return [*found]

            await results(
                served.stub.BatchPut(pb.BatchPutRequest(entries=[{"key": k, "value": k.encode()} for k in keys]))
            )
            read = await results(served.stub.BatchGet(pb.BatchGetRequest(keys=keys)))
            assert [each.record.value for each in read] == [b"", b"c:ok1", b"", b"c:ok2"]
            new = [{"key": key[2:], "vector": [1], "value": key.encode()} for key in keys]
            await results(served.stub.PutItems(pb.PutItemsRequest(collection="c:", items=new)))
            assert [item.value for item in await items.list_items()] == [b"c:ok1", b"c:ok2"]
            await results(served.stub.BatchDelete(pb.BatchDeleteRequest(keys=keys)))
        assert await admin.scan("c:") == [("c:no", b"secret")]


async def test_value_that_cannot_be_reassembled_does_not_fail_its_batch() -> None:
    async with Cluster(1) as cluster, serving(cluster.node(0)) as served:
        await (await cluster.client()).put("good", b"1")
        cluster.plant(
            0, "list", MARK + LONG_LIST + msgspec.msgpack.encode(SequenceHead([Segment(1, PIECE, b"\x10")])), at_ms=1000
        )
        bad, good = (await served.stub.BatchGet(pb.BatchGetRequest(keys=["list", "good"]))).results
        assert (bad.error.code, bad.found, good.record.value) == (StorageCorrupt.code, False, b"1")


async def test_a_denied_call_is_logged_with_the_address_of_the_caller(tmp_path: Path) -> None:
    certificates = Certificates(tmp_path)
    certificates.make("ann", "reader")
    async with (
        Cluster(1, certificates=certificates) as cluster,
        serving(cluster.node(0), caller=certificates.user("ann")) as served,
    ):
        with patch.object(cluster.node(0), "auditor") as auditor:
            auditor.level = 0
            await failure(served.stub.Put(pb.PutRequest(key="k", value=b"v")))
        who, address, _ = auditor.denied.call_args.args
        assert (who, address.rpartition(":")[0]) == ("ann", "ipv4:127.0.0.1")


async def test_idempotency_keys_are_scoped_per_user(tmp_path: Path) -> None:
    """Idempotency keys are scoped per user, so one user cannot get another's response or suppress another's write."""
    certificates = Certificates(tmp_path)
    certificates.make("ann", "writer")
    async with Cluster(1, certificates=certificates) as cluster:

        async def put(served: Served, value: bytes) -> int:
            return await served.put("k", value, client_id="same", sequence=1)

        async with serving(cluster.node(0), caller=certificates.user("client")) as served:
            first = await put(served, b"1")
            assert await put(served, b"1") == first
        async with serving(cluster.node(0), caller=certificates.user("ann")) as served:
            assert await put(served, b"2") > first


async def test_calls_without_a_certificate_are_refused(tmp_path: Path) -> None:
    certificates = Certificates(tmp_path / "own")
    foreign = Certificates(tmp_path / "foreign")
    other = certificates.make("ann", "admin", cluster="other")
    assert other.exists()
    async with Cluster(1, certificates=certificates) as cluster:
        for caller in (None, foreign.user("client")):
            async with serving(cluster.node(0), caller=caller) as served:
                with pytest.raises(aio.AioRpcError) as caught:
                    await served.get("k", timeout=3)
                assert caught.value.code() == grpc.StatusCode.UNAVAILABLE
