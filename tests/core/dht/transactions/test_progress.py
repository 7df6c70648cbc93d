"""Transactions finish, raise the right errors, and share commits."""

from __future__ import annotations

import asyncio
import itertools
from collections import Counter
from functools import partial
from unittest import mock

import msgspec
import pytest
from cluster import Cluster
from transactions.progress_support import add
from waiting import until

from agi.core.dht.client import Transaction
from agi.core.dht.errors import (
    ClientClosed,
    DHTError,
    InvalidRequest,
    NotFound,
    OutcomeUnknown,
    StorageFull,
    TimedOut,
    VersionConflict,
)
from agi.core.dht.protocol.access import Permissions
from agi.core.dht.protocol.formats.record import FLAGS, HELD
from agi.core.dht.protocol.registers.consensus import COMMIT_ALL, PUT
from agi.core.dht.protocol.wire.messages import Get, Op, OpResult, ReplicaRead, TransactionStep
from agi.core.dht.ring import token_bytes
from agi.core.dht.storage.memory import MemoryStore
from agi.core.dht.transactions.attempt import RECHECK_BYTES


@pytest.mark.parametrize("nodes", [1, 3])
async def test_one_clients_transactions_on_the_same_keys_share_commits(nodes: int) -> None:
    async with Cluster(nodes) as cluster:
        client = await cluster.client()

        async def change(number: int, tx: Transaction) -> int:
            count = await add(tx)
            if number % 5 == 4:
                raise NotFound(str(number))
            return count

        results = await asyncio.gather(
            *(client.transact(partial(change, n)) for n in range(50)), return_exceptions=True
        )
        assert [str(each) for each in results[4::5]] == [str(n) for n in range(4, 50, 5)]
        assert sorted(each for each in results if isinstance(each, int)) == [*range(1, 41)]
        assert await client.get_many(["a", "b"]) == {"a": b"40", "b": b"40"}
        assert sum(node.ready_coordinator().proposer.intents.committed for node in cluster.living()) <= 4


async def test_a_slow_function_does_not_delay_its_group_and_runs_once_if_it_is_first() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        runs = []

        async def slow(tx: Transaction) -> None:
            runs.append(await tx.get("b"))
            await asyncio.sleep(2)
            tx.put("b", b"slow")

        await client.transact(add)  # Its intent on "b" is still unresolved, so the next transaction queues.
        running = asyncio.ensure_future(client.transact(slow, timeout=10))
        await asyncio.sleep(0)
        assert await client.transact(lambda tx: tx.get("b"), timeout=0.5) == b"1"
        await running
        assert runs == [b"1"]
        assert await client.get("b") == b"slow"


@pytest.mark.parametrize("one_by_one", [False, True])
async def test_a_group_shares_its_commit_on_a_slow_network(one_by_one: bool) -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        cluster.rule(lambda src, dst, message: (0.03,))  # One read takes longer than a function may.

        async def change(tx: Transaction) -> int:
            if one_by_one:
                await tx.get("a")
            return await add(tx)

        results = await asyncio.gather(*(client.transact(change, timeout=3) for _ in range(32)))
        assert sorted(results) == [*range(1, 33)]


async def test_a_slow_function_does_not_keep_the_locks_of_its_group() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        other = await cluster.client()
        is_slow = asyncio.Event()
        runs = itertools.count()

        async def slow_after_a_conflict(tx: Transaction) -> None:
            await add(tx, ("a",))
            if next(runs):
                is_slow.set()
                await asyncio.sleep(3)
            else:
                await other.incr("a")

        client._steps.groups.use([b"a"])  # Both transactions queue, and form one group.
        changes = (slow_after_a_conflict, partial(add, keys=("a", "b")))
        running = asyncio.gather(*(client.transact(change, timeout=20) for change in changes))
        await asyncio.sleep(0.01)
        client._steps.groups.free([b"a"], None)
        await is_slow.wait()
        await other.incr("b", timeout=1)
        await running
        assert await client.get_many(["a", "b"]) == {"a": b"3", "b": b"2"}


async def test_the_large_values_of_its_group_do_not_cost_a_function_its_snapshot() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        seen = []
        await client.put_many({"a": b"0", "b": b"0", "large": bytes(2 * RECHECK_BYTES)})

        async def compare(tx: Transaction) -> None:
            a = await tx.get("a")
            if a == b"0":
                await client.put_many({"a": b"1", "b": b"1"})
            seen.append((a, await tx.get("b")))

        client._steps.groups.use([b"a"])
        running = asyncio.gather(client.transact(compare), client.transact(lambda tx: tx.get_many(["a", "large"])))
        await asyncio.sleep(0.01)
        client._steps.groups.free([b"a"], None)
        await running
        assert seen == [(b"1", b"1")]


@pytest.mark.parametrize("nodes", [1, 3])
async def test_reader_is_not_blocked_by_locks_on_which_a_writer_of_its_client_times_out(nodes: int) -> None:
    async with Cluster(nodes) as cluster:
        client = await cluster.client()
        steps = (await cluster.client())._steps
        slow = steps.new_attempt(0, steps.monotonic() + 20)
        await slow.lock_keys([b"a", b"b"])
        writer = asyncio.ensure_future(client.transact(add, timeout=3))
        await asyncio.sleep(0.1)
        assert await client.transact(lambda tx: asyncio.gather(tx.get("a"), tx.get("b")), timeout=1) == [None, None]
        with pytest.raises(TimedOut) as raised:
            await writer
        assert isinstance(raised.value, VersionConflict)
        slow.release()


@pytest.mark.parametrize("nodes", [1, 3])
async def test_closing_the_client_aborts_its_transactions_with_accurate_outcomes(nodes: int) -> None:
    async with Cluster(nodes) as cluster:
        other = await cluster.client()
        for iterations in range(45):
            client = await cluster.client()
            keys = (f"a{iterations}", f"b{iterations}")
            calls = [client.transact(partial(add, keys=keys)) for _ in range(4)]
            running = asyncio.gather(*calls, return_exceptions=True)
            for _ in range(iterations):
                await asyncio.sleep(0)
            await client.close()
            outcomes = Counter(map(type, await running))
            assert outcomes.keys() <= {int, ClientClosed, OutcomeUnknown}
            a, b = (int(value or 0) for value in (await other.get_many(keys)).values())
            assert outcomes[int] <= a == b <= outcomes[int] + outcomes[OutcomeUnknown]


@pytest.mark.parametrize("nodes", [1, 3])
async def test_a_full_store_refuses_a_transaction_before_it_commits(nodes: int) -> None:
    async with Cluster(nodes, store=lambda _: MemoryStore(token_bytes("xxh3"), max_mb=1)) as cluster:
        client = await cluster.client()
        await client.put("filler", bytes((1 << 20) - 5000))

        async def grow(tx: Transaction) -> None:
            tx.put("a", b"small")
            tx.put("b", bytes(10_000))

        with pytest.raises(StorageFull):
            await client.transact(grow)
        assert await client.get_many(["a", "b"]) == {"a": None, "b": None}
        assert await client.transact(add) == 1


@pytest.mark.parametrize("refused_by", ["coordinator", "replicas"])
async def test_value_that_does_not_fit_at_the_anchor_fails_only_its_own_transaction(refused_by: str) -> None:
    class Store(MemoryStore):
        def write(self, batch) -> None:
            if any(len(record) > 10_000 for record in batch.records.values()):
                raise StorageFull("there is no room")
            super().write(batch)

        def check_room(self, size: int) -> None:
            if refused_by == "coordinator" and size > 10_000:
                raise StorageFull("there is no room")

    async def change(tx: Transaction, key: str, size: int) -> None:
        await add(tx, ("count",))
        tx.put(key, bytes(size))

    async with Cluster(3, store=lambda _: Store(token_bytes("xxh3"))) as cluster:
        client = await cluster.client()
        sizes = {"x": 1, "y": 1, "big": 20_000, "z": 1}
        calls = [client.transact(partial(change, key=key, size=size), timeout=2) for key, size in sizes.items()]
        x, y, big, z = await asyncio.gather(*calls, return_exceptions=True)
        assert (x, y, z) == (None,) * 3
        assert isinstance(big, StorageFull if refused_by == "coordinator" else DHTError)
        assert await client.get_many(["count", "big"]) == {"count": b"3", "big": None}


async def test_a_wide_transaction_commits_beside_small_ones() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        other = await cluster.client()
        cluster.rule(lambda src, dst, message: (0.01,))  # Locking the keys one by one would take over 7 s.
        keys = tuple(f"k{n:03}" for n in range(128))
        small = 0
        wide = asyncio.ensure_future(client.transact(partial(add, keys=keys), timeout=4))
        while not wide.done():
            await other.transact(partial(add, keys=keys[small * 2 % 128 :][:2]), timeout=10)
            small += 1
        await wide
        assert sum(map(int, (await client.get_many(keys)).values())) == 128 + 2 * small


async def test_locks_of_a_dead_client_are_removed_even_without_waiters() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        await client._steps.new_attempt(0, client._steps.monotonic() + 1).lock_keys([b"a", b"b"])
        async with asyncio.timeout(20):
            while any(record and record[FLAGS] & HELD for key in "ab" for record in cluster.held(key)):  # noqa: ASYNC110
                await asyncio.sleep(0.5)


async def test_function_that_loops_on_inconsistent_reads_is_rerun(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agi.core.dht.transactions.attempt.RECHECK_BYTES", 0)
    async with Cluster(3) as cluster:
        client = await cluster.client()
        await client.put_many({"a": b"0", "b": b"0"})

        async def spin(tx: Transaction) -> bytes | None:
            if await tx.get("a") == b"0":
                await client.put_many({"a": b"1", "b": b"1"})
            for _ in range(10_000):
                if await tx.get("a") == await tx.get("b"):
                    return await tx.get("a")
            pytest.fail("the loop was not stopped")

        assert await client.transact(spin) == b"1"


async def test_repeated_reads_yield_to_the_event_loop() -> None:
    async with Cluster(1) as cluster:
        client = await cluster.client()
        ran = asyncio.Event()

        async def spin(tx: Transaction) -> None:
            await tx.get("a")
            asyncio.get_running_loop().call_soon(ran.set)
            for _ in range(100):
                await tx.get("a")
            assert ran.is_set()

        await client.transact(spin)


@pytest.mark.parametrize("timeout", [0.5, 1.2, 30])
async def test_a_first_run_keeps_its_deadline_without_preparing_locks(timeout: float) -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        now = asyncio.get_running_loop().time

        async def hang(tx: Transaction) -> None:
            await add(tx)
            await asyncio.Event().wait()

        with mock.patch("agi.core.dht.transactions.attempt.KeyLocks", side_effect=AssertionError):
            await client.transact(add)
        await asyncio.sleep(0.7)
        began = now()
        with pytest.raises(TimedOut, match="function timed out"):
            await client.transact(hang, timeout=timeout)
        assert now() - began == pytest.approx(timeout, abs=0.002)


async def test_transaction_timeout_is_distinct_from_the_functions_own_timeout_error() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        own = TimeoutError("the model did not answer")
        values = itertools.count()

        async def call_a_model(tx: Transaction) -> None:
            raise own

        async def always_lose(tx: Transaction) -> None:
            key = f"k{next(values)}"
            await tx.get(key)
            await client.put(key, b"", if_absent=True)
            await asyncio.sleep(0.1)
            tx.put(key, b"lost")

        with pytest.raises(TimeoutError) as raised:
            await client.transact(call_a_model)
        assert raised.value is own
        with pytest.raises(TimedOut) as timed_out:
            await client.transact(always_lose, timeout=0.35)
        assert isinstance(timed_out.value, VersionConflict), "as in version 0.7.1"


async def test_a_task_that_outlives_the_function_may_start_a_transaction() -> None:
    async with Cluster(1) as cluster:
        client = await cluster.client()
        ended = asyncio.Event()

        async def afterwards(tx: Transaction) -> int:
            await ended.wait()
            with pytest.raises(InvalidRequest, match="has ended"):
                await tx.get("a")
            return await client.transact(add)

        async def spawn(tx: Transaction) -> asyncio.Future[int]:
            return asyncio.ensure_future(afterwards(tx))

        task = await client.transact(spawn)
        ended.set()
        assert await task == 1


@pytest.mark.parametrize("nodes", [1, 3])
async def test_keep_ttl_preserves_the_expiry_in_a_transaction(nodes: int) -> None:
    async with Cluster(nodes) as cluster:
        client = await cluster.client()
        await client.put_many({"a": b"0", "deleted": b"0"}, ttl_seconds=100)
        before = await client.get_entry("a")

        async def change(tx: Transaction) -> None:
            tx.delete("deleted")
            tx.put("own", b"0", ttl_seconds=500)
            await add(tx, ("a", "b", "deleted", "own"))
            with pytest.raises(InvalidRequest, match="cannot be combined"):
                tx.put("a", b"", 5, keep_ttl=True)

        await asyncio.gather(*(client.transact(change) for _ in range(4)))
        a, b, deleted, own = (await client.get_entries(["a", "b", "deleted", "own"])).values()
        assert (a.value, a.expires_ms) == (b"4", before.expires_ms)
        assert not b.expires_ms
        assert not deleted.expires_ms
        assert own.expires_ms > a.expires_ms


@pytest.mark.parametrize("expiring", ["a", "b"])
async def test_a_function_that_reads_its_own_expired_key_from_outside_runs_again(expiring: str) -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        other = await cluster.client()
        runs = itertools.count(1)

        async def change(tx: Transaction) -> None:
            await add(tx)
            run = next(runs)
            if run == 1:  # The conflict makes the next run lock its keys.
                await other.put(expiring, b"5", ttl_seconds=100)
            elif run == 2:
                cluster.pass_time(200_000)
                assert await client.get(expiring, timeout=2) is None

        await client.transact(change, timeout=10)
        assert await client.get_many(["a", "b"]) == {"a": b"1", "b": b"1"}


async def test_a_key_that_expires_during_the_first_run_causes_a_rerun() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        seen = []
        await client.put("a", b"5", ttl_seconds=100)

        async def change(tx: Transaction) -> None:
            seen.append(await add(tx))
            if len(seen) == 1:
                cluster.pass_time(200_000)

        await client.transact(change)
        assert seen == [6, 1]


# --- one-phase commit


async def test_a_single_node_commits_in_one_phase_and_checks_the_read_set() -> None:
    async with Cluster(1) as cluster:
        client = await cluster.client()
        commits = cluster.node(0).ready_coordinator().commits

        async def copy(tx: Transaction) -> None:
            value = await tx.get("a")
            if value == b"1":
                await client.put("a", b"changed")
            tx.put("b", value)

        async with client.cache("") as cache:
            assert await cache.get("b") is None
            await client.transact(add)
            assert await cache.get("b") == b"1"
        assert commits.committed == 1
        assert not cluster.held("b")[0][FLAGS] & HELD
        await client.transact(copy)
        assert await client.get("b") == b"changed"


async def test_the_anchor_reports_a_one_phase_commit_whose_reply_was_lost() -> None:
    async with Cluster(1) as cluster:
        client = await cluster.client()
        operate = client._steps.operate

        async def lose_the_reply(op: Op, seconds: float) -> OpResult:
            result = await operate(op, seconds)
            if op.kind == COMMIT_ALL:
                raise OutcomeUnknown("the reply was lost")
            return result

        client._steps.operate = lose_the_reply
        assert await client.transact(add) == 1


@pytest.mark.parametrize(
    ("keys", "written", "parts"),
    [
        ([b"a", b"b"], 1, [(0, (b"1", 0, 0)), (0, (b"1", 0, 0))]),
        ([b"b", b"a"], 1, [(0, (b"1", 0, 0)), (0, None)]),
        ([b"a", b"a"], 2, [(0, (b"1", 0, 0)), (0, (b"1", 0, 0))]),
        ([b"a", b"b"], 0, [(0, None), (0, None)]),
        ([b"a", b"b"], 2, "not a list"),
    ],
)
async def test_a_one_phase_commit_must_match_its_declared_keys(keys: list[bytes], written: int, parts: object) -> None:
    async with Cluster(1) as cluster:
        client = await cluster.client()
        op = Op(b"n" * 16, b"a", COMMIT_ALL, value=msgspec.msgpack.encode(parts), delta=written)
        op.tx = TransactionStep(op.name, keys=keys)
        assert (await client._steps.operate(op, 1)).error[0] == InvalidRequest.code
        assert await client.get_many(["a", "b"]) == {"a": None, "b": None}


@pytest.mark.parametrize(
    ("second", "written", "allowed"),
    [(b"own:b", 2, True), (b"shared:b", 1, True), (b"shared:b", 2, False), (b"secret", 1, False)],
)
def test_a_one_phase_commit_needs_permission_for_each_key(second: bytes, written: int, allowed: bool) -> None:
    op = Op(b"n" * 16, b"own:a", COMMIT_ALL, delta=written, tx=TransactionStep(b"n" * 16, keys=[b"own:a", second]))
    assert Permissions(read=(b"own:", b"shared:"), write=(b"own:",)).may_run(op) is allowed


@pytest.mark.parametrize(("nodes", "reads"), [(3, 1), (5, 2)])
async def test_keys_that_all_replicas_report_alike_are_read_once(nodes: int, reads: int) -> None:
    async with Cluster(nodes) as cluster:
        client = await cluster.client()
        await client.put_many({"a": b"1", "b": b"2"}, consistency="ALL")
        await until(lambda: client._core.live().cluster.answering == nodes)
        requests = set()

        def count(source: str, target: str, message: object) -> None:
            if isinstance(message, ReplicaRead | Get) and source == "client":
                requests.add(message.id)

        cluster.rule(count)
        assert await client.transact(lambda tx: tx.get_many(["a", "b"])) == {"a": b"1", "b": b"2"}
        assert len(requests) == reads


@pytest.mark.parametrize(("function_s", "delay_s"), [(0, 0.001), (0.02, 0.001), (0.2, 0.001), (0, 0.01)])
async def test_queued_transactions_starve_no_other_coordinator(function_s: float, delay_s: float) -> None:
    async with Cluster(3) as cluster:
        clients = [await cluster.client(host=f"c{i}") for i in range(5)]
        counts = []
        cluster.rule(lambda *_: (delay_s,))

        async def change(tx: Transaction) -> int:
            count = await add(tx, ("a", "b", "count"))
            await asyncio.sleep(function_s)
            return count

        async def keep_busy(client) -> None:
            while not stop.is_set():
                counts.append(await client.transact(change, timeout=30))

        stop = asyncio.Event()
        busy = asyncio.gather(*map(keep_busy, clients))
        errors = []
        for node in cluster.living():
            await asyncio.sleep(0.5)
            put = Op(cluster.rng.randbytes(16), b"a", PUT, value=b"0")
            errors.append((await node.ready_coordinator().proposer.operate(put, 2)).error)
        stop.set()
        await busy
        assert errors == [None] * 3
        assert int(await clients[0].get("count")) == len(counts) > 5
