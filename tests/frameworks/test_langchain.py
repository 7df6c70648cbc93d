"""LangChain's own suites for caches and stores, plus the cases that they do not cover."""

from __future__ import annotations

import pickle
import subprocess
from datetime import UTC, datetime
from typing import Annotated

import pydantic
import pytest
from langchain_core.caches import InMemoryCache
from langchain_core.language_models import GenericFakeChatModel
from langchain_core.messages import AIMessage
from langchain_core.outputs import ChatGeneration, Generation
from langchain_core.stores import InMemoryByteStore
from langchain_tests.integration_tests import (
    AsyncCacheTestSuite,
    BaseStoreAsyncTests,
    BaseStoreSyncTests,
    SyncCacheTestSuite,
)

from agi.core.dht import DHTClient
from agi.core.dht.integrations.langchain import DHTByteStore, DHTCache
from agi.core.dht.integrations.langchain import cache as module
from agi.core.dht.local import LocalCluster


class TestCache(SyncCacheTestSuite):
    @pytest.fixture
    def cache(self, client, prefix):
        return DHTCache(client, prefix=prefix)


class TestAsyncCache(AsyncCacheTestSuite):
    @pytest.fixture
    async def cache(self, client, prefix):
        return DHTCache(client, prefix=prefix)


class TestStore(BaseStoreSyncTests[bytes]):
    @pytest.fixture
    def kv_store(self, client, prefix):
        return DHTByteStore(client, prefix=prefix)

    @pytest.fixture
    def three_values(self):
        return b"1", b"", bytes(range(256))


class TestAsyncStore(BaseStoreAsyncTests[bytes]):
    @pytest.fixture
    async def kv_store(self, client, prefix):
        return DHTByteStore(client, prefix=prefix)

    @pytest.fixture
    def three_values(self):
        return b"1", b"", bytes(range(256))


def test_chat_model_is_called_only_once(client, prefix) -> None:
    answers = [AIMessage("first", response_metadata={"tokens": 7}), AIMessage("second")]
    for _ in range(2):  # The second iteration simulates another process, which hits the cache.
        model = GenericFakeChatModel(messages=iter(answers), cache=DHTCache(client, prefix=prefix))
        said = model.invoke("hello")
        assert (said.content, said.response_metadata) == ("first", {"tokens": 7})


def test_responses_match_the_in_memory_cache(client, prefix) -> None:
    ours = DHTCache(client, prefix=prefix)
    theirs = InMemoryCache()
    message = AIMessage([{"type": "text", "text": "h\u00e9"}], tool_calls=[{"name": "f", "args": {"x": 1}, "id": "7"}])
    for answer in ([], [Generation(text="a")], [ChatGeneration(message=message), ChatGeneration(message=message)]):
        for cache in (ours, theirs):
            cache.update("p", "m", answer)
        assert ours.lookup("p", "m") == theirs.lookup("p", "m")
    assert ours.lookup("pm", "") is None


def test_damaged_cache_entry_falls_back_to_the_model(client, prefix, caplog) -> None:
    cache = DHTCache(client, prefix=prefix)
    cache.update("p", "m", [Generation(text="a")])
    for key in client.iterate_keys(prefix):
        client.put(key, b'{"lc": 1, "type": "constructor", "id": ["subprocess", "Popen"], "kwargs": {}}')
    assert cache.lookup("p", "m") is None
    assert "cannot be read, so the model is called" in caplog.text


async def test_an_unreachable_cache_falls_back_to_the_model(tmp_path, caplog) -> None:
    async with LocalCluster(1, tmp_path, storage="memory") as cluster, DHTClient(timeout=0.5) as client:
        await client.connect(cluster.addresses)
        cache = DHTCache(client)
        await cluster.kill(0)
        model = GenericFakeChatModel(messages=iter([AIMessage("first")]), cache=cache)
        assert (await model.ainvoke("hello")).content == "first"
    assert [record.levelname for record in caplog.records if "cache" in record.message] == ["WARNING", "WARNING"]


def test_large_values_and_odd_keys(client, prefix) -> None:
    """Like the in-memory store, it accepts any string as a key."""
    ours = DHTByteStore(client, prefix=prefix)
    theirs = InMemoryByteStore()
    keys = ["a", "large", "", "x" * 2000, "x" * 1999 + "y", "x" * 50, "half \ud800", "a~" + "0" * 64, "%3A:?", "\0"]
    pairs = [(key, bytes(9 << 20) if key == "large" else key[-5:].encode(errors="replace")) for key in keys]
    for store in (ours, theirs):
        store.mset(pairs)
        store.mdelete(["x" * 50, "none"])
    assert ours.mget([*keys, "none"]) == theirs.mget([*keys, "none"])
    for start in (None, "x", "x" * 1500, "x" * 1999, "half", "half \ud800", "a"):
        assert sorted(ours.yield_keys(prefix=start)) == sorted(theirs.yield_keys(prefix=start))
    ours.mdelete(keys)
    assert [*client.iterate_keys(prefix)] == [] == [key for key in client.iterate_keys("large:") if prefix[:-1] in key]


@pytest.mark.parametrize("value", [datetime.now(UTC), {"lc": 1, "when": datetime.now(UTC)}, b"\xff", {1, 2}, "\ud800"])
def test_responses_may_contain_non_json_values(client, prefix, value) -> None:
    cache = DHTCache(client, prefix=prefix)
    answers = [ChatGeneration(message=AIMessage("a", response_metadata={"x": value})), Generation(text="b")]
    cache.update("p", "m", answers)
    assert cache.lookup("p", "m") == answers


class Command:
    def __reduce__(self):
        return subprocess.check_output, ("true",)


def test_cached_response_cannot_execute_code(client, prefix, caplog) -> None:
    cache = DHTCache(client, prefix=prefix)
    cache.update("p", "m", [Generation(text="a")])
    for key in client.iterate_keys(prefix):
        client.put(key, module.PICKLED + pickle.dumps([Command()]))
    assert cache.lookup("p", "m") is None
    assert "subprocess.check_output is not allowed in a cached response" in caplog.text


def test_values_expire(client, prefix) -> None:
    store = DHTByteStore(client, prefix=prefix, ttl_seconds=60)
    store.mset([("a", b"1")])
    assert client.get_entry(f"{prefix}a").expires_ms


def test_a_parsed_model_is_cached_as_a_dict_and_an_unreadable_response_is_not_stored(client, prefix, caplog) -> None:
    class Answer(pydantic.BaseModel):
        n: int

    def cached(parsed):
        answer = ChatGeneration(message=AIMessage("", additional_kwargs={"parsed": parsed}))
        cache.update("p", "m", [answer])
        return cache.lookup("p", "m")

    cache = DHTCache(client, prefix=prefix)
    assert cached(range(3)) is None
    assert not [*client.iterate_keys(prefix)]
    assert "was not cached: builtins.range is not allowed" in caplog.text
    assert cached(Answer(n=1))[0].message.additional_kwargs == {"parsed": {"n": 1}}

    class Percent(Answer):
        n: Annotated[float, pydantic.AfterValidator(lambda n: n / 100)]

    class Excluded(Answer):
        n: int = pydantic.Field(0, exclude=True)

    class Aliased(Answer):
        n: int = pydantic.Field(serialization_alias="number")

    class Unchecked:
        """Is stored as version 0.8.6 stored every model."""

        def __reduce__(self):
            return dict, ({"n": 1},)

    cache.clear()
    for kind in (Percent, Excluded, Aliased):
        assert cached(kind(n=80)) is None
        assert f"{kind.__name__} cannot be rebuilt" in caplog.text
    assert cached(Unchecked()) is None
