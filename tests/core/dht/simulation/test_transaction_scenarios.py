"""Interleavings for the transaction rules, built by hand. Every scenario passes, and catches its mutant."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager, suppress
from typing import Any
from unittest import mock

import mutants_transactions as mutants
import pytest
from cluster import Cluster

from agi.core.dht.client import DHTClient, Transaction
from agi.core.dht.client.timing import MARGIN_S
from agi.core.dht.coordinator import reads
from agi.core.dht.errors import DHTError, OutcomeUnknown
from agi.core.dht.protocol.formats.record import is_live
from agi.core.dht.protocol.invariants import InvariantViolation, observe_violations
from agi.core.dht.protocol.registers.consensus import COMMIT, COMMIT_ALL, HISTORY_OPS, RESOLVE, WRITE_INTENT
from agi.core.dht.protocol.wire.messages import Op, OpResult
from agi.core.dht.types import Consistency

pytestmark = pytest.mark.usefixtures("two_phases")


async def add(tx: Transaction) -> int:
    found = await tx.get_many(["a", "b"])
    for key, value in found.items():
        tx.put(key, b"%d" % (int(value or 0) + 1))
    return int(found["a"] or 0) + 1


def before_step(client: DHTClient, kind: int, action: Callable[[Op], Awaitable[object]]) -> None:
    operate = client._steps.operate

    async def delayed(op: Op, seconds: float) -> OpResult:
        if op.kind == kind:
            await action(op)
        return await operate(op, seconds)

    client._steps.operate = delayed


async def a_commit_arrives_after_the_transaction_was_aborted() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        other = await cluster.client()
        values = []

        async def abort_it(op: Op) -> None:
            if not values:
                values.append(await other.get("b"))

        before_step(client, COMMIT, abort_it)
        await client.transact(add)
        assert await other.get_many(["a", "b"]) == {"a": b"1", "b": b"1"}, "wrong result"


async def the_nodes_clean_up_before_the_client_learns_of_its_commit() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        operate = client._steps.operate
        first = True

        async def lose_the_reply(op: Op, seconds: float) -> OpResult:
            nonlocal first
            result = await operate(op, seconds)
            if op.kind == COMMIT and first:
                first = False
                await asyncio.sleep(8)
                raise OutcomeUnknown("the reply was lost")
            return result

        client._steps.operate = lose_the_reply
        with suppress(OutcomeUnknown):
            await client.transact(add, timeout=20)
        assert await client.get_many(["a", "b"]) == {"a": b"1", "b": b"1"}, "wrong result"


async def two_transactions_lock_the_same_keys() -> None:
    async with Cluster(3) as cluster:
        steps = (await cluster.client())._steps

        async def lock() -> None:
            attempt = steps.new_attempt(0, steps.monotonic() + 1)
            await attempt.lock_keys([b"a", b"b"])
            attempt.release()

        began = steps.monotonic()
        results = await asyncio.gather(lock(), lock(), return_exceptions=True)
        assert results == [None, None], "wrong result"
        assert steps.monotonic() < began + 0.5, "wrong result"


async def a_heartbeat_arrives_after_the_transaction_was_aborted() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        version = await client.put("a", b"1")
        attempt = client._steps.new_attempt(0, client._steps.monotonic() + 10)
        await attempt.lock_keys([b"a", b"b"])
        attempt.locks.stop_heartbeats()
        await client.incr("b")
        assert (await client.get_entry("a")).version == version, "wrong result"
        assert not await attempt.locks.are_held(), "wrong result"


async def a_key_reaches_its_expiry_time_under_an_intent() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        await client.put("b", b"0", ttl_seconds=100)

        async def pass_time(op: Op) -> None:
            cluster.pass_time(200_000)

        before_step(client, COMMIT, pass_time)
        await client.transact(add)
        assert await client.get("b") == b"1", "wrong result"


async def a_copy_catches_up_before_an_intent_is_resolved() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        watcher = await cluster.client()
        async with watcher.copy("") as copy:
            before_step(client, RESOLVE, lambda op: asyncio.sleep(1))
            await client.transact(add)
            await copy.catch_up(2.0)
            assert dict(copy) == {"a": b"1", "b": b"1"}, "wrong result"


async def a_group_loses_after_a_member_has_raised() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        other = await cluster.client()
        await other.put_many({"a": b"0", "b": b"0"})
        commits = 0

        async def overtake_the_group(op: Op) -> None:
            nonlocal commits
            commits += 1
            if commits == 2:
                await other.put("a", b"100")

        async def report(tx: Transaction) -> None:
            raise LookupError(await tx.get("a"))

        async def start_a_group(op: Op) -> None:
            if not group:
                group.extend(asyncio.ensure_future(client.transact(each)) for each in (add, report))

        group: list[asyncio.Future[Any]] = []
        before_step(client, COMMIT, overtake_the_group)
        before_step(client, COMMIT, start_a_group)
        await client.transact(add)
        added, error = await asyncio.gather(*group, return_exceptions=True)
        assert added == 101, "wrong result"
        assert error.args[0] in (b"100", b"101"), "wrong result"


async def a_one_phase_commit_is_retried_after_its_name_was_displaced() -> None:
    async with Cluster(1) as cluster:
        client = await cluster.client()
        other = await cluster.client()
        operate = client._steps.operate
        first = True

        async def lose_the_reply(op: Op, seconds: float) -> OpResult:
            nonlocal first
            if op.kind == COMMIT_ALL and first:
                first = False
                await operate(op, seconds)
                for _ in range(HISTORY_OPS):
                    await other.incr("a")
                op.retry = True
                return await cluster.node(0).ready_coordinator().proposer.operate(op, seconds)
            return await operate(op, seconds)

        client._steps.operate = lose_the_reply
        with suppress(OutcomeUnknown):
            await client.transact(add)
        assert await other.get("b") == b"1", "wrong result"


async def a_client_asks_for_one_phase_although_there_are_three_replicas() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        client._steps.one_round_replica_count = lambda keys: 1
        await client.transact(add)
        assert sum(record is not None for record in cluster.held("a")) >= 2, "wrong result"


async def a_locked_anchor_is_read_between_validation_and_commit() -> None:
    """Write skew: each transaction sets its own key only while the other's is clear."""
    async with Cluster(3) as cluster:
        client = await cluster.client()
        other = await cluster.client()
        await other.put_many({"a": b"0", "b": b"0"})
        runs = 0
        rival: list[asyncio.Future[None]] = []

        async def set_a(tx: Transaction) -> None:
            nonlocal runs
            runs += 1
            await tx.get("a")
            if runs == 1:  # After this conflict, the retry locks only "a".
                await other.put("a", b"0")
            if runs == 1 or await tx.get("b") == b"0":
                tx.put("a", b"1")

        async def set_b(tx: Transaction) -> None:
            if await tx.get("a") == b"0":
                tx.put("b", b"1")

        async def interleave(op: Op) -> None:
            if runs == 2:
                rival.append(asyncio.ensure_future(other.transact(set_b)))
                await asyncio.wait(rival, timeout=0.05)

        before_step(client, COMMIT, interleave)
        await client.transact(set_a)
        await rival[0]
        assert await other.get_many(["a", "b"]) == {"a": b"1", "b": b"0"}, "wrong result"


async def slow_functions_commit_in_turn_and_read_their_own_keys() -> None:
    async with Cluster(3) as cluster:
        clients = [await cluster.client() for _ in range(2)]
        runs = 0

        async def commit_slowly(client: DHTClient) -> int:
            async def change(tx: Transaction) -> int:
                nonlocal runs
                runs += 1
                count = await add(tx)
                await asyncio.sleep(3)
                await client.get_many(["a", "b"], timeout=0.3)
                return count

            return await client.transact(change, timeout=20)

        counts = await asyncio.gather(*map(commit_slowly, clients * 2), return_exceptions=True)
        assert set(counts) == {1, 2, 3, 4}, "wrong result"
        assert runs == 7, "wrong result"


async def a_client_stops_in_a_slow_function() -> None:
    async with Cluster(3) as cluster:
        frozen = await cluster.client()
        other = await cluster.client()
        attempt = frozen._steps.new_attempt(0, frozen._steps.monotonic() + 60)
        await attempt.lock_keys([b"a", b"b"])
        await asyncio.sleep(1.01)
        attempt.locks.stop_heartbeats()
        with suppress(DHTError):
            await other.incr("b", timeout=0.7 + MARGIN_S)
        assert await other.get("b") == b"1", "wrong result"


async def a_function_keeps_its_client_from_sending_heartbeats() -> None:
    """As one does that holds the GIL. Meanwhile another client keeps incrementing the key."""
    async with Cluster(3) as cluster:
        client = await cluster.client()
        other = await cluster.client()
        running = asyncio.Lock()
        runs = 0

        async def wait_for_the_gil(op: Op) -> None:
            async with running:
                pass

        async def change(tx: Transaction) -> None:
            nonlocal runs
            runs += 1
            await add(tx)
            async with running:
                await asyncio.sleep(1)

        before_step(client, WRITE_INTENT, wait_for_the_gil)
        slow = asyncio.ensure_future(client.transact(change, timeout=6))
        while not slow.done():
            await other.incr("a", timeout=10)
            await asyncio.sleep(0.2)
        assert slow.exception() is None, "wrong result"
        assert runs == 3, "wrong result"


async def a_client_stops_after_it_announced_a_long_silence() -> None:
    """Each waiter times out before that silence has passed."""
    async with Cluster(3) as cluster:
        frozen = await cluster.client()
        other = await cluster.client()
        attempt = frozen._steps.new_attempt(0, frozen._steps.monotonic() + 60)
        await attempt.lock_keys([b"a", b"b"])
        await attempt.locks.extend_heartbeat_timeout(8)
        attempt.locks.stop_heartbeats()
        began = frozen._steps.monotonic()
        while not await other.get("b"):
            with suppress(DHTError):
                await other.incr("b", timeout=0.7 + MARGIN_S)
            await asyncio.sleep(0.5)
            assert frozen._steps.monotonic() < began + 11, "wrong result"
        assert frozen._steps.monotonic() > began + 8, "wrong result"


async def keys_change_between_two_reads() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        other = await cluster.client()
        await other.transact(add)
        assert await read_around(client, lambda: other.transact(add)) == [(b"2", b"2")], "wrong result"


async def read_around(client: DHTClient, between: Callable[[], Awaitable[object]]) -> list[tuple[bytes | None, ...]]:
    """Reads "a" and then "b" in a transaction, whose first run waits for `between` after "a". Returns what the runs of
    its function have seen."""
    read = asyncio.Event()
    go_on = asyncio.Event()
    seen = []

    async def compare(tx: Transaction) -> None:
        first = await tx.get("a")
        read.set()
        await go_on.wait()
        seen.append((first, await tx.get("b")))

    comparing = asyncio.ensure_future(client.transact(compare))
    await read.wait()
    await between()
    go_on.set()
    await comparing
    return seen


async def the_client_learns_a_version_between_two_reads() -> None:
    async with Cluster(5) as cluster:
        client = await cluster.client()
        other = await cluster.client()
        await other.transact(add)

        async def change_both_and_read_one() -> None:
            await other.transact(add)
            await client.transact(lambda tx: tx.get("b"))

        assert await read_around(client, change_both_and_read_one) == [(b"2", b"2")], "wrong result"


async def a_key_is_absent_again() -> None:
    """The key "b" exists whenever "a" is "both"."""
    async with Cluster(5) as cluster:
        client = await cluster.client()
        other = await cluster.client()

        async def create(tx: Transaction) -> None:
            tx.put("a", b"both")
            tx.put("b", b"both")

        async def delete(tx: Transaction) -> None:
            tx.put("a", b"alone")
            tx.delete("b")

        await client.transact(lambda tx: tx.get("b"))
        await other.transact(create)
        await client.transact(lambda tx: tx.get("a"))
        assert await read_around(client, lambda: other.transact(delete)) == [(b"alone", None)], "wrong result"


async def an_absent_key_comes_and_goes_during_validation(level: Consistency = Consistency.QUORUM) -> None:
    """One of "a" and "b" exists at all times, but each is absent whenever the transaction reads it."""
    async with Cluster(3) as cluster:
        client = await cluster.client()
        other = await cluster.client()
        await other.put("a", b"")
        last_version = client._steps.last_version
        one_at_a_time = asyncio.Lock()

        async def hide(key: bytes) -> None:
            await other.put("b" if key == b"a" else "a", b"", consistency=level)
            await other.delete(key.decode(), consistency=level)

        async def hide_and_read(key: bytes, seconds: float) -> tuple[int, bool]:
            async with one_at_a_time:
                await hide(key)
                return await last_version(key, seconds)

        client._steps.last_version = hide_and_read
        attempt = client._steps.new_attempt(0, client._steps.monotonic() + 10)
        for key in (b"a", b"b"):
            await hide(key)
            await attempt.load([key])
        assert [each.value for each in attempt.seen.values()] == [None, None]
        assert not await attempt.validate(), "wrong result"


async def an_absent_register_comes_and_goes_during_validation() -> None:
    await an_absent_key_comes_and_goes_during_validation(Consistency.LINEARIZABLE)


async def a_key_has_expired_by_one_clock_only() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        await client.put("lease", b"", ttl_seconds=100)

        async def take_over(tx: Transaction) -> None:
            assert await tx.get("lease") is None
            tx.put("owner", b"")

        cluster.pass_time(100_200)
        await client.transact(take_over)
        with mock.patch.object(reads, "is_live", lambda record, now_ms: is_live(record, now_ms - 1000)):
            assert await client.get("lease") is None, "wrong result"


Scenario = Callable[[], Awaitable[None]]
MUTANTS: list[tuple[Scenario, Callable[[], AbstractContextManager[Any]]]] = [
    (a_copy_catches_up_before_an_intent_is_resolved, mutants.holds_unheard),
    (a_commit_arrives_after_the_transaction_was_aborted, mutants.end_bars_nothing),
    (the_nodes_clean_up_before_the_client_learns_of_its_commit, mutants.past_means_undone),
    (the_nodes_clean_up_before_the_client_learns_of_its_commit, mutants.released_unsure),
    (an_absent_key_comes_and_goes_during_validation, mutants.tombstones_ignored),
    (an_absent_register_comes_and_goes_during_validation, mutants.tombstones_ignored),
    (a_key_has_expired_by_one_clock_only, mutants.expiry_undecided),
    (two_transactions_lock_the_same_keys, mutants.taken_crosswise),
    (a_heartbeat_arrives_after_the_transaction_was_aborted, mutants.taken_back),
    (a_heartbeat_arrives_after_the_transaction_was_aborted, mutants.ended_by_a_version),
    (a_key_reaches_its_expiry_time_under_an_intent, mutants.ended_while_held),
    (a_group_loses_after_a_member_has_raised, mutants.member_raises_early),
    (a_one_phase_commit_is_retried_after_its_name_was_displaced, mutants.retry_conflict_trusted),
    (a_client_asks_for_one_phase_although_there_are_three_replicas, mutants.one_phase_anywhere),
    (a_locked_anchor_is_read_between_validation_and_commit, mutants.anchor_only_locked),
    (slow_functions_commit_in_turn_and_read_their_own_keys, mutants.locks_block_reads),
    (slow_functions_commit_in_turn_and_read_their_own_keys, mutants.heartbeats_ignored),
    (a_client_stops_in_a_slow_function, mutants.old_heartbeat_counts),
    (a_function_keeps_its_client_from_sending_heartbeats, mutants.silence_ignored),
    (a_client_stops_after_it_announced_a_long_silence, mutants.silence_ignored),
    (keys_change_between_two_reads, mutants.reads_not_rechecked),
    (the_client_learns_a_version_between_two_reads, mutants.known_too_late),
    (a_key_is_absent_again, mutants.absence_known),
]


@pytest.mark.parametrize("scenario", dict(MUTANTS))
async def test_the_scenario_passes(scenario: Scenario) -> None:
    await scenario()


@pytest.mark.parametrize(("scenario", "mutant"), MUTANTS)
async def test_the_scenario_catches_its_mutant(scenario: Scenario, mutant: Any) -> None:
    with mutant(), pytest.raises(AssertionError, match="wrong result"):
        await scenario()


@pytest.mark.violates
async def test_an_assertion_stops_the_late_commit_that_a_mutant_lets_through() -> None:
    violations: list[InvariantViolation] = []
    with mutants.any_absence_fits(), observe_violations(violations.append), pytest.raises(DHTError):
        await a_commit_arrives_after_the_transaction_was_aborted()
    assert {violation.rule for violation in violations} == {"X3"}


async def test_validating_an_absent_key_writes_nothing() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()

        async def copy(tx: Transaction) -> None:
            tx.put("a", await tx.get("absent") or b"default")

        await client.transact(copy)
        assert cluster.held("absent") == [None] * 3


@pytest.mark.parametrize("is_raced", [False, True])
async def test_one_absent_key_is_validated_once_before_the_others(is_raced: bool) -> None:
    async with Cluster(5) as cluster:
        client = await cluster.client()
        await client.put("live", b"old")
        attempt = client._steps.new_attempt(0, client._steps.monotonic() + 10)
        await attempt.load([b"live"])
        await attempt.load([b"absent"])
        rounds = []

        def recorded(read):
            async def run(keys, seconds):
                rounds.append(keys)
                result = await read(keys, seconds)
                if is_raced and len(rounds) == 1:  # The key is absent again only after the other has changed.
                    await client.put("live", b"new")
                    await client.delete("absent")
                return result

            return run

        if is_raced:
            await client.put("absent", b"")
        client._steps.read, client._steps.last_version = map(recorded, (client._steps.read, client._steps.last_version))
        assert await attempt.validate() is not is_raced
        assert rounds == [b"absent", [b"live"]]
