"""No retry cures the damage of a key's only replica, so every reader raises StorageCorrupt instead of waiting."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from repair.damage_support import VALUE, on_disk
from waiting import HANG_S, NEVER_S

from agi.core.dht.errors import StorageCorrupt

pytestmark = pytest.mark.real_time

READERS = {
    "get": lambda client: client.get("k"),
    "scan": lambda client: client.scan("k"),
    "count": lambda client: client.count_keys("k"),
    "wait_for": lambda client: client.wait_for("k"),
    "watch": lambda client: anext(client.watch("k")),
    "watch of a prefix": lambda client: anext(client.watch(prefix="k")),
    "copy": lambda client: client.copy("k").__aenter__(),
    "search": lambda client: search(client, [1, 0]),
    "keywords": lambda client: search(client, text="tea"),
    "stream": lambda client: anext(client.stream("log").follow()),
    "result": lambda client: client.queue("done").handle(key="only").result(),
    "status": lambda client: client.queue("jobs").status(),
    "take": lambda client: client.queue("jobs").take(),
    "work": lambda client: client.queue("jobs").work(echo),
}


async def echo(body: bytes) -> bytes:
    return body


async def search(client, *vector, **text) -> None:
    await (await client.collection("items:")).search(*vector, **text)


async def test_every_reader_reports_the_damage(tmp_path: Path) -> None:
    async with on_disk(tmp_path, 1) as cluster:
        client = await cluster.client(timeout=HANG_S)
        await client.put("k", VALUE)
        await client.put("intact", b"v")
        await (await client.collection("items:", dims=2, language="english")).put("a", [1, 0], VALUE, text="tea")
        await client.stream("log").append(VALUE)
        await client.queue("jobs").add(VALUE)
        await client.queue("done").submit(VALUE, key="only")
        await client.queue("done").work(echo, idle=0)
        await client.close()
        await cluster.down(0)
        await cluster.up(0)  # It has no index now.
        for path in tmp_path.rglob("*.dat"):
            path.write_bytes(path.read_bytes().replace(VALUE[:16], bytes(16)))

        client = await cluster.client(timeout=NEVER_S)
        calls = {name: asyncio.ensure_future(read(client)) for name, read in READERS.items()}
        await asyncio.wait(calls.values(), timeout=HANG_S)
        raised = {name: "nothing" if call.cancel() else type(call.exception()) for name, call in calls.items()}
        assert raised == dict.fromkeys(READERS, StorageCorrupt)
        assert await client.get("intact") == b"v"
