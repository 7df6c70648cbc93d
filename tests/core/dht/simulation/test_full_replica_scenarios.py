"""Garbage collection at a replica that is too full to close (G6, G7). Every scenario passes, and catches its mutant."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractContextManager, asynccontextmanager, suppress
from typing import Any
from unittest import mock

import pytest
from cluster import LOST, Cluster, KeptStore
from waiting import until

from agi.core.dht.client import DHTClient
from agi.core.dht.errors import DHTError, StorageError, StorageFull
from agi.core.dht.protocol.garbage.watermarks import Watermark
from agi.core.dht.protocol.registers.consensus import ballot
from agi.core.dht.protocol.space import is_deletion
from agi.core.dht.protocol.wire.messages import REPAIR, ReplicaWrite
from agi.core.dht.protocol.wire.node_messages import ReclaimStep, TreeFetchReply
from agi.core.dht.repair.antientropy import AntiEntropy
from agi.core.dht.repair.reclaim.common import RECLAIM, RETIRE
from agi.core.dht.repair.reclaim.watermarks import StoredWatermarks
from agi.core.dht.replica.acceptor import KeyAcceptor
from agi.core.dht.replica.merge import FETCHED_REPAIR, Merger
from agi.core.dht.ring import token_bytes
from agi.core.dht.runtime.tasks import answered
from lab.workloads import full_replicas

pytestmark = pytest.mark.usefixtures("hurried")
SETTINGS = {"dht.reclaim.interval_ms": 0, "dht.reclaim.lag_ms": 0, "dht.hints.bytes_max_mb": 0}
LARGE = bytes(1_500_000)


@asynccontextmanager
async def _with_full(*full: int) -> AsyncIterator[tuple[Cluster, DHTClient]]:
    """Yields three nodes, of which the `full` ones have no space for a value that n0 has, and a client."""

    def store(i: int) -> KeptStore:
        return KeptStore(token_bytes("xxh3"), max_mb=1 if i in full else 64)

    async with Cluster(3, settings=SETTINGS, store=store) as cluster:
        cluster.plant(0, "missed", LARGE, at_ms=cluster.clocks[0].wall_ms() - 1000)
        yield cluster, await cluster.client()


async def _round(cluster: Cluster) -> None:
    await asyncio.sleep(1)
    await cluster.node(0).reclaimer.leader.round()


async def _collect(cluster: Cluster) -> None:
    await _round(cluster)
    for node in cluster.living():
        await node.reclaimer.scan.clear()


async def _repair_n2(cluster: Cluster, record: bytes | None) -> None:
    """Delivers a repair of the key "k" that n1 sent long ago."""
    assert record is not None
    with suppress(StorageFull):
        await cluster.node(1).calls.call("n2", ReplicaWrite(0, cluster.node(1).epoch, "late", REPAIR, [b"k"], [record]))


async def _assert_reads(cluster: Cluster, expected: bytes | None) -> None:
    """Reads "k" from a quorum that includes n2."""
    await cluster.down(1)
    assert await (await cluster.client(0)).get("k") == expected, "wrong result"


async def _write_and_delete(cluster: Cluster, client: DHTClient, **condition: Any) -> tuple[bytes | None, bytes | None]:
    """Returns the value's record and the tombstone."""
    await client.put("k", b"old", **condition)
    await asyncio.sleep(0.1)
    value = cluster.held("k")[2]
    await client.delete("k")
    await asyncio.sleep(0.1)
    return value, cluster.held("k")[2]


async def _late_value(**condition: Any) -> None:
    async with _with_full(2) as (cluster, client):
        value, _ = await _write_and_delete(cluster, client, **condition)
        await _collect(cluster)
        assert cluster.held("k") == [None] * 3
        await cluster.down(2)
        await cluster.up(2)
        await _repair_n2(cluster, value)
        await _assert_reads(cluster, None)


async def a_plain_value_arrives_after_its_tombstone_is_gone() -> None:
    await _late_value()


async def a_register_arrives_after_it_was_retired() -> None:
    await _late_value(if_absent=True)


async def an_old_tombstone_arrives_before_a_deleted_value() -> None:
    async with _with_full(2) as (cluster, client):
        _, first_tombstone = await _write_and_delete(cluster, client)
        second_value, _ = await _write_and_delete(cluster, client)
        await _collect(cluster)
        await _repair_n2(cluster, first_tombstone)
        await _repair_n2(cluster, second_value)
        await _assert_reads(cluster, None)


async def a_missed_value_is_repaired_by_a_read() -> None:
    """Only n0 has it, so a read may return it only after another replica has stored it."""
    async with _with_full(1, 2) as (cluster, client):
        await _collect(cluster)
        await cluster.down(1)
        with suppress(DHTError):
            await client.get("missed")
            assert cluster.held("missed")[2], "wrong result"


async def a_tombstone_is_fetched_while_it_is_retired() -> None:
    async with _with_full(2) as (cluster, client):
        await _write_and_delete(cluster, client, if_absent=True)
        await _round(cluster)
        cluster.stores[2]._bytes_max = 64 << 20
        await cluster.node(2).antientropy.exchange("n1")

        def delay(src: str, dst: str, message: Any) -> tuple[float] | None:
            if isinstance(message, ReclaimStep) and (dst, message.step) == ("n1", RETIRE):
                return (0.2,)
            return (0.5,) if isinstance(message, TreeFetchReply) else None

        cluster.rule(delay)
        retiring = asyncio.ensure_future(cluster.node(0).reclaimer.scan.clear())
        await asyncio.sleep(0.1)
        assert (await cluster.node(2).antientropy.exchange("n1")).received == 1
        await retiring
        missing = cluster.rule(lambda src, dst, message: LOST if dst == "n2" else None)
        await (await cluster.client(0, coordinated=True)).put("k", b"new")
        missing()
        await _assert_reads(cluster, b"new")


async def a_promise_keeps_the_tombstone_out() -> None:
    """The full replica then still has the value when the round ends."""
    async with _with_full(2) as (cluster, client):
        await client.put("k", b"old", if_absent=True)
        await cluster.down(2)
        await client.delete("k")
        await cluster.up(2)
        await until(lambda: not cluster.node(2).antientropy.merkle.unknown)
        promised = ballot(cluster.clocks[2].wall_ms() + 500, 1)
        await answered(lambda done: cluster.node(2).acceptor.prepare([b"k"], [promised], lambda *_: done(None, None)))
        await _collect(cluster)
        await _assert_reads(cluster, None)


async def the_watermark_cannot_be_stored() -> None:
    async with _with_full(2) as (cluster, client):
        value, _ = await _write_and_delete(cluster, client)
        ledger = cluster.node(2).ledger

        def fail_at_reclaim(src: str, dst: str, message: Any) -> None:
            if isinstance(message, ReclaimStep) and message.step == RECLAIM:
                ledger.watermarks = mock.Mock(store=mock.AsyncMock(side_effect=StorageError("the disk has failed")))

        cluster.rule(fail_at_reclaim)
        with pytest.raises(DHTError):
            await _round(cluster)
        for node in cluster.living():
            await node.reclaimer.scan.clear()
        await cluster.down(2)
        await cluster.up(2)
        await _repair_n2(cluster, value)
        await _assert_reads(cluster, None)


# --- mutants


def _judged_as(mode_of: Callable[[bytes], int]) -> AbstractContextManager[Any]:
    real = Merger._below_watermarks

    def judge(self: Merger, mode: int, keys: list[bytes], records: list[bytes], *rest: Any) -> set[int]:
        return real(self, mode_of(records[0]) if mode == REPAIR else mode, keys, records, *rest)

    return mock.patch.object(Merger, "_below_watermarks", judge)


def any_repair_stored() -> AbstractContextManager[Any]:
    return _judged_as(lambda record: FETCHED_REPAIR)


def any_tombstone_stored() -> AbstractContextManager[Any]:
    return _judged_as(lambda record: FETCHED_REPAIR if is_deletion(record) else REPAIR)


def closed_although_full() -> AbstractContextManager[Any]:
    real = StoredWatermarks.raise_to

    async def raise_to(self: StoredWatermarks, placement: str, spans: Any, to: Watermark, **options: Any) -> None:
        await real(self, placement, spans, to._replace(closed=max(to.closed, to.reclaimed)), **options)

    return mock.patch.object(StoredWatermarks, "raise_to", raise_to)


def any_fetch_trusted() -> AbstractContextManager[Any]:
    return mock.patch.object(AntiEntropy, "mark_fetch_stale", lambda self: None)


def retired_unconfirmed() -> AbstractContextManager[Any]:
    return mock.patch.object(KeyAcceptor, "lacking", mock.AsyncMock(return_value=[]))


def reclaimed_before_stored() -> AbstractContextManager[Any]:
    real = StoredWatermarks.raise_to

    async def raise_to(self: StoredWatermarks, placement: str, spans: Any, to: Watermark, **options: Any) -> None:
        self._advance_to(self._node.replica.watermarks.raised(spans, to))
        await real(self, placement, spans, to, **options)

    return mock.patch.object(StoredWatermarks, "raise_to", raise_to)


Scenario = Callable[[], Awaitable[None]]
MUTANTS: dict[Scenario, Callable[[], AbstractContextManager[Any]]] = {
    a_plain_value_arrives_after_its_tombstone_is_gone: any_repair_stored,
    a_register_arrives_after_it_was_retired: any_repair_stored,
    an_old_tombstone_arrives_before_a_deleted_value: any_tombstone_stored,
    a_missed_value_is_repaired_by_a_read: closed_although_full,
    a_tombstone_is_fetched_while_it_is_retired: any_fetch_trusted,
    a_promise_keeps_the_tombstone_out: retired_unconfirmed,
    the_watermark_cannot_be_stored: reclaimed_before_stored,
}


@pytest.mark.parametrize("scenario", MUTANTS)
async def test_the_scenario_passes(scenario: Scenario) -> None:
    await scenario()


@pytest.mark.parametrize("scenario", MUTANTS)
async def test_the_scenario_catches_its_mutant(scenario: Scenario) -> None:
    with MUTANTS[scenario](), pytest.raises(AssertionError, match="wrong result"):
        await scenario()


@pytest.mark.long
def test_a_seed_with_full_disks_and_late_repairs_passes() -> None:
    report = full_replicas.run_seed(2)
    assert not report.findings
    assert report.counts["retired without closing"]
