"""A cluster and a client for the tests of rate limits."""

from __future__ import annotations

import pytest
from cluster import Cluster


@pytest.fixture
async def cluster():
    async with Cluster(3) as cluster:
        yield cluster


@pytest.fixture
async def client(cluster):
    return await cluster.client()
