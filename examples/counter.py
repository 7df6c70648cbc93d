"""Count page views from concurrent workers without losing updates.

Start a node with `agi-dht serve`, then run `python examples/counter.py`. Optional arguments are node addresses.
"""

import asyncio
import sys

from agi.core.dht import DHTClient

WORKERS = 10
VIEWS_EACH = 20


async def main(addresses: list[str]) -> None:
    async with DHTClient.open(",".join(addresses)) as client:
        before = await client.incr("views", 0)

        async def worker() -> None:
            for _ in range(VIEWS_EACH):
                await client.incr("views")

        await asyncio.gather(*(worker() for _ in range(WORKERS)))
        after = await client.incr("views", 0)
        print(f"{after - before} views counted, {after} in total")


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1:] or ["localhost:7000"]))
