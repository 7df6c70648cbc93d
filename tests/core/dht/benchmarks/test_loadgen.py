"""The load generator's operation counts."""

from __future__ import annotations

import pytest
from cluster import Cluster
from waiting import result_of

from agi.core.dht.cli.loadgen import Load, measure, preload
from agi.core.dht.errors import ConfigError


async def test_operation_counts_match_the_node_metrics() -> None:
    load = Load(keys=50, value_bytes=10, batch=20)
    async with Cluster(3) as cluster:
        client = await cluster.client(read_consistency="ALL", write_consistency="ALL")  # coordinators see all
        await preload(client, load)
        before = [(node.metrics.operations["get"], node.metrics.operations["put"]) for node in cluster.living()]
        samples = [await measure(client, load, "a", 3, 0.2), await measure(client, load, "batch_put", 1, 0.1)]
        counted = sum(
            node.metrics.operations["get"] - gets + node.metrics.operations["put"] - puts
            for node, (gets, puts) in zip(cluster.living(), before, strict=True)
        )
        assert sum(sample.operations for sample in samples) == counted > 0
        assert not any(sample.errors for sample in samples)
        assert all(sample.p50_ms <= sample.p99_ms <= sample.p999_ms for sample in samples)
        assert set(samples[0].nodes) == {"n0", "n1", "n2"}
        await cluster.down(1)
        await cluster.down(2)
        # On a busy machine, the time can be over before the first call.
        failing = await result_of(lambda: measure(client, load, "c", 2, 0.1), lambda run: run.operations or run.errors)
        assert failing.operations == 0
        assert failing.errors.keys() == {"Unavailable"}
        with pytest.raises(ConfigError, match="unknown workload"):
            await measure(client, load, "z", 1, 0.1)
