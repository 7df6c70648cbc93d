"""The audit log cannot be bypassed: every client message has an entry."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

import msgspec
import pytest
from cluster import CLOCK, Cluster
from samples import SAMPLES

from agi.core.dht.errors import StorageFull
from agi.core.dht.node.auth.audit import Auditor
from agi.core.dht.observability.audit import AuditLog
from agi.core.dht.watch.interfaces import WatchIntervals


async def test_every_client_message_has_an_audit_entry(tmp_path: Path) -> None:
    auditor = Auditor(AuditLog(tmp_path, 1 << 30), "all", CLOCK)
    async with Cluster(1, factor=1, auditor=lambda _: auditor) as cluster:
        await cluster.connected()
        node = cluster.nodes[0]
        assert node is not None
        logged = set()
        for sample in SAMPLES:
            kind = type(sample)
            if kind not in node._dispatch:
                continue
            wire = await cluster.wire(0, f"c {kind.__name__}")
            before = auditor.log.head.number
            wire.link.send(msgspec.structs.replace(sample))
            for _ in range(20):
                await asyncio.sleep(0)
            if auditor.log.head.number > before:
                logged.add(kind.__name__)
            else:
                assert wire.closed or not wire.heard, f"a client's {kind.__name__} is answered, and not logged"
        assert {"Get", "Put", "Delete", "Update", "Scan", "LockWait", "Query"} <= logged
        assert {"ReplicaRead", "ReplicaPut", "ReplicaDelete"} <= logged


async def test_a_watch_is_audited_when_it_begins(tmp_path: Path) -> None:
    auditor = Auditor(AuditLog(tmp_path, 1 << 30), "all", CLOCK)
    async with Cluster(1, factor=1, auditor=lambda _: auditor) as cluster:
        client = await cluster.client()
        client._core.live().watch_manager.intervals = WatchIntervals(check_s=0.1)
        async with client.copy("plan:") as copy:
            before = auditor.log.head.number
            await asyncio.sleep(1)
            await copy.catch_up()
            assert auditor.log.head.number == before, "the client has asked again, and changed nothing"
    lines = [json.loads(line) for path in tmp_path.glob("*.log") for line in path.read_text().splitlines()]
    watches = [line["keys"] for line in lines if line["what"] == "watch"]
    assert watches
    assert all(keys == ["plan:", "plan;"] for keys in watches)


async def test_a_request_that_cannot_be_logged_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    auditor = Auditor(AuditLog(tmp_path, 1 << 30), "writes", CLOCK)
    async with Cluster(1, factor=1, auditor=lambda _: auditor) as cluster:
        client = await cluster.client()
        await client.put("before", b"v")

        def full(*_: object, **more: object) -> None:
            raise StorageFull("the disk is full")

        monkeypatch.setattr(auditor.log, "write", full)
        for call in (client.put("k", b"v"), client.put("k", b"v", if_absent=True), client.delete("before")):
            with pytest.raises(StorageFull):
                await call
        assert await client.get_many(["before", "k"]) == {"before": b"v", "k": None}
        assert auditor.refusals.total >= 3
        monkeypatch.undo()
        await client.put("k", b"v")
