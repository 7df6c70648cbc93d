"""Stored collections whose prefixes overlap behave as if they did not."""

from __future__ import annotations

import json
import random

import pytest
from cluster import Cluster
from node.served import serving

from agi.core.dht import InvalidKey, NewItem
from agi.core.dht.client.api.search import open_collection
from agi.core.dht.proto import dht_pb2 as pb
from agi.core.dht.protocol.formats.vectors import Definition, pack_definition

PREFIXES = "ann", "ann-marie", "ann-marie:x", "ann_b", "annz"
WORDS = "tea", "cake", "chess"


async def overlapping(client, rng):
    """Returns the collection of each prefix, and for the first, a twin with the same items that overlaps nothing."""
    definition = pack_definition(Definition(2, exclusive=True, language="simple"))
    await client.put_many({f"vectors:{prefix}": definition for prefix in PREFIXES})
    collections = [await client.collection(prefix) for prefix in PREFIXES]
    twin = await client.collection("twin:", dims=2, language="simple")
    for collection in collections:
        items = {
            f"{rng.choice(('', '-', '-n', '_a', 'y', '{'))}{number}": NewItem(
                [rng.randint(1, 4), rng.randint(0, 4)], b"", {"n": number % 3}, " ".join(rng.sample(WORDS, 2))
            )
            for number in range(25)
        }
        await collection.put_many(items)
        if collection is collections[0]:
            await twin.put_many(items)
    return collections, twin


async def all_pages(call, last_of):
    found = []
    while page := await call(last_of(found[-1]) if found else None):
        found += page
    return [item.key for item in found]


@pytest.mark.parametrize("seed", range(2))
async def test_an_outer_collection_answers_like_one_without_neighbours(seed: int) -> None:
    async with Cluster(3) as cluster:
        (outer, *inner), twin = await overlapping(await cluster.client(), random.Random(seed))

        async def answers(items, size, **given):
            return (
                await all_pages(lambda last: items.search([1, 2], size, after=last, **given), lambda hit: hit),
                await all_pages(lambda last: items.list_items(size, after=last, **given), lambda item: item.key),
                sorted(
                    await all_pages(
                        lambda last: items.search(None, size, text="tea", after=last, **given), lambda hit: hit
                    )
                ),
                await items.count(**given),
            )

        for size, under, where in (
            (4, "", None),
            (1000, "", None),
            (3, "", {"n": 1}),
            (2, "-", None),
            (5, "-marie", None),
            (5, "-marie:x1", None),
        ):
            assert await answers(outer, size, under=under, where=where) == await answers(
                twin, size, under=under, where=where
            )

        theirs = f"-marie{(await inner[0].list_items(1))[0].key}"
        for call in (outer.delete(theirs), outer.delete_many([theirs]), outer.put(theirs, [1, 1]), outer.get(theirs)):
            with pytest.raises(InvalidKey, match="belongs to the collection 'ann-marie'"):
                await call
        assert await outer.delete_where({"n": {"$gte": 0}}) == 25
        assert [await each.count() for each in (outer, *inner)] == [0, 25, 25, 25, 25]


async def test_a_delete_spares_a_collection_that_was_restored_after_the_outer_one_was_opened() -> None:
    async with Cluster(1) as cluster:
        client = await cluster.client()
        outer = await client.collection("docs", dims=1)
        item = outer.packed([1], fields={"n": 1})
        await client.put_many({"vectors:docs_private": await client.get("vectors:docs"), "docs_private1": item})
        assert await outer.delete_where({"n": 1}) == 0


async def test_an_integration_leaves_out_the_items_of_an_applications_collection() -> None:
    async with Cluster(1) as cluster:
        client = await cluster.client()
        item = (await open_collection(client, "a:", 1, nests=True)).packed([1])
        await client.put_many(
            {"vectors:a:b:": pack_definition(Definition(1, exclusive=True)), "a:1": item, "a:b:1": item}
        )
        assert [hit.key for hit in await (await open_collection(client, "a:", nests=True)).search([1])] == ["1"]


@pytest.mark.real_time
async def test_grpc_keeps_them_apart_too() -> None:
    async with Cluster(1) as cluster, serving(cluster.node(0)) as served:
        (_, *inner), twin = await overlapping(await cluster.client(), random.Random(1))
        stub = served.stub
        hits = (await stub.Search(pb.SearchRequest(collection="ann", vector=[1, 2], limit=7))).hits
        assert [hit.key for hit in hits] == [hit.key for hit in await twin.search([1, 2], 7)]
        listed = (await stub.ListItems(pb.ListItemsRequest(collection="ann", limit=1000))).items
        assert [item.key for item in listed] == [item.key for item in await twin.list_items()]
        assert (await stub.CountItems(pb.CountItemsRequest(collection="ann"))).count == 25
        every = json.dumps({"n": {"$gte": 0}})
        assert (await stub.DeleteItems(pb.DeleteItemsRequest(collection="ann", where=every))).deleted == 25
        assert [await each.count() for each in inner] == [25] * 4
