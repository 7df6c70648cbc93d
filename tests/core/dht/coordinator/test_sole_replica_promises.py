"""A promise stays in memory only if the proposer is the round's only acceptor (R12)."""

from __future__ import annotations

import asyncio
from typing import Any
from unittest import mock

import pytest
from cluster import Cluster, KeptStore
from waiting import until

from agi.core.dht.errors import StorageFull
from agi.core.dht.protocol.formats.record import pack
from agi.core.dht.protocol.registers.consensus import ADD, name_of, state_of
from agi.core.dht.protocol.wire.messages import FRESH, Op, OpResult
from agi.core.dht.replica import acceptor
from agi.core.dht.ring import token_bytes
from agi.core.dht.storage.base import RecordBatch


class RecordingStore(KeptStore):
    """Records the keys for which a promise was written."""

    def __init__(self, _index: int) -> None:
        super().__init__(token_bytes("xxh3"))
        self.promised: set[bytes] = set()
        self.is_full = False

    def write(self, batch: RecordBatch) -> None:
        if self.is_full:
            raise StorageFull("no space")
        self.promised.update(key for key, promise in batch.promises.items() if promise)
        super().write(batch)


def stored_promises(cluster: Cluster) -> list[set[bytes]]:
    return [store.promised for store in cluster.stores if isinstance(store, RecordingStore)]


def increment(cluster: Cluster, coordinator: int, key: bytes = b"k") -> asyncio.Future[OpResult]:
    result: asyncio.Future[OpResult] = asyncio.get_running_loop().create_future()
    node = cluster.node(coordinator)
    op = Op(name_of("test", cluster.rng.getrandbits(32)), key, ADD, delta=1)
    node.ready_coordinator().proposer.run(op, node.clock.monotonic() + 5, result.set_result)
    return result


async def prepared(cluster: Cluster, coordinator: int = 0) -> tuple[asyncio.Future[OpResult], Any]:
    """Starts an increment, and withholds its local accept request. Returns the result and that request's arguments."""
    with mock.patch.object(cluster.node(coordinator).acceptor, "accept") as accept:
        result = increment(cluster, coordinator)
        await until(lambda: accept.called)
    return result, accept.call_args.args


async def test_a_sole_replica_stores_no_promise_but_refuses_plain_writes() -> None:
    async with Cluster(1, store=RecordingStore) as cluster:
        node = cluster.node(0)
        result, request = await prepared(cluster)
        assert await node.replica.merge(FRESH, [b"k"], [pack(b"k", b"7", node.replica.hlc(), 1, 1)]), "superseded"
        node.acceptor.accept(*request)
        assert (await result).number == 1
        assert stored_promises(cluster) == [set()]
        assert not node.replica.promises


async def test_a_restart_between_the_phases_leaves_a_plain_key() -> None:
    async with Cluster(1, store=RecordingStore) as cluster:
        await (await cluster.client()).put("k", b"7")
        await prepared(cluster)
        await cluster.down(0)
        node = await cluster.up(0)
        assert not node.replica.promises
        assert (await increment(cluster, 0)).number == 8


async def test_a_round_that_a_join_interrupts_takes_effect_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agi.core.dht.coordinator.phases.ROUND_S", 60.0)  # Only the join restarts the round.
    async with Cluster(1, store=RecordingStore) as cluster:
        result, _ = await prepared(cluster)
        await cluster.add()
        assert (await result).number == 1
        assert b"k" in stored_promises(cluster)[0], "the round began again with two acceptors"
        assert [state_of(record).value for record in cluster.held("k")] == [b"1", b"1"]


async def test_a_sole_replica_stores_its_promise_to_another_node() -> None:
    """That node's round would survive the replica's crash."""
    async with Cluster(2, factor=1, store=RecordingStore) as cluster:
        (replica,) = cluster.holders("k")
        assert (await increment(cluster, 1 - replica)).number == 1
        assert stored_promises(cluster)[replica] == {b"k"}


async def test_one_of_several_replicas_stores_its_promise_when_it_is_asked_alone(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A reply has room for one record, so the coordinator asks each replica separately for the second."""
    monkeypatch.setattr(acceptor, "REPLY_BYTES_MAX", 1)
    async with Cluster(2, store=RecordingStore) as cluster:
        await (await cluster.client()).put_many({"a": b"1", "b": b"1"})
        with mock.patch.object(cluster.node(0).acceptor, "prepare", wraps=cluster.node(0).acceptor.prepare) as prepare:
            replicas = cluster.node(0).ready_coordinator().proposer.requests.replicas
            assert replicas(b"a") == replicas(b"b")
            await asyncio.gather(increment(cluster, 0, b"a"), increment(cluster, 0, b"b"))
        assert [call.args[0] for call in prepare.call_args_list] == [[b"a", b"b"], [b"b"]]
        assert stored_promises(cluster) == [{b"a", b"b"}] * 2


async def test_a_full_sole_replica_reports_that_nothing_was_written() -> None:
    async with Cluster(1, store=RecordingStore) as cluster:
        (store,) = cluster.stores
        with mock.patch.multiple(store, is_full=True, shortage=StorageFull("no space")):
            error = (await increment(cluster, 0)).error
        assert error is not None
        assert error[0] == StorageFull.code
