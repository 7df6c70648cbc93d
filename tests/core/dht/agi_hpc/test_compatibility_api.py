"""Applications written for the AGI-HPC compatibility API (docs/reference/agi-hpc.md)."""

from __future__ import annotations

import copy
import dataclasses
import logging
import pickle

import pytest
from cluster import Cluster

from agi.core.dht.client import ConsistencyLevel, DHTClient, DHTConfig, DHTEntry, SyncDHTClient
from agi.core.dht.errors import InvalidConsistency, InvalidRequest
from agi.core.dht.ring import HashRing


async def test_compatibility_api_calls() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        version = await client.put("a:1", b"1", 60, ConsistencyLevel.ALL)
        await client.put("a:2", b"2", 0)
        assert await client.get("a:1", ConsistencyLevel.ONE) == b"1"
        first, second = await client.scan("a:", limit=100)
        assert (first.key, first.value, first.version, round(first.ttl_seconds, 1)) == ("a:1", b"1", version, 60)
        assert 0 < first.created_at == first.updated_at
        assert not hasattr(first, "expires_at")
        assert second.ttl_seconds == 0
        assert second == ("a:2", b"2")
        assert [entry.version async for entry in client.iterate("a:")] == [first.version, second.version]
        assert await client.delete("a:1", ConsistencyLevel.QUORUM) is True


def test_entry_is_a_key_value_pair() -> None:
    entry = DHTEntry("k", b"v", version=3, ttl_seconds=5)
    key, value = entry
    assert (key, value, entry.version, entry.ttl_seconds, entry.created_at) == ("k", b"v", 3, 5, 0)
    for twin in (copy.copy(entry), copy.deepcopy(entry), pickle.loads(pickle.dumps(entry))):
        assert twin == entry
        assert twin.version == 3


def test_an_entry_is_a_dataclass() -> None:
    entry = dataclasses.replace(DHTEntry("k", b"v", 3), ttl_seconds=5)
    expected = {"key": "k", "value": b"v", "version": 3, "ttl_seconds": 5, "created_at": 0, "updated_at": 0}
    assert dataclasses.asdict(entry) == vars(entry) == expected
    assert DHTEntry(**expected) == entry


async def test_edited_entry_behaves_as_the_updated_pair() -> None:
    async with Cluster(1) as cluster:
        client = await cluster.client()
        version = await client.put("k", b"v")
        [scanned] = await client.scan()
        [untouched] = await client.scan()
    assert not dataclasses.is_dataclass(untouched)  # pandas 2 would make six columns of it, instead of two.
    assert dataclasses.asdict(copy.copy(untouched))["version"] == version
    for entry in (scanned, DHTEntry("k", b"v", version)):
        entry.ttl_seconds = 5
        entry.key = "l"
        entry.value = b"w"
        pair = "l", b"w"
        assert (*entry,) == entry[:] == entry + () == tuple(reversed(entry))[::-1] == pair == entry  # noqa: RUF005
        assert dict([entry]) == dict([pair])
        assert hash(entry) == hash(pair)
        assert b"w" in entry
        assert entry > ("k", b"z")
        twin = pickle.loads(pickle.dumps(entry))
        assert twin == entry
        assert (twin.version, twin.ttl_seconds) == (version, 5)


async def test_a_mismatch_with_the_cluster_logs_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    async with Cluster(3) as cluster:
        with caplog.at_level(logging.WARNING, "agi.core.dht.client"):
            await cluster.client(config=DHTConfig(virtual_nodes=8))
            assert caplog.messages == []
            await cluster.client(config=DHTConfig(replication_factor=5, virtual_nodes=10))
        assert caplog.messages == [
            "replication_factor is 3 in the cluster, not 5",
            "virtual_nodes is 8 in the cluster, not 10",
        ]


@pytest.mark.parametrize("kind", [DHTClient, SyncDHTClient])
def test_invalid_settings_are_refused(kind: type[DHTClient | SyncDHTClient]) -> None:
    with pytest.raises(InvalidRequest, match="must be a DHTConfig"):
        kind(["localhost:7000"])  # type: ignore[arg-type]
    with pytest.raises(InvalidConsistency):
        kind(DHTConfig(read_consistency="two"))
    with pytest.raises(InvalidRequest, match="timeout"):
        kind(DHTConfig(timeout_ms=0))


def test_entry_equality_compares_all_fields() -> None:
    entry = DHTEntry("k", b"v", version=3)
    assert entry == DHTEntry("k", b"v", 3)
    assert entry == ("k", b"v")
    assert entry != DHTEntry("k", b"v", 4)
    assert entry != DHTEntry("k", b"v", 3, ttl_seconds=1)
    assert len({entry, DHTEntry("k", b"v", 3)}) == 1
    assert repr(entry) == "DHTEntry(key='k', value=b'v', version=3, ttl_seconds=0, created_at=0, updated_at=0)"


async def test_client_ring_matches_the_cluster() -> None:
    """The ring lists the actual replicas of a key, even after a membership change."""
    async with Cluster(5) as cluster:
        own = HashRing()
        client = DHTClient()
        other = DHTClient(ring=own)
        assert client.ring.node_count == 0
        assert client.ring.get_node("k") is None
        assert other.ring is own
        client = await cluster.client()
        for number in range(50):
            key = f"k{number}"
            replicas = (await client.locate(key))["replicas"]
            names = list(replicas)
            assert sorted(node.node_id for node in client.ring.get_nodes(key)) == sorted(names)
        assert client.config.replication_factor == 3


async def test_application_ring_follows_the_cluster() -> None:
    async with Cluster(3) as cluster:
        own = HashRing()
        client = await cluster.client(ring=own)
        assert own.node_count == 3
        assert client.ring is own
        assert client.ring is own
