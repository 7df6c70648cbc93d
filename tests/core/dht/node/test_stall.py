"""A node whose writes make no progress reports it. A node that is only busy or paused does not."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator

import pytest
from cluster import LOST, Cluster, SyncingStore
from prometheus_client import generate_latest
from structlog.testing import capture_logs
from waiting import until

from agi.core.dht.errors import DHTError, StorageError
from agi.core.dht.node.http.prometheus import NodeSamples
from agi.core.dht.node.node import ClusterNode
from agi.core.dht.node.stall import STALL_S
from agi.core.dht.observability.cluster_state import ClusterState
from agi.core.dht.protocol.wire.messages import ReplicaRead
from agi.core.dht.protocol.wire.node_messages import TopologyUpdate
from agi.core.dht.ring import token_bytes
from agi.core.dht.storage.base import RecordBatch


@pytest.fixture
async def cluster() -> AsyncIterator[Cluster]:
    async with Cluster(3, store=lambda _: SyncingStore(token_bytes("xxh3"))) as cluster:
        yield cluster


def _gauge(node: ClusterNode, name: str) -> float:
    lines = generate_latest(NodeSamples(node, None)).decode().splitlines()
    return next(float(line.split()[1]) for line in lines if line.startswith(f"{name} "))


def _stall_events(logs: list) -> list[tuple[str, str]]:
    return [(line["event"], line["log_level"]) for line in logs if line["event"].startswith("writes_")]


async def test_unsent_commit_group_is_reported_until_it_is_sent(cluster: Cluster) -> None:
    node = cluster.node(0)
    client = await cluster.client()
    committer = node.replica._committer
    assert committer is not None
    with capture_logs() as logs:
        committer._open.replies.append(lambda error: None)  # A reply parked on an idle committer.
        with pytest.raises(DHTError):
            await client.put("k", b"v", consistency="ALL", timeout=1)
        assert not node.waiting_for
        await asyncio.sleep(STALL_S + 3)
        reason = node.waiting_for
        assert reason.startswith("writes have stalled for more than 5 s: a commit group was never sent")
        assert [line["reason"] for line in logs if line["event"] == "writes_stalled"] == [reason]
        assert _gauge(node, "dht_ready") == 0
        assert _gauge(node, "dht_write_stall_seconds") > STALL_S
        state = ClusterState(await client.topology(), await client.status(), {})
        assert not state.ready
        assert state.tolerated == 0
        assert node.failures_tolerated == 0
        for lines in (state.lines(), state.advice()):  # What `agi-dht status` prints to a pipe and to a terminal.
            assert any(f"n0 is not ready: {reason}" in line for line in lines)

        committer._commit_next()
        await until(lambda: not node.waiting_for)
        await client.put("k", b"v", consistency="ALL")
    assert _stall_events(logs) == [("writes_stalled", "error"), ("writes_resumed", "info")]
    assert _gauge(node, "dht_ready") == 1
    assert _gauge(node, "dht_write_stall_seconds") == 0


async def test_a_sync_that_does_not_return_is_reported_until_it_does(cluster: Cluster) -> None:
    node = cluster.node(0)
    client = await cluster.client()
    node.store.sync_s = STALL_S + 4
    await client.put("k", b"v")
    await until(lambda: "a sync has not returned" in node.waiting_for)
    node.store.sync_s = 0
    await until(lambda: not node.waiting_for)


async def test_a_committer_that_rejects_all_writes_is_reported(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = cluster.node(0)
    client = await cluster.client()

    def write(batch: RecordBatch) -> None:
        raise StorageError("bad sector")

    with monkeypatch.context() as patch:
        patch.setattr(node.store, "write", write)
        with pytest.raises(DHTError):
            await client.put("k", b"v", consistency="ALL")
    await until(lambda: "since a commit failed (bad sector)" in node.waiting_for)


async def test_requests_that_wait_for_a_topology_are_reported_until_abandoned(cluster: Cluster) -> None:
    node = cluster.node(0)
    peer = cluster.node(1)
    cluster.rule(lambda src, dst, message: LOST if isinstance(message, TopologyUpdate) else None)
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(1):
            await peer.calls.call("n0", ReplicaRead(0, node.epoch + 1, "", [b"k"]))
    await until(lambda: "waiting for a newer topology" in node.waiting_for)
    await asyncio.sleep(30)
    assert not node.waiting_for


async def test_a_node_that_always_has_writes_pending_is_not_stalled(cluster: Cluster) -> None:
    node = cluster.node(0)
    client = await cluster.client()
    node.store.sync_s = STALL_S - 1
    with capture_logs() as logs:
        for number in range(8):
            await client.put("k", b"%d" % number)
            await asyncio.sleep(1.5)
            assert node.replica.unsynced
            assert not node.waiting_for
    assert not _stall_events(logs)
    node.store.sync_s = 0


async def test_a_pause_of_the_process_is_not_a_stall() -> None:
    async with Cluster(1, store=lambda _: SyncingStore(token_bytes("xxh3"))) as cluster:
        node = cluster.node(0)
        client = await cluster.client()
        node.store.sync_s = 61.5  # The sync returns shortly after the process resumes.
        with capture_logs() as logs:
            with pytest.raises(DHTError):
                await client.put("k", b"v", timeout=1.2)
            node.store.sync_s = 0
            asyncio.get_running_loop().take(59)
            await until(lambda: not node.replica.unsynced)
        assert not _stall_events(logs)
