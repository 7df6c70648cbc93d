"""Writes `VERSION/dump.tar.xz`: that version's dump of each kind of value that it had, and a list of those kinds.

env PYTHONPATH=PACKAGE:tests/core/dht python tests/core/dht/upgrades/write_dump.py DIRECTORY
tar -C DIRECTORY -c dump.jsonl kinds.txt | xz -9e > tests/core/dht/upgrades/VERSION/dump.tar.xz
"""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path

from agi.core.dht import DHTClient
from agi.core.dht.local import LocalCluster

PLAIN = {"text": "é\n".encode(), "binary": bytes(range(256)), "empty": b""}
LARGE = b"".join(b"%d" % digit * 900_001 for digit in range(10))
TURNS = [f"t{number}" for number in range(300)]
JOBS = [b"%d" % number for number in range(300)]
CENTURY_S = 100 * 365 * 86_400


async def write(client: DHTClient) -> list[str]:
    """Returns the kinds of values that this version could store, besides plain ones."""
    kinds = []
    await client.put_many(PLAIN)
    await client.put("expiring", b"1", ttl_seconds=CENTURY_S)
    await client.incr("counter", 42)
    if hasattr(client, "iterate_whole") or hasattr(client, "put_large"):
        from agi.core.dht.cognitive import Sessions

        await getattr(client, "put_large", client.put)("large", LARGE)
        await Sessions(client).create("s")
        for first in range(0, len(TURNS), 25):
            await Sessions(client).append("s", [{"turn_id": name} for name in TURNS[first : first + 25]])
        kinds.append("parts")
    if hasattr(client, "queue"):
        await client.queue("jobs").add_many(JOBS)
        kinds.append("jobs")
    return kinds


async def main(directory: Path) -> None:
    async with LocalCluster(1, directory, storage="memory") as cluster, DHTClient(timeout=30) as client:
        await client.connect(cluster.addresses)
        (directory / "kinds.txt").write_text(" ".join(await write(client)))
        dump = "dump", "--to", directory / "dump.jsonl", "--connect", cluster.addresses[0]
        process = await asyncio.create_subprocess_exec(sys.executable, "-m", "agi.core.dht.cli", *dump)
        assert await process.wait() == 0


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1])))
