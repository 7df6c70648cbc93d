"""Stored streams stay readable (`write_streams.py`), and a node of 0.18.0 keeps them from being used."""

from __future__ import annotations

import pytest
from upgrades.unpacked import package, unpack, versions_with
from upgrades.upgrade_support import Mixed
from upgrades.write_streams import NAME, VALUES
from waiting import HANG_S, result_of

from agi.core.dht import DHTClient, OlderNode, StreamClosed, SyncDHTClient

pytestmark = pytest.mark.heavy


def values_of(stream):
    return [event.value for event in stream.read()]


@pytest.mark.parametrize("version", versions_with("streams"))
def test_streams_are_whole_keep_their_limits_and_leave_nothing_behind(version, tmp_path):
    with SyncDHTClient.open(unpack("streams", version, tmp_path) / "state", timeout=HANG_S) as client:
        log, by_length, by_bytes, closed = streams = [*map(client.stream, (NAME, "by length", "by bytes", "closed"))]
        assert [whole.lacks for whole in client.iterate_whole()] == [""] * 4
        with log.writer("crashed") as writer:
            writer.write(b"again")
        events = list(log.read())
        assert [event.value for event in events] == [None, b"done", *VALUES, None, b"last", None, b"again"]
        assert [event.writer for event in events if event.begins] == ["finished", "crashed", "crashed"]
        assert client.get_entry(f"stream:{NAME}").expires_ms

        assert (values_of(by_length), values_of(by_bytes)) == (VALUES[-10:], VALUES[-7:])
        for stream in (by_length, by_bytes):
            stream.append(VALUES[1])
        assert (values_of(by_length), values_of(by_bytes)) == ([*VALUES[-9:], VALUES[1]], [*VALUES[-5:], VALUES[1]])
        with pytest.raises(StreamClosed):
            closed.append(b"")

        assert all(stream.delete() for stream in streams)
        assert client.scan() == []


async def test_streams_work_once_the_last_node_is_upgraded(tmp_path):
    async with Mixed(tmp_path, None, package("0.18.0")) as cluster, DHTClient(timeout=HANG_S) as client:
        await client.connect(cluster.addresses)
        with pytest.raises(OlderNode, match="on every node"):
            await client.stream("s").append(b"")
        await cluster.change(1, None)
        await result_of(client.status, lambda nodes: all("error" not in node for node in nodes.values()))
        await client.wait_healthy(timeout=HANG_S)
        await client.stream("s").append(b"first")
        assert [event.value async for event in client.stream("s").read()] == [b"first"]
