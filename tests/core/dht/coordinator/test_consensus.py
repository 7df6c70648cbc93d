"""Registers: conditional writes, counters, plain writes of the same keys, reads, contention and failures."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any, cast

import pytest
from cluster import CLOCK, LOST, Cluster, Wire
from waiting import until

from agi.core.dht.coordinator.consensus import RegisterProposer
from agi.core.dht.errors import (
    InvalidConsistency,
    InvalidRequest,
    InvalidTTL,
    InvalidValue,
    NotACounter,
    OutcomeUnknown,
    Unavailable,
    VersionConflict,
    from_wire,
)
from agi.core.dht.observability.metrics import Metrics
from agi.core.dht.protocol.formats.record import FLAGS, HEADER, UNVOTED
from agi.core.dht.protocol.garbage.watermarks import Watermarks
from agi.core.dht.protocol.hlc import HLC
from agi.core.dht.protocol.registers.consensus import (
    ADD,
    IF_ABSENT,
    PUT,
    State,
    ballot,
    is_register,
    register_of,
    state_of,
)
from agi.core.dht.protocol.registers.lineage import Lineage
from agi.core.dht.protocol.wire.messages import (
    Get,
    Op,
    Put,
    RegisterAccept,
    RegisterAccepted,
    RegisterPrepare,
    RegisterPromises,
    ReplicaRead,
    ReplicaScan,
    Scan,
    Update,
)
from agi.core.dht.replica.acceptor import KeyAcceptor
from agi.core.dht.replica.merge import OwnWrite
from agi.core.dht.replica.replica import Replica
from agi.core.dht.testing import SimDisk, Simulation, run_simulation
from agi.core.dht.types import Consistency, Fence


async def test_version_conflict() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        first = await client.put("k", b"1", if_absent=True)
        with pytest.raises(VersionConflict) as exists:
            await client.put("k", b"2", if_absent=True)
        assert exists.value.version == first
        second = await client.put("k", b"2", if_version=first)
        assert second > first
        with pytest.raises(VersionConflict) as moved:
            await client.put("k", b"3", if_version=first)
        assert moved.value.version == second
        entry = await client.get_entry("k")
        assert entry is not None
        assert (entry.value, entry.version) == (b"2", second)
        with pytest.raises(VersionConflict):
            await client.delete("k", if_version=first)
        assert await client.delete("k", if_version=second)
        assert await client.get("k") is None
        with pytest.raises(VersionConflict) as absent:
            await client.put("k", b"4", if_version=second)
        assert absent.value.version == 0
        assert await client.put("k", b"5", if_absent=True) > second


async def test_compare_and_set_checks_the_value() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        await client.put("k", b"plain")
        version = await client.compare_and_set("k", b"plain", b"a")
        with pytest.raises(VersionConflict) as conflict:
            await client.compare_and_set("k", b"plain", b"b")
        assert conflict.value.version == version
        assert await client.get("k") == b"a"
        await client.compare_and_set("k", b"a", None)
        assert await client.get("k") is None
        await client.compare_and_set("k", None, b"c")
        assert await client.get("k", consistency=Consistency.LINEARIZABLE) == b"c"


async def test_concurrent_increments_are_never_lost() -> None:
    async with Cluster(3) as cluster:
        clients = [await cluster.client(seed) for seed in range(3)]
        seen = await asyncio.gather(*(client.incr("n") for client in clients for _ in range(20)))
        assert sorted(seen) == list(range(1, 61))
        assert await clients[0].incr("n", -70) == -10
        assert await clients[1].get("n") == b"-10"


async def test_update_applies_every_change_once() -> None:
    async with Cluster(3) as cluster:
        clients = [await cluster.client(seed) for seed in range(3)]

        async def add(client: object, item: int) -> None:
            await clients[item % 3].update("set", lambda value: (value or b"") + bytes((item,)))

        await asyncio.gather(*(add(clients[i % 3], i) for i in range(24)))
        found = await clients[0].get("set")
        assert found is not None
        assert sorted(found) == list(range(24))
        assert await clients[0].update("set", lambda value: None) is None
        assert await clients[0].get("set") is None


async def test_key_deleted_through_one_node_can_be_recreated_through_another() -> None:
    """Plain deletes rotate among the nodes, while a key's conditional writes always go to the same node."""
    async with Cluster(3) as cluster:
        client = await cluster.client()

        def add(value: bytes | None) -> bytes:
            assert value is None, "the key is absent, and there is no other writer"
            return b"1"

        for key in ("a", "b"):
            for _ in range(4):
                assert await client.update(key, add, timeout=2) == b"1"
                await client.delete(key)
                await client.put(key, b"2", if_absent=True)
                await client.delete(key)
                await client.compare_and_set(key, None, b"3")
                await client.delete(key)
                assert await client.incr(key) == 1
                await client.delete(key)


async def test_no_client_starves_on_a_contended_key() -> None:
    async with Cluster(3) as cluster:
        clients = [await cluster.client(host=f"host{i}") for i in range(8)]
        made = [0] * len(clients)
        cluster.rule(lambda src, dst, message: (0.004,) if src == "host7" else None)  # It is far away.

        async def work(mine: int) -> None:
            while min(made) < 25:
                await clients[mine].update("n", lambda value: b"%d" % (int(value or 0) + 1))
                made[mine] += 1

        await asyncio.gather(*map(work, range(len(clients))))
        assert await clients[0].get("n") == b"%d" % sum(made)
        assert max(made) < 6 * min(made)
        assert max(made[:-1]) < 2 * min(made[:-1])


async def test_updates_queued_behind_the_same_client_respect_their_timeout() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        writes: list[object] = []

        def rule(src: str, dst: str, message: object) -> tuple[float, ...] | None:
            if src != "client" or not isinstance(message, Update):
                return None
            writes.append(message)
            return tuple(LOST)

        cluster.rule(rule)
        first = asyncio.create_task(client.update("k", lambda value: b"1", timeout=0.6))
        await until(lambda: writes)
        began = CLOCK.monotonic()
        with pytest.raises(Unavailable, match="other updates"):
            await client.update("k", lambda value: b"2", timeout=0.2)
        assert CLOCK.monotonic() - began < 0.5
        with pytest.raises(OutcomeUnknown):
            await first


async def test_update_that_keeps_losing_times_out_with_the_conflicting_version() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        other = await cluster.client(host="other")

        def rule(src: str, dst: str, message: object) -> tuple[float, ...] | None:
            slow = isinstance(message, Update) and src == "client" and message.ops[0].kind == PUT
            return (0.05,) if slow else None

        cluster.rule(rule)
        written: list[int] = []

        async def write() -> None:
            while True:
                written.append(await other.put("k", b"theirs", if_version=written[-1]))
                await asyncio.sleep(0.005)

        written.append(await other.put("k", b"theirs", if_absent=True))
        writer = asyncio.create_task(write())
        seen: list[bytes | None] = []

        def change(value: bytes | None) -> bytes:
            seen.append(value)
            return b"ours"

        began = CLOCK.monotonic()
        with pytest.raises(VersionConflict) as caught:
            await client.update("k", change, timeout=0.8)
        assert CLOCK.monotonic() - began < 0.85
        assert caught.value.version in written
        assert len(seen) > 2
        assert set(seen) == {b"theirs"}
        writer.cancel()


async def test_timeout_after_proposing_reports_an_unknown_outcome(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client(retry_count=0)
        propose = RegisterProposer._propose_or_fail

        def late(self: RegisterProposer, *given: Any) -> bool:
            has_proposed = propose(self, *given)
            monkeypatch.undo()
            # The proposal has not been sent yet, because this is the same event loop iteration.
            self.advance(self._clock.monotonic() + 60)
            return has_proposed

        monkeypatch.setattr(RegisterProposer, "_propose_or_fail", late)
        with pytest.raises(OutcomeUnknown):
            await client.compare_and_set("k", None, b"1")
        assert await client.get("k", consistency=Consistency.LINEARIZABLE) == b"1"


@pytest.mark.parametrize("turn", [b"", b"impatient"], ids=["queued", "waiting for its turn"])
async def test_an_operation_that_timed_out_behind_another_round_never_takes_effect(turn):
    async with Cluster(3) as cluster:
        client = await cluster.client()
        await client.put("k", b"old", if_absent=True)
        operate = cluster.living()[0].coordinator.proposer.operate
        undo = cluster.rule(lambda source, target, message: [0.6] if isinstance(message, RegisterAccepted) else None)
        _, _, late = await asyncio.gather(
            operate(Op(b"1" * 16, b"k", PUT, value=b"first"), 5),
            operate(Op(b"2" * 16, b"k", PUT, IF_ABSENT, b"refused", turn=b"patient"), 5),
            operate(Op(b"3" * 16, b"k", PUT, value=b"late", turn=turn), 0.1),
        )
        undo()
        assert type(from_wire(*late.error)) is Unavailable
        assert await client.get("k", consistency=Consistency.LINEARIZABLE) == b"first"


async def test_plain_calls_on_a_register_go_through_consensus() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        version = await client.put("k", b"1", if_absent=True)
        after = await client.put("k", b"2")
        assert after > version
        assert await client.get("k") == b"2"
        with pytest.raises(VersionConflict):
            await client.put("k", b"3", if_version=version)
        assert len(await client.put_many({"k": b"4", "other": b"o"})) == 2
        assert await client.get_many(["k", "other"]) == {"k": b"4", "other": b"o"}
        assert await client.delete("k")
        assert not await client.delete("k")
        assert await client.get("k") is None
        assert [key async for key in client.iterate_keys()] == ["other"]
        await client.put("k", b"5")
        assert [(k, v) async for k, v in client.iterate()] == [("k", b"5"), ("other", b"o")]
        assert all(is_register(record) for record in cluster.held("k"))
        assert not any(is_register(record) for record in cluster.held("other"))


async def test_a_plain_put_through_a_clock_far_ahead_does_not_beat_consensus() -> None:
    async with Cluster(3, settings={"dht.versions.max_clock_skew_ms": 600_000}) as cluster:
        ahead = await cluster.client(0)
        other = await cluster.client(1)
        cluster.clocks[0].ahead_ms = 300_000
        await ahead.put("k", b"far ahead")
        entry = await other.get_entry("k")
        assert entry is not None
        version = await other.put("k", b"mine", if_version=entry.version)
        assert version > entry.version
        assert await ahead.get("k") == b"mine"
        await ahead.put("k", b"plain again")
        with pytest.raises(VersionConflict):
            await other.put("k", b"too late", if_version=version)
        assert await other.get("k") == b"plain again"


async def test_one_round_trip_in_the_steady_state() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        version = await client.put("k", b"0", if_absent=True)
        prepared: list[object] = []
        cluster.rule(lambda src, dst, m: prepared.append(m) if isinstance(m, RegisterPrepare) else None)
        for number in range(20):
            version = await client.put("k", b"%d" % number, if_version=version)
        assert not prepared


async def test_failed_condition_is_reported_only_after_the_value_is_chosen() -> None:
    """One replica has accepted a value that was not chosen. The value must be chosen before a condition fails because
    of it."""
    async with Cluster(3) as cluster:
        client = await cluster.client()
        end = cluster.rule(lambda src, dst, m: LOST if isinstance(m, RegisterAccept) else None)
        with pytest.raises(OutcomeUnknown):  # Only its coordinator has accepted it.
            await client.put("k", b"half", if_absent=True, timeout=0.5)
        end()
        with pytest.raises(VersionConflict):
            await client.put("k", b"mine", if_absent=True)
        assert sum(is_register(record) for record in cluster.held("k")) >= 2
        assert await client.get("k") == b"half"


async def test_lost_reply_does_not_make_an_operation_conflict_with_itself() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        lost: list[object] = []

        def rule(src: str, dst: str, message: object) -> tuple[float, ...] | None:
            if isinstance(message, RegisterAccepted) and len(lost) < 2:
                lost.append(message)
                return LOST
            return None

        cluster.rule(rule)
        await client.put("k", b"1", if_absent=True)
        assert len(lost) == 2
        assert await client.incr("n") == 1


async def test_the_same_operation_through_two_coordinators_takes_effect_once() -> None:
    async with Cluster(3) as cluster:
        wires = [await cluster.wire(i) for i in range(3)]

        async def add(wire: Wire, name: int, *, retry: bool = False) -> int:
            op = Op(name.to_bytes(16, "big"), b"n", ADD, delta=1, retry=retry)
            reply = await wire.ask(Update(0, 2000, [op]))
            assert reply.error is None, reply
            assert reply.results[0].error is None, reply
            return int(reply.results[0].number)

        assert await add(wires[0], 1) == 1
        assert await add(wires[1], 1, retry=True) == 1
        for name in range(2, 18):
            await add(wires[name % 3], name)
        assert await add(wires[2], 2, retry=True) == 2  # The value remembers 16 operations.
        assert await add(wires[2], 1, retry=True) == 1  # The nodes remember more (R14), until they restart.
        cluster.node(2).acceptor.lineage = Lineage()
        with pytest.raises(AssertionError, match="16 other operations"):
            await add(wires[2], 1, retry=True)
        assert await add(wires[0], 99) == 18


async def test_duplicate_message_does_not_make_a_failed_operation_succeed_later() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        wire = await cluster.wire(0)
        await client.put("k", b"1", if_absent=True)
        update = Update(7, 2000, [Op(bytes(16), b"k", PUT, IF_ABSENT, b"2")])
        first = await wire.ask(update)
        assert isinstance(from_wire(*first.results[0].error), VersionConflict)
        await client.delete("k")
        assert await wire.ask(update) == first
        assert await client.get("k") is None


async def test_message_that_arrives_after_its_own_retry_changes_nothing() -> None:
    async with Cluster(3) as cluster:
        wire = await cluster.wire(0)
        op = Op(bytes(15) + b"1", b"n", ADD, delta=1)
        done = await wire.ask(Update(7, 2000, [op], retry=True))
        assert done.results[0].number == 1
        assert await wire.ask(Update(7, 2000, [op])) == done


async def test_retry_without_a_dedup_entry_is_refused_and_so_is_the_late_original() -> None:
    async with Cluster(3, settings={"dht.requests.dedup_entries": 1}) as cluster:
        wire = await cluster.wire(0)
        ops = [Op(bytes(15) + bytes([number]), b"n", ADD, delta=1) for number in range(3)]
        for number in (7, 8):
            await wire.ask(Update(number, 2000, [ops[number - 7]]))
        refused = await wire.ask(Update(6, 2000, [ops[2]], retry=True))
        assert isinstance(from_wire(*refused.error), OutcomeUnknown)
        assert await wire.ask(Update(6, 2000, [ops[2]])) == refused


async def test_without_a_quorum_nothing_is_changed_or_the_outcome_is_unknown() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        end = cluster.rule(lambda src, dst, m: LOST if isinstance(m, RegisterPromises) else None)
        reply = await (await cluster.wire(0)).ask(Update(0, 400, [Op(bytes(16), b"k", PUT, IF_ABSENT, b"1")]))
        assert isinstance(from_wire(*reply.results[0].error), Unavailable)
        end()
        assert await client.get("k") is None


async def test_ttl_expiry_is_permanent() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        await client.put("k", b"1", if_absent=True, ttl_seconds=100)
        entry = await client.get_entry("k")
        assert entry is not None
        assert entry.expires_ms is not None
        cluster.pass_time(101_000)
        assert await client.get("k") is None
        cluster.pass_time(-101_000)
        assert await client.get("k") is None  # The earlier read has decided that the key expired.
        await client.put("k", b"2", if_absent=True)


@pytest.mark.parametrize("seen", [False, True])
async def test_counter_over_an_expired_value_restarts_without_a_ttl(seen: bool) -> None:
    """With `seen`, a read has already made the key a register."""
    async with Cluster(3) as cluster:
        client = await cluster.client()
        await client.put("n", b"5", ttl_seconds=1, consistency="ALL")
        cluster.pass_time(3_600_000)
        for node in cluster.living():
            assert await node.sweeper.sweep(1000) == 1
        if seen:
            assert await client.get("n", consistency=Consistency.LINEARIZABLE) is None
        assert [await client.incr("n"), await client.get("n"), await client.incr("n")] == [1, b"1", 2]


async def test_a_counter_keeps_its_ttl_until_it_gets_another() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        await client.incr("n", ttl_seconds=100)
        first = await client.get_entry("n")
        await client.incr("n")
        second = await client.get_entry("n")
        assert first is not None
        assert second is not None
        assert first.expires_ms == second.expires_ms is not None
        await client.incr("n", ttl_seconds=0)
        cluster.pass_time(101_000)
        last = await client.get_entry("n")
        assert last is not None
        assert (last.value, last.expires_ms) == (b"3", None)
        assert await client.compare_and_set("n", b"3", None, ttl_seconds=0)


async def test_abandoned_round_blocks_plain_writes_only_briefly() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        end = cluster.rule(lambda src, dst, m: LOST if isinstance(m, RegisterPromises) else None)
        reply = await (await cluster.wire(0)).ask(Update(0, 400, [Op(bytes(16), b"k", PUT, IF_ABSENT, b"1")]))
        assert isinstance(from_wire(*reply.results[0].error), Unavailable)
        end()
        await until(lambda: not any(node.acceptor.promises for node in cluster.living()))
        await client.put("k", b"plain")
        assert await client.get("k") == b"plain"


@pytest.mark.parametrize("promised", [[1, 2], [0, 1, 2]])
async def test_plain_put_redirected_to_consensus_is_unavailable_only_if_no_replica_stored_it(
    promised: list[int],
) -> None:
    async with Cluster(3) as cluster:
        wire = await cluster.wire(0)
        said: list[object] = []
        for i in promised:
            cluster.node(i).acceptor.prepare([b"k"], [ballot(5, 7)], lambda *answer: said.append(answer))
        await until(lambda: len(said) == len(promised))
        end = cluster.rule(lambda src, dst, m: LOST if isinstance(m, RegisterPromises) else None)
        reply = await wire.ask(Put(0, Consistency.ALL, 400, [b"k"], [b"1"]))
        kind = type(from_wire(*reply.errors[0][1]))
        end()
        shown = (await wire.ask(Get(0, Consistency.QUORUM, 3000, [b"k"]))).records[0]
        if len(promised) == 3:
            assert kind is Unavailable
            assert shown is None
        else:
            assert kind is OutcomeUnknown
            assert shown is not None
            assert shown[HEADER:] == b"1"


@pytest.mark.parametrize("how", ["read", "scan"])
async def test_read_repair_blocked_by_a_promise_falls_back_to_consensus(how: str) -> None:
    """A read finds v2 at one replica, while another replica has promised a round that may have seen only v1. So v2 must
    be chosen before it is returned."""
    async with Cluster(3) as cluster:
        wire = await cluster.wire(0)
        for i in range(3):
            cluster.plant(i, "k", b"v1", at_ms=1000)
        cluster.plant(0, "k", b"v2", at_ms=2000)
        promised: list[object] = []
        for i in (1, 2):
            cluster.node(i).acceptor.prepare([b"k"], [ballot(5, 7)], lambda *said: promised.append(said))
        await until(lambda: len(promised) == 2)
        cluster.rule(lambda src, dst, m: LOST if dst == "n2" and isinstance(m, ReplicaRead | ReplicaScan) else None)
        if how == "read":
            shown = (await wire.ask(Get(0, Consistency.QUORUM, 3000, [b"k"]))).records[0]
        else:
            shown = (await wire.ask(Scan(0, Consistency.QUORUM, 3000, b"", b"", 10))).records[0]
        assert shown[HEADER:] == b"v2"
        assert sum(is_register(record) and state_of(record).value == b"v2" for record in cluster.held("k")) >= 2


@pytest.mark.parametrize("how", ["a coordinator", "the client", "a scan"])
async def test_value_migrated_below_a_promise_is_not_a_vote(how: str) -> None:
    """Only n0 has accepted v1. n1 and n2 have promised a higher ballot to a coordinator that found nothing. A migration
    then copies v1 to n1. Two of three replicas now have v1, but another value may still be chosen, so v1 must be chosen
    before it is returned (R2, R9)."""
    async with Cluster(3) as cluster:
        wire = await cluster.wire(0)
        client = await cluster.client()
        found: list[list[bytes | None]] = []
        for i in (1, 2):
            cluster.node(i).acceptor.prepare([b"k"], [ballot(5, 7)], lambda held, *_: found.append(held))
        await until(lambda: len(found) == 2)
        assert found == [[None], [None]]
        v1 = register_of(b"k", ballot(4, 7), State(4 << 16, b"v1"))
        stored: list[object] = []
        cluster.node(0).acceptor.accept([b"k"], [v1], lambda *said: stored.append(said))
        cluster.node(1).replica.write(OwnWrite.FILL, [b"k"], [v1], False, lambda *said: stored.append(said))
        await until(lambda: len(stored) == 2)
        assert cluster.held("k") == [v1, v1, None]
        shown: list[bytes | None] = []
        for i in (0, 1):
            cluster.node(i).replica.read([b"k"], lambda records, *_: shown.extend(records), mark=True)
        await until(lambda: len(shown) == 2)
        assert [record and record[FLAGS] & UNVOTED for record in shown] == [0, UNVOTED]

        cluster.rule(lambda src, dst, m: LOST if dst == "n2" and isinstance(m, ReplicaRead | ReplicaScan) else None)
        if how == "a coordinator":
            record = (await wire.ask(Get(0, Consistency.LINEARIZABLE, 3000, [b"k"]))).records[0]
            assert record[HEADER:] == b"v1"
        elif how == "a scan":
            record = (await wire.ask(Scan(0, Consistency.LINEARIZABLE, 3000, b"", b"", 10))).records[0]
            assert record[HEADER:] == b"v1"
        else:
            assert await client.get("k", consistency=Consistency.LINEARIZABLE) == b"v1"
        refused: list[object] = []
        # It comes from the coordinator that found nothing.
        other = register_of(b"k", ballot(5, 7), State(5 << 16, b"v2"))
        for i in (1, 2):
            cluster.node(i).acceptor.accept([b"k"], [other], lambda places, error: refused.append(places))
        await until(lambda: len(refused) == 2)
        assert any(refused), "v1 was shown, and v2 was chosen without it"
        assert await client.get("k", consistency=Consistency.LINEARIZABLE) == b"v1"


async def test_promise_for_a_key_that_the_node_does_not_replicate_is_dropped() -> None:
    async with Cluster(4) as cluster:
        stranger = next(iter({0, 1, 2, 3} - set(cluster.holders("k"))))
        acceptor = cluster.node(stranger).acceptor
        promised: list[object] = []
        acceptor.prepare([b"k"], [ballot(5, 7)], lambda *said: promised.append(said))
        await until(lambda: promised)
        assert acceptor.promises == 1
        await until(lambda: not acceptor.promises)
        assert cluster.held("k") == [None] * 4  # No consensus round was needed.


def test_repeatedly_promised_key_does_not_starve_other_abandoned_rounds() -> None:
    now = [0.0]

    class Kept:
        promises: dict[bytes, bytes] = {}  # There is one object of this class.
        watermarks = Watermarks()

        def decide(self, keys: list[bytes], decide: Any, done: Any, **_: object) -> None:
            decide([None] * len(keys))
            done(None)

    acceptor = KeyAcceptor(cast(Any, Kept()), cast(Any, SimpleNamespace(monotonic=lambda: now[0])))
    acceptor.prepare([b"busy"], [ballot(1, 7)], lambda *said: None)
    acceptor.prepare([b"left"], [ballot(1, 7)], lambda *said: None)
    for ms in range(2, 10):
        now[0] += 0.5
        acceptor.prepare([b"busy"], [ballot(ms, 7)], lambda *said: None)
    assert list(acceptor.abandoned(10)) == [b"left"]


def test_unstored_promise_is_not_granted_to_a_duplicate_prepare() -> None:
    wanted = ballot(1, 7)

    async def main(sim: Simulation) -> None:
        disk = SimDisk("n1", sim.stream("disk"), sim.trace)
        store = disk.store()
        clock = sim.host("n1").clock
        await store.open()
        acceptor = KeyAcceptor(Replica(store, HLC(), clock, Metrics(), max_clock_skew_ms=5000), clock)
        told: list[tuple[object, object, bytes]] = []

        def done(records: object, refusals: object, error: object) -> None:
            told.append((refusals, error, disk.durable_promise(b"k")))

        disk.faults.full_chance = 1.0
        acceptor.prepare([b"k"], [wanted], done)
        await asyncio.sleep(1)
        assert len(told) == 1
        assert told[0][1] is not None
        disk.faults.full_chance = 0.0
        acceptor.prepare([b"k"], [wanted], done)  # The network delivers the message twice.
        await asyncio.sleep(1)
        assert told[1:] == [(None, None, wanted)]
        acceptor.prepare([b"k"], [ballot(1, 8)], done)
        await asyncio.sleep(1)
        assert told[2:] == [([(0, wanted)], None, wanted)]

    run_simulation(main, seed=1)


async def test_bad_input_changes_nothing() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        await client.put("k", b"word")
        with pytest.raises(NotACounter):
            await client.incr("k")
        await client.put("big", b"%d" % ((1 << 63) - 1))
        with pytest.raises(NotACounter):
            await client.incr("big")
        for version in (0, -1, "1", True, 1.5, 1 << 63):
            with pytest.raises(InvalidRequest):
                await client.put("k", b"x", if_version=version)  # type: ignore[arg-type]  # that is the test
        with pytest.raises(InvalidRequest):
            await client.put("k", b"x", if_version=1, if_absent=True)
        for ttl in (-1, float("nan")):
            with pytest.raises(InvalidTTL):
                await client.put("k", b"x", if_absent=True, ttl_seconds=ttl)
        with pytest.raises(InvalidValue):
            await client.compare_and_set("k", b"word", "text")  # type: ignore[arg-type]  # that is the test
        with pytest.raises(InvalidRequest):
            await client.incr("k", 1 << 63)
        version = await client.put("k", b"word", if_version=await client.put("k", b"word"))
        fence = Fence("l", 7)
        for call in (
            client.put("k", b"x", if_version=version, consistency="BOGUS"),
            client.put("k", b"x", fence=fence, consistency="BOGUS"),
            client.delete("k", if_version=version, consistency="BOGUS"),
            client.get("k", fence=fence, consistency="BOGUS"),
            client.get_entry("k", fence=fence, consistency="BOGUS"),
        ):
            with pytest.raises(InvalidConsistency):
                await call
        for absent in ("no", 1, 0, None):
            with pytest.raises(InvalidRequest, match="if_absent"):
                await client.put("k2", b"x", if_absent=absent)  # type: ignore[arg-type]  # that is the test
        with pytest.raises(InvalidRequest, match="cannot be set on a delete"):
            await client.compare_and_set("k", b"word", None, ttl_seconds=5)
        with pytest.raises(InvalidRequest, match="function"):
            await client.update("k", None)  # type: ignore[arg-type]  # that is the test
        entry = await client.get_entry("k")
        assert entry is not None
        assert entry.version == version
        assert await client.get("k2") is None
        await client.put("k", b"word", fence=Fence("l", 6))  # No fence was used before.
        assert await client.get("k") == b"word"
