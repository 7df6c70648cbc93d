"""Each integration compares a list-valued field as its framework's own store does."""

from __future__ import annotations

from typing import Any

import pytest
from langchain_core.embeddings import DeterministicFakeEmbedding
from langgraph.checkpoint.conformance.test_utils import generate_checkpoint
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.store.memory import InMemoryStore

from agi.core.dht.integrations.langchain import DHTVectorStore
from agi.core.dht.integrations.langgraph import DHTSaver, DHTStore

TAGS = ["secret", "staff", ["secret"], ["secret", "staff"], ["staff", "secret"], ["staff"], []]
EMBEDDINGS = DeterministicFakeEmbedding(size=8)


@pytest.mark.parametrize("query", [None, "text"])
def test_langgraphs_store_compares_a_list_as_a_whole(client: Any, prefix: str, query: str | None) -> None:
    index = {"dims": 8, "embed": EMBEDDINGS, "fields": ["text"]}
    ours = DHTStore(client, prefix=prefix, index=index)
    theirs = InMemoryStore(index=index)
    for store in (ours, theirs):
        for number, tags in enumerate(TAGS):
            store.put(("a",), str(number), {"text": f"text {number}", "tags": tags})

    def found(store: Any, condition: Any) -> set[str]:
        return {item.key for item in store.search(("a",), query=query, filter={"tags": condition})}

    for tags in TAGS:
        equal = found(theirs, {"$eq": tags})
        assert len(equal) == 1
        assert found(ours, tags) == found(theirs, tags) == equal
        # LangGraph lacks $in and $nin, so they follow its $eq and $ne.
        assert found(ours, {"$eq": tags}) == found(ours, {"$in": [tags]}) == equal
        assert found(ours, {"$ne": tags}) == found(ours, {"$nin": [tags]}) == found(theirs, {"$ne": tags})


def test_langgraphs_checkpointer_compares_a_list_as_a_whole(client: Any, prefix: str) -> None:
    ours = DHTSaver(client, prefix=prefix)
    theirs = InMemorySaver()
    for number, tags in enumerate(TAGS):
        config = {"configurable": {"thread_id": str(number), "checkpoint_ns": ""}}
        checkpoint = generate_checkpoint()
        for saver in (ours, theirs):
            saver.put(config, checkpoint, {"tags": tags}, {})
    for tags in TAGS:
        found = [[each.config for each in saver.list(None, filter={"tags": tags})] for saver in (ours, theirs)]
        assert found[0] == found[1]
        assert len(found[0]) == 1


def test_mem0_matches_list_elements_as_its_default_store_does(
    client: Any, prefix: str, tmp_path: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Qdrant's own `ne` and `nin` let a list through if any element differs, so those are compared with its NOT."""
    monkeypatch.setenv("MEM0_TELEMETRY", "False")
    monkeypatch.setenv("MEM0_DIR", str(tmp_path))
    from mem0.vector_stores.langchain import Langchain  # It reads the environment when it is imported.
    from mem0.vector_stores.qdrant import Qdrant

    ours = Langchain(DHTVectorStore(client, embedding=EMBEDDINGS, prefix=prefix))
    theirs = Qdrant("memories", 8, path=":memory:")
    vector = [1.0] * 8
    ids = [f"00000000-0000-0000-0000-{number:012}" for number in range(len(TAGS))]
    for store in (ours, theirs):
        store.insert([vector] * len(TAGS), [{"data": "text", "tags": tags} for tags in TAGS], ids)

    def found(store: Any, filters: dict[str, Any]) -> set[str]:
        return {each.id for each in store.search("text", vector, len(TAGS), filters)}

    for condition, negation in (
        ("secret", {"ne": "secret"}),
        ({"eq": "staff"}, {"ne": "staff"}),
        ({"in": ["secret", "other"]}, {"nin": ["secret", "other"]}),
        (["secret", "staff"], {"nin": ["secret", "staff"]}),
    ):
        assert found(ours, {"tags": condition}) == found(theirs, {"tags": condition}) > {ids[3]}
        assert found(ours, {"tags": negation}) == found(theirs, {"NOT": [{"tags": condition}]}) != set()
    theirs.client.close()
