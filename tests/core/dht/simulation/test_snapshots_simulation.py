"""Snapshots in simulated clusters. Mutants show that the audit and the scenarios work."""

from __future__ import annotations

import asyncio
import contextlib
import random
from functools import partial
from unittest import mock

import msgspec
import pytest
from cluster import Cluster
from msgspec.structs import replace
from waiting import until

from agi.core.dht.backup.merge import SnapshotMerge
from agi.core.dht.client.api.admin.snapshots import SnapshotRound
from agi.core.dht.errors import Unavailable
from agi.core.dht.node.snapshots import UNUSED_S, YIELD_AFTER_S, SnapshotBarrier
from agi.core.dht.protocol.formats.record import TOMBSTONE, pack
from agi.core.dht.protocol.registers.consensus import register_of, state_of
from agi.core.dht.protocol.wire.messages import Query
from agi.core.dht.replica.merge import OwnWrite
from agi.core.dht.replica.replica import Replica
from agi.core.dht.testing import SimDisk
from lab.workloads.snapshots import merged_values, run_snapshots

pytestmark = pytest.mark.timeout(600)

SEEDS_MAX = 40
"""A mutant is caught within this many seeds."""


def no_barrier():
    """B1: no record changes during the pause. Here writes continue."""
    return mock.patch.object(Replica, "pause", lambda self: None)


def late_participant():
    """B2: only the nodes that had paused by the instant take part. Here each node is cut as soon as it can be."""
    step = SnapshotRound.step

    async def careless(self, name, nodes, *args, **fields):
        if name == "pause":
            return await step(self, name, nodes, *args) | dict.fromkeys(nodes)
        if name != "cut":
            return await step(self, name, nodes, *args, **fields)

        async def cut(node):
            for each in ("pause", "cut"):
                reply = await self._session.query(node, "snapshot", packed(each, self.name), 5.0)
            return reply

        return await self.gather(nodes, cut, 2.0)

    return mock.patch.object(SnapshotRound, "step", careless)


def packed(step, name, **fields):
    return msgspec.msgpack.encode({"step": step, "name": name, **fields})


def expired_pause():
    """B3: a checkpoint counts only if the pause lasted until its end. Here an expired pause just resumes."""
    abort = SnapshotBarrier.abort

    def forgiving(self, reason):
        if "exceeded" in reason:
            self._node.replica.resume()
        else:
            abort(self, reason)

    return mock.patch.object(SnapshotBarrier, "abort", forgiving)


def intents_discarded():
    """B6: an intent is applied if its anchor has the commit record. Here none is."""

    def discard(self, key, record):
        return register_of(key, record[:16], replace(state_of(record), intent=None, commit_records=()))

    return mock.patch.object(SnapshotMerge, "_resolved", discard)


def purge_during_pause():
    """B1: purges wait for the end of the pause. Here they do not, and nothing checks that."""
    return mock.patch.multiple(Replica, unpaused=mock.AsyncMock(), _check_unpaused=mock.Mock())


def foreign_arcs():
    """B5: only a key's replicas count. Here every node's record does."""
    return mock.patch.object(SnapshotMerge, "_owners", lambda self, replicas: list(self._sources))


FIRST_SEEDS = {expired_pause: 1, intents_discarded: 5}
"""Mutants that seeds catch, each with the first seed to try. The others have scenarios."""


@pytest.mark.heavy
@pytest.mark.parametrize("seed", [2, *(pytest.param(seed, marks=pytest.mark.long) for seed in (1, 3, 4, 5, 6, 7))])
def test_snapshots_are_consistent_under_faults(seed):
    report = run_snapshots(seed)
    assert not report.findings, str(report)
    assert report.counts["snapshots"]


@pytest.mark.heavy
@pytest.mark.long
@pytest.mark.parametrize("mutant", FIRST_SEEDS)
def test_a_mutant_is_caught(mutant):
    for seed in range(FIRST_SEEDS[mutant], FIRST_SEEDS[mutant] + SEEDS_MAX):
        with mutant():
            if any(finding.check == "snapshot" for finding in run_snapshots(seed).findings):
                return
    pytest.fail(f"{SEEDS_MAX} seeds did not catch {mutant.__name__}")


# --- scenarios


@contextlib.asynccontextmanager
async def on_disks(count):
    disks = [SimDisk(f"n{i}", random.Random(i), mock.Mock(), "xxh3") for i in range(count)]
    async with Cluster(count, store=lambda i: disks[i].store()) as cluster:
        yield cluster, disks, await cluster.client()


def values_of(cluster, disks, taken):
    records = {disk.name: disk.checkpoints[taken["name"]] for disk in disks if disk.name in taken["nodes"]}
    return merged_values(cluster.topology, records)


def is_step(message, step):
    return isinstance(message, Query) and message.what == "snapshot" and step in message.key


@pytest.mark.parametrize("mutant", [contextlib.nullcontext, purge_during_pause])
async def test_a_tombstone_that_is_reclaimed_during_the_pause_still_hides_the_value(mutant):
    value = pack(b"k", b"old", 1 << 16, 1)
    tombstone = pack(b"k", b"", 2 << 16, 1, flags=TOMBSTONE)
    async with on_disks(3) as (cluster, disks, client):
        for i, record in enumerate((value, tombstone, tombstone)):
            await cluster.node(i).replica.merge(OwnWrite.FILL, [b"k"], [record])
        await cluster.down(2)
        cluster.rule(lambda src, dst, message: [0.5] if dst == "n1" and is_step(message, b"cut") else None)
        with mutant():
            taking = asyncio.create_task(client.snapshot())
            await until(lambda: disks[0].checkpoints)
            assert await cluster.node(1).replica.purge([b"k"], [tombstone]) == 1
            assert ("k" in values_of(cluster, disks, await taking)) == (mutant is purge_during_pause)


@pytest.mark.parametrize("mutated", [False, True])
@pytest.mark.parametrize(("step", "mutant"), [(b"pause", late_participant), (b"cut", no_barrier)])
async def test_a_slow_node_adds_no_later_write(step, mutant, mutated):
    async with on_disks(3) as (cluster, disks, client):
        cluster.rule(lambda src, dst, message: [0.5] if dst == "n2" and is_step(message, step) else None)
        cluster.rule(lambda src, dst, message: [] if dst == "n2" and b"first" in getattr(message, "keys", ()) else None)
        with mutant() if mutated else contextlib.nullcontext():
            taking = asyncio.create_task(client.snapshot())
            await until(lambda: disks[0].checkpoints and disks[1].checkpoints)
            await client.put("first", b"1")
            await client.put("second", b"1")
            assert list(values_of(cluster, disks, await taking)) == ["second"] * mutated


@pytest.mark.parametrize("mutant", [contextlib.nullcontext, foreign_arcs])
async def test_the_stale_record_of_a_former_replica_does_not_come_back(mutant):
    async with on_disks(4) as (cluster, disks, client):
        [former] = [node for node in cluster.living() if node.node_id not in node.ring.replicas(b"k")]
        await former.replica.merge(OwnWrite.FILL, [b"k"], [pack(b"k", b"reclaimed", 1 << 16, 1)])
        with mutant():
            assert ("k" in values_of(cluster, disks, await client.snapshot())) == (mutant is foreign_arcs)


async def test_writes_resume_and_nothing_remains_if_the_client_dies():
    async with on_disks(3) as (cluster, disks, client):
        await client.put("read", b"1")
        lost = []
        cluster.rule(lambda src, dst, message: lost.append(dst) or [] if is_step(message, b"keep") else None)
        cluster.rule(lambda src, dst, message: lost.append(dst) or [] if is_step(message, b"delete") else None)
        cluster.rule(lambda src, dst, m: lost.append(dst) or [] if dst == "n0" and is_step(m, b"cut") else None)
        taking = asyncio.create_task(client.snapshot(max_pause=0.5))
        await until(lambda: lost and disks[1].checkpoints)
        taking.cancel()
        now = asyncio.get_running_loop().time
        began = now()
        assert await client.get("read", consistency="ALL") == b"1"
        assert now() - began < 0.1
        await client.put("written", b"1", consistency="ALL")
        assert 0.3 < now() - began < 0.6
        with mock.patch.object(cluster.node(1).clock, "monotonic", lambda: now() + UNUSED_S):
            await asyncio.sleep(UNUSED_S / 10)
        assert not disks[0].checkpoints
        assert not disks[1].checkpoints
        assert disks[2].checkpoints
        assert not any(node.snapshots.confirmed_ms for node in cluster.living())


@pytest.mark.parametrize("nodes", [1, 3])
async def test_reads_do_not_wait_for_any_kind_of_write_that_the_pause_holds_back(nodes):
    async def transfer(tx):
        tx.put("a", await tx.get("b") + b"0")
        tx.delete("b")

    async with on_disks(nodes) as (cluster, _, client):
        before = dict.fromkeys(["a", "b", "counter", "plain"], b"1")
        await client.put("plain", b"1", consistency="ALL")
        for key in ("a", "b", "counter", "deleted"):
            await client.incr(key)
        await client.delete("deleted")
        await asyncio.sleep(1)
        for node in cluster.living():
            node.replica.pause()
        writer = await cluster.client()
        calls = writer.put("plain", b"2"), writer.incr("counter"), writer.incr("deleted"), writer.transact(transfer)
        writes = asyncio.gather(*calls)
        await asyncio.sleep(0.05)
        async with asyncio.timeout(0.1):
            assert await client.get_many([*before, "deleted"]) == before | {"deleted": None}
            assert {entry.key: entry.value async for entry in client.iterate_entries()} == before
        assert not writes.done()
        for node in cluster.living():
            node.replica.resume()
        await writes
        after = {"a": b"10", "counter": b"2", "deleted": b"1", "plain": b"2"}
        assert {entry.key: entry.value async for entry in client.iterate_entries()} == after


async def test_an_abandoned_or_cancelled_snapshot_does_not_block_the_next():
    async with on_disks(1) as (cluster, _, client):
        dead, cancelled = (f"20300101T000000Z-0000000{number}" for number in (0, 1))
        order = partial(client._core.live().query, "n0", "snapshot")
        await order(packed("prepare", dead, digest=cluster.topology.digest))
        with pytest.raises(Unavailable, match=f"{dead} is in progress"):
            await client.snapshot()
        await asyncio.sleep(YIELD_AFTER_S)
        await client.snapshot()
        await order(packed("delete", cancelled))
        with pytest.raises(Unavailable, match="not prepared"):
            await order(packed("prepare", cancelled, digest=cluster.topology.digest))


async def test_a_membership_change_prevents_a_snapshot():
    async with on_disks(3) as (cluster, disks, client):
        cluster.rule(lambda src, dst, message: [] if type(message).__name__ == "ChangeState" else None)
        changing = asyncio.create_task(client.set_weight("n0", 2.0))
        await until(lambda: all(node.topology.in_transition for node in cluster.living()))
        with pytest.raises(Unavailable, match="a membership change is in progress"):
            await client.snapshot()
        stale = SnapshotRound(client._core.live(), "20300101T000000Z-00000000", cluster.topology)
        with pytest.raises(Unavailable, match="the membership is changing"):
            await stale.cut(cluster.topology.digest, 1000)
        changing.cancel()
        assert not any(disk.checkpoints for disk in disks)
