"""Writes the content of `VERSION/data.tar.xz`: the directories of three nodes with keys of every kind, and
`expected.json`, which has all acknowledged data.

It was run with each released package. The clocks showed the past, so that no machine takes the data
for the future's:

    NO_FAKE_STAT=1 FAKETIME_DONT_FAKE_MONOTONIC=1 faketime -f -700d \\
        env PYTHONPATH=PACKAGE python tests/core/dht/upgrades/write_data.py DIR
    tar -C DIR --exclude=LOG -c n0 n1 n2 expected.json | xz -9e > tests/core/dht/upgrades/VERSION/data.tar.xz

One node is killed before the last writes, for which the others keep hints. Another one is killed at the end, so it has
a log to replay. The directory must exist.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import signal
import sys
from pathlib import Path
from typing import Any

from agi.core.dht import DHTClient
from agi.core.dht.local import LocalCluster

try:
    import records
except ImportError:  # Version 0.1.0 has no such calls.
    records = None  # type: ignore[assignment]

ODD_NAMES = (
    *(" ", "a b\tc\n", "\x00", "../../etc/passwd", "'\"`$(x)", "lock"),
    *("Grüße, 世界 🌍", "\U0010ffff", "k" * 1024, "é" * 512),
)
LARGE = {"large:value-limit": 8 << 20, "large:on-its-own-link": 200_000, "large:one-block": 5000}
HOLD = """
import asyncio, os, sys
from agi.core.dht import DHTClient
async def main():
    client = DHTClient()
    await client.connect([sys.argv[1]])
    assert await client.try_lock("held", ttl=86400)
    os.kill(os.getpid(), 9)
asyncio.run(main())
"""
"""Takes a lock and exits without releasing it."""


async def write(client: DHTClient) -> None:
    """Writes keys of every kind, while all nodes are up."""
    await client.put_many({f"plain:{i}": b"value %d" % i for i in range(40)})
    await client.put_many({f"replaced:{i}": b"old" for i in range(5)})
    await client.put_many({f"replaced:{i}": b"new" for i in range(5)})
    for name in ODD_NAMES:
        await client.put(name, name.encode())
    await client.put("empty", b"")
    for name, size in LARGE.items():
        await client.put(name, (name.encode() * size)[:size])
    await client.put("expires:in-90-years", b"not yet", ttl_seconds=90 * 365 * 86400)
    await client.put("expires:at-once", b"gone", ttl_seconds=0.05)
    await client.put("conditional:absent", b"first", if_absent=True)
    version = await client.put("conditional:version", b"1")
    await client.put("conditional:version", b"2", if_version=version)
    await client.put("conditional:cas", b"a")
    await client.compare_and_set("conditional:cas", b"a", b"b")
    await client.compare_and_set("conditional:gone", None, b"a")
    await client.compare_and_set("conditional:gone", b"a", None)
    await client.incr("counter:up", 41)
    await client.incr("counter:up")
    await client.incr("counter:down", -(1 << 63))
    await client.incr("counter:with-time", 7, ttl_seconds=90 * 365 * 86400)
    await client.put_many({f"deleted:{i}": b"x" for i in range(20)})
    await client.delete_many([f"deleted:{i}" for i in range(20)])
    async with client.lock("released") as lock:
        await client.put("fenced", b"by the first", fence=lock)
    async with client.lock("released") as lock:
        await client.put("fenced", b"by the second", fence=lock)


async def write_with_two(client: DHTClient) -> None:
    """Writes keys for which the third node will get hints."""
    await client.put_many({f"hinted:{i}": b"while one was away" for i in range(20)})
    await client.put_many({f"plain:{i}": b"newer" for i in range(5)})
    await client.delete_many([f"plain:{i}" for i in range(5, 10)])
    await client.incr("counter:up")


async def acknowledged(client: DHTClient) -> dict[str, Any]:
    """Returns all that a reader finds, and the tokens of the locks."""
    entries = {}
    async for entry in client.iterate_entries():
        if records is not None and entry.key.startswith(records.KEYS):
            continue
        entries[entry.key] = {
            "sha256": hashlib.sha256(entry.value).hexdigest(),
            "bytes": len(entry.value),
            "version": entry.version,
            "expires_at": entry.expires_ms,
        }
    locks = {}
    for name in ("released", "held"):
        status = await client.lock_status(name)
        assert status is not None
        locks[name] = {"token": status.token, "holder": status.holder}
    deleted = ["conditional:gone", *(f"deleted:{i}" for i in range(20)), *(f"plain:{i}" for i in range(5, 10))]
    told = {"entries": entries, "locks": locks, "absent": ["expires:at-once", *deleted]}
    return told if records is None else told | {"records": await records.read(client)}


async def main(folder: Path) -> None:
    kept = {"expiry.sweep_interval_ms": "3600000", "repair.interval_ms": "0", "reclaim.interval_ms": "0"}
    async with LocalCluster(3, folder, settings=kept) as cluster, DHTClient() as client:
        await client.connect(cluster.addresses)
        await write(client)
        if records is not None:
            await records.write(client)
        holder = await asyncio.create_subprocess_exec(sys.executable, "-c", HOLD, cluster.addresses[0])
        assert await holder.wait() == -signal.SIGKILL
        await cluster.kill(2)
        await write_with_two(client)
        expected = await acknowledged(client)
        await asyncio.sleep(2)  # Hints are stored soon after they are taken.
        await cluster.kill(1)
    (folder / "expected.json").write_text(json.dumps(expected, indent=1))


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1])))
