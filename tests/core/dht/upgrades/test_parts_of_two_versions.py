"""Clients of version 0.4.0 and of today keep the same conversations and large values."""

from __future__ import annotations

import asyncio
import json
import os
import sys
from pathlib import Path
from typing import Any

import pytest
from upgrades.unpacked import package

from agi.core.dht import AlreadyExists, DHTClient
from agi.core.dht.cognitive import Sessions
from agi.core.dht.local import LocalCluster

pytestmark = pytest.mark.heavy
OLDER = """
import asyncio, json, sys
from agi.core.dht import DHTClient
from agi.core.dht.cognitive import Sessions

async def main():
    async with DHTClient() as client:
        await client.connect(sys.argv[1:])
        read = await client.get_large("today")
        await client.put_large("older", read[::-1])
        await client.put_large("replaced", b"2" * 3_000_000)
        sessions = Sessions(client)
        for first in range(100, 300, 25):
            await sessions.append("s", [{"turn_id": f"t{i}"} for i in range(first - 5, first + 25)])
        print(json.dumps([len(read), [turn.turn_id for turn in await sessions.turns("s")]]))

asyncio.run(main())
"""


async def test_clients_of_two_versions_share_multi_key_values(tmp_path: Path) -> None:
    old = package("0.4.0")
    turns: list[dict[str, Any]] = [{"turn_id": f"t{i}"} for i in range(310)]
    ids = [turn["turn_id"] for turn in turns]
    async with LocalCluster(1, tmp_path, storage="memory") as cluster, DHTClient() as client:
        await client.connect(cluster.addresses)
        value = os.urandom(3_000_000)
        await client.put_large("today", value)
        await client.put_large("replaced", value)
        await Sessions(client).create("s")
        await Sessions(client).append("s", turns[:100])
        process = await asyncio.create_subprocess_exec(
            "env", f"PYTHONPATH={old}", sys.executable, "-c", OLDER, *cluster.addresses, stdout=asyncio.subprocess.PIPE
        )
        async with asyncio.timeout(60):
            out, _ = await process.communicate()
        assert json.loads(out) == [3_000_000, ids[:300]]
        assert await client.get_large("older") == value[::-1]
        assert await client.get_large("replaced") == b"2" * 3_000_000
        today = Sessions(client)
        assert await today.append("s", turns[40:310]) == 310
        with pytest.raises(AlreadyExists):
            await today.append("s", [{"turn_id": "t150", "text": "something else"}])
        assert [turn.turn_id for turn in await today.turns("s")] == ids
        assert [whole.lacks async for whole in client.iterate_whole()] == [""] * 4
        await today.end("s")
        for key in ("today", "older", "replaced"):
            await client.delete_large(key)
        assert await client.scan() == []
