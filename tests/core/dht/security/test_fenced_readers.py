"""A fenced read blocks writes by a lock's former holders, even if holders of other locks also read the key. It never
changes which lock guards the key's writes."""

from __future__ import annotations

from pathlib import Path

import pytest
from certificates import Certificates
from cluster import Cluster
from security.custom_roles_support import AGENT, _order

from agi.core.dht import DHTClient, Fence, FenceRejected, WrongFence
from agi.core.dht.protocol.registers.fences import READERS_MAX
from agi.core.dht.protocol.roles import RoleCommand


async def turn(client: DHTClient, name: str) -> Fence:
    async with client.lock(name) as lock:
        return lock.fence


async def read(client: DHTClient, fence: Fence) -> None:
    await client.transact(lambda tx: tx.get("key"), fence=fence)


@pytest.mark.real_time
async def test_read_only_user_cannot_bind_a_key_to_a_lock(tmp_path: Path) -> None:
    certificates = Certificates(tmp_path)
    certificates.make("ann", "agent")
    async with Cluster(1, certificates=certificates) as cluster:
        admin = await cluster.client()
        await _order(admin, RoleCommand("set", "agent", AGENT))
        ann = await cluster.client(host="ann")
        await admin.put("skill:a", b"1")
        former, current = [await turn(ann, "agent:ann:lock") for _ in range(2)]
        assert [await ann.get(key, fence=current) for key in ("skill:a", "agent:ann:a")] == [b"1", None]
        with pytest.raises(FenceRejected):
            await admin.put("skill:a", b"late", fence=former)
        owner = await turn(admin, "skills")
        await admin.put("skill:a", b"2", fence=owner)
        with pytest.raises(WrongFence):
            await admin.put("agent:ann:a", b"2", fence=owner)


@pytest.mark.parametrize(("nodes", "readers"), [(3, 1), (1, READERS_MAX - 1), (1, READERS_MAX + 1)])
async def test_readers_with_other_locks_leave_a_key_protected(nodes: int, readers: int) -> None:
    async with Cluster(nodes) as cluster:
        client = await cluster.client()
        refused, _ = [await turn(client, "other 0") for _ in range(2)]
        former, current = [await turn(client, "mine") for _ in range(2)]
        await read(client, current)
        with pytest.raises(FenceRejected):
            await read(client, refused)
        for number in range(readers):
            await read(client, await turn(client, f"other {number}"))
        for call in (
            lambda: read(client, former),
            lambda: client.transact(_write, fence=former),
            lambda: client.get("key", fence=former),
            lambda: client.put("key", b"late", fence=former),
        ):
            with pytest.raises(FenceRejected):
                await call()
        await client.put("key", b"1", fence=current)


async def test_fenced_reads_keep_tokens_that_no_lock_has_issued() -> None:
    async with Cluster(1) as cluster:
        client = await cluster.client()
        for fence in (Fence("mine", 2), Fence("other", 7)):
            await read(client, fence)
        with pytest.raises(FenceRejected):
            await client.put("key", b"late", fence=Fence("mine", 1))


async def _write(tx) -> None:
    tx.put("key", b"late")
