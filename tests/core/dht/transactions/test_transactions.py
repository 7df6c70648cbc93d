"""`transact`: atomicity and argument validation. The simulation tests its guarantees under faults."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from types import SimpleNamespace

import pytest
from cluster import Cluster, ThreadedCluster

from agi.core.dht.client import DHTClient
from agi.core.dht.client.api.transactions import Transaction
from agi.core.dht.client.sync.transactions import SyncTransaction
from agi.core.dht.client.timing import SILENT_S
from agi.core.dht.errors import (
    FenceRejected,
    InvalidRequest,
    InvalidValue,
    OutcomeUnknown,
    TimedOut,
    VersionConflict,
    to_wire,
)
from agi.core.dht.protocol.formats.record import FLAGS, HELD
from agi.core.dht.protocol.registers.consensus import HISTORY_OPS
from agi.core.dht.protocol.registers.transaction_terms import NewValue
from agi.core.dht.protocol.wire.messages import Message, Op, OpResult, Update
from agi.core.dht.transactions.attempt import Attempt
from agi.core.dht.transactions.steps import Conflict
from agi.core.dht.types import Fence
from lab.chunked import put_chunked


async def test_transaction_writes_all_keys_or_none() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        await client.put_many({"a": b"5", "b": b"0", "gone": b"x"})

        async def move(tx: Transaction) -> str:
            found = await tx.get_many(["a", "b", "new"])
            assert found == {"a": b"5", "b": b"0", "new": None}
            tx.put("a", b"4")
            tx.put("b", b"1", ttl_seconds=1000)
            tx.put("new", b"")
            tx.delete("gone")
            assert (await tx.get("a"), await tx.get("gone")) == (b"4", None)
            return "moved"

        assert await client.transact(move) == "moved"
        assert await client.get_many(["a", "b", "new", "gone"]) == {"a": b"4", "b": b"1", "new": b"", "gone": None}
        entry = await client.get_entry("b")
        assert entry is not None
        assert entry.expires_ms

        async def fail(tx: Transaction) -> None:
            tx.put("a", b"3")
            raise KeyError("why")

        with pytest.raises(KeyError, match="why"):
            await client.transact(fail)
        assert await client.get("a") == b"4"


@pytest.mark.parametrize("nodes", [1, 3])
async def test_scans_see_keys_whose_intents_are_unresolved(nodes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    async def leave_unresolved(self: Attempt, keys: list[bytes]) -> None:
        pass

    monkeypatch.setattr(Attempt, "_complete", leave_unresolved)
    async with Cluster(nodes) as cluster:
        client = await cluster.client()
        listed, deleted = ([f"{prefix}:{n}" for n in range(3)] for prefix in ("listed", "deleted"))
        await client.transact(lambda tx: _add(tx, listed + deleted))
        assert [pair.key for pair in await client.scan("listed:")] == listed
        await client.delete_prefix("deleted:")
        assert await client.get_many(deleted) == dict.fromkeys(deleted)


async def test_keys_of_earlier_runs_do_not_count_against_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agi.core.dht.transactions.attempt.KEYS_MAX", 3)
    async with Cluster(1) as cluster:
        client = await cluster.client()
        runs = 0

        async def change(tx: Transaction, count: int) -> None:
            nonlocal runs
            runs += 1
            await tx.get("head")
            if runs == 1:
                await client.put("head", b"conflict")
            for number in range(2 if runs == 1 else count):
                tx.put(f"run{runs}:{number}", b"")

        await client.transact(partial(change, count=2))
        assert runs > 1
        assert [key async for key in client.iterate_keys("run")] == [f"run{runs}:0", f"run{runs}:1"]
        runs = 0
        with pytest.raises(InvalidRequest, match="at most 3 keys"):
            await client.transact(partial(change, count=3))


async def test_a_transaction_leaves_no_intents_or_commit_records() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        keys = [f"k{i}" for i in range(5)]
        await client.transact(lambda tx: _add(tx, keys))
        async with asyncio.timeout(5):
            while any(  # noqa: ASYNC110  # no event to await
                record is not None and record[FLAGS] & HELD
                for node in cluster.living()
                for record in node.store.headers([key.encode() for key in keys])
            ):
                await asyncio.sleep(0.01)


async def _add(tx: Transaction, keys: list[str]) -> None:
    found = await tx.get_many(keys)
    for key, value in found.items():
        tx.put(key, b"%d" % (int(value or 0) + 1))


async def test_contending_transactions_all_succeed() -> None:
    """A read-only transaction over all keys also completes, although others keep changing them."""
    async with Cluster(3) as cluster:
        client = await cluster.client()
        keys = [f"k{i}" for i in range(6)]
        await client.transact(lambda tx: _add(tx, keys), timeout=20)
        done = asyncio.gather(*(client.transact(partial(_add, keys=keys[i % 5 :][:2]), timeout=20) for i in range(40)))
        found = await client.transact(lambda tx: tx.get_many(keys), timeout=20)
        assert sum(map(int, filter(None, found.values()))) % 2 == 0, "each transaction adds two"
        await done
        assert sum([int(await client.get(key) or 0) for key in keys]) == 6 + 80


async def test_dead_client_delays_others_only_briefly() -> None:
    async with Cluster(3) as cluster:
        dying = await cluster.client()
        client = await cluster.client()
        await client.put_many({"a": b"1", "b": b"1"})
        attempt = Attempt(dying._steps, dying._core.pace()[0], dying._steps.monotonic() + 5, 0.1, None)
        await attempt.lock_keys([b"a", b"b"])
        attempt.locks.stop_heartbeats()
        began = asyncio.get_running_loop().time()
        assert await client.get("b", timeout=5) == b"1"
        await client.transact(lambda tx: _add(tx, ["a", "b"]), timeout=5)
        assert asyncio.get_running_loop().time() - began < 4
        with pytest.raises(Conflict):
            await attempt.finish({b"a": NewValue(b"late")})
        assert await client.get("a") == b"2"


async def test_fence_and_expected_version_are_enforced() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()

        async def put(tx: Transaction) -> None:
            tx.put("a", b"1")
            tx.put("b", b"1")

        await client.transact(put, fence=Fence("job", 7))
        with pytest.raises(FenceRejected):
            await client.transact(put, fence=Fence("job", 6))
        version = await client.put("c", b"1")
        await client.transact(lambda tx: tx.expect("c", version))
        with pytest.raises(VersionConflict):
            await client.transact(lambda tx: tx.expect("c", 0))


async def test_invalid_transactions_are_refused() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()

        async def locks(tx: Transaction) -> None:
            tx.put("lock:job", b"")

        async def much(tx: Transaction) -> None:
            for i in range(3):
                tx.put(f"k{i}", bytes(2 << 20))

        async def many(tx: Transaction) -> None:
            for i in range(129):
                tx.put(f"k{i}", b"")

        async def nested(tx: Transaction) -> None:
            await client.transact(locks)

        async def endless(tx: Transaction) -> None:
            tx.put("k0", b"")
            await asyncio.sleep(60)

        for change, reason in (
            (locks, "a lock's key"),
            (much, "at most"),
            (many, "at most 128 keys"),
            (nested, "nested"),
        ):
            with pytest.raises(InvalidRequest, match=reason):
                await client.transact(change)
        with pytest.raises(InvalidRequest, match="requires a function"):
            await client.transact("x")  # type: ignore[arg-type]
        with pytest.raises(InvalidRequest, match="async def"):
            await client.transact(lambda tx: tx.put("k0", b""))  # type: ignore[arg-type]
        with pytest.raises(InvalidValue):
            await client.transact(lambda tx: asyncio.sleep(0, tx.put("k0", 5)))  # type: ignore[arg-type]
        with pytest.raises(TimedOut, match="nothing was written"):
            await client.transact(endless, timeout=0.2)
        await put_chunked(client, "large", bytes(9 << 20))
        with pytest.raises(InvalidRequest, match="stored in chunks"):
            await client.transact(lambda tx: tx.get("large"))
        assert await client.get("k0") is None


async def test_finished_transaction_refuses_writes() -> None:
    async with Cluster(1) as cluster:
        client = await cluster.client()
        kept: list[Transaction] = []

        async def change(tx: Transaction) -> None:
            kept.append(tx)
            with pytest.raises(InvalidRequest, match="a list"):
                await tx.get_many("ab")
            with pytest.raises(InvalidRequest, match="must be an integer"):
                await tx.expect("a", "5")  # type: ignore[arg-type]

        await client.transact(change)
        with pytest.raises(InvalidRequest, match="has ended"):
            kept[0].put("a", b"lost")


@pytest.mark.real_time
def test_blocking_transactions_work_from_many_threads() -> None:
    def move(tx: SyncTransaction) -> int:
        count = int(tx.get("a") or 0) + 1
        tx.put("a", b"%d" % count)
        tx.put("b", b"%d" % -count)
        return count

    nodes = ThreadedCluster()
    try:
        with nodes.client() as client:
            with ThreadPoolExecutor(3) as pool:
                assert sorted(pool.map(lambda _: client.transact(move, timeout=20), range(30))) == [*range(1, 31)]
            assert client.get_many(["a", "b"]) == {"a": b"30", "b": b"-30"}
            with pytest.raises(ZeroDivisionError):
                client.transact(lambda tx: 1 // 0)
            with pytest.raises(StopIteration):
                client.transact(lambda tx: next(iter(())))
            with pytest.raises(InvalidRequest, match="cannot be nested"):
                client.transact(lambda tx: client.transact(move))
            with pytest.raises(InvalidRequest, match="plain function"):
                client.transact(lambda tx: asyncio.sleep(0))
    finally:
        nodes.stop()


async def test_an_unknown_outcome_before_commit_is_not_raised_to_the_caller() -> None:
    """A contended key may no longer record whether this transaction locked it."""
    async with Cluster(3) as cluster:
        client = await cluster.client()
        await client.put("a", b"1")

        async def operate(op: Op, seconds: float) -> OpResult:
            return OpResult(error=to_wire(OutcomeUnknown("16 later operations came since")))

        steps = SimpleNamespace(operate=operate, monotonic=client._steps.monotonic, later=client._steps.later)
        attempt = Attempt(steps, 0, steps.monotonic() + 5, 0.1, None)
        with pytest.raises(Conflict):
            await attempt.lock_keys([b"a"])


async def test_transactions_lock_a_contended_key_in_arrival_order() -> None:
    """More of them wait than one round takes."""
    async with Cluster(3) as cluster:
        client = await cluster.client()
        order = list[int]()

        async def take(number: int) -> None:
            await asyncio.sleep(number * 0.003)
            attempt = Attempt(client._steps, client._core.pace()[0], client._steps.monotonic() + 10, 0.1, None)
            await attempt.lock_keys([b"k"])
            order.append(number)
            await asyncio.sleep(0.03)
            attempt.release()

        await asyncio.gather(*map(take, range(3 * HISTORY_OPS)))
        assert order == sorted(order)


async def test_node_that_queues_a_transaction_is_not_treated_as_dead() -> None:
    async with Cluster(3) as cluster:
        others = await cluster.client()
        client = await cluster.client(host="patient")
        asked: list[str] = []

        def rule(src: str, dst: str, message: Message) -> None:
            if src == "patient" and isinstance(message, Update):
                asked.append(dst)

        cluster.rule(rule)

        async def take(by: DHTClient, held_s: float) -> None:
            attempt = Attempt(by._steps, by._core.pace()[0], by._steps.monotonic() + 10, 0.1, None)
            await attempt.lock_keys([b"k"])
            await asyncio.sleep(held_s)
            attempt.release()

        await asyncio.gather(*(take(others, SILENT_S / 4) for _ in range(12)), take(client, 0))
        assert len(set(asked)) == 1
