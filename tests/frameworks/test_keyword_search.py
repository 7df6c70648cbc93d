"""Keyword and hybrid search through LangGraph's store, LangChain's vector store and mem0."""

from __future__ import annotations

import asyncio
import math
import random
import subprocess
import sys
from datetime import date
from decimal import Decimal
from http import HTTPMethod
from unittest import mock
from uuid import UUID

import numpy as np
import pytest
from langchain_core.embeddings import DeterministicFakeEmbedding
from langchain_core.language_models import FakeListChatModel
from langchain_core.vectorstores.utils import maximal_marginal_relevance
from langgraph.store.base import PutOp

from agi.core.dht.errors import BatchError, InvalidRequest
from agi.core.dht.integrations import collection
from agi.core.dht.integrations.langchain import DHTVectorStore, documents
from agi.core.dht.integrations.langgraph import DHTStore
from agi.core.dht.integrations.langgraph.digests import certain_of, fields_with_digests, where_with_digests
from agi.core.dht.integrations.langgraph.filters import fields_of, predicate_of
from agi.core.dht.integrations.langgraph.items import opened, packed
from agi.core.dht.protocol.formats.vectors import item_of
from agi.core.dht.search.filters import Filter

TEXTS = ["Login fails with ERR_4031", "Ada drinks tea", "Bob likes chess", "我们在北京"]
EMBEDDING = DeterministicFakeEmbedding(size=512)


@pytest.mark.parametrize("index", [None, {"fields": ["text"]}, {"dims": 512, "embed": EMBEDDING}])
def test_the_langgraph_store_answers_a_query_with_or_without_embeddings(client, prefix, index) -> None:
    store = DHTStore(client, prefix=prefix, index=index, language="english")
    assert store.search(("notes",), query="tea") == []
    for number, text in enumerate(TEXTS):
        store.put(("notes", "ada"), str(number), {"text": text, "odd": number % 2})
    store.put(("notes", "ada"), "hidden", {"text": "tea"}, index=False)
    store.put(("notes", "bob"), "other", {"text": "tea tea"})
    for query, key in (("err_4031", "0"), ("drinking", "1"), ("北京", "3")):
        assert store.search(("notes", "ada"), query=query)[0].key == key
    found = asyncio.run(store.asearch(("notes", "ada"), query="tea chess text", filter={"odd": 1}, limit=1))
    assert [item.value["text"] for item in found] == [TEXTS[1]]
    assert found[0].score > 0
    assert len(store.search(("notes",))) == 6


@pytest.mark.parametrize("index", [None, {"dims": 512, "embed": EMBEDDING}])
def test_the_langgraph_store_gains_a_language(client, prefix, index) -> None:
    old, new = (DHTStore(client, prefix=prefix, index=index, language=language) for language in ("", "english"))
    for number in range(70):
        old.put(("notes",), str(number), {"text": f"code ERR_{number}", "day": date(2026, 1, 1)}, ttl=5)
    old.put(("a",), "long", {"text": "x" * 1_000_001})
    with pytest.raises(BatchError, match="at most 1,000,000 characters") as caught:
        new.index_texts()
    assert [*caught.value.failed] == ["a:long"]
    assert new.search(("notes",), query="ERR_69")[0].key == "69"
    old.put(("a",), "long", {"text": "short"})
    assert new.index_texts() == 1
    assert new.index_texts() == 0
    new.put(("notes",), "new", {"text": "ERR_99", "tags": {"tea"}})
    for query, key in (("ERR_7", "7"), ("err_99 tea", "new")):
        assert new.search(("notes",), query=query)[0].key == key
    assert new.get(("notes",), "7").value["day"] == date(2026, 1, 1)
    if index:
        with pytest.raises(InvalidRequest, match="need vectors with 512 dimensions"):
            DHTStore(client, prefix=prefix, language="english").put(("notes",), "7", {"text": "lost"})


def test_the_langchain_store_gains_a_language_and_searches_hybrid(client, prefix) -> None:
    old = DHTVectorStore(client, embedding=EMBEDDING, prefix=prefix)
    old.add_texts(TEXTS[:2])
    store = DHTVectorStore(client, embedding=EMBEDDING, prefix=prefix, language="english")
    assert len(store.similarity_search("tea")) == 2
    store.add_texts(TEXTS[2:])
    assert store.index_texts() == 2
    retriever = store.as_retriever(search_kwargs={"k": 1, "keyword_weight": 0.9})
    assert [retriever.invoke(query)[0].page_content for query in ("err_4031", "tea", "chess")] == TEXTS[:3]
    diverse = store.as_retriever(search_type="mmr", search_kwargs={"k": 2, "keyword_weight": 0.9})
    assert [diverse.invoke(query)[0].page_content for query in ("err_4031", "tea", "chess")] == TEXTS[:3]
    assert asyncio.run(store.asimilarity_search("北京", 1))[0].page_content == TEXTS[3]
    with pytest.raises(InvalidRequest, match="keyword_weight needs a store with a language"):
        old.similarity_search("tea", keyword_weight=0.5)


@pytest.mark.parametrize("lambda_mult", [0, 0.3, 1])
def test_without_a_language_diverse_documents_are_those_that_langchain_picks(client, prefix, lambda_mult) -> None:
    store = DHTVectorStore(client, embedding=EMBEDDING, prefix=prefix)
    texts = [f"text {number}" for number in range(20)]
    store.add_texts(texts)
    query = np.array(EMBEDDING.embed_query("query"))
    vectors = EMBEDDING.embed_documents(texts)
    found = store.max_marginal_relevance_search("query", 8, 20, lambda_mult)
    assert [each.page_content for each in found] == [
        texts[place] for place in maximal_marginal_relevance(query, vectors, lambda_mult, 8)
    ]


def test_mem0_boosts_memories_by_their_keywords(client, prefix, tmp_path, monkeypatch) -> None:
    monkeypatch.setenv("MEM0_TELEMETRY", "False")
    monkeypatch.setenv("MEM0_DIR", str(tmp_path))
    from mem0 import Memory  # It reads the environment when it is imported.

    store = DHTVectorStore(client, embedding=EMBEDDING, prefix=prefix, language="english")
    memory = Memory.from_config(
        {
            "vector_store": {"provider": "langchain", "config": {"client": store}},
            "embedder": {"provider": "langchain", "config": {"model": Constant(size=2)}},
            "llm": {"provider": "langchain", "config": {"model": FakeListChatModel(responses=[""])}},
            "history_db_path": ":memory:",
        }
    )
    for text in TEXTS:
        memory.add(text, user_id="ada", infer=False)
    memory.add("chess chess", user_id="bob", infer=False)
    assert [hit.payload["data"] for hit in memory.vector_store.keyword_search("chess", 5, {"user_id": "ada"})] == [
        TEXTS[2]
    ]
    for query, text in (("err_4031", TEXTS[0]), ("chess", TEXTS[2])):
        assert memory.search(query, filters={"user_id": "ada"})["results"][0]["memory"] == text
    memory.close()


class Constant(DeterministicFakeEmbedding):
    """Makes all memories equally similar, so that only their keywords tell them apart."""

    def _get_embedding(self, seed: int) -> list[float]:
        return [1.0, 0.0]


def test_mem0_finds_lemmas_and_knows_that_it_can(client, nodes, prefix, tmp_path, monkeypatch) -> None:
    store = DHTVectorStore(client, embedding=EMBEDDING, prefix=prefix, language="english")
    store.add_embeddings([[1.0]], [{"data": "Bought bicycles", "text_lemmatized": "buy bicycle"}])
    assert len({store._keyword_hits(word, 1, None)[0][1] for word in ("buy", "bought", "bicycle")}) == 1
    assert store.index_texts() == 0
    monkeypatch.setenv("MEM0_TELEMETRY", "False")
    monkeypatch.setenv("MEM0_DIR", str(tmp_path))
    program = f"""
import sys
from langchain_core.vectorstores import VectorStore
from langchain_core.embeddings import FakeEmbeddings
from langchain_core.language_models import FakeListChatModel
from agi.core.dht.integrations.langchain import DHTVectorStore
store = DHTVectorStore.connect({nodes!r}, embedding=FakeEmbeddings(size=1), language="english")
assert isinstance(store, VectorStore) and "mem0" not in sys.modules
from mem0 import Memory
parts = dict(vector_store=dict(client=store), embedder=dict(model=store.embeddings))
parts["llm"] = dict(model=FakeListChatModel(responses=[""]))
Memory.from_config({{name: dict(provider="langchain", config=each) for name, each in parts.items()}})
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=120, check=True)
    assert "keyword search" not in done.stderr


def test_field_names_are_keywords(client, prefix) -> None:
    store = DHTStore(client, prefix=prefix, language="english")
    store.put(("ada",), "health", {"profile": {"food_allergy": "peanuts"}})
    store.put(("ada",), "home", {"profile": {"city": "London"}})
    assert [hit.key for hit in store.search(("ada",), query="allergies")] == ["health"]


def test_indexing_works_without_a_definition_or_says_why_it_does_nothing(client, prefix, caplog) -> None:
    store = DHTVectorStore(client, embedding=EMBEDDING, prefix=prefix, language="english")
    assert store.index_texts() == 0
    assert "it has no items" in caplog.text
    DHTVectorStore(client, embedding=EMBEDDING, prefix=prefix).add_texts(TEXTS)
    assert client.delete(f"vectors:{prefix}")  # As after loading a dump of the prefix.
    assert store.index_texts() == 4
    assert store.similarity_search("chess", 1)[0].page_content == TEXTS[2]
    DHTStore(client, prefix=f"g{prefix}").put(("a",), "1", {"text": "tea"})
    graph = DHTStore(client, prefix=f"g{prefix}", language="english", index={"dims": 512, "embed": EMBEDDING})
    assert graph.index_texts() == 0
    assert "no item has an embedding" in caplog.text


@pytest.mark.parametrize("framework", ["langgraph", "langgraph 0.11", "langchain"])
@pytest.mark.parametrize(("nested", "wanted"), [("bob:", None), ("", {"readers": {"$contains": "ann"}})])
def test_another_tenant_changes_no_score(framework, nested, wanted, client, prefix) -> None:
    def put_and_search(prefix, reader, texts):
        metadata = {"readers": [reader], "rating": math.nan}
        if framework == "langchain":
            store = DHTVectorStore(client, embedding=EMBEDDING, prefix=prefix, language="english")
            store.add_texts(texts, [metadata] * len(texts))
            return [score for _, score in store.similarity_search_with_score("merger budget", filter=wanted)]
        store = DHTStore(client, prefix=prefix, language="english")
        is_old = framework.endswith("0.11")
        with mock.patch(f"{DHTStore.__module__}.fields_with_digests", fields_of if is_old else fields_with_digests):
            for text in texts:
                store.put(("docs",), text, metadata | {"text": text})
        assert store.index_texts() == len(texts) * is_old
        return [hit.score for hit in store.search((), query="merger budget", filter=wanted)]

    before = put_and_search(prefix, "ann", ["merger", "travel budget"])
    put_and_search(prefix + nested, "bob", [f"merger {number}" for number in range(5)])
    assert put_and_search(prefix, "ann", []) == before
    assert len(before) == 2


NAMES = ["a", "b", "a.b"]
PLAIN = [None, True, 0, 1, 1.0, 2.5, "", "ann", "Anna"]
UNUSUAL = ["1", "ann" * 50, "\ud800", math.nan, math.inf, 2**70, 2**70 + 1, HTTPMethod.GET]
NOT_JSON = [date(2026, 1, 1), Decimal(1), UUID(int=1), UUID(int=2), b"ann"]


def generators(rng, names, scalars):
    """Returns functions that make a random value and a random filter."""

    def value(depth=0):
        if depth and (depth > 2 or rng.random() < 0.7):
            return rng.choice(scalars) if rng.random() < 0.7 else rng.choices(scalars, k=rng.randrange(3))
        return {name: value(depth + 1) for name in rng.sample(names, rng.randrange(4))}

    def condition(depth=0):
        if depth < 2 and rng.random() < 0.3:
            return {rng.choice(("$and", "$or", "$not")): [condition(depth + 1) for _ in range(2)]}
        choices = [
            value(2),
            {rng.choice(("$eq", "$ne", "$contains")): value(2)},
            {rng.choice(("$in", "$nin")): [value(2) for _ in range(rng.randrange(3))]},
            {rng.choice(("$lt", "$lte", "$gt", "$gte")): rng.choice(scalars[1:])},
            {"$exists": rng.random() < 0.5},
            {"$icontains": "AN"},
        ]
        return {rng.choice(names): rng.choice(choices)}

    return value, condition


@pytest.mark.parametrize("is_plain", [True, False])
def test_the_nodes_select_what_a_langgraph_filter_matches(is_plain) -> None:
    """With unusual values they may select more and count less, but never the reverse."""
    names, scalars = (NAMES, PLAIN) if is_plain else ([*NAMES, "#a", "b.$c"], PLAIN + UNUSUAL + NOT_JSON)
    value, condition = generators(random.Random(1), names, scalars)
    stored = [opened(packed((), "", value(), None))[2] for _ in range(80)]
    items = [(item, fields_with_digests(item)) for item in stored]
    items += [] if is_plain else [(item, fields_of(item)) for item in stored]
    for _ in range(500):
        wanted = condition()
        matches = predicate_of(wanted)
        at_nodes = Filter(where_with_digests(wanted))
        certain = Filter(certain_of(wanted))
        for item, fields in items:
            counted = certain.matches(fields)
            selected = at_nodes.matches(fields)
            assert counted <= matches(item) <= selected, (wanted, item)
            assert counted == selected or not is_plain, (wanted, item)


@pytest.mark.parametrize("framework", ["langgraph", "langgraph 0.11", "langchain"])
def test_no_item_that_a_filter_rejects_changes_a_score(framework, client, prefix, monkeypatch) -> None:
    monkeypatch.setattr(collection, "SAMPLE_HITS", 4)
    if framework.endswith("0.11"):
        monkeypatch.setattr(f"{DHTStore.__module__}.fields_with_digests", fields_of)
    rng = random.Random(1)
    is_graph = framework != "langchain"
    value, condition = generators(rng, NAMES, PLAIN + UNUSUAL + NOT_JSON * is_graph)
    graph = DHTStore(client, prefix=prefix, language="english", index={"fields": ["text"]})
    chain = DHTVectorStore(client, embedding=Constant(size=2), prefix=prefix, language="english")

    def search(wanted, k=30):
        if is_graph:
            return [(hit.key, hit.score) for hit in graph.search((), query="tea chess", filter=wanted, limit=k)]
        return [(hit.id, score) for hit, score in chain.similarity_search_with_score("tea chess", k, filter=wanted)]

    too_large = {"$or": [{"a": {"$contains": each}} for each in ["ann", *range(255)]]}
    separated = 0
    for wanted in [too_large, *(condition() for _ in range(30))]:
        if not is_graph and not collection.filter_for_nodes(wanted):
            continue  # LangChain's store refuses it.
        texts = {str(key): " ".join(rng.choices(["tea", "chess", "x", "y"], k=1 + key % 5)) for key in range(30)}
        if is_graph:
            graph.batch([PutOp(("n",), key, value() | {"text": text}) for key, text in texts.items()])
            own = {item.key for item in graph.search((), filter=wanted, limit=30)}
        else:
            chain.add_texts(texts.values(), [value() for _ in texts], ids=[*texts])
            own = {each.id for each in chain.get_by_filter(wanted)}
        shared = search(wanted)
        others = sorted(texts.keys() - own)
        assert {key for key in own if "e" in texts[key]} <= dict(shared).keys() <= own
        assert search(wanted, 2) == shared[:2]
        graph.batch([PutOp(("n",), key, None) for key in others]) if is_graph else chain.delete(others)
        assert search(wanted) == shared, wanted
        separated += bool(shared and others)
    assert separated >= 5


def test_a_tenant_beside_a_time_range_is_separate_and_ranks_rare_words_first(client, prefix) -> None:
    store = DHTVectorStore(client, embedding=EMBEDDING, prefix=prefix, language="english")
    wanted = {"OR": [{"team": "ann", "at": {"gte": "2026-01-01"}}, {"public": True}]}
    store.add_texts(["tea tea"] * 40 + ["chess club"], [{"team": "ann", "at": "2026-02-01"}] * 41)
    alone = store._keyword_hits("tea chess", 3, wanted)
    store.add_texts(["chess"] * 50, [{"team": "bob", "at": "2026-02-01"}] * 50)
    assert store._keyword_hits("tea chess", 3, wanted) == alone
    assert alone[0][0].page_content == "chess club"


def test_the_nodes_count_only_documents_that_match() -> None:
    value, condition = generators(random.Random(2), NAMES, PLAIN + UNUSUAL)
    packs = [item_of(documents.pack_document("", value(), [1.0], 1)) for _ in range(80)]
    items = [(documents.document_of("", item.value, item.fields).metadata, item.fields) for item in packs]
    for _ in range(500):
        wanted = Filter(collection.filter_for_nodes(condition()))
        certain = Filter(documents.certain_of(wanted))
        for metadata, fields in items:
            counted = certain.matches(fields)
            matches = wanted.matches(metadata)
            assert counted == matches or (matches and documents.COMPLETE not in fields), (wanted.where, metadata)


def test_estimated_weights_still_favour_the_rarer_word(client, prefix) -> None:
    """The nodes cannot decide this filter, and the rarer word's items alone fill the sample of best hits."""
    index = {"fields": ["text"], "dims": 2, "embed": Constant(size=2)}
    store = DHTStore(client, prefix=prefix, language="english", index=index)

    def put(namespace, texts):
        values = ({"text": text, "day": date(2026, 1, 1)} for text in texts)
        store.batch([PutOp((namespace,), f"{key:03}", value) for key, value in enumerate(values)])

    def search(namespace, query):
        return store.search((namespace,), query=query, filter={"day": {"$gt": date(2025, 1, 1)}}, limit=50)

    put("a", ["timeout"] * 40)
    put("logs", (["an error was logged by the web server"] * 4 + ["timeout seen"]) * 40)
    assert [hit.value["text"] for hit in search("logs", "timeout error")[:40]] == ["timeout seen"] * 40
    put("tea", ["tea tea"] * 40 + ["chess club"])
    assert 0 < max(hit.score for hit in search("tea", "tea chess")) <= 1
