"""Commands on several keys are atomic outside a transaction too."""

from __future__ import annotations

import asyncio
import contextvars
import itertools
import random
from typing import Any
from unittest.mock import AsyncMock, patch

import pytest
from cluster import Cluster
from redis_callers import Caller

from agi.core.dht.client.extension import core_of
from agi.core.dht.coordinator.transactions import IntentResolver
from agi.core.dht.node import held_requests
from agi.core.dht.protocol.access import ENDS_CHANNEL, PAUSE_NOTICE, PUBLISH, Permissions, denies_query
from agi.core.dht.protocol.wire.messages import Delete, Query
from agi.core.dht.redis.commands import batched
from agi.core.dht.redis.commands.batched import ATOMIC_DELETE_BYTES_MAX
from agi.core.dht.redis.engine import snapshots, starved_reads
from agi.core.dht.redis.engine.executor import STEP_S, Executor
from agi.core.dht.redis.engine.session import Session
from agi.core.dht.redis.resp.replies import OK
from agi.core.dht.transactions.attempt import Attempt
from agi.core.dht.types import VALUE_BYTES_MAX

KEYS = "a b c d"


def alike(values: list[Any]) -> bool:
    return len(set(values)) == 1


def each(command: str) -> str:
    return "|".join(["MULTI", *(command.format(key=key, n="{n}") for key in KEYS.split()), "EXEC"])


MSET = "MSET a {n} b {n} c {n} d {n}"
CASES = {
    f"MGET {KEYS}": ([MSET, MSET, f"DEL {KEYS}"], alike),
    f"EXISTS {KEYS}": ([MSET, f"UNLINK {KEYS}"], lambda count: count in (0, 4)),
    "SDIFF a d": ([each("SADD {key} {n}"), f"DEL {KEYS}"], lambda members: not members),
    "ZUNION 4 a b c d WITHSCORES": ([each("ZADD {key} 1 {n}")], lambda found: all(score == 4 for _, score in found)),
    "SORT names BY nosort GET *": ([MSET, f"DEL {KEYS}"], alike),
}
"""For each read, the writes that race with it, and what holds of its reply at every instant."""


@pytest.mark.parametrize("read", CASES)
@pytest.mark.parametrize(("nodes", "busy_max", "checks"), [(3, 128, 8), (5, 128, 1), (5, 1, 1)])
async def test_readers_see_no_half_of_a_write(
    monkeypatch: pytest.MonkeyPatch, nodes: int, busy_max: int, checks: int, read: str
) -> None:
    monkeypatch.setattr(snapshots, "KEYS_MAX", busy_max)
    monkeypatch.setattr(snapshots, "CHECKS", checks)
    monkeypatch.setattr(snapshots, "WIDE_CHECKS", checks)
    writes, holds = CASES[read]
    rng = random.Random(nodes)
    async with Cluster(nodes) as cluster:
        reader, *writers = [Caller(await cluster.client(host=f"h{n}", timeout=60)) for n in range(3)]
        await reader(f"RPUSH names {KEYS}")
        cluster.network.policy = lambda *_: [rng.choice((0.0002, 0.0002, 0.004))]

        async def write(ask: Caller) -> None:
            for _ in range(8):
                for command in rng.choice(writes).format(n=rng.getrandbits(32)).split("|"):
                    await ask(command)
                await asyncio.sleep(rng.uniform(0, 0.02))

        writing = asyncio.gather(*map(write, writers))
        while not writing.done():
            assert holds(await reader(read))
        await writing
        assert holds(await reader(read))


async def test_a_key_that_comes_and_goes_between_two_reads_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    """Exactly one of the keys exists at any instant, but each is absent whenever it is read."""
    async with Cluster(5) as cluster:
        ask = Caller(await cluster.client())
        other = Caller(await cluster.client(host="other"))
        await other("SET a token")
        read = snapshots.read_with_tombstones

        async def evade(core: Any, keys: list[bytes], timeout: float) -> Any:
            records = []
            for key in keys:
                if await other(f"GET {key.decode()}"):
                    await other("RENAME a b" if key == b"a" else "RENAME b a")
                records += (await read(core, [key], timeout))[0]
            return records, False

        monkeypatch.setattr(snapshots, "read_with_tombstones", evade)
        assert await ask("EXISTS a b") == 1


@pytest.mark.parametrize("plain", [0, 1, 2, 6])
@pytest.mark.parametrize("registers", [0, 1, 2, 6])
async def test_a_read_of_busy_keys_locks_at_most_a_few_registers(
    monkeypatch: pytest.MonkeyPatch, plain: int, registers: int
) -> None:
    """Every busy key changes before each collect, and a transaction moves between the halves of the collect."""
    quiet_keys = [f"quiet{number}" for number in range(10)]
    plain_keys = [f"plain{number}" for number in range(plain)]
    register_keys = [f"register{number}" for number in range(registers)]
    monkeypatch.setattr(snapshots, "STEP_S", 0.1)
    monkeypatch.setattr(snapshots, "KEYS_MAX", 5)
    async with Cluster(5) as cluster:
        ask = Caller(await cluster.client())
        other = Caller(await cluster.client(host="other"))
        await other.client.put_many(dict.fromkeys(quiet_keys + register_keys, b"0"))
        read = snapshots.read_with_tombstones
        turns = itertools.count(1)

        async def among_writes(core: Any, keys: list[bytes], timeout: float) -> Any:
            turn = next(turns)
            await other.client.put_many(dict.fromkeys(plain_keys, b"%d" % turn))
            first, _ = await read(core, keys[: len(keys) // 2], timeout)
            await other(" ".join(["MSET a 0 b 0", *(f"{key} {turn}" for key in register_keys)]))
            second, _ = await read(core, keys[len(keys) // 2 :], timeout)
            return first + second, False

        in_transaction = AsyncMock(wraps=snapshots._read_versions)
        monkeypatch.setattr(snapshots, "read_with_tombstones", among_writes)
        monkeypatch.setattr(snapshots, "_read_versions", in_transaction)
        (reply,) = await ask.together(" ".join(["MGET", *register_keys, *plain_keys, *quiet_keys]))

        if registers > snapshots.KEYS_MAX or plain > 1 or (plain and registers):
            assert str(reply).startswith("LOADING timed out, because these keys keep changing")
        else:
            assert len(set(reply[:registers])) <= 1
            assert all(map(bytes.isdigit, reply))
        may_be_locked = {key for call in in_transaction.call_args_list for key in call.kwargs["keys"]}
        assert may_be_locked == set(register_keys if registers == 2 and not plain else ())


async def port_of(cluster: Cluster, number: int) -> Caller:
    """Returns a client of a new port, which gets the notices that its node receives."""
    node = cluster.node(number)
    ask = Caller(await cluster.client(host=f"h{number}"), node.node_id)
    node.on_pubsub = ask.session.port.starved_reads.take_notice
    await ask.session.store()
    return ask


@pytest.mark.parametrize("nodes", [4, 5])
@pytest.mark.parametrize("second", ["SET count{} {}", "INCRBY count{} 1"])
@pytest.mark.parametrize(
    ("through", "writers", "quiet"),
    [("own", 8, 0), ("other", 8, 0), ("other", 8, 200), ("native", 1, 20), ("native", 8, 0)],
)
async def test_a_read_shows_no_write_without_an_earlier_one(
    nodes: int, second: str, through: str, writers: int, quiet: int
) -> None:
    """Each writer stores a reading and then counts it, so the count is never ahead, and at most one behind."""
    rng = random.Random(nodes)
    keys = [f"{kind}{number}" for number in range(writers) for kind in ("count", "reading")]
    command = " ".join(["MGET", *keys, *(f"quiet{number}" for number in range(quiet))])
    async with Cluster(nodes) as cluster:
        ask = await port_of(cluster, 0)
        port = ask if through == "own" else await port_of(cluster, 1)
        if through == "native":  # No notice reaches the port, so only the nodes can pause its writers.
            cluster.node(1).on_pubsub = None
        cluster.network.policy = lambda *_: [rng.choice((0.0002, 0.0002, 0.002))]
        is_reading = True

        async def write(number: int) -> None:
            writer = Caller.beside(port)
            for count in itertools.takewhile(lambda _: is_reading, itertools.count(1)):
                await writer(f"SET reading{number} {count}")
                await writer(second.format(number, count))

        writing = asyncio.gather(*map(write, range(writers)))
        replies = [(await ask.together(command))[0] for _ in range(8)]
        is_reading = False
        await writing

        for reply in replies:
            numbers = [int(value or 0) for value in reply[: len(keys)]]
            assert {reading - count for count, reading in zip(numbers[::2], numbers[1::2], strict=True)} <= {0, 1}
        readings = await snapshots._Collect.read(core_of(ask.client), keys[1::2], 1)
        assert not readings.registers(), "their writes would be slower from now on"


@pytest.mark.parametrize("is_pipeline", [False, True])
async def test_writes_pause_for_a_read_that_they_starve(monkeypatch: pytest.MonkeyPatch, is_pipeline: bool) -> None:
    monkeypatch.setattr(snapshots, "KEYS_MAX", 2)
    monkeypatch.setattr(snapshots, "STEP_S", starved_reads.PAUSE_S / 2)
    keys = [f"k{number}" for number in range(6)]
    async with Cluster(5) as cluster:
        ask = Caller(await cluster.client())
        commands = [f"INCR {key}" for key in keys]
        await ask.together(*commands)
        read = snapshots.read_with_tombstones
        writes = []

        async def after_writes(*args: Any) -> Any:
            started = [ask.together(*commands)] if is_pipeline else map(ask.together, commands)
            writes.append(asyncio.gather(*started))
            await asyncio.wait(writes, timeout=starved_reads.PAUSE_S / 20)
            return await read(*args)

        monkeypatch.setattr(snapshots, "read_with_tombstones", after_writes)
        assert await ask(" ".join(["MGET", *keys])) == [b"4"] * len(keys)
        await asyncio.gather(*writes)
        assert await ask("GET k0") == b"%d" % (1 + len(writes))


@pytest.mark.parametrize("is_end_lost", [False, True])
async def test_a_pause_at_another_port_ends_with_its_read_or_soon_after(is_end_lost: bool) -> None:
    now = asyncio.get_running_loop().time
    async with Cluster(3) as cluster:
        ask, other = [await port_of(cluster, number) for number in range(2)]
        async with ask.session.port.starved_reads.pause_writes(["a", "b"]):
            await asyncio.sleep(0.01)
            began = now()
            write = asyncio.create_task(other("SET a v"))
            await other("SET unrelated v")
            await asyncio.sleep(0.05)
            assert not write.done()
            if is_end_lost:
                cluster.node(1).on_pubsub = None
        await write
        assert now() - began == pytest.approx(starved_reads.PAUSE_S if is_end_lost else 0.05, abs=0.03)


@pytest.mark.parametrize("is_direct", [False, True])
@pytest.mark.parametrize("is_end_lost", [False, True])
async def test_a_native_write_waits_for_the_end_of_a_pause(is_direct: bool, is_end_lost: bool) -> None:
    async with Cluster(4) as cluster:
        ask = await port_of(cluster, 0)
        native = await cluster.client()
        await native.put("a", b"old")
        async with ask.session.port.starved_reads.pause_writes(["a", "b"]):
            await asyncio.sleep(0.01)
            write = asyncio.create_task(native.put("a", b"new", consistency="QUORUM" if is_direct else "ALL"))
            await ask.client.put("unrelated", b"v")
            await asyncio.sleep(held_requests.PAUSE_S if is_end_lost else 0.02)
            assert await ask.client.get("a") == (b"new" if is_end_lost else b"old")
        await asyncio.sleep(0.02)
        assert write.done()
        assert await native.get("a") == b"new"


@pytest.mark.parametrize("level", ["QUORUM", "ALL"])
@pytest.mark.parametrize("follower", ["put", "get", "incr"])
async def test_a_pause_fails_no_call_with_a_short_timeout(level: str, follower: str) -> None:
    async with Cluster(3) as cluster:
        ask = await port_of(cluster, 0)
        native = await cluster.client()
        await native.put("a", b"old")
        async with ask.session.port.starved_reads.pause_writes(["a", "b"]):
            await asyncio.sleep(0.01)
            write = asyncio.create_task(native.put("a", b"first", consistency=level))
            await asyncio.sleep(0.01)
            if follower == "put":
                await native.put("a", b"second", timeout=0.15)
            elif follower == "get":
                assert await native.get("a", timeout=0.15) in (b"old", b"first")
            else:
                assert await native.incr("unrelated", timeout=0.15) == 1
        await write


async def test_a_paused_grpc_write_holds_back_only_the_calls_for_its_keys() -> None:
    async with Cluster(1, factor=1) as cluster:
        held = cluster.node(0).held
        started = []
        held.take_pause_notice(ENDS_CHANNEL.join([PAUSE_NOTICE, b"ada:1"]))
        for number, keys in enumerate([[b"ada:1", b"ada:2"], [b"bob:1"], [b"ada:2"], [b"bob:2"]]):
            start = held.prefetching(lambda request, _: started.append(request.id))
            start(Delete(number, 1, 2000, keys), print)
        assert started == [1, 3]
        held.take_pause_notice(PAUSE_NOTICE)
        await asyncio.sleep(0.01)
        assert started == [1, 3, 0, 2]
        assert not held.count


async def test_a_read_finds_a_gap_between_the_heartbeats_of_many_native_writers() -> None:
    rng = random.Random(1)
    keys = [f"beat{number}" for number in range(200)]
    async with Cluster(4) as cluster:
        ask = await port_of(cluster, 0)
        native = await cluster.client()
        cluster.network.policy = lambda *_: [rng.choice((0.001, 0.003))]
        reading = asyncio.create_task(ask.together(" ".join(["MGET", *keys])))
        async with asyncio.TaskGroup() as beats:
            while not reading.done():  # No writer waits for another.
                beats.create_task(native.put(rng.choice(keys), b"v"))
                await asyncio.sleep(0.0005)
        (reply,) = reading.result()
        assert set(reply) == {None, b"v"}


def test_only_a_writer_of_keys_may_pause_their_writers() -> None:
    ada = Permissions((b"",), (PAUSE_NOTICE, b"ada:"))
    for key, is_denied in (b"ada:1", False), (b"bob:1", True):
        notice = ENDS_CHANNEL.join([PAUSE_NOTICE + b"1", b"ada:0", key])
        assert denies_query(ada, Query(0, PUBLISH, 0, notice)) == is_denied


@pytest.mark.parametrize("is_own", [False, True])
@pytest.mark.parametrize("write", ["MSET {}", "MULTI|MSET {}|EXEC"])
async def test_a_read_of_a_small_part_of_a_bulk_load_does_not_wait_for_the_rest(
    monkeypatch: pytest.MonkeyPatch, write: str, is_own: bool
) -> None:
    keys = [f"k{number}" for number in range(1000)]
    now = asyncio.get_running_loop().time
    complete = Attempt._complete

    async def complete_slowly(attempt: Attempt, intent_keys: list[bytes]) -> None:
        await asyncio.sleep(2 * STEP_S)
        await complete(attempt, intent_keys)

    monkeypatch.setattr(Attempt, "_complete", complete_slowly)
    async with Cluster(3) as cluster:
        ask = Caller(await cluster.client())
        monkeypatch.setattr(Session, "store", AsyncMock(return_value=await ask.session.store()))
        monkeypatch.setattr(batched, "ONE_ROUND_KEYS", snapshots.KEYS_MAX)
        loader = ask if is_own else Caller.beside(ask)
        for step in write.format(" ".join(f"{key} v" for key in keys)).split("|"):
            await loader(step)
        began = now()
        assert await ask(" ".join(["MGET", *keys[-200:]])) == [b"v"] * 200
        assert now() - began < STEP_S


@pytest.mark.parametrize("command", ["MGET", "EXISTS", "SUNION", "MSET"])
async def test_the_wait_for_an_earlier_mset_ends_before_redis_py_times_out(command: str) -> None:
    keys = [f"k{number}" for number in range(4 * snapshots.KEYS_MAX)]
    now = asyncio.get_running_loop().time
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        (await ask.session.store()).wide_writes.add(set(keys), Caller.beside(ask).session.id)
        began = now()
        (reply,) = await ask.together(" ".join([command, *keys]))
        assert str(reply).startswith("LOADING timed out waiting for an earlier write")
        assert 4 < now() - began < 5
        assert await ask("DBSIZE") == 0


@pytest.mark.parametrize("command", ["MGET", "EXISTS", "MSET"])
@pytest.mark.parametrize(("write", "copies"), [("MSET {}", 0), ("MSET {}", 1), ("MULTI|MSET {}|EXEC", 0)])
async def test_a_connections_own_large_write_does_not_fail_its_next_command(
    monkeypatch: pytest.MonkeyPatch, write: str, copies: int, command: str
) -> None:
    keys = [f"k{number}" for number in range(4 * snapshots.KEYS_MAX)]
    complete = Attempt._complete

    async def complete_slowly(attempt: Attempt, intent_keys: list[bytes]) -> None:
        await asyncio.sleep(2 * STEP_S)
        await complete(attempt, intent_keys)

    monkeypatch.setattr(Attempt, "_complete", complete_slowly)
    monkeypatch.setattr(batched, "ONE_ROUND_KEYS", snapshots.KEYS_MAX)
    async with Cluster(3) as cluster:
        ask = Caller(await cluster.client())
        store = await ask.session.store()
        monkeypatch.setattr(Session, "store", AsyncMock(return_value=store))
        callers = [*(Caller.beside(ask) for _ in range(copies)), ask]
        for step in write.format(" ".join(f"{key} v" for key in keys)).split("|"):
            await asyncio.gather(*(caller(step) for caller in callers))
        expected = {"MGET": [b"v"] * len(keys), "EXISTS": len(keys), "MSET": OK}
        assert await ask(" ".join([command, *keys])) == expected[command]


async def test_a_resent_mset_does_not_overtake_the_one_that_waits_for_its_connection(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    keys = [f"k{number}" for number in range(2 * snapshots.KEYS_MAX)]
    mset = " ".join(["MSET", *(f"{key} old" for key in keys)])
    async with Cluster(3) as cluster:
        ask = Caller(await cluster.client())
        store = await ask.session.store()
        monkeypatch.setattr(Session, "store", AsyncMock(return_value=store))
        resolving = store.wide_writes.add(set(keys), ask.session.id)
        asyncio.get_running_loop().call_later(6, resolving.cancel)
        abandoned = asyncio.create_task(ask(mset))
        await asyncio.sleep(5)
        reconnected = Caller.beside(ask)
        assert await reconnected(mset) == OK
        await reconnected("SET k0 new")
        assert await abandoned == OK
        assert await reconnected("GET k0") == b"new"


@pytest.mark.parametrize("nodes", [1, 3, 5])
async def test_a_read_finds_no_absent_key_and_is_repeated_only_after_a_change(
    monkeypatch: pytest.MonkeyPatch, nodes: int
) -> None:
    async with Cluster(nodes, factor=min(nodes, 3)) as cluster:
        ask = Caller(await cluster.client())
        await ask.client.put_many({"plain": b"v", "deleted": b"v"})
        await ask.client.delete("deleted")
        for command in ("MSET register v removed v", "DEL removed", "SET expired v PX 5", "SET lapsed v NX PX 5"):
            await ask(command)
        await ask("SET lasting v NX EX 1000")
        await asyncio.sleep(5)
        read = AsyncMock(wraps=snapshots.read_with_tombstones)
        monkeypatch.setattr(snapshots, "read_with_tombstones", read)
        command = "MGET plain register lasting never deleted removed expired lapsed"
        for _ in range(3):
            read.reset_mock()
            assert await ask(command) == [b"v"] * 3 + [None] * 5
        assert read.call_count == 1
        await ask("SET never v")
        assert await ask(command) == [b"v"] * 4 + [None] * 4


@pytest.mark.parametrize("commands", ["MGET large small", "MULTI|MGET large small|EXEC"])
async def test_a_large_string_that_is_replaced_during_a_read(monkeypatch: pytest.MonkeyPatch, commands: str) -> None:
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        other = Caller(await cluster.client(host="other"))
        await ask.client.put_many({"large": bytes(VALUE_BYTES_MAX + 1), "small": b"old"})

        async def find_no_chunks(*_: Any) -> None:
            # A new context keeps this write out of the reader's transaction.
            await asyncio.create_task(other("MSET large new small new"), context=contextvars.Context())

        monkeypatch.setattr(Executor, "_read_chunks", find_no_chunks)
        *_, reply = [await ask(command) for command in commands.split("|")]
        assert reply in ([b"new", b"new"], [[b"new", b"new"]])


@pytest.mark.parametrize("is_first_cancelled", [False, True])
async def test_wide_commands_of_one_port_do_not_poll_the_keys_of_its_msets(is_first_cancelled: bool) -> None:
    keys = [f"k{number}" for number in range(3 * snapshots.KEYS_MAX)]
    async with Cluster(3) as cluster:
        ask = Caller(await cluster.client())
        msets = [" ".join(["MSET", *(f"{key} {value}" for key in keys)]) for value in range(3)]
        await ask.session.store()
        began = asyncio.get_running_loop().time()

        with patch.object(IntentResolver, "park", autospec=True, side_effect=IntentResolver.park) as park:
            first, *others = (asyncio.ensure_future(ask(command)) for command in msets)
            await asyncio.sleep(0.0001)
            if is_first_cancelled:
                first.cancel()
            await asyncio.gather(*others)
            assert await ask(" ".join(["MGET", *keys])) == [b"2"] * len(keys)

        assert park.call_count == 0
        assert asyncio.get_running_loop().time() - began < STEP_S


@pytest.mark.parametrize(
    ("step", "value", "is_cancelled", "commits"),
    [
        ("_stage_intents", "v", False, 1),
        ("_stage_intents", "v", True, 2),
        ("_stage_intents", "other", False, 2),
        ("_commit_at_anchor", "v", False, 2),
    ],
)
async def test_a_resent_mset_shares_a_commit_that_is_still_to_come(
    monkeypatch: pytest.MonkeyPatch, step: str, value: str, is_cancelled: bool, commits: int
) -> None:
    monkeypatch.setattr(batched, "ONE_ROUND_KEYS", 1)
    keys = [f"k{number}" for number in range(snapshots.KEYS_MAX + 1)]
    reached = asyncio.Event()
    usual = getattr(Attempt, step)

    async def slow(*args: Any, **options: Any) -> Any:
        reached.set()
        await asyncio.sleep(0.1)
        return await usual(*args, **options)

    async with Cluster(3) as cluster:
        ask = Caller(await cluster.client())
        monkeypatch.setattr(Attempt, step, slow)
        with patch.object(Attempt, "finish", autospec=True, side_effect=Attempt.finish) as finish:
            first = asyncio.create_task(ask(" ".join(["MSET", *(f"{key} v" for key in keys)])))
            await reached.wait()
            second = asyncio.create_task(ask(" ".join(["MSET", *(f"{key} {value}" for key in keys)])))
            await asyncio.sleep(0.01)
            if is_cancelled:
                first.cancel()
            assert await second is OK
            await asyncio.wait([first])

        assert finish.call_count == commits
        assert await ask(" ".join(["MGET", *keys])) == [value.encode()] * len(keys)


async def test_a_wide_read_does_not_poll_the_keys_of_a_committed_transaction() -> None:
    keys = [f"k{number}" for number in range(3 * snapshots.KEYS_MAX)]
    async with Cluster(3) as cluster:
        ask = Caller(await cluster.client())
        with patch.object(IntentResolver, "park", autospec=True, side_effect=IntentResolver.park) as park:
            for command in ("MULTI", *(f"SET {key} v" for key in keys), "EXEC"):
                await ask(command)
            assert await ask(" ".join(["MGET", *keys])) == [b"v"] * len(keys)
        assert park.call_count == 0


async def test_wide_commands_do_not_fail_one_after_another_during_an_outage() -> None:
    keys = [f"k{number}" for number in range(3 * snapshots.KEYS_MAX)]
    mset = " ".join(["MSET", *(f"{key} v" for key in keys)])
    loop = asyncio.get_running_loop()
    async with Cluster(3) as cluster:
        ask = Caller(await cluster.client())
        await ask(mset)
        await cluster.down(1)
        await cluster.down(2)

        async def time_to_fail(*commands: str) -> float:
            began = loop.time()
            replies = await asyncio.gather(*map(ask, commands), return_exceptions=True)
            assert all(isinstance(reply, Exception) for reply in replies)
            return loop.time() - began

        alone = await time_to_fail(mset)
        assert await time_to_fail(*[mset] * 20, " ".join(["MGET", *keys])) < 3 * alone


@pytest.mark.parametrize("excess", [0, 1])
async def test_a_del_is_a_transaction_unless_that_would_rewrite_large_strings(excess: int) -> None:
    async with Cluster(3) as cluster:
        ask = Caller(await cluster.client())
        half = ATOMIC_DELETE_BYTES_MAX // 2
        await ask.client.put_many({"a": bytes(half), "b": bytes(half + excess)})

        with patch.object(Attempt, "finish", autospec=True, side_effect=Attempt.finish) as commit:
            assert await ask("DEL a b absent") == 2

        assert commit.called == (not excess)
        assert await ask("EXISTS a b") == 0
