"""LangChain's own vector store suite, plus the cases that it does not cover."""

from __future__ import annotations

import asyncio
import contextvars
import inspect
import json
import math
import random
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import pytest
from filter_model import holds, random_fields, random_filter
from langchain_core.documents import Document
from langchain_core.embeddings import DeterministicFakeEmbedding
from langchain_core.vectorstores import InMemoryVectorStore
from langchain_tests.integration_tests.vectorstores import VectorStoreIntegrationTests

from agi.core.dht.errors import InvalidRequest
from agi.core.dht.integrations.langchain import DHTCache, DHTVectorStore
from agi.core.dht.parts.large import chunk_prefix
from agi.core.dht.protocol.formats.metadata import is_scalar
from agi.core.dht.protocol.formats.vectors import pack_item, vectors_of

MODEL = DeterministicFakeEmbedding(size=8)


class TestVectorStore(VectorStoreIntegrationTests):
    @pytest.fixture
    def vectorstore(self, client: Any, prefix: str) -> Any:
        store = DHTVectorStore(client, embedding=self.get_embeddings(), prefix=prefix)
        yield store
        store.delete()


def test_store_filters_upserts_and_refuses_another_model(client: Any, prefix: str) -> None:
    store = DHTVectorStore(client, embedding=DeterministicFakeEmbedding(size=8), prefix=prefix)
    texts = [Document(f"text {i}", metadata={"n": i, "tags": ["a"]}) for i in range(50)]
    store.add_documents(texts, ids=[str(i) for i in range(50)])
    found = store.similarity_search("text 7", 3, filter={"n": {"$gte": 40}})
    assert len(found) == 3
    assert all(each.metadata["n"] >= 40 for each in found)
    assert store.similarity_search("text 7", 1)[0] == Document("text 7", id="7", metadata={"n": 7, "tags": ["a"]})
    store.add_documents([Document("another text", metadata={"n": 7})], ids=["7"])
    assert store.similarity_search("another text", 1)[0].id == "7"
    assert "text 7" not in {each.page_content for each in store.similarity_search("text 7", 50)}
    assert len(store.max_marginal_relevance_search("text 3", 4)) == 4
    (_, score), *_ = store.similarity_search_with_relevance_scores("text 3", 4)
    assert score == pytest.approx(1)
    other = DHTVectorStore(client, embedding=DeterministicFakeEmbedding(size=9), prefix=prefix)
    for call in (lambda: other.similarity_search("text"), lambda: other.add_texts(["text"], ids=["new"])):
        with pytest.raises(InvalidRequest, match="8 dimensions"):
            call()
    assert store.get_by_ids(["new"]) == []


def test_precomputed_vectors_are_accepted(client: Any, prefix: str) -> None:
    """mem0 calls these."""
    store = DHTVectorStore(client, embedding=DeterministicFakeEmbedding(size=2), prefix=prefix)
    store.add_embeddings([[1, 0], [0, 1]], [{"data": "tea", "user_id": "ada"}, {"data": "cake"}], ids=["1", "2"])
    (found,) = store.similarity_search_by_vector([0, 1], 5, filter={"user_id": "ada"})
    assert (found.id, found.page_content) == ("1", "tea")
    assert [each.id for each, _ in store.similarity_search_with_score_by_vector([0, 1], 5)] == ["2", "1"]


async def test_no_argument_is_silently_ignored(client: Any, prefix: str) -> None:
    store = DHTVectorStore(client, embedding=MODEL, prefix=prefix)
    await store.aadd_texts(["one", "two"], [{"n": 1}, {"n": 2}], ids=["1", "2"], batch_size=1)
    given = {"query": "one", "texts": ["three"], "embedding": MODEL.embed_query("one"), "documents": [Document("x")]}
    given |= {"search_type": "similarity"}
    checked = set()
    for target in (store, DHTCache(client, prefix=prefix + "cache")):
        for name, method in inspect.getmembers(target, inspect.ismethod):
            parameters = inspect.signature(method).parameters
            if name.startswith("_") or method.__self__ is not target or "kwargs" not in parameters:
                continue
            arguments = {key: given[key] for key in parameters if key in given}
            with pytest.raises(InvalidRequest, match="argument namespace"):
                result = method(**arguments, namespace="a")
                if inspect.isawaitable(result):
                    await result
            checked.add(name)
    assert {"delete", "aadd_documents", "as_retriever", "amax_marginal_relevance_search", "aclear"} <= checked
    for argument in ({"id": "1"}, {"filter": None}, {"where": {}}, {"ids": "12"}, {"filter": {"n": 1}, "where": {}}):
        with pytest.raises(InvalidRequest):
            store.delete(**argument)
    assert [each.id for each in store.similarity_search("one", where={"n": 2})] == ["2"]
    store.delete(["1"], filter={"n": 2})
    assert len(store.get_by_filter()) == 2
    await store.adelete(where={"n": 2})
    assert [each.id for each in store.get_by_filter()] == ["1"]


def test_random_filters_match_the_in_memory_store(client: Any, prefix: str) -> None:
    """A third of the documents are stored as version 0.7 did, without their long and nested metadata as fields."""
    rng = random.Random(1)
    ours = DHTVectorStore(client, embedding=MODEL, prefix=prefix)
    theirs = InMemoryVectorStore(MODEL)
    documents = [Document(f"text {n}", id=f"{n:04}", metadata=random_fields(rng)) for n in range(2400)]
    older = {}
    for document in documents[::3]:
        payload = json.dumps([document.page_content, document.metadata], default=str)
        document.metadata = json.loads(payload)[1]
        fields = {key: each for key, each in document.metadata.items() if is_scalar(each) and len(str(each)) <= 128}
        older[prefix + document.id] = pack_item(
            fields, vectors_of(MODEL.embed_query(document.page_content), 8), 8, payload.encode()
        )
    for store in (ours, theirs):
        store.add_documents(documents)
    client.put_many(older)
    for turn in range(30):
        where = random_filter(rng)
        k = rng.choice((4, 4, 1500))
        found = ours.similarity_search_with_score(f"query {turn}", k, filter=where)
        wanted = theirs.similarity_search_with_score(
            f"query {turn}", k, filter=lambda each, where=where: holds(where, each.metadata)
        )
        assert [score for _, score in found] == pytest.approx([score for _, score in wanted], abs=1e-5), where
        assert {each.id: each for each, _ in found} == {each.id: each for each, _ in wanted}, where
        if turn % 10 == 9:
            gone = [each.id for each in documents if each.id in theirs.store and holds(where, each.metadata)]
            assert [each.id for each in ours.get_by_filter(where)] == gone
            ours.delete(filter=where)
            theirs.delete(gone)
            assert [each.id for each in ours.get_by_filter()] == [*theirs.store]


def test_metadata_from_loaders_is_kept_and_filtered_or_refused(client: Any, prefix: str) -> None:
    store = DHTVectorStore(client, embedding=MODEL, prefix=prefix)
    values = [10**30, math.inf, "x" * 70_000, "half \ud83d", np.int64(3), np.float32(0.5), {"$date": "2026-01-01"}]
    assert store.add_texts(["t"] * 7, [{"v": value} for value in values], ids=[*range(7)]) == [*"0123456"]
    assert [each.metadata["v"] for each in store.get_by_filter()] == values
    for where, ids in (({"$gt": 1}, "014"), (values[2], "2"), ({"$contains": "half"}, "3"), ({"$lt": 1e31}, "045")):
        assert [each.id for each in store.get_by_filter({"v": where})] == [*ids]
    with pytest.raises(InvalidRequest, match="field 'source'"):
        store.add_texts(["t"], [{"source": Path("a.pdf")}])


def test_large_documents_are_searched_and_filtered(client: Any, prefix: str) -> None:
    store = DHTVectorStore(client, embedding=MODEL, prefix=prefix)
    large = Document("x" * (9 << 20), id="large", metadata={"owner": "ada"})
    store.add_documents([large])
    assert store.similarity_search("x", filter={"owner": "ada"}) == store.get_by_filter() == [large]
    (chunks,) = map(chunk_prefix, client.iterate_keys(prefix))
    assert [*client.iterate_keys(chunks)]
    store.delete(filter={"owner": "ada"})
    assert not store.get_by_ids(["large"])
    assert not [*client.iterate_keys(chunks)]
    with pytest.raises(InvalidRequest, match="metadata, vectors and terms must be at most"):
        store.add_texts(["t"], [{str(n): "x" * 60_000 for n in range(150)}], ids=["wide"])
    assert not store.get_by_ids(["wide"])
    escaped = Document("茶" * 1_500_000, id="1")
    repeated = Document("", id="2", metadata={"l": ["x" * (5 << 20), "y"]})
    store.add_documents([escaped, repeated])
    assert store.similarity_search("tea", filter={"l": None}) == [escaped]
    assert store.get_by_filter({"l": {"$contains": "y"}}) == [repeated]


def test_a_threshold_keeps_unrelated_documents_out(client: Any, prefix: str) -> None:
    store = DHTVectorStore(client, embedding=DeterministicFakeEmbedding(size=384), prefix=prefix)
    store.add_texts([f"note {n}" for n in range(50)])
    for search_type in ("similarity_score_threshold", "similarity"):
        retriever = store.as_retriever(search_type=search_type, search_kwargs={"score_threshold": 0.4, "k": 50})
        assert [each.page_content for each in retriever.invoke("note 1")] == ["note 1"]
    assert min(score for _, score in store.similarity_search_with_relevance_scores("note 1", 50)) == 0
    assert len(store.max_marginal_relevance_search("note 1", 30)) == 30
    for threshold in ("0.4", math.nan):
        with pytest.raises(InvalidRequest, match="score_threshold"):
            store.similarity_search("note 1", score_threshold=threshold)


class Named(DeterministicFakeEmbedding):
    model: str


def test_another_model_is_refused_until_the_collection_is_deleted(client: Any, prefix: str) -> None:
    first, second = (DHTVectorStore(client, embedding=Named(size=8, model=name), prefix=prefix) for name in "ab")
    first.add_texts(["text"])
    with pytest.raises(InvalidRequest, match="the model 'a'"):
        second.similarity_search("text")
    assert DHTVectorStore(client, embedding=second.embeddings, prefix=prefix, model="a").similarity_search("text")
    second.delete_collection()
    assert second.get_by_filter() == [] == second.similarity_search("text")
    second.add_texts(["text"])
    with pytest.raises(InvalidRequest, match="the model 'b'"):
        first.add_texts(["text"])


def test_deletes_need_no_definition_and_spare_nested_prefixes(client: Any, prefix: str) -> None:
    """A dump of the prefix has the documents, but not the definition."""
    outer, inner = (DHTVectorStore(client, embedding=MODEL, prefix=each) for each in (prefix, prefix + "inner:"))
    for store in (outer, inner):
        store.add_texts(["a", "b"], [{"n": 1}, {"n": 2}], ids=["1", "2"])
    client.delete(f"vectors:{prefix}")
    outer = DHTVectorStore(client, embedding=MODEL, prefix=prefix)
    outer.delete(filter={"n": 1})
    assert [each.id for each in outer.get_by_ids(["1", "2"])] == ["2"]
    outer.delete_collection()
    assert outer.get_by_filter() == []
    assert len(inner.get_by_filter()) == 2


def test_a_store_does_not_contain_an_applications_collection(client: Any, prefix: str) -> None:
    images = client.collection(f"{prefix}images:", dims=8)
    images.put("cat", [1] * 8, b"\xff")
    store = DHTVectorStore(client, embedding=MODEL, prefix=prefix)
    add = partial(store.add_texts, ["a"])
    search = partial(store.similarity_search, "a")
    for call in (add, search, store.delete, store.delete_collection):
        with pytest.raises(InvalidRequest, match="overlaps"):
            call()
    assert images.count() == 1


def test_reads_do_not_define_the_collection(client: Any, prefix: str) -> None:
    DHTVectorStore(client, embedding=MODEL, prefix=f"x{prefix}").add_texts(["tea"], ids=["1"])
    client.put(f"{prefix}1", client.get(f"x{prefix}1"))  # As after loading a dump of the prefix.
    with pytest.raises(InvalidRequest, match="8 dimensions, not 4"):
        DHTVectorStore(client, embedding=DeterministicFakeEmbedding(size=4), prefix=prefix).similarity_search("tea")
    store = DHTVectorStore(client, embedding=MODEL, prefix=prefix)
    assert store.similarity_search("tea") == store.get_by_filter() == [Document("tea", id="1")]
    assert not client.exists(f"vectors:{prefix}")


def test_a_slow_write_leaves_the_next_collection_alone(client: Any, prefix: str) -> None:
    store = DHTVectorStore(client, embedding=MODEL, prefix=prefix, model="old")
    put_many = store._keys.put_many

    async def recreate() -> None:
        await store._dht.drop_collection(prefix)
        await store._dht.collection(prefix, dims=8, model="new")

    async def late(*given: Any) -> dict[str, int]:
        await asyncio.create_task(recreate(), context=contextvars.Context())  # Another caller has no part in the lease.
        return await put_many(*given)

    with mock.patch.object(store._keys, "put_many", late), pytest.raises(InvalidRequest, match="created again"):
        store.add_texts(["tea"])
    assert not client.scan(prefix)


def test_documents_follow_update_fields_and_survive_an_empty_filter(client: Any, prefix: str) -> None:
    store = DHTVectorStore(client, embedding=MODEL, prefix=prefix)
    store.add_texts(["tea"], [{"who": "ada", "year": 2026}], ids=["1"])
    client.collection(prefix).update_fields("1", {"who": "bob"}, remove=["year"])
    with pytest.raises(InvalidRequest, match="must have a condition"):
        store.delete(["1"], filter={})
    assert [each.metadata for each in store.get_by_filter({"who": "bob"})] == [{"who": "bob"}]


def test_the_filter_for_the_nodes_loses_and_refuses_nothing(client: Any, prefix: str) -> None:
    store = DHTVectorStore(client, embedding=MODEL, prefix=prefix)
    store.add_texts(["a", "b"], [{2024: 5, "n": 7}, {2024: 4}], ids=["a", "b"])
    for where in ({"2024": {"$gte": 5}}, {"$or": [{"n": n} for n in range(256)]}):
        for found in (store.similarity_search("a", filter=where), store.get_by_filter(where)):
            assert [each.id for each in found] == ["a"]
