"""Leader election among several processes, with fencing to keep a former leader from writing.

Start a node with `agi-dht serve`, then run `python examples/leader.py NAME` in two terminals. One process leads; stop
it, and the other takes over. Further arguments are node addresses.
"""

import asyncio
import sys

from agi.core.dht import DHTClient, FenceRejected, LockLost

TERMS = 3
"""How many terms this process leads before it exits."""


async def lead(client: DHTClient, name: str) -> None:
    """Leads for one term. The lock's lease is renewed while the block runs, and expires if this process crashes."""
    async with client.lock("leader", ttl=5) as lock:
        print(f"{name} leads with token {lock.token}", flush=True)
        for step in range(3):
            # The fence makes the store refuse this write if another process has become the leader meanwhile.
            await client.put("leader:progress", f"{name} at step {step}".encode(), fence=lock)
            await asyncio.sleep(0.1)


async def main(name: str, addresses: list[str]) -> None:
    async with DHTClient.open(",".join(addresses)) as client:
        for _ in range(TERMS):
            try:
                await lead(client, name)
            except (LockLost, FenceRejected) as error:
                print(f"{name} no longer leads: {error}", flush=True)


if __name__ == "__main__":
    if len(sys.argv) < 2:
        sys.exit("usage: python examples/leader.py NAME [HOST:PORT ...]")
    asyncio.run(main(sys.argv[1], sys.argv[2:] or ["localhost:7000"]))
