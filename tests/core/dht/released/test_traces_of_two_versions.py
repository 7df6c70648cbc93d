"""Tracing in a mixed-version cluster: nodes of the first release do not support it, and keep working."""

from __future__ import annotations

from pathlib import Path

import pytest
from opentelemetry.sdk.trace import TracerProvider
from released.test_upgrade import Mixed
from released.unpacked import VERSIONS, package

from agi.core.dht import DHTClient

pytestmark = pytest.mark.heavy


async def test_a_call_is_traced_on_the_nodes_that_support_it(tmp_path: Path) -> None:
    provider = TracerProvider(shutdown_on_exit=False)
    cluster = Mixed(tmp_path, package(VERSIONS[0], tmp_path), None, None)
    async with cluster, DHTClient(tracing=provider) as client:
        await client.connect(cluster.addresses)
        await client.wait_healthy(60)
        with provider.get_tracer("program").start_as_current_span("work") as work:
            for i in range(9):  # The old node may coordinate some of these, and reports no spans.
                await client.put(f"direct:{i}", b"v")
                await client.put(f"coordinated:{i}", b"v", consistency="ALL")
                assert await client.get(f"coordinated:{i}", consistency="ALL") == b"v"
                assert await client.incr("n") == i + 1
        silent: dict[str, str] = {}
        told = await client.spans(f"{work.get_span_context().trace_id:032x}", silent=silent)
    assert {span["node_id"] for span in told} == {"n1", "n2"}
    assert silent == {"n0": "its version does not record spans"}
