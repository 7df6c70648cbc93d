"""Current nodes open and keep using the data directories that each released version wrote (`write_data.py`)."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import json
from pathlib import Path

import pytest
from upgrades import records
from upgrades.unpacked import unpack, versions_with
from waiting import result_of

from agi.core.dht import ConnectFailed, DHTClient, Fence, FenceRejected, NotReady, WrongFence
from agi.core.dht.local import LocalCluster
from agi.core.dht.storage.key_file import new_key, write_keys


async def _connect(client: DHTClient, addresses: list[str]) -> None:
    """Connects a client. The nodes advertise their old addresses until they have agreed on the new ones."""
    async with asyncio.timeout(60):
        while True:
            with contextlib.suppress(ConnectFailed, NotReady):
                return await client.connect(addresses, timeout=3)


pytestmark = pytest.mark.heavy


@pytest.mark.parametrize("version", versions_with("data"))
async def test_current_nodes_read_all_data_acknowledged_by_a_released_version(version: str, tmp_path: Path) -> None:
    """The nodes restart on other ports. One had missed writes, and another was killed. One now enables encryption."""
    expected = json.loads((unpack("data", version, tmp_path) / "expected.json").read_text())
    write_keys(tmp_path / "node.key", [new_key()])
    cluster = LocalCluster(3, tmp_path, per_node={1: {"storage.key_file": str(tmp_path / "node.key")}})
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(cluster.stop)
        await asyncio.gather(*(cluster.start_node(i) for i in range(3)))
        client = await stack.enter_async_context(DHTClient(timeout=10))
        await _connect(client, cluster.addresses)
        await client.wait_healthy(60)
        found = {
            entry.key: {
                "sha256": hashlib.sha256(entry.value).hexdigest(),
                "bytes": len(entry.value),
                "version": entry.version,
                "expires_at": entry.expires_ms,
            }
            async for entry in client.iterate_entries()
            if "records" not in expected or not entry.key.startswith(records.KEYS)
        }
        assert found == expected["entries"]
        if "records" in expected:
            assert await records.read(client) == expected["records"]
        assert await client.get_many(expected["absent"], consistency="ALL") == dict.fromkeys(expected["absent"])
        for name, lock in expected["locks"].items():
            status = await client.lock_status(name)
            assert status is not None
            assert {"token": status.token, "holder": status.holder} == lock

        assert await client.incr("counter:up") == 44
        assert await client.put("plain:0", b"today's") > expected["entries"]["plain:0"]["version"]
        assert await client.compare_and_set("conditional:cas", b"b", b"c")
        token = expected["locks"]["released"]["token"]
        with pytest.raises(FenceRejected):
            await client.put("fenced", b"an earlier holder's", fence=Fence("released", token - 1))
        with pytest.raises(WrongFence):
            await client.put("fenced", b"another lock's", fence=Fence("held", expected["locks"]["held"]["token"]))
        async with client.lock("released") as lock:
            assert lock.token > token
            await client.put("fenced", b"today's", fence=lock)
        await result_of(client.status, lambda status: status["n1"]["sealed"]["whole"])
