"""`DHTRateLimiter` as the `rate_limiter` of LangChain's chat models."""

from __future__ import annotations

import asyncio
import time

import pytest
from langchain_core.caches import InMemoryCache
from langchain_core.language_models import FakeListChatModel

from agi.core.dht import InvalidRequest
from agi.core.dht.integrations.langchain import DHTRateLimiter


async def _streamed(model):
    return [chunk async for chunk in model.astream("?")]


CALLS = {
    "invoke": lambda model: model.invoke("?"),
    "stream": lambda model: list(model.stream("?")),
    "ainvoke": lambda model: asyncio.run(model.ainvoke("?")),
    "astream": lambda model: asyncio.run(_streamed(model)),
}


@pytest.mark.parametrize("call", CALLS)
def test_each_call_of_a_model_counts_once_for_all_clients(call, client, nodes, prefix):
    settings = {"name": prefix, "per_minute": 0.01, "burst": 2}
    with DHTRateLimiter.connect(nodes, **settings) as limiter:
        CALLS[call](FakeListChatModel(responses=["4"], rate_limiter=limiter))
    other = DHTRateLimiter(client, **settings)
    assert other.acquire(blocking=False)
    assert not other.acquire(blocking=False)
    assert not asyncio.run(other.aacquire(blocking=False))


def test_a_batch_waits_for_a_pause_and_keeps_the_rate(client, prefix):
    model = FakeListChatModel(responses=["4"], rate_limiter=DHTRateLimiter(client, name=prefix, per_second=20))
    began = time.monotonic()
    client.rate_limit(prefix, per_second=20).pause(0.3)
    model.batch(["?"] * 5)
    asyncio.run(model.abatch(["?"] * 6))
    assert time.monotonic() - began >= 0.79


def test_a_cache_hit_does_not_count(client, prefix):
    limiter = DHTRateLimiter(client, name=prefix, per_minute=0.01, burst=3)
    model = FakeListChatModel(responses=["4"], rate_limiter=limiter, cache=InMemoryCache())
    model.invoke("?")
    model.invoke("?")
    assert [limiter.acquire(blocking=False) for _ in range(3)] == [True, True, False]


@pytest.mark.parametrize("settings", [{}, {"per_second": -1}, {"per_second": 1, "burst": 0.5}])
def test_bad_settings_are_refused_at_once(client, settings):
    with pytest.raises(InvalidRequest):
        DHTRateLimiter(client, name="model", **settings)
