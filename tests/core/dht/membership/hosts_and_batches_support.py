"""Clusters with several nodes on each host."""

from __future__ import annotations

import pytest
from cluster import Cluster
from membership.changes_support import KEYS
from waiting import until

from agi.core.dht.client import DHTClient
from agi.core.dht.observability.cluster_state import ClusterState


@pytest.fixture
def two_per_host(monkeypatch: pytest.MonkeyPatch) -> None:
    """Puts n0 and n1 on the host h0, and so on. The in-memory network itself has one node per host."""

    def host_of(address: str) -> str:
        name = address.rpartition(":")[0]
        return f"h{int(name[1:]) // 2}" if name[0] == "n" else name

    for module in ("ring.hosts", "membership.joins", "client.api.admin.membership", "node.lifecycle.leave"):
        monkeypatch.setattr(f"agi.core.dht.{module}.host_of", host_of)


async def state_of(client: DHTClient) -> ClusterState:
    return ClusterState(await client.topology(), await client.status(), {})


async def kill(cluster: Cluster, *indexes: int) -> None:
    for i in indexes:
        await cluster.down(i)
    await until(lambda: all(node.changes._is_down(f"n{i}") for node in cluster.living() for i in indexes))


async def readable(client: DHTClient) -> bool:
    return await client.get_many(KEYS) == {key: key.encode() for key in KEYS}
