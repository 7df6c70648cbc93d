"""Two FastMCP servers share cached tool results, across a node failure.

Run `python examples/tools.py` with the `fastmcp` extra installed. It starts a three-node cluster.
"""

import asyncio

from fastmcp import Client, FastMCP
from fastmcp.server.middleware.caching import ResponseCachingMiddleware

from agi.core.dht.integrations.keyvalue import DHTKeyValue
from agi.core.dht.local import LocalCluster


def server(name: str, store: DHTKeyValue) -> FastMCP:
    """One of the servers behind a load balancer."""
    server = FastMCP(name, session_state_store=store)
    server.add_middleware(ResponseCachingMiddleware(cache_storage=store))

    @server.tool
    def weather(city: str) -> str:
        print(f"{name} looks out of the window in {city}")
        return "rain"

    return server


async def ask(server: FastMCP) -> None:
    async with Client(server) as client:
        result = await client.call_tool("weather", {"city": "Bergen"})
        print(f"{server.name} answers: {result.data}")


def main() -> None:
    with LocalCluster(3) as cluster, DHTKeyValue.connect(cluster.addresses) as store:
        asyncio.run(ask(server("first", store)))
        cluster.kill(0)
        print("(a node was killed)")
        asyncio.run(ask(server("second", store)))


if __name__ == "__main__":
    main()
