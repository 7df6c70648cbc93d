"""The real mem0 keeps its memories in DHTVectorStore."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta, timezone
from typing import Any
from uuid import uuid4

import pytest
from langchain_core.embeddings import DeterministicFakeEmbedding
from langchain_core.language_models import FakeListChatModel

from agi.core.dht.errors import InvalidRequest
from agi.core.dht.integrations.langchain import DHTVectorStore


@pytest.fixture
def memory(client: Any, prefix: str, tmp_path: Any, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    monkeypatch.setenv("MEM0_TELEMETRY", "False")
    monkeypatch.setenv("MEM0_DIR", str(tmp_path))
    from mem0 import Memory  # It reads the environment when it is imported.

    embeddings = DeterministicFakeEmbedding(size=32)
    model = FakeListChatModel(responses=[json.dumps({"memory": [{"text": "Drinks tea"}]})])
    store = DHTVectorStore(client, embedding=embeddings, prefix=prefix)
    config = {
        "vector_store": {"provider": "langchain", "config": {"client": store}},
        "embedder": {"provider": "langchain", "config": {"model": embeddings}},
        "llm": {"provider": "langchain", "config": {"model": model}},
        "history_db_path": ":memory:",
    }
    memory = Memory.from_config(config)
    yield memory
    memory.close()


def listed(memory: Any, user: str, **more: Any) -> list[str]:
    return [each["memory"] for each in memory.get_all(filters={"user_id": user, **more}, top_k=2000)["results"]]


def test_memories_are_added_filtered_changed_and_deleted(memory: Any) -> None:
    def found(text: str, **filters: Any) -> list[str]:
        results = memory.search(text, filters={"user_id": "ada", **filters}, threshold=0.9)["results"]
        return [each["memory"] for each in results]

    assert listed(memory, "ada") == []
    (tea,) = memory.add("hello", user_id="ada", metadata={"year": 2026, "place": "London"})["results"]
    memory.add("hello", user_id="bob")
    for matching, other in (
        ({"year": 2026}, {"year": 2025}),
        ({"year": {"gte": 2025, "lt": 2027}}, {"year": {"gt": 2026}}),
        ({"year": {"in": [2026]}}, {"year": {"nin": [2026]}}),
        ({"year": [2026, 1]}, {"year": [1]}),
        ({"year": "*"}, {"month": "*"}),
        ({"place": {"icontains": "LON"}}, {"place": {"contains": "LON"}}),
        ({"OR": [{"year": 2026}, {"year": 1}]}, {"NOT": [{"year": 2026}, {"year": 1}]}),
        ({"AND": [{"year": 2026}, {"place": {"ne": "Paris"}}]}, {"AND": [{"year": 2026}, {"place": "Paris"}]}),
    ):
        assert found("Drinks tea", **matching) == listed(memory, "ada", **matching) == ["Drinks tea"], matching
        assert found("Drinks tea", **other) == listed(memory, "ada", **other) == [], other
    memory.update(tea["id"], "Has a dog")
    assert found("Has a dog") == ["Has a dog"] == [memory.get(tea["id"])["memory"]]
    assert not found("Drinks tea")
    memory.delete(tea["id"])
    assert listed(memory, "ada") == []
    assert listed(memory, "bob") == ["Drinks tea"]
    memory.reset()
    assert listed(memory, "bob") == []
    assert memory.add("hello", user_id="bob")["results"]


def test_the_asynchronous_reset_leaves_a_working_store(memory: Any, nodes: Any, prefix: str) -> None:
    from mem0 import AsyncMemory

    async def run() -> list[str]:
        twin = AsyncMemory(config)
        await twin.reset()
        await twin.add("hello", user_id="ada")
        return [each["memory"] for each in (await twin.get_all(filters={"user_id": "ada"}))["results"]]

    with DHTVectorStore.connect(nodes, embedding=DeterministicFakeEmbedding(size=32), prefix=prefix) as store:
        config = memory.config
        config.vector_store.config.client = store
        assert asyncio.run(run()) == ["Drinks tea"]


def test_user_with_more_than_a_page_of_memories_is_listed_and_deleted(memory: Any) -> None:
    payloads = [{"data": f"fact {n}", "user_id": "ada" if n % 100 else "bob"} for n in range(1100)]
    memory.vector_store.insert([[1.0] * 32] * 1100, payloads, [str(n) for n in range(1100)])
    assert len({*listed(memory, "ada")}) == 1089
    memory.delete_all(user_id="ada")
    assert listed(memory, "ada") == []
    assert len(listed(memory, "bob")) == 11


def test_entity_linking_is_refused_and_changes_no_memory(
    memory: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The extractor stands in for spaCy. One entity is new, and the other equals the memory."""
    entities = [("PROPER", "Assam"), ("PROPER", "Drinks tea")]
    monkeypatch.setattr("mem0.memory.main.extract_entities", lambda _: entities)
    monkeypatch.setattr("mem0.memory.main.extract_entities_batch", lambda texts, **_: [entities] * len(texts))
    (tea,) = memory.add("hello", user_id="ada")["results"]
    assert listed(memory, "ada") == ["Drinks tea"]
    assert "does not support mem0's entity linking" in caplog.text
    memory.update(tea["id"], "Assam")
    assert listed(memory, "ada") == ["Assam"]
    assert [each["memory"] for each in memory.search("Assam", filters={"user_id": "ada"})["results"]] == ["Assam"]


def test_refused_update_keeps_the_memory(memory: Any) -> None:
    (tea,) = memory.add("hello", user_id="ada", metadata={"year": 2026})["results"]
    with pytest.raises(InvalidRequest, match="source"):
        memory.update(tea["id"], "Has a dog", metadata={"source": uuid4()})
    with pytest.raises(InvalidRequest, match="32 dimensions"):
        memory.vector_store.update(tea["id"], [1.0] * 16, {"data": "Has a dog", "user_id": "ada"})
    assert listed(memory, "ada", year=2026) == ["Drinks tea"]
    memory.vector_store.update(tea["id"], [1.0] * 32, {"data": "Has a dog", "user_id": "ada"})
    assert listed(memory, "ada") == ["Has a dog"]
    assert listed(memory, "ada", year=2026) == []


def test_time_ranges_compare_instants(memory: Any) -> None:
    noon = datetime(2026, 3, 1, 12, tzinfo=UTC)

    def spellings(hour: int) -> list[str]:
        time = noon + timedelta(hours=hour)
        zoned = [time.astimezone(timezone(timedelta(hours=offset))).isoformat() for offset in (0, 2, -8)]
        return [*zoned, f"{time:%Y-%m-%dT%H:%M:%SZ}", f"{time:%Y-%m-%d %H:%M}"]

    hours = {text: hour for hour in (-1, 0, 1) for text in spellings(hour)} | {"soon": None}
    payloads = [{"data": text, "user_id": "ada", "due": text} for text in hours]
    memory.vector_store.insert([[1.0] * 32] * len(hours), payloads, [*hours])
    for bound in spellings(0):
        for filters, wanted in (
            ({"due": {"gte": bound}}, (0, 1)),
            ({"due": {"gt": "2026-03-01", "lt": bound, "contains": "2026"}}, (-1,)),
            ({"NOT": [{"due": {"lte": bound}}]}, (1, None)),
            ({"OR": [{"due": {"gt": bound}}, {"due": "soon"}]}, (1, None)),
        ):
            found = {each.id for each in memory.vector_store.search("", [1.0] * 32, 20, filters)}
            assert found == {*listed(memory, "ada", **filters)} == {text for text in hours if hours[text] in wanted}
