"""The console lists streams, and pages back through their events at a cost that does not depend on their length."""

from __future__ import annotations

import asyncio
from pathlib import Path
from unittest import mock

import pytest
from certificates import Certificates
from cluster import Cluster
from node.console_support import page_of, restricted_page

from agi.core.dht.node.http import console_streams
from agi.core.dht.node.http.console_source import NodeSource
from agi.core.dht.protocol.formats.streams import as_loaded


async def paged(page, view, **query):
    rows = []
    after = ""
    while True:
        found = await page.get(view, after=after, **query)
        rows += found[view]
        if not (after := found["next"]):
            return rows


@pytest.mark.parametrize("server", ["node", "command"])
@pytest.mark.parametrize("limits", [{}, {"max_length": 100}, {"max_length": 7}, {"max_bytes": 9000}])
async def test_the_pages_have_the_events_that_a_client_reads(server, limits):
    async with Cluster(1) as cluster:
        client = await cluster.client()
        stream = client.stream("a:b", **limits)
        for batch in range(9):
            await stream.append_many([f"{batch}.{number}".ljust(100).encode() for number in range(batch * 5)])
            if batch % 3 == 1:  # The offsets then jump.
                await asyncio.sleep(1)
                await client.put("stream:a:b", as_loaded("stream:a:b", await client.get("stream:a:b")))
        async with stream.writer("model") as writer:
            await writer.write(b"last")
        events = [(each.offset, each.writer, each.value and each.value.decode()) async for each in stream.read()]
        shown = await paged(await page_of(cluster, server), "events", stream="a:b")
    assert [(each["offset"], each["writer"], each["value"]) for each in shown] == events[::-1]


async def test_the_list_has_each_stream_once_with_its_newest_event(monkeypatch):
    monkeypatch.setattr(console_streams, "STREAMS_MAX", 2)
    async with Cluster(3) as cluster:
        client = await cluster.client()
        await client.stream("binary").append(b"\0\xff")
        await client.stream("chunked").append_many([b"old" * 900, b"n" * 200])
        await client.stream("empty").close()
        await client.stream("huge").append(bytes(3 << 20))
        await client.put("stream:foreign", b"an application's key")
        page = await page_of(cluster)
        rows = await paged(page, "streams")
        assert [row["name"] for row in await paged(page, "streams", prefix="ch")] == ["chunked"]
        await page.get("events", 404, stream="absent")
        await page.get("events", 400, stream="foreign")
        await page.get("events", 400, stream="huge", after="-1")
    assert [(row["name"], row["events"], row["closed"]) for row in rows] == [
        ("binary", 1, False),
        ("chunked", 2, False),
        ("empty", 0, True),
        ("huge", 1, False),
    ]
    assert [[each["value"] for each in row["newest"]] for row in rows[:3]] == [["\\x00\\xff"], ["n" * 120 + "…"], []]
    assert "newest" not in rows[3]


@pytest.mark.parametrize(("count", "size", "shown"), [(100_000, 100, 50), (60, 100_000, 10), (4, 3 << 20, 1)])
async def test_a_page_reads_little_of_a_large_stream(count, size, shown):
    read = []

    async def get(self, keys, original=NodeSource.get):
        found = await original(self, keys)
        read.extend(map(len, found.values()))
        return found

    async with Cluster(1) as cluster:
        stream = (await cluster.client()).stream("log")
        for _ in range(4):
            await stream.append_many([b"x" * size] * (count // 4))
        await asyncio.sleep(1)
        with mock.patch.object(NodeSource, "get", get):
            found = await (await page_of(cluster)).get("events", stream="log")
    assert len(found["events"]) == shown
    assert len(found["events"][0]["value"]) <= console_streams.EVENT_CHARACTERS + 1
    assert sum(read) < 4 << 20


@pytest.mark.real_time
async def test_a_role_sees_only_its_streams(tmp_path: Path):
    async with Cluster(1, certificates=Certificates(tmp_path)) as cluster:
        client = await cluster.client()
        for name in ("acme/1", "other/1"):
            await client.stream(name).append(bytes(5000))
        page = await restricted_page(cluster, ("stream:acme/",))
        assert [row["name"] for row in await paged(page, "streams")] == ["acme/1"]
        assert len(await paged(page, "events", stream="acme/1")) == 1
        await page.get("events", 403, stream="other/1")
