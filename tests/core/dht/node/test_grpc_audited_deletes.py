"""The audit log has the keys that a gRPC transaction deletes."""

from __future__ import annotations

from pathlib import Path

from cluster import Cluster
from test_audit_witnesses import audited
from test_audited_deletes import deleted
from test_grpc_consensus import pb, serving


async def test_a_transaction_logs_its_deletes(tmp_path: Path) -> None:
    async with Cluster(1, auditor=audited(tmp_path)) as cluster, serving(cluster.node(0)) as served:
        await served.stub.Transact(pb.TransactRequest(writes=[{"key": "gone"}, {"key": "written", "value": b""}]))
    assert deleted(tmp_path) == {"gone"}
