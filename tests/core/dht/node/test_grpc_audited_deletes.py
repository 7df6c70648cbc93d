"""The audit log has the keys that a gRPC transaction deletes, and the range that a scan reads."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from cluster import CLOCK, Cluster
from node.audit_witnesses_support import audited
from node.audited_deletes_support import deleted
from served import serving

from agi.core.dht.node.auth.audit import Auditor
from agi.core.dht.observability.audit import AuditLog
from agi.core.dht.proto import dht_pb2 as pb

pytestmark = pytest.mark.real_time


async def test_a_transaction_logs_its_deletes(tmp_path: Path) -> None:
    async with Cluster(1, auditor=audited(tmp_path)) as cluster, serving(cluster.node(0)) as served:
        await served.stub.Transact(pb.TransactRequest(writes=[{"key": "gone"}, {"key": "written", "value": b""}]))
    assert deleted(tmp_path) == {"gone"}


async def test_a_scan_is_logged_with_the_range_that_it_reads(tmp_path: Path) -> None:
    auditor = Auditor(AuditLog(tmp_path, 1 << 30), "all", CLOCK)
    async with Cluster(1, auditor=lambda i: auditor) as cluster, serving(cluster.node(0)) as served:
        for key in ("pay:6", "pay:7"):
            await served.put(key)
        request = {"prefix": "pay:", "start": "pay:5", "end": "pay:9", "limit": 1, "reverse": True}
        await served.scan(**request, cursor=(await served.scan(**request)).next_cursor)
        assert not (await served.scan(prefix="pay:", start="rest")).entries
    lines = map(json.loads, (tmp_path / "audit-000001.log").read_text().splitlines())
    first, second, empty = (line["keys"] for line in lines if line["what"] == "scan")
    assert first == ["pay:5", "pay:9"]
    assert second[0] == "pay:5"
    assert "pay:6" < second[1] <= "pay:7"
    assert empty == ["pay:\\xff"] * 2, "it stays within the prefix, which is all that a role may allow"
