"""The load generator's operation counts."""

from __future__ import annotations

import asyncio
import time
from types import SimpleNamespace

import pytest
from cluster import Cluster

from agi.core.dht.cli import loadgen
from agi.core.dht.cli.loadgen import Load, measure, preload
from agi.core.dht.errors import ConfigError


def _operations_served(cluster: Cluster) -> int:
    """Counts each call once, although the client sends a put again if a newer write has superseded it (V2)."""
    nodes = [node.metrics for node in cluster.living()]
    return sum(node.operations["get"] + node.operations["put"] - node.restamps for node in nodes)


async def test_operation_counts_match_the_node_metrics(monkeypatch: pytest.MonkeyPatch) -> None:
    virtual_time = SimpleNamespace(perf_counter=asyncio.get_running_loop().time, process_time=time.process_time)
    monkeypatch.setattr(loadgen, "time", virtual_time)
    load = Load(keys=50, value_bytes=10, batch=20)
    async with Cluster(3) as cluster:
        client = await cluster.client(read_consistency="ALL", write_consistency="ALL")  # coordinators see all
        await preload(client, load)
        before = _operations_served(cluster)

        samples = [await measure(client, load, "a", 3, 0.2), await measure(client, load, "batch_put", 1, 0.02)]

        assert sum(sample.operations for sample in samples) == _operations_served(cluster) - before > 0
        assert not any(sample.errors for sample in samples)
        assert all(sample.p50_ms <= sample.p99_ms <= sample.p999_ms for sample in samples)
        assert set(samples[0].nodes) == {"n0", "n1", "n2"}

        await cluster.down(1)
        await cluster.down(2)
        failing = await measure(client, load, "c", 2, 0.1)
        assert failing.operations == 0
        assert failing.errors.keys() == {"Unavailable"}
        with pytest.raises(ConfigError, match="unknown workload"):
            await measure(client, load, "z", 1, 0.1)
