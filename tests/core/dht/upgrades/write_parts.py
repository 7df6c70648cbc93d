"""Writes `VERSION/parts.tar.xz`: a large value and a long conversation, each of which is stored under several keys.

Run it with the released package and the clock set back, like `write_features.py`:

    NO_FAKE_STAT=1 FAKETIME_DONT_FAKE_MONOTONIC=1 faketime -f -700d \\
        env PYTHONPATH=PACKAGE python tests/core/dht/upgrades/write_parts.py DIRECTORY
    tar -C DIRECTORY --exclude=LOG --exclude='dht.*' -c n0 | xz -9e > tests/core/dht/upgrades/VERSION/parts.tar.xz
"""

from __future__ import annotations

import asyncio
import sys
import threading
import time
from pathlib import Path

from agi.core.dht import DHTClient
from agi.core.dht.cognitive import Sessions
from agi.core.dht.local import LocalCluster

SETTINGS = {"replication.factor": "1"}
LARGE = b"".join(b"%d" % digit * 300_001 for digit in range(10))
TURNS = [{"turn_id": f"t{number}"} for number in range(300)]
CENTURY_S = 100 * 365 * 86_400


async def main(directory: Path) -> None:
    async with LocalCluster(1, directory, settings=SETTINGS) as cluster, DHTClient(timeout=30) as client:
        await client.connect(cluster.addresses)
        for key, value in ("large", LARGE), ("replaced", LARGE), ("replaced", LARGE[::-1]):
            await client.put_large(key, value)  # Only versions that had this call stored the chunks' early format.
        sessions = Sessions(client, ttl_seconds=CENTURY_S)
        await sessions.create("s")
        for first in range(0, len(TURNS), 25):
            await sessions.append("s", TURNS[first : first + 25])


if __name__ == "__main__":
    time.sleep = threading.Event().wait  # noqa: TID251  # libfaketime breaks time.sleep, which subprocess calls
    asyncio.run(main(Path(sys.argv[1])))
