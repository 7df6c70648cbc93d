"""Writes `VERSION/backup.tar.xz`: a backup of four nodes with two snapshots, and what that version read from them.

Run it with the released package and the clock set back, like `write_features.py`:

    NO_FAKE_STAT=1 FAKETIME_DONT_FAKE_MONOTONIC=1 faketime -f -700d \\
        env PYTHONPATH=PACKAGE:tests/core/dht python tests/core/dht/upgrades/write_backup.py DIRECTORY
    tar -C DIRECTORY -c backup expected.json | xz -9e > tests/core/dht/upgrades/VERSION/backup.tar.xz
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import sys
import threading
import time
from pathlib import Path

import redis
from upgrades.write_features import MEMBERS, write

from agi.core.dht import DHTClient
from agi.core.dht.local import LocalCluster

CENTURY_S = 100 * 365 * 86_400
UNRESOLVED = ("committed:", "aborted:")
"""The versions of these keys are assigned when their write intents are resolved."""


async def contents(client: DHTClient, after_ms: float, prefix: str = "") -> dict[str, list[object]]:
    """Returns the hash, version and expiry time of each key that lives longer than `after_ms`."""
    return {
        entry.key: [
            hashlib.sha256(entry.value).hexdigest()[:12],
            None if entry.key.startswith(UNRESOLVED) else entry.version,
            entry.expires_ms,
        ]
        async for entry in client.iterate_entries(prefix, timeout=60)
        if (entry.expires_ms or after_ms) >= after_ms
    }


def write_redis(port: int) -> None:
    with redis.Redis(port=port, socket_timeout=60) as client:
        client.rpush("list", *range(MEMBERS))
        client.hset("hash", mapping={f"field {number:040}": number for number in range(MEMBERS)})
        client.xadd("stream", {"n": 1}, id="1-0")


async def main(directory: Path) -> None:
    settings = {"redis.port": "0", "network.timeout_ms": "30000"}
    async with LocalCluster(4, directory, settings=settings) as cluster, DHTClient(timeout=30) as client:
        await client.connect(cluster.addresses)
        await client.put_many({f"key:{number}": b"%d" % number * (number % 7) for number in range(300)})
        await client.put("value file", b"0123456789" * 2000)
        await client.put("expiring", b"1", CENTURY_S)
        await client.put("large", b"large" * 3_000_000)
        await client.incr("counter", 42)
        await client.snapshot(directory / "backup", max_pause=5)
        await client.delete_many([f"key:{number}" for number in range(0, 300, 10)])
        await asyncio.to_thread(write_redis, cluster.node(0).announced["redis_port"])
        await write(client, cluster.addresses[0])
        name = (await client.snapshot(directory / "backup", max_pause=5))["name"]
        next_year_ms = (time.time() + 365 * 86_400) * 1000
        queues = await contents(client, next_year_ms, "queue:")  # First, because the nodes soon sweep them.
        keys = await contents(client, next_year_ms) | queues
    (directory / "expected.json").write_text(json.dumps({"latest": name, "keys": keys}))


if __name__ == "__main__":
    time.sleep = threading.Event().wait  # noqa: TID251  # libfaketime breaks time.sleep, which subprocess calls
    asyncio.run(main(Path(sys.argv[1])))
