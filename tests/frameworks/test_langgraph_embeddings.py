"""DHTStore's semantic search matches that of LangGraph's in-memory store."""

from __future__ import annotations

import math
import random
import re
from collections import Counter
from enum import Enum

import filter_model
import pytest
from langchain_core.embeddings import DeterministicFakeEmbedding
from langgraph.store.base import GetOp, PutOp, SearchOp
from langgraph.store.memory import InMemoryStore

from agi.core.dht.errors import InvalidRequest
from agi.core.dht.integrations.langgraph import DHTStore

LETTERS = "abcdefgh"
WORDS = ["bead", "cafe", "fade", "gag", "head", "bagged", "chef", "deed", "ebb", "fee"]
FILTERS = [
    None,
    {"n": 3},
    {"n": True},
    {"n": {"$gte": 2, "$lt": 7}},
    {"n": {"$ne": 4}},
    {"kind": "x"},
    {"who": {"name": "x"}},
    {"who": {"tags": [1, 0]}},
    {"kind": "y", "n": {"$gt": "1"}},
]


class Letters:
    """An embedding model that counts each letter of a text."""

    def __init__(self, dims: int = len(LETTERS)) -> None:
        self.dims = dims

    def __call__(self, texts: list[str]) -> list[list[float]]:
        return [
            [float(Counter(text)[letter]) + 0.01 * i for i, letter in enumerate(LETTERS[: self.dims])] for text in texts
        ]


def index(**more):
    return {"dims": len(LETTERS), "embed": Letters(), **more}


def clear(items, least):
    """Returns the items that score better than this threshold. The others may be tied."""
    return {(item.namespace, item.key, str(item.value)) for item in items if item.score > least + 1e-4}


def test_random_searches_match_the_in_memory_store(client, prefix) -> None:
    rng = random.Random(3)
    settings = index(fields=["text", "more[*]"])
    ours = DHTStore(client, prefix=prefix, index=settings)
    theirs = InMemoryStore(index=settings)
    for turn in range(120):
        number = rng.choice([turn, 1, True, "5"])
        value = {"text": " ".join(rng.sample(WORDS, 3)) + " " + "a" * turn, "n": number, "kind": rng.choice("xy")}
        value |= {"who": {"name": rng.choice("xy"), "tags": [1, rng.randint(0, 1)]}, "more": rng.sample(WORDS, 2)}
        namespace = ("people", rng.choice(["ada", "bob"]))
        for store in (ours, theirs):
            store.put(namespace, str(turn % 40), value)
        op = SearchOp(
            rng.choice([("people",), namespace, ()]), rng.choice(FILTERS), 10, rng.choice([0, 0, 3]), rng.choice(WORDS)
        )
        (found,) = ours.batch([op])
        (wanted,) = theirs.batch([op])
        assert [item.score for item in found] == pytest.approx([item.score for item in wanted], abs=1e-4), op
        assert not wanted or op.offset or clear(found, wanted[-1].score) == clear(wanted, wanted[-1].score)


async def test_items_can_be_searched_replaced_and_deleted(client, prefix) -> None:
    store = DHTStore(client, prefix=prefix, index=index())
    assert store.index_config["dims"] == len(LETTERS)
    await store.aput(("ada",), "1", {"text": "aaaa"}, index=["text"])
    await store.aput(("ada",), "2", {"text": "bbbb"}, index=["text"])
    await store.aput(("ada",), "3", {"text": "aaaa"}, index=False)
    assert [item.key for item in await store.asearch(("ada",), query="aaa")] == ["1", "2"], "3 has no vector"
    assert len(await store.asearch(("ada",))) == 3
    await store.aput(("ada",), "1", {"text": "cccc"}, index=["text"])
    found = await store.asearch(("ada",), query="bbb", limit=1)
    assert (found[0].key, found[0].value) == ("2", {"text": "bbbb"})
    assert found[0].score > 0.99
    await store.adelete(("ada",), "2")
    assert [item.key for item in await store.asearch(("ada",), query="bbb")] == ["1"]
    got, searched, _ = await store.abatch(
        [GetOp(("ada",), "1"), SearchOp(("ada",), query="c"), PutOp(("ada",), "1", None)]
    )
    assert got.value == searched[0].value == {"text": "cccc"}
    assert await store.aget(("ada",), "1") is None


def test_another_model_is_refused_before_anything_is_written(client, prefix) -> None:
    DHTStore(client, prefix=prefix, index=index()).put(("a",), "1", {"text": "a"})
    other = DHTStore(client, prefix=prefix, index={"dims": 4, "embed": Letters(4)})
    with pytest.raises(InvalidRequest, match="8 dimensions"):
        other.put(("a",), "2", {"text": "b"})
    with pytest.raises(InvalidRequest, match="8 dimensions"):
        other.search(("a",), query="b")
    with pytest.raises(InvalidRequest):
        DHTStore(client, prefix=prefix, index={"dims": 8, "embed": Letters(4)}).put(("a",), "2", {"text": "b"})
    assert other.get(("a",), "2") is None
    assert other.get(("a",), "1").value == {"text": "a"}


def test_filters_and_pages_are_complete_beyond_a_thousand_items(client, prefix) -> None:
    settings = {"dims": 16, "embed": DeterministicFakeEmbedding(size=16), "fields": ["text", "facts[*]"]}
    ours = DHTStore(client, prefix=prefix, index=settings)
    theirs = InMemoryStore(index=settings)
    values = [
        {
            "text": f"task {n}",
            "state": "done" if n % 200 else "open",
            "tags": [n % 200],
            "url": "x" * 200 + str(n % 300),
        }
        | {"n": n if n % 500 else math.inf}
        for n in range(2200)
    ]
    values.append({"facts": [f"fact {n}" for n in range(100)], "n": 0})
    for store in (ours, theirs):
        store.batch([PutOp(("ada",), str(n), value) for n, value in enumerate(values)])
    filters = [{"state": {"$eq": "open"}}, {"state": {"$ne": "done"}}, {"tags": [7]}, {"url": "x" * 200 + "7"}]
    filters += [{"n": {"$gt": 2195}}, {"state": None}]
    ops = [SearchOp(("ada",), where, 10, 0, "tea") for where in filters]
    for op in [*ops, SearchOp(("ada",), None, 10, 1995, "tea"), SearchOp(("ada",), None, 1, 0, "fact 99")]:
        (found,) = ours.batch([op])
        (wanted,) = theirs.batch([op])
        assert [item.key for item in found] == [item.key for item in wanted] != [], op


def test_the_whole_filter_language_works_with_and_without_a_query(client, prefix, monkeypatch) -> None:
    """LangGraph takes booleans and numeric strings for numbers, so the values include neither."""
    for name in ("VALUES", "TEXTS"):
        values = [each for each in getattr(filter_model, name) if not re.search("True|False|'1'", repr(each))]
        monkeypatch.setattr(filter_model, name, values)
    rng = random.Random(2)
    store = DHTStore(client, prefix=prefix, index=index(fields=["text"]))
    items = {f"{n:03}": filter_model.random_fields(rng) | {"text": "a"} for n in range(100)}
    store.batch([PutOp(("a",), key, value) for key, value in items.items()])
    for _ in range(150):
        where = filter_model.random_filter(rng)
        if "True]" in repr(where) or "'$contains': True" in repr(where) or "'in': {" in repr(where):
            continue  # LangGraph's nested form also requires that the outer field is a dict.
        wanted = [key for key, value in items.items() if filter_model.holds(where, value, elements=False)]
        for query in (None, "a"):
            assert [item.key for item in store.search(("a",), query=query, filter=where, limit=100)] == wanted, where
    for where in ({"x": {"$like": 1}}, {"$or": []}, {"x": {"$in": 1}}):
        with pytest.raises(ValueError, match="got"):
            store.search(("nothing",), filter=where)


def test_paging_over_tied_scores_returns_each_item_once(client, prefix) -> None:
    store = DHTStore(client, prefix=prefix, index=index(model="letters"))
    store.batch([PutOp(("a",), f"{n * 37 % 60:02}", {"text": "cafe"}) for n in range(60)])
    pages = [store.search(("a",), query="bead", offset=offset) for offset in range(0, 60, 10)]
    assert [item.key for page in pages for item in page] == [f"{n:02}" for n in range(60)]
    with pytest.raises(InvalidRequest, match="the model 'letters'"):
        DHTStore(client, prefix=prefix, index=index(model="other")).search(("a",), query="bead")


def test_only_the_last_write_of_a_batch_is_indexed(client, prefix) -> None:
    store = DHTStore(client, prefix=prefix, index={"dims": 8, "embed": Letters()})
    store.batch([PutOp(("a",), "k", {"text": "bead"}), PutOp(("a",), "k", {"text": "fee"}, index=False)])
    assert store.search(("a",), query="bead") == []
    assert store.get(("a",), "k").value == {"text": "fee"}


def test_a_large_item_is_searched(client, prefix) -> None:
    store = DHTStore(client, prefix=prefix, index={"dims": 8, "embed": Letters(), "fields": ["text"]})
    store.put(("a",), "k", {"text": "bead", "picture": "x" * (9 << 20)})
    for query in (None, "bead"):
        (found,) = store.search(("a",), query=query, filter={"text": "bead"})
        assert len(found.value["picture"]) == 9 << 20


def test_a_filter_that_nodes_cannot_evaluate_reads_pages_that_fit_in_a_reply(client, prefix):
    store = DHTStore(client, prefix=prefix, index={"dims": len(LETTERS), "embed": Letters(), "fields": ["text"]})
    value = {"text": "a", "padding": "x" * 2_000_000}
    store.batch([PutOp(("m",), f"{n:02}", value | {"tags": [n]}) for n in range(20)])
    assert [each.key for each in store.search(("m",), query="a", filter={"tags": {"$contains": 19}}, limit=3)] == ["19"]


def test_a_field_name_does_not_replace_another_fields_number(client, prefix):
    store = DHTStore(client, prefix=prefix, index={"dims": len(LETTERS), "embed": Letters()})
    store.put(("m",), "k", {"stars": 5, "#stars": "five"})
    assert len(store.search(("m",), query="a", filter={"stars": 5, "#stars": "five"})) == 1


def test_a_query_does_not_change_what_a_filter_matches(client, prefix):
    mail = Enum("Channel", {"MAIL": "mail"}, type=str).MAIL
    store = DHTStore(client, prefix=prefix, index=index(fields=["text"]))
    value = {"by": {mail: "yes"}, True: 1, None: "x", "cut": "\ud83d", "\ud83d": 2, "pair": "\ud83d\ude00", "n": 7}
    store.batch([PutOp(("m",), "k", value | {"text": "a"}), PutOp(("m",), "other", {"text": "a"})])
    filters = [{"by": {mail: "yes"}}, {"true": 1}, {"null": "x"}, {"cut": "\ud83d"}, {"\ud83d": 2}]
    for where in [*filters, {"pair": "\U0001f600"}, {"$or": [{"n": n} for n in range(300)]}]:
        for query in (None, "a"):
            assert [each.key for each in store.search(("m",), query=query, filter=where)] == ["k"], (query, where)
