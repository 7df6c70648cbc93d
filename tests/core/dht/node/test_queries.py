"""Administrative queries to a node over the native protocol."""

from __future__ import annotations

import msgspec
import pytest
from cluster import Cluster

from agi.core.dht.errors import DHTError
from agi.core.dht.node.handlers.queries import Queries
from agi.core.dht.observability.client_stats import ClientCalls
from agi.core.dht.protocol.wire.messages import Query


async def test_a_failing_query_does_not_stop_the_node(monkeypatch: pytest.MonkeyPatch) -> None:
    async def broken(queries: Queries) -> None:
        raise KeyError("n9")

    monkeypatch.setattr(Queries, "stats", broken)
    async with Cluster(1) as cluster:
        wire = await cluster.wire(0)
        failed = await wire.ask(Query(1, "stats", 5000))
        assert failed.error[:2] == (DHTError.code, "n0 cannot answer the 'stats' query: KeyError('n9')")
        assert (await wire.ask(Query(2, "status", 5000))).error is None
        assert cluster.fatal == []


async def test_call_reports_are_deduplicated_and_malformed_ones_are_ignored() -> None:
    calls = ClientCalls()
    calls.ended("get", 0.001, 7)
    report = msgspec.msgpack.encode(calls.take(1))
    async with Cluster(1, factor=1) as cluster:
        node = cluster.node(0)
        wire = await cluster.wire(0)
        for packed, counted in ((report, 1), (report, 1), (b"\xc1", 0), (b"", None)):
            answer = msgspec.msgpack.decode((await wire.ask(Query(0, "topology", 1000, packed))).body)
            assert answer.get("calls_counted") == counted
            assert answer["counts_calls"] == "n0"
        assert sum(node.client_calls.operations["get"].latencies) == 7
        wire.link.send(Query(0, "topology", 1000, msgspec.msgpack.encode(calls.take(2))))
        known = len(wire.heard)
        await wire.ask(Query(0, "topology", 1000))
        assert len(wire.heard) == known + 1, "a query without an id gets no reply"
