"""Vector search over gRPC, alongside native clients."""

from __future__ import annotations

import asyncio
import json
from datetime import date
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from cluster import Cluster
from node.audit_witnesses_support import audited
from served import failure, serving
from wine import large_grpc_messages

from agi.core.dht import NewItem
from agi.core.dht.errors import InvalidRequest, NotFound
from agi.core.dht.proto import dht_pb2 as pb
from agi.core.dht.search.definitions import DefinitionStore
from agi.core.dht.search.manager import Indexes
from lab.chunked import put_chunked

pytestmark = pytest.mark.real_time
Item = pb.PutItemsRequest.Item


async def test_grpc_and_native_clients_share_a_collection() -> None:
    async with Cluster(3) as cluster, serving(cluster.node(0)) as served:
        stub = served.stub
        client = await cluster.client()
        told = await stub.Collection(pb.CollectionRequest(collection="notes:", dims=2, model="m"))
        assert told == pb.CollectionResponse(dims=2, metric="cosine", model="m")
        assert await stub.Collection(pb.CollectionRequest(collection="notes:")) == told
        items = [
            Item(key="ada:1", vector=[1, 0], value=b"tea", fields=json.dumps({"year": 2026})),
            Item(key="ada:2", vector=[0, 1, 1, 1], value=b"London"),
            Item(key="bob:1", vector=[1, 0], value=b"coffee"),
        ]
        put = await stub.PutItems(pb.PutItemsRequest(collection="notes:", items=items, client_id="c", sequence=1))
        assert all(result.version for result in put.results)
        notes = await client.collection("notes:", dims=2)
        await notes.put("ada:3", [1, 0.1], b"cake", fields={"year": 2024})
        asked = pb.SearchRequest(collection="notes:", vector=[1, 0], under="ada:")
        found = (await stub.Search(asked)).hits
        assert [hit.key for hit in found] == ["ada:1", "ada:3", "ada:2"]
        assert found[0].score == pytest.approx(1)
        assert (found[0].record.value, json.loads(found[0].fields)) == (b"tea", {"year": 2026})
        assert [hit.key for hit in await notes.search([1, 0], 2, under="ada:")] == ["ada:1", "ada:3"]
        asked.where = json.dumps({"year": {"$lt": 2025}})
        asked.limit = 1
        assert [hit.key for hit in (await stub.Search(asked)).hits] == ["ada:3"]
        fields = {"by": {"on": {"$date": "2026-03-01"}, "tags": ["a", None]}, "id": 2**64 - 1}
        items = [Item(key="ada:4", vector=[0, 1], fields=json.dumps(fields))]
        await stub.PutItems(pb.PutItemsRequest(collection="notes:", items=items))
        asked.where = json.dumps({"$or": [{"by.on": {"$gt": {"$date": "2026-02-28"}}}, {"id": 0}]})
        assert [json.loads(hit.fields) for hit in (await stub.Search(asked)).hits] == [fields]
        assert await notes.count(where={"by.on": date(2026, 3, 1)}) == 1


async def test_items_are_listed_counted_and_deleted_by_filter() -> None:
    """The matching items fill several pages."""
    async with Cluster(1) as cluster, serving(cluster.node(0)) as served:
        stub = served.stub
        notes = await (await cluster.client()).collection("n:", dims=1)
        await notes.put_many({f"{n:04}": NewItem([1], b"%d" % n, {"n": n}) for n in range(1300)})
        where = json.dumps({"$not": {"n": {"$lt": 200}}})
        keys = [f"{n:04}" for n in range(200, 1300)]
        assert (await stub.CountItems(pb.CountItemsRequest(collection="n:", where=where))).count == 1100
        assert (await stub.CountItems(pb.CountItemsRequest(collection="n:", under="01"))).count == 100
        first = await stub.ListItems(pb.ListItemsRequest(collection="n:", where=where))
        assert [item.key for item in first.items] == keys[:100]
        assert first.more
        assert (first.items[0].record.value, json.loads(first.items[0].fields)) == (b"200", {"n": 200})
        last = await stub.ListItems(pb.ListItemsRequest(collection="n:", where=where, after="1289"))
        assert [item.key for item in last.items] == keys[-10:]
        assert not last.more
        asked = pb.SearchRequest(collection="n:", vector=[1], where=where)
        asked.after.CopyFrom((await stub.Search(asked)).hits[-1])
        assert [hit.key for hit in (await stub.Search(asked)).hits] == keys[10:20]
        assert (await stub.DeleteItems(pb.DeleteItemsRequest(collection="n:", where=where))).deleted == 1100
        assert (await stub.DeleteItems(pb.DeleteItemsRequest(collection="n:", under="01"))).deleted == 100
        assert [item.fields["n"] for item in await notes.list_items(1000)] == [*range(100)]


async def test_listings_continue_past_empty_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agi.core.dht.search.loading.HITS_MAX", 5)
    monkeypatch.setattr("agi.core.dht.coordinator.search.PAGE_TIMEOUT_FRACTION", 0.0)
    async with Cluster(1, settings={"dht.search.memory_max_mb": 1}) as cluster, serving(cluster.node(0)) as served:
        notes = await (await cluster.client()).collection("n:", dims=10_000)
        await notes.put_many({f"{n:02}": NewItem([1] * 10_000, b"", {"n": n}) for n in range(30)})
        asked = {"collection": "n:", "where": '{"n": {"$in": [12, 29]}}'}
        first = await served.stub.ListItems(pb.ListItemsRequest(**asked))
        assert ([item.key for item in first.items], first.more) == (["12"], True)
        assert (await served.stub.CountItems(pb.CountItemsRequest(**asked))).count == 2
        assert (await served.stub.DeleteItems(pb.DeleteItemsRequest(**asked))).deleted == 2


async def test_the_audit_log_has_each_deleted_item(tmp_path: Path) -> None:
    async with Cluster(1, auditor=audited(tmp_path)) as cluster, serving(cluster.node(0)) as served:
        notes = await (await cluster.client()).collection("n:", dims=1)
        await notes.put_many({str(n): NewItem([1], fields={"n": n}) for n in range(3)})
        await served.stub.DeleteItems(pb.DeleteItemsRequest(collection="n:", where='{"n": {"$gt": 0}}'))
    lines = map(json.loads, (tmp_path / "n0" / "audit-000001.log").read_text("utf-8").splitlines())
    assert [line["keys"] for line in lines if line["what"] == "delete"] == [["n:"], ["n:1", "n:2"]]


async def test_a_search_without_a_deadline_waits_for_a_loading_node(monkeypatch: pytest.MonkeyPatch) -> None:
    read_all = Indexes._read_all

    async def slow(*given: Any) -> None:
        await asyncio.sleep(0.7)
        await read_all(*given)

    monkeypatch.setattr(Indexes, "_read_all", slow)
    async with Cluster(1, settings={"dht.network.timeout_ms": 500}) as cluster, serving(cluster.node(0)) as served:
        await (await (await cluster.client()).collection("n:", dims=1)).put("a", [1])
        assert len((await served.stub.Search(pb.SearchRequest(collection="n:", vector=[1]))).hits) == 1


async def test_a_later_model_is_recorded() -> None:
    async with Cluster(1) as cluster, serving(cluster.node(0)) as served:
        for model in ("", "a"):
            await served.stub.Collection(pb.CollectionRequest(collection="n:", dims=1, model=model))
        _, detail = await failure(served.stub.Collection(pb.CollectionRequest(collection="n:", dims=1, model="b")))
        assert detail.code == InvalidRequest.code


async def test_a_prefix_that_overlaps_another_within_a_word_is_refused() -> None:
    async with Cluster(1) as cluster, serving(cluster.node(0)) as served:
        client = await cluster.client()
        await client.collection("c1", dims=1)
        for prefix in ("c", "c10"):
            _, detail = await failure(served.stub.Collection(pb.CollectionRequest(collection=prefix, dims=1)))
            assert detail.code == InvalidRequest.code
        with mock.patch.object(DefinitionStore, "_overlapping_collections", side_effect=[[], ["d1"]]):
            await failure(served.stub.Collection(pb.CollectionRequest(collection="d", dims=1)))
        assert [key for key, _ in await client.scan()] == ["vectors:c1"]


@large_grpc_messages
async def test_a_page_of_large_items_fits_in_a_response() -> None:
    async with Cluster(1) as cluster, serving(cluster.node(0)) as served:
        client = await cluster.client()
        notes = await client.collection("n:", dims=1)
        await notes.put_many({key: NewItem([1], bytes(2 << 20)) for key in "ab"})
        await put_chunked(client, "n:c", notes.packed([1], bytes(5 << 20), {"n": 1}))
        first = await served.stub.ListItems(pb.ListItemsRequest(collection="n:"))
        assert ([item.key for item in first.items], first.more) == (["a"], True)
        rest = (await served.stub.ListItems(pb.ListItemsRequest(collection="n:", after="a"))).items
        assert [(item.key, len(item.record.value), item.large) for item in rest] == [
            ("b", 2 << 20, False),
            ("c", 0, True),
        ]
        _, detail = await failure(served.stub.Search(pb.SearchRequest(collection="n:", vector=[1])))
        assert detail.code == InvalidRequest.code


async def test_bad_requests_are_refused_before_anything_is_written() -> None:
    async with Cluster(1) as cluster, serving(cluster.node(0)) as served:
        stub = served.stub
        good = Item(key="good", vector=[1, 0])
        assert (await failure(stub.Search(pb.SearchRequest(collection="c:", vector=[1]))))[1].code == NotFound.code
        await stub.Collection(pb.CollectionRequest(collection="c:", dims=2))
        for call in (
            stub.Collection(pb.CollectionRequest(collection="c:", dims=3)),
            stub.PutItems(pb.PutItemsRequest(collection="c:", items=[good, Item(key="a", vector=[1, 2, 3])])),
            stub.PutItems(pb.PutItemsRequest(collection="c:", items=[good, Item(key="a", vector=[float("nan"), 1])])),
            stub.PutItems(pb.PutItemsRequest(collection="c:", items=[good, Item(key="a", vector=[1, 0], fields="[")])),
            stub.Search(pb.SearchRequest(collection="c:", vector=[1])),
            stub.Search(pb.SearchRequest(collection="c:", vector=[1, 0], where='{"a": {"$like": 1}}')),
            stub.Search(pb.SearchRequest(collection="c:", vector=[1, 0], limit=1001)),
            stub.ListItems(pb.ListItemsRequest(collection="c:", limit=1001)),
            stub.CountItems(pb.CountItemsRequest(collection="c:", where="[")),
            stub.DeleteItems(pb.DeleteItemsRequest(collection="c:")),
            stub.DeleteItems(pb.DeleteItemsRequest(collection="c:", where="{}")),
        ):
            assert (await failure(call))[1].code == InvalidRequest.code
        assert not (await served.get("c:good")).found


@pytest.mark.parametrize("idempotency_key", ["", "once"])
async def test_a_stored_oversized_item_is_listed_and_deleted(idempotency_key: str) -> None:
    async with Cluster(1) as cluster, serving(cluster.node(0)) as served:
        client = await cluster.client(timeout=30)
        notes = await client.collection("notes:", dims=1)
        with mock.patch("agi.core.dht.protocol.formats.vectors.INDEXED_BYTES_MAX", 10 << 20):
            oversized = notes.packed([1], fields={"text": "x" * (9 << 20), "user": "ann"})
        await client.put("notes:old", oversized)
        (item,) = (await served.stub.ListItems(pb.ListItemsRequest(collection="notes:"))).items
        assert (item.key, item.large) == ("old", True)
        delete = pb.DeleteItemsRequest(collection="notes:", where='{"user": "ann"}', idempotency_key=idempotency_key)
        assert (await served.stub.DeleteItems(delete)).deleted == 1
        assert not await client.exists("notes:old")
