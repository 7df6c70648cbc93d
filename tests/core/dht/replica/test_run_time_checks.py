"""A mutant that would lose data is stopped before it writes. The node keeps serving, and says what it has found."""

from __future__ import annotations

import asyncio
import contextlib
from unittest import mock

import pytest
from cluster import Cluster
from msgspec.structs import replace
from node.console_support import _ask, _console

from agi.core.dht.coordinator import proposals
from agi.core.dht.errors import DHTError, StorageError, Unavailable
from agi.core.dht.observability.cluster_state import ClusterState
from agi.core.dht.protocol.formats.chunked_list import PIECE, Segment
from agi.core.dht.protocol.formats.record import pack
from agi.core.dht.protocol.hlc import from_ms
from agi.core.dht.protocol.invariants import InvariantViolation, violated, violations
from agi.core.dht.protocol.registers import queue_transitions
from agi.core.dht.protocol.registers.consensus import BALLOT_BYTES, CommitRecord
from agi.core.dht.protocol.registers.queues import IndexRead, QueueHead
from agi.core.dht.protocol.wire.messages import OpResult
from agi.core.dht.queues import admin
from agi.core.dht.repair import leftovers
from agi.core.dht.replica import acceptor
from agi.core.dht.replica.chores import FINISH_S, Chore
from agi.core.dht.ring import TOKENS
from agi.core.dht.storage.base import RecordBatch
from agi.core.dht.watch import reconcile

pytestmark = pytest.mark.violates


def changing_states(**changes):
    """Makes every consensus operation change these fields of its key's state, and nothing else."""
    return mock.patch.object(proposals, "apply", lambda op, key, state, *_: (replace(state, **changes), OpResult()))


@pytest.mark.parametrize(
    ("rule", "changes"), [("R3", {"value": b"7"}), ("X5", {"commit_records": ()}), ("L3", {"fence": (b"l", 4)})]
)
async def test_a_round_keeps_what_others_rely_on(rule, changes):
    async with Cluster(1) as cluster:
        client = await cluster.client(retry_count=0)
        await client.incr("k")
        with changing_states(fence=(b"l", 5), commit_records=(CommitRecord(b"t" * 16, (b"other",)),)):
            await client.incr("k")
        before = cluster.held("k")
        with changing_states(**changes), pytest.raises(Unavailable, match=rule):
            await client.incr("k", timeout=0.2)
        assert set(violations) == {rule}
        assert cluster.held("k") == before


async def test_a_node_keeps_the_keys_that_it_replicates():
    async with Cluster(1) as cluster:
        client = await cluster.client()
        await client.put("k", b"v")
        node = cluster.node(0)
        mutant = mock.patch.object(leftovers, "outside", return_value=[(0, TOKENS - 1)])
        with mutant, pytest.raises(StorageError, match="T10"):
            await node.reclaimer.leftovers.ready_for_change(gains=True)
        assert await client.get("k") == b"v"
        assert node.fatal is None


@pytest.mark.parametrize("ttl", [None, 3600])
async def test_a_sweep_keeps_a_live_value_and_stays_off(ttl):
    async with Cluster(1, settings={"dht.expiry.sweep_interval_ms": 100}) as cluster:
        client = await cluster.client()
        await client.put("k", b"v", ttl_seconds=ttl)
        node = cluster.node(0)
        with mock.patch.object(node.store, "expired", return_value=[(b"k", cluster.held("k")[0])]):
            await asyncio.sleep(5)
        assert violations == {"V4": 1}
        assert await client.get("k") == b"v"
        with pytest.raises(DHTError, match="expiry"):
            await node.chores.run_now("expiry")
        await asyncio.wait_for(node.chores.finish(), FINISH_S / 2)


@pytest.mark.parametrize("ttl", [None, 3600])
async def test_a_live_register_is_not_retired(ttl):
    async with Cluster(1) as cluster:
        client = await cluster.client()
        await client.incr("k", ttl_seconds=ttl)
        await asyncio.sleep(1)
        node = cluster.node(0)
        before = cluster.held("k")
        with mock.patch.object(acceptor, "is_reclaimable", return_value=True), pytest.raises(StorageError, match="R8"):
            await node.acceptor.retire([b"k"], [before[0][:BALLOT_BYTES]], from_ms(node.clock.wall_ms()))
        assert cluster.held("k") == before
        assert await client.incr("k") == 2


async def test_nothing_is_purged_during_a_pause():
    async with Cluster(1) as cluster:
        await (await cluster.client()).put("k", b"v")
        before = cluster.held("k")
        replica = cluster.node(0).replica
        with mock.patch.object(replica, "_unpaused", asyncio.Event()), mock.patch.object(replica, "unpaused"):
            for records in (None, before):
                with pytest.raises(InvariantViolation, match="B1"):
                    await replica.purge([b"k"], records)
            replica.decide([b"k"], lambda stored: RecordBatch(purges=[b"k"]), lambda error: None, values=False)
        assert violations == {"B1": 3}
        assert cluster.held("k") == before


async def test_owners_change_only_in_a_transition():
    async with Cluster(1) as cluster:
        node = cluster.node(0)
        with pytest.raises(InvariantViolation, match="T5"):
            await node.epochs.agreement.propose(lambda base: base.next([replace(base.members[0], weight=2)], "", 0), 1)
        assert node.epoch == 1


def take_without_recording(head, *arguments, take=queue_transitions._take):
    job = take(head, *arguments)
    head.taken.clear()
    return job


@pytest.mark.parametrize(
    ("rule", "name", "mutant"),
    [("Q1", "_take", take_without_recording), ("Q4", "_unreferenced", lambda head, chunks: sorted(chunks))],
)
async def test_a_queue_keeps_its_jobs(rule, name, mutant):
    async with Cluster(1) as cluster:
        queue = (await cluster.client()).queue("jobs")
        bodies = [b"%d" % number for number in range(200)]
        await queue.add_many(bodies)
        done = set()

        async def run(body):
            done.add(body)

        with mock.patch.object(queue_transitions, name, mutant), contextlib.suppress(DHTError, TimeoutError):
            await asyncio.wait_for(queue.work(run, idle=0), 5)
        await queue.work(run, idle=60)
        assert set(violations) == {rule}
        assert done == set(bodies)


async def test_a_queue_with_a_job_is_not_removed():
    async with Cluster(1) as cluster:
        queue = (await cluster.client()).queue("jobs")
        await queue.add(b"job")
        with mock.patch.object(QueueHead, "in_use", False):
            await admin.retire(queue._adding, 0)  # Marks it as finished.
            with pytest.raises(InvariantViolation, match="Q18"):
                await admin.retire(queue._adding, 0)
        assert (await queue.status()).waiting == 1


def test_a_missing_index_chunk_is_no_violation():
    head = QueueHead(runs=[Segment(500, PIECE + 1, b"index")])
    assert queue_transitions._apply(head, IndexRead(b"index", []), 0).ready == 0


def test_a_watch_never_goes_back():
    told = []
    reconciler = reconcile.Reconciler(lambda key: (("n0",),), lambda *event: told.append(event), lambda: 0)
    reconciler.report("n0", b"k", pack(b"k", b"new", 9, 1), 0.0)
    with mock.patch.object(reconcile, "is_newer", return_value=True), pytest.raises(InvariantViolation, match="W3"):
        reconciler.report("n0", b"k", pack(b"k", b"old", 8, 1), 0.0)
    assert told == [(b"k", 9, b"new")]


async def violate():
    violated("T10", "a test")


async def violate_in_a_group():
    async with asyncio.TaskGroup() as group:
        group.create_task(violate())


@pytest.mark.parametrize("work", [violate, violate_in_a_group])
@pytest.mark.parametrize("survives_any_error", [False, True])
async def test_a_violation_stops_its_task_and_is_shown(work, survives_any_error):
    async with Cluster(1) as cluster:
        client = await cluster.client()
        node = cluster.node(0)
        node.own(work(), "task")
        node.chores.add(Chore("chore", work, period_s=0.1, retry_s=0.1, survives_any_error=survives_any_error))
        await asyncio.sleep(5)
        assert node.fatal is None
        await client.put("k", b"v")

        state = ClusterState(await client.topology(), await client.status(), {})
        _, console = await _ask(_console(cluster), "/console/state")
    assert state.document()["nodes"][0]["violations"] == {"T10": 2}
    assert state.verdict.tone == console["tone"] == "bad"
    for lines in (state.lines(), state.advice(), console["reasons"]):
        assert sum("n0" in line and "T10" in line for line in lines) == 1
