"""The store behaves like LangGraph's in-memory store."""

from __future__ import annotations

import asyncio
import random
from datetime import UTC, datetime
from math import inf

import pytest
from langgraph.store.base import GetOp, InvalidNamespaceError, ListNamespacesOp, MatchCondition, PutOp, SearchOp
from langgraph.store.memory import InMemoryStore

from agi.core.dht.integrations.langgraph import DHTStore
from agi.core.dht.integrations.langgraph.items import MARK

LABELS = ["a", "b", "a:b", "50%", "~c", "long " * 40]


def shown(result):
    """Normalizes a result for comparison. Item order and timestamps are up to each store."""
    if isinstance(result, list):
        return sorted(map(shown, result))
    if result is None or isinstance(result, tuple):
        return str(result)
    return str((result.namespace, result.key, result.value, getattr(result, "score", None)))


def random_op(rng: random.Random, store: InMemoryStore):
    namespace = tuple(rng.choice(LABELS) for _ in range(rng.randint(1, 3)))
    key = rng.choice(["k", "k:1", "%", "key " * 50])
    what = rng.random()
    if what < 0.45:
        value = {"n": rng.randint(0, 9), "who": {"name": rng.choice("xy"), "tags": [1, rng.randint(0, 1)]}}
        return PutOp(namespace, key, value if rng.random() < 0.8 else None)
    if what < 0.6 and namespace in store._data:  # Reads create namespaces in the in-memory store.
        return GetOp(namespace, key)
    if what < 0.9:
        number = {rng.choice(["$gt", "$gte", "$lt", "$lte", "$eq", "$ne"]): rng.randint(0, 9)}
        filters = [None, {"n": number}, {"who": {"name": "x"}}, {"n": 3, "who": {"tags": [1, 0]}}]
        return SearchOp(namespace[: rng.randint(0, 2)], rng.choice(filters), 1000)
    pattern = tuple(rng.choice([label, "*"]) for label in namespace[:2])
    condition = MatchCondition(rng.choice(["prefix", "suffix"]), pattern)
    return ListNamespacesOp(rng.choice([None, (condition,)]), rng.choice([None, 1, 2]), 1000)


def test_random_calls_match_the_in_memory_store(client, prefix) -> None:
    rng = random.Random(5)
    ours = DHTStore(client, prefix=prefix)
    theirs = InMemoryStore()
    for _ in range(150):
        ops = [random_op(rng, theirs) for _ in range(rng.randint(1, 4))]
        for namespace in [each for each, items in theirs._data.items() if not items]:
            del theirs._data[namespace]  # It would keep listing empty namespaces.
        ops = [op for op in ops if not isinstance(op, GetOp) or op.namespace in theirs._data]
        assert [*map(shown, ours.batch(ops))] == [*map(shown, theirs.batch(ops))], ops


async def test_async_api_pages_and_lists_namespaces(client, prefix) -> None:
    store = DHTStore(client, prefix=prefix)
    for number in range(25):
        await store.aput(("users", "ada"), f"{number:02}", {"number": number})
    pages = [await store.asearch(("users",), limit=10, offset=offset) for offset in (0, 10, 20, 30)]
    assert [item.value["number"] for page in pages for item in page] == [*range(25)]
    assert await store.alist_namespaces(prefix=("users",)) == [("users", "ada")]
    item = await store.aget(("users", "ada"), "03")
    await store.aput(("users", "ada"), "03", {"number": 33})
    newer = await store.aget(("users", "ada"), "03")
    assert item.created_at == newer.created_at <= newer.updated_at


def test_reading_renews_the_ttl(client, prefix) -> None:
    store = DHTStore(client, prefix=prefix, ttl={"default_ttl": 10, "refresh_on_read": True})
    store.put(("a",), "default", {})
    store.put(("a",), "own", {}, ttl=60)
    store.put(("a",), "never", {}, ttl=None)

    def ends() -> list[int | None]:
        return [client.get_entry(f"{prefix}a:{key}").expires_ms for key in ("default", "own", "never")]

    first = ends()
    assert 49 * 60_000 < first[1] - first[0] < 51 * 60_000
    assert first[2] is None
    store.get(("a",), "default", refresh_ttl=False)
    assert ends() == first
    store.get(("a",), "default")
    store.search(("a",))
    later = ends()
    assert later[0] > first[0]
    assert later[1] > first[1]
    assert later[2] is None


def test_invalid_input_raises_and_stores_nothing(client, prefix) -> None:
    store = DHTStore(client, prefix=prefix)
    with pytest.raises(InvalidNamespaceError, match="namespace is too long"):
        store.put(("x" * 100,) * 12, "k", {})
    with pytest.raises(TypeError):
        store.batch([PutOp(("a",), "k", {}), PutOp(("a",), "l", {"x": object()})])
    with pytest.raises(ValueError, match="got '\\$like'"):
        store.put(("b",), "k", {"x": 1})
        store.search(("b",), filter={"x": {"$like": [1]}})
    assert store.get(("a",), "k") is None


def test_non_json_values_round_trip(client, prefix) -> None:
    """Even in an item that contains the marker string."""
    ours = DHTStore(client, prefix=prefix)
    theirs = InMemoryStore()
    when = datetime.now(UTC)
    values = [
        when,
        b"\xff",
        {1, 2},
        {"lc": 1, "when": when},
        {MARK: ["msgpack", "x"]},
        {MARK: when},
        MARK,
        "\ud800",
        -inf,
    ]
    for store in (ours, theirs):
        store.put(("a", "half \ud800"), "k\ud800", {"values": values, "when": when})
    for store in (ours, theirs):
        [found] = store.search(("a",), filter={"when": when})
        assert (found.namespace, found.key, found.value["values"]) == (("a", "half \ud800"), "k\ud800", values)


def test_a_large_item_is_deleted_whole(client, prefix) -> None:
    store = DHTStore(client, prefix=prefix)
    store.put(("a",), "k", {"picture": "x" * 9_000_000})
    assert len(store.search(("a",))[0].value["picture"]) == 9_000_000
    store.delete(("a",), "k")
    assert [*client.iterate_keys(prefix)] == [] == [key for key in client.iterate_keys("large:") if prefix[:-1] in key]


@pytest.mark.parametrize("size", [1, 9_000_000])
def test_a_read_refreshes_only_the_item_that_it_read(client, prefix, monkeypatch, size) -> None:
    store = DHTStore(client, prefix=prefix, ttl={"refresh_on_read": True})
    key = f"{prefix}a:k"
    store.put(("a",), "k", {"draft": "x" * size}, ttl=10)
    version = client.get_entry(key).version
    store.get(("a",), "k")
    assert client.get_entry(key).version > version
    renew = store._renew

    async def after_a_put(entries):
        await asyncio.to_thread(store.put, ("a",), "k", {"final": "x" * size}, ttl=None)
        await renew(entries)

    monkeypatch.setattr(store, "_renew", after_a_put)
    monkeypatch.delattr("agi.core.dht.integrations.keyspace.retry_until_known")  # A conflict must not delay the read.
    assert "draft" in store.get(("a",), "k").value
    assert not client.get_entry(key).expires_ms
