"""The py-key-value store behaves like the library's MemoryStore."""

from __future__ import annotations

import random

import httpx2
import pytest
from fastmcp import Client, FastMCP
from fastmcp.client.transports import StreamableHttpTransport
from fastmcp.server import create_proxy
from fastmcp.server.context import Context
from fastmcp.server.middleware.caching import ResponseCachingMiddleware
from key_value.aio.errors import DeserializationError, InvalidTTLError, StoreConnectionError
from key_value.aio.stores.memory import MemoryStore

from agi.core.dht import SyncDHTClient
from agi.core.dht.integrations.keyvalue import DHTKeyValue
from agi.core.dht.integrations.mcp_servers import places

NAMES = ["a", "a:b", "a%3Ab", "~a", "", " ", "ü/..\0", "a" * 1500, "a" * 1499 + "b", "%", "\n", "\ud800"]
VALUES = [{}, {"n": 1, "list": [None, 1.5, {"ü": "\0"}]}, {"text": "x" * 9_000_000}]


async def test_random_calls_match_the_memory_store(client, prefix):
    """Odd names, empty collections and large values included."""
    draw = random.Random(7)
    ours = DHTKeyValue(client, prefix=prefix)
    theirs = MemoryStore()

    async def both(call: str, *arguments: object, **named: object) -> object:
        found, expected = [await getattr(store, call)(*arguments, **named) for store in (ours, theirs)]
        if call == "keys":
            found = sorted(found)
            expected = sorted(expected)
        assert found == expected, (call, arguments, named)
        return found

    for _ in range(300):
        collection = draw.choice([*NAMES, None])
        keys = draw.sample(NAMES, 3)
        value = VALUES[draw.choices([0, 1, 2], [10, 10, 1])[0]]
        call = draw.choice(["get", "put", "put", "delete", "get_many", "put_many", "delete_many", "ttl", "keys"])
        if call in ("get", "delete", "ttl"):
            await both(call, keys[0], collection=collection)
        elif call == "put":
            await both(call, keys[0], value, collection=collection)
        elif call == "put_many":
            await both(call, keys, [value, {"n": 2}, {"n": 3}], collection=collection)
        elif call == "keys":
            await both(call, collection)
        else:
            await both(call, keys, collection=collection)
    await ours.destroy_collection("a")
    for collection in NAMES[1:]:
        await both("keys", collection)
    assert "a" not in await ours.collections()
    assert set(await ours.collections()) <= {*NAMES, ours.default_collection}
    assert await ours.destroy()
    assert not await ours.collections()


async def test_ttls_are_honoured(client, prefix):
    store = DHTKeyValue(client, prefix=prefix)
    for ttl in (1e-9, 0.5, 60, 1e10):
        await store.put("k", {"n": 1}, ttl=ttl)
        value, left = await store.ttl("k")
        assert (value, left) == (None, None) or (value == {"n": 1} and 0 < left <= ttl)
    for ttl in (0, -1, True):
        with pytest.raises(InvalidTTLError):
            await store.put("k", {"n": 2}, ttl=ttl)
    assert await store.get("k") == {"n": 1}
    await store.put("k", {"n": 3})
    assert await store.ttl("k") == ({"n": 3}, None)


async def test_errors_use_the_framework_exception_types(nodes, client, prefix):
    store = DHTKeyValue(client, prefix=prefix)
    client.put(f"{prefix}{store.default_collection}:broken", b"\xff")
    with pytest.raises(DeserializationError):
        await store.get("broken")
    with SyncDHTClient() as other:
        other.connect(nodes)
        store = DHTKeyValue(other, prefix=prefix)
    with pytest.raises(StoreConnectionError, match="closed"):
        await store.put("k", {})


async def test_fastmcp_servers_share_cached_responses(client, prefix):
    """As behind a load balancer, which sends the second call to another server."""
    ran = []
    for name in ("first", "second"):
        server = FastMCP(name)
        server.add_middleware(ResponseCachingMiddleware(cache_storage=DHTKeyValue(client, prefix=prefix)))

        @server.tool
        def square(number: int) -> int:
            ran.append(number)
            return number**2

        async with Client(server) as caller:
            assert (await caller.call_tool("square", {"number": 7})).data == 49
    assert ran == [7]


async def test_servers_without_a_prefix_are_isolated(client, prefix):
    """Servers of the same application share responses, even after a restart."""
    store = DHTKeyValue(client)

    def server(name, answer):
        made = FastMCP(name, session_state_store=store)
        made.add_middleware(ResponseCachingMiddleware(cache_storage=store))

        @made.tool
        def status(host: str) -> str:
            print(host)
            return answer

        return made

    async def asked(name, answer):
        async with Client(server(name, answer)) as caller:
            return (await caller.call_tool("status", {"host": prefix})).data

    names = prefix, prefix, f"{prefix}other"
    assert [await asked(name, answer) for name, answer in zip(names, "aba", strict=True)] == ["a", "b", "a"]
    kept = [*client.iterate_keys("keyvalue:tools/call@")]
    assert await asked(prefix, "a") == "a"
    assert kept == [*client.iterate_keys("keyvalue:tools/call@")]


async def test_the_state_of_a_process_belongs_to_its_server(client, prefix):
    """State that earlier versions have stored is found."""
    store = DHTKeyValue(client)
    name = f"process:{prefix[:20]}"
    await store.put(name, {"n": 1}, collection="fastmcp_state")
    for server, found in ((FastMCP("heating"), 1), (FastMCP("heating"), 2), (FastMCP("doors"), 1)):
        async with Context(server):
            assert await store.get(name, collection="fastmcp_state") == {"n": found}
            await store.put(name, {"n": found + 1}, collection="fastmcp_state")
    async with Context(FastMCP("doors")):
        assert await store.delete(name, collection="fastmcp_state")
        assert await store.get(name, collection="fastmcp_state") is None


def answering(answer: str) -> FastMCP:
    server = FastMCP()
    server.tool(lambda: answer, name="search")
    return server


def mounting(inner: FastMCP, namespace: str | None = None) -> FastMCP:
    gateway = FastMCP()
    gateway.mount(inner, namespace)
    return gateway


def proxy_with(**credentials) -> FastMCP:
    return create_proxy(StreamableHttpTransport("http://127.0.0.1:1", **credentials), name="gateway")


def api_with(**credentials) -> FastMCP:
    document = {"openapi": "3.1.0", "info": {"title": "api", "version": "1"}, "paths": {}}
    return FastMCP.from_openapi(document, httpx2.AsyncClient(base_url="http://127.0.0.1:1", **credentials))


GATEWAYS = {
    "proxy's header": lambda which: proxy_with(headers={"X-Key": which}),
    "proxy's token": lambda which: proxy_with(auth=which),
    "API's header": lambda which: api_with(headers={"Authorization": which}),
    "API's user": lambda which: api_with(auth=(which, "password")),
    "API's parameter": lambda which: api_with(params={"key": which}),
    "API's cookie": lambda which: api_with(cookies={"key": which}),
    "mounted": lambda which: mounting(answering(which)),
    "nested": lambda which: mounting(mounting(answering(which), "inner")),
    "namespace": lambda which: mounting(answering("same"), which),
    "proxy": lambda which: create_proxy(answering(which), name="gateway"),
    "remote proxy": lambda which: create_proxy(f"http://127.0.0.1:1/{which}", name="gateway"),
    "OpenAPI": lambda which: FastMCP.from_openapi(
        {
            "openapi": "3.1.0",
            "info": {"title": "api", "version": "1"},
            "servers": [{"url": f"http://127.0.0.1:1/{which}"}],
            "paths": {},
        }
    ),
}


@pytest.mark.parametrize("kind", GATEWAYS)
async def test_gateways_share_responses_only_if_they_lead_to_the_same_servers(kind):
    """No gateway connects to its address."""
    found = []
    for which in "aab":
        gateway = GATEWAYS[kind](which)
        async with Context(gateway):
            found.append((await places("tools/call", "key"), gateway))
    assert found[0][0] == found[1][0] != found[2][0]


async def test_destroying_a_collection_of_responses_clears_the_cache(client):
    store = DHTKeyValue(client)
    server = FastMCP("cleared")
    calls = iter(range(9))
    server.add_middleware(ResponseCachingMiddleware(cache_storage=store))
    server.tool(lambda: str(next(calls)), name="count")
    async with Client(server) as caller:
        found = [(await caller.call_tool("count")).content[0].text for _ in range(2)]
        assert await store.destroy_collection("tools/call")
        assert [*found, (await caller.call_tool("count")).content[0].text] == ["0", "0", "1"]
