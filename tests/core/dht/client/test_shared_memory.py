"""Clients on a node's host read write-once values from its shared memory."""

from __future__ import annotations

from pathlib import Path

import pytest
from cluster import Cluster
from waiting import until

from agi.core.dht.client.async_client import DHTClient
from agi.core.dht.node import shm_table
from agi.core.dht.protocol.wire.messages import Get, ReplicaRead
from agi.core.dht.transport.shm_table import boot_ns

pytestmark = pytest.mark.linux

SETTINGS = {"dht.shared.prefixes": "plan:,skill:", "dht.shared.size_mb": 1}


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(shm_table, "FOLDER", tmp_path)
    return tmp_path


async def _fill(client: DHTClient, key: str) -> None:
    """Reads a key, and waits until it appears in the shared-memory table."""
    assert await client.get(key) is not None
    await until(lambda: client._core.written_once.get(key.encode()))


async def _reads(cluster: Cluster, client: DHTClient, key: str) -> bytes | None:
    """Reads a key, and fails if that sends a request."""

    def forbid(src: str, dst: str, message: object) -> None:
        assert not isinstance(message, Get | ReplicaRead)

    allow = cluster.rule(forbid)
    try:
        return await client.get(key)
    finally:
        allow()


async def test_a_value_is_read_once_for_all_clients_of_a_host() -> None:
    async with Cluster(settings=SETTINGS) as cluster:
        first = await cluster.client()
        second = await cluster.client()
        await first.put("plan:1", b"one")
        await first.put("other:1", b"two")
        await _fill(first, "plan:1")
        assert await first.get("other:1") == b"two"
        assert first._core.written_once.node is not None
        assert second._core.written_once.node is not None
        assert first._core.written_once.node.node_id == second._core.written_once.node.node_id
        assert await _reads(cluster, first, "plan:1") == await _reads(cluster, second, "plan:1") == b"one"
        assert first._core.written_once.get(b"other:1") is None
        assert await first.get("plan:none") is None


async def test_shared_value_stays_cached_until_it_expires(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Cluster(settings=SETTINGS) as cluster:
        client = await cluster.client()
        await client.put("plan:1", b"one", ttl_seconds=60)
        await _fill(client, "plan:1")
        await client.delete("plan:1")
        assert await client.get("plan:1") == b"one"
        # An explicit consistency level bypasses the cache.
        assert await client.get("plan:1", consistency="QUORUM") is None
        in_a_minute = boot_ns() + 60 * 10**9
        monkeypatch.setattr("agi.core.dht.transport.shm_table.boot_ns", lambda: in_a_minute)
        assert await client.get("plan:1") is None


async def test_client_switches_to_the_table_of_another_node_on_failure() -> None:
    async with Cluster(settings=SETTINGS) as cluster:
        client = await cluster.client()
        await client.put("plan:1", b"one")
        await _fill(client, "plan:1")
        node = client._core.written_once.node
        assert node is not None
        await cluster.down(cluster.names.index(node.node_id))
        await until(lambda: client._core.written_once.node not in (None, node))
        await _fill(client, "plan:1")
        assert await _reads(cluster, client, "plan:1") == b"one"


async def test_a_closed_client_reads_nothing() -> None:
    async with Cluster(settings=SETTINGS) as cluster:
        client = await cluster.client()
        await client.put("plan:1", b"one")
        await _fill(client, "plan:1")
        await client.close()
        with pytest.raises(Exception, match="closed"):
            await client.get("plan:1")


async def test_a_node_without_shared_memory_still_serves(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shm_table, "FOLDER", tmp_path / "missing")
    async with Cluster(settings=SETTINGS) as cluster:
        client = await cluster.client()
        await client.put("plan:1", b"one")
        assert await client.get("plan:1") == b"one"
        assert client._core.written_once.node is None


async def test_a_client_caches_a_value_even_if_the_table_has_it() -> None:
    async with Cluster(settings=SETTINGS) as cluster:
        first = await cluster.client()
        second = await cluster.client(once=["plan:"])
        await first.put("plan:1", b"one")
        await _fill(first, "plan:1")
        assert await second.get("plan:1") == b"one"
        second._core.written_once.close_table()
        assert await _reads(cluster, second, "plan:1") == b"one"
