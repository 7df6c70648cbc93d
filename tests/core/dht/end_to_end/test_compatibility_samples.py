"""Programs that use the AGI-HPC compatibility API (docs/reference/agi-hpc.md), on real nodes in this process."""

from __future__ import annotations

import asyncio

import pytest
from waiting import HANG_S

pytestmark = pytest.mark.heavy


async def ping(node_id: str) -> bool:
    return node_id != "silent"


async def test_compatibility_modules_work_together(tmp_path) -> None:
    from agi.core.dht.client import ConsistencyLevel, DHTClient, DHTConfig
    from agi.core.dht.gossip import GossipProtocol, NodeStatus
    from agi.core.dht.migration import DataMigrator
    from agi.core.dht.ring import HashRing, Node
    from agi.core.dht.server import DHTServer, DHTServerConfig
    from agi.core.dht.storage import DHTEntry, RocksDBBackend

    server = DHTServer(DHTServerConfig(node_id="n1", address="127.0.0.1", port=0, storage_path=str(tmp_path / "n1")))
    await server.start()
    try:
        client = DHTClient(config=DHTConfig(write_consistency=ConsistencyLevel.ONE), ring=HashRing(default_vnodes=150))
        await client.connect(bootstrap_nodes=[server.address])
        assert await client.put("test:key", b"hello world", ttl_seconds=60)
        assert await client.get("test:key", ConsistencyLevel.QUORUM) == b"hello world"
        assert [entry.key for entry in await client.scan("test:", limit=10)] == ["test:key"]
        assert client.ring.node_count == 1

        # The entries of a program's own store go to the node that joins its ring.
        ring = HashRing()
        ring.add_node(Node("program", "127.0.0.1", 1))
        storage = RocksDBBackend(str(tmp_path / "entries"))
        await storage.open()
        for number in range(20):
            await storage.put(DHTEntry(key=f"moved:{number}", value=b"%d" % number, ttl_seconds=600))
        joined = Node("n1", server.node.address, server.node.port)
        ring.add_node(joined)
        await DataMigrator(ring, storage, batch_size=5).on_node_join(joined)
        here = [entry.key for entry in await storage.scan("", 100)]
        there = await client.scan("moved:")
        assert len(here) + len(there) == 20
        assert 0 < len(there) < 20
        assert all(ring.get_node(entry.key) is joined and 500 < entry.ttl_seconds <= 600 for entry in there)
        await storage.close()

        changes = []
        dead = asyncio.Event()
        gossip = GossipProtocol("me", gossip_interval=0.02, suspect_timeout=0.02, dead_timeout=0.05)
        for name in ("silent", "n1"):
            gossip.add_node(name)
        gossip.on_status_change(lambda node_id, status: changes.append((node_id, status)))
        gossip.on_status_change(lambda node_id, status: status is NodeStatus.DEAD and dead.set())
        await gossip.start(ping)
        async with asyncio.timeout(HANG_S):
            await dead.wait()
        assert changes == [("silent", NodeStatus.SUSPECT), ("silent", NodeStatus.DEAD)]
        await gossip.stop()
        await client.delete("test:key")
        await client.close()
    finally:
        await server.stop()
