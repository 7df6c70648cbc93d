"""Real nodes for the integration tests."""

from __future__ import annotations

import asyncio

import pytest

from agi.core.dht.local import LocalCluster


@pytest.fixture(scope="session")
def nodes(tmp_path_factory):
    """The address of a running cluster."""
    runner = asyncio.Runner()
    cluster = LocalCluster(3, tmp_path_factory.mktemp("nodes"), storage="memory")
    runner.run(cluster.__aenter__())
    yield cluster.addresses[0]
    runner.run(cluster.stop())
    runner.close()
