"""An in-memory cluster for the service tests."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator

import pytest
from cluster import Cluster, ThreadedCluster

from agi.core.dht import DHTClient, SyncDHTClient


@pytest.fixture
async def cluster() -> AsyncIterator[Cluster]:
    async with Cluster() as cluster:
        yield cluster


@pytest.fixture
async def client(cluster: Cluster) -> DHTClient:
    return await cluster.client()


@pytest.fixture
def sync_client(nodes: ThreadedCluster) -> Iterator[SyncDHTClient]:
    with nodes.client() as client:
        yield client
