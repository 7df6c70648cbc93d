"""pytest fixtures for testing applications against a cluster (docs/testing.md). pytest loads them automatically.

Nothing is imported until a test requests a fixture.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from agi.core.dht.client import SyncDHTClient
    from agi.core.dht.local import ClusterOfThreads


@pytest.fixture(scope="session")
def dht_cluster() -> Iterator[ClusterOfThreads]:
    """A real three-node cluster, shared by the whole test session. A test that kills a node must restart it."""
    from agi.core.dht.local import LocalCluster

    with LocalCluster(3, settings={"storage.wal_sync": "none"}) as cluster:
        yield cluster


@pytest.fixture
def dht_client(dht_cluster: ClusterOfThreads) -> Iterator[SyncDHTClient]:
    """A connected client. Each test starts with an empty store, and its keys are deleted afterwards."""
    client = dht_cluster.client()
    yield client
    client.delete_many(list(client.iterate_keys()))
    client.close()
