"""Interleavings for the rules of the one-round commit, built by hand. Every scenario passes, and catches its mutant."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Any
from unittest import mock

import mutants_one_round as mutants
import pytest
from cluster import LOST, Cluster
from msgspec.structs import replace

from agi.core.dht.client import DHTClient, Transaction
from agi.core.dht.coordinator.consensus import decided
from agi.core.dht.errors import Unavailable
from agi.core.dht.node.transactions import NodeSteps
from agi.core.dht.protocol.formats.record import FLAGS, HEADER, UNVOTED
from agi.core.dht.protocol.registers.consensus import (
    PUT,
    READ_NAME,
    READ_VALUE,
    Done,
    ballot,
    next_ballot,
    register_of,
    state_of,
)
from agi.core.dht.protocol.registers.linked import with_link
from agi.core.dht.protocol.registers.transaction_terms import NewValue
from agi.core.dht.protocol.wire.messages import REPAIR, Op, RegisterAccepted, RegisterPrepare
from agi.core.dht.runtime.tasks import answered
from agi.core.dht.transactions.attempt import Attempt
from lab.workloads.snapshots import merged_values

NAME = b"t" * 16


async def started(cluster: Cluster) -> DHTClient:
    """Returns a client, after giving the registers a and b the value 0 at every replica."""
    client = await cluster.client()
    for key in "ab":
        await client.put(key, b"0", if_absent=True)
    await asyncio.sleep(0.05)
    return client


async def add(tx: Transaction) -> None:
    for key, value in (await tx.get_many(["a", "b"])).items():
        tx.put(key, b"%d" % (int(value or 0) + 1))


async def abandon_commit(cluster: Cluster, replicas: Iterable[int]) -> None:
    """Has these replicas accept a commit of 1 to a and b, whose coordinator then disappears."""
    keys = [b"a", b"b"]
    records = []
    for key, other in (keys, keys[::-1]):
        old = state_of(cluster.held(key.decode())[0])
        version = old.version + 1
        new = replace(old, version=version, value=b"1", done=(*old.done, Done(NAME, version, 1)))
        promised = next_ballot(ballot(cluster.clocks[0].wall_ms(), 7))
        records.append(register_of(key, promised, with_link(old, new, NAME, [other])))
    for index in replicas:
        accept = partial(cluster.node(index).acceptor.accept, keys, records, groups=[2])
        assert await answered(lambda done, accept=accept: accept(lambda *reply: done(reply))) == (None, None)
    await asyncio.sleep(0.01)


def isolate(cluster: Cluster, index: int) -> Callable[[], None]:
    return cluster.rule(lambda source, target, message: LOST if f"n{index}" in (source, target) else None)


def forget_vouches(cluster: Cluster) -> None:
    """Does what a restart or a membership change does to the replicas' vouches."""
    for node in cluster.living():
        node.replica.vouches.clear()


async def put_at(cluster: Cluster, index: int, key: bytes, value: bytes) -> None:
    op = Op(value.ljust(16), key, PUT, value=value)
    decided(await cluster.node(index).ready_coordinator().proposer.operate(op, 1))


async def read_at(cluster: Cluster, index: int, key: bytes, seconds: float = 1.0) -> bytes:
    result = await cluster.node(index).ready_coordinator().proposer.operate(Op(READ_NAME, key, READ_VALUE), seconds)
    return decided(result).record[HEADER:]


async def overwrite_b_without_n0(cluster: Cluster) -> None:
    heal = isolate(cluster, 0)
    await put_at(cluster, 1, b"b", b"100")
    heal()


async def one_key_has_changed_at_the_other_replicas() -> None:
    async with Cluster(3) as cluster:
        client = await started(cluster)
        runs = []

        async def add_late(tx: Transaction) -> None:
            await add(tx)
            runs.append(tx)
            if len(runs) == 1:
                await overwrite_b_without_n0(cluster)

        await client.transact(add_late)
        assert [await read_at(cluster, 1, key) for key in (b"a", b"b")] == [b"1", b"101"], "wrong result"


async def two_coordinators_write_what_the_other_has_read() -> None:
    """Write skew: each transaction sets its own key only while the other's is clear."""
    async with Cluster(3) as cluster:
        client = await started(cluster)
        runs = []

        async def set_b() -> None:
            steps = NodeSteps(cluster.node(1))
            attempt = Attempt(steps, 0, steps.monotonic() + 1, 0.1, None)
            attempt.seen = {key: runs[0]._run.attempt.seen[key] for key in (b"a", b"b")}
            heal = isolate(cluster, 0)
            await attempt.finish({b"b": NewValue(b"1")})
            heal()

        async def set_a(tx: Transaction) -> None:
            if (await tx.get_many(["a", "b"]))["b"] == b"0":
                tx.put("a", b"1")
            runs.append(tx)
            if len(runs) == 1:
                await set_b()

        await client.transact(set_a)
        assert [await read_at(cluster, 1, key) for key in (b"a", b"b")] == [b"0", b"1"], "wrong result"


async def a_minority_has_the_commit_and_one_key_moves_on() -> None:
    async with Cluster(3) as cluster:
        await started(cluster)
        await abandon_commit(cluster, [0])
        await overwrite_b_without_n0(cluster)
        isolate(cluster, 2)
        assert await read_at(cluster, 1, b"a") == b"0", "wrong result"


async def repair_copies_half_of_an_aborted_commit() -> None:
    async with Cluster(3) as cluster:
        client = await started(cluster)
        await abandon_commit(cluster, [0])
        await overwrite_b_without_n0(cluster)
        for index in (1, 2):
            cluster.node(index).replica.write(REPAIR, [b"a"], cluster.held("a")[:1], False, lambda *reply: None)
        assert len(set(cluster.held("a"))) == 1
        assert await client.get("a") == b"0", "wrong result"


async def one_key_is_written_twice_before_the_other_is_in_doubt() -> None:
    async with Cluster(3) as cluster:
        await started(cluster)
        await abandon_commit(cluster, range(3))
        await put_at(cluster, 0, b"b", b"100")
        await put_at(cluster, 0, b"b", b"200")
        forget_vouches(cluster)
        assert await read_at(cluster, 1, b"a") == b"1", "wrong result"


async def the_other_key_is_unavailable() -> None:
    async with Cluster(3) as cluster:
        await started(cluster)
        await abandon_commit(cluster, range(3))
        forget_vouches(cluster)
        heal = cluster.rule(lambda _, __, sent: LOST if type(sent) is RegisterPrepare and b"b" in sent.keys else None)
        with suppress(Unavailable):
            await read_at(cluster, 1, b"a", 1.5)
        heal()
        assert await read_at(cluster, 1, b"a", 5) == b"1", "wrong result"


async def the_topology_changes_under_a_link() -> None:
    with mock.patch("agi.core.dht.replica.acceptor.ABANDONED_S", 1000):
        async with Cluster(3, factor=5) as cluster:
            await started(cluster)
            await abandon_commit(cluster, [0])
            replica = cluster.node(0).replica
            (record,) = cluster.held("a")[:1]
            assert replica.flag_unless_accepted_together(b"a", record) == record
            await cluster.add()
            assert replica.flag_unless_accepted_together(b"a", record)[FLAGS] & UNVOTED, "wrong result"


async def the_replies_to_a_chosen_commit_are_lost() -> None:
    async with Cluster(3) as cluster:
        client = await started(cluster)
        lost = []

        def lose_two(source: str, target: str, message: object) -> Any:
            if type(message) is not RegisterAccepted or len(lost) == 2:
                return None
            lost.append(message)
            return LOST

        cluster.rule(lose_two)
        # The client has not failed over by then.
        with mock.patch("agi.core.dht.coordinator.one_round.phase_deadline", lambda now, _: now + 0.1):
            await client.transact(add)
        assert await client.get_many(["a", "b"]) == {"a": b"1", "b": b"1"}, "wrong result"


async def a_snapshot_has_half_of_an_aborted_commit() -> None:
    async with Cluster(3) as cluster:
        await started(cluster)

        def restored() -> dict[str, bytes]:
            disks = {f"n{i}": {key.encode(): cluster.held(key)[i] for key in "ab"} for i in range(3)}
            return merged_values(cluster.node(0).known_topology, disks)

        await abandon_commit(cluster, [0])
        assert restored() == {"a": b"1", "b": b"1"}
        await overwrite_b_without_n0(cluster)
        assert restored() == {"a": b"0", "b": b"100"}, "wrong result"


Scenario = Callable[[], Awaitable[None]]
MUTANTS: list[tuple[Scenario, Any]] = [
    (one_key_has_changed_at_the_other_replicas, mutants.accepted_in_part),
    (two_coordinators_write_what_the_other_has_read, mutants.reads_unlinked),
    (a_minority_has_the_commit_and_one_key_moves_on, mutants.never_in_doubt),
    (one_key_is_written_twice_before_the_other_is_in_doubt, mutants.no_commit_record),
    (one_key_is_written_twice_before_the_other_is_in_doubt, mutants.commit_record_dropped_early),
    (the_other_key_is_unavailable, mutants.failed_probe_aborts),
    (repair_copies_half_of_an_aborted_commit, mutants.copies_vouched_for),
    (the_topology_changes_under_a_link, mutants.vouches_outlive_their_epoch),
    (the_replies_to_a_chosen_commit_are_lost, mutants.failure_means_undone),
    (a_snapshot_has_half_of_an_aborted_commit, mutants.links_restored_as_they_are),
]


@pytest.mark.parametrize("scenario", dict(MUTANTS))
async def test_the_one_round_scenario_passes(scenario: Scenario) -> None:
    await scenario()


@pytest.mark.parametrize(("scenario", "mutant"), MUTANTS)
async def test_the_one_round_scenario_catches_its_mutant(scenario: Scenario, mutant: Any) -> None:
    with mutant(), pytest.raises(AssertionError, match="wrong result"):
        await scenario()
