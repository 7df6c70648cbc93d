"""Nodes of graphs run once for each input, whichever process runs them."""

from __future__ import annotations

import asyncio
import logging
from typing import TypedDict

import pytest
from langgraph.cache.memory import InMemoryCache
from langgraph.graph import END, START, StateGraph
from langgraph.types import CachePolicy

from agi.core.dht import InvalidRequest
from agi.core.dht.integrations.langgraph import DHTNodeCache


class State(TypedDict):
    number: int


def graph(cache, runs: list[int], ttl: int | None = None):
    def square(state):
        runs.append(state["number"])
        return {"number": state["number"] ** 2}

    builder = StateGraph(State)
    builder.add_node("square", square, cache_policy=CachePolicy(ttl=ttl))
    builder.add_edge(START, "square")
    builder.add_edge("square", END)
    return builder.compile(cache=cache)


def test_cache_matches_the_in_memory_cache(client, prefix) -> None:
    keys = [((space, "f"), name) for space in ("a", "a:b", "long " * 40) for name in ("k", "k:1", "%")]
    for cache in (DHTNodeCache(client, prefix=prefix), InMemoryCache()):
        assert cache.get(keys) == {}
        cache.set({key: ({"of": key[1]}, 60 if number % 2 else None) for number, key in enumerate(keys)})
        assert asyncio.run(cache.aget(keys)) == {key: {"of": key[1]} for key in keys}
        cache.clear([("a", "f"), ("a",)])
        assert cache.get(keys).keys() == {*keys[3:]}
        asyncio.run(cache.aset({keys[0]: (None, None)}))
        assert cache.get(keys[:1]) == {keys[0]: None}
        asyncio.run(cache.aclear())
        cache.set({keys[0]: ("expired", 0)})
        assert cache.get(keys) == {}


def test_a_node_runs_once_for_each_input(client, prefix) -> None:
    runs: list[int] = []
    for _ in range(2):  # Two processes have a cache each.
        program = graph(DHTNodeCache(client, prefix=prefix), runs, ttl=60)
        assert [program.invoke({"number": number}) for number in (3, 4, 3)] == [{"number": n} for n in (9, 16, 9)]
        assert asyncio.run(program.ainvoke({"number": 4})) == {"number": 16}
    assert runs == [3, 4]
    entries = [*client.iterate_entries(prefix)]
    assert len(entries) == 2
    assert all(0 < each.expires_ms - each.updated_ms < 61_000 for each in entries)
    program.clear_cache(["square"])
    assert program.invoke({"number": 3}) == {"number": 9}
    assert runs == [3, 4, 3]


def test_a_graph_never_fails_because_of_its_cache(nodes, prefix, client, caplog) -> None:
    runs: list[int] = []
    cache = DHTNodeCache.connect(nodes, prefix=prefix)
    program = graph(cache, runs)
    assert program.invoke({"number": 3}) == {"number": 9}
    for key in client.iterate_keys(prefix):
        client.put(key, b"no result")
    assert program.invoke({"number": 3}) == {"number": 9}
    cache.close()
    assert program.invoke({"number": 3}) == {"number": 9}
    assert runs == [3, 3, 3]
    assert {record.levelno for record in caplog.records} == {logging.WARNING}
    with pytest.raises(InvalidRequest, match="other applications may use the same node names"):
        DHTNodeCache(client)
