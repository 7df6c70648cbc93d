"""A node stops responding while its links stay open. These tests show which calls fail over and which wait."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from types import SimpleNamespace
from typing import cast

import pytest
from cluster import CLOCK, LOST, Cluster
from still_time import StillLoop
from waiting import until

from agi.core.dht.client import DHTClient
from agi.core.dht.client.cluster.health import HealthEvent
from agi.core.dht.client.cluster.remote_node import Remote
from agi.core.dht.client.timing import SILENT_S
from agi.core.dht.errors import (
    DHTError,
    OutcomeUnknown,
    Overloaded,
    TimedOut,
    Unavailable,
    VersionConflict,
    from_wire,
    to_wire,
)
from agi.core.dht.protocol.registers.consensus import HISTORY_OPS, MOVE_AFTER_S, READ_VALUE, state_of
from agi.core.dht.protocol.registers.lineage import Lineage
from agi.core.dht.protocol.wire.messages import (
    Get,
    GetReply,
    Message,
    Op,
    Put,
    Query,
    RegisterPrepare,
    RegisterPromises,
    ReplicaRead,
    ReplicaReadReply,
    Update,
    UpdateReply,
)
from agi.core.dht.types import VALUE_BYTES_MAX, Consistency

TIMEOUT_S = 8.0
SOON_S = 3.0
"""This is far below the deadline, and far above the usual time, because test machines may be slow."""


def silence(cluster: Cluster, i: int) -> Callable[[], None]:
    """Drops all messages from and to that node. No link breaks."""
    return cluster.rule(lambda src, dst, message: LOST if f"n{i}" in (src, dst) else None)


async def connected(cluster: Cluster) -> DHTClient:
    return await cluster.client(timeout=TIMEOUT_S)


async def test_conditional_writes_and_reads_fail_over() -> None:
    async with Cluster(3) as cluster:
        client = await connected(cluster)
        key = "k"
        version = await client.put(key, b"1", if_absent=True)
        heard = silence(cluster, 0)
        began = CLOCK.monotonic()
        version = await client.put(key, b"2", if_version=version)
        assert await client.get(key, consistency=Consistency.LINEARIZABLE) == b"2"
        await asyncio.gather(*(client.get_many([f"x{n}" for n in range(50)]) for _ in range(6)))
        assert CLOCK.monotonic() - began < SOON_S
        heard()
        assert await client.put(key, b"3", if_version=version) > version
        assert await client.get(key) == b"3"


async def test_node_that_is_late_with_a_read_does_not_coordinate_it() -> None:
    """This also holds if the coordinators seem unresponsive because they are waiting for that node too."""
    async with Cluster(4, settings={"dht.requests.hedge_budget": 0}) as cluster:
        client = await cluster.client(timeout=2.0)
        asked: list[type[Message]] = []

        def rule(src: str, dst: str, message: Message) -> Sequence[float] | None:
            if (src, dst) == ("client", "n1"):
                asked.append(type(message))
            return LOST if "n1" in (src, dst) else None

        cluster.rule(rule)
        while ReplicaRead not in asked:
            keys = [f"k{n}" for n in range(50)]
            assert await client.get_many(keys) == dict.fromkeys(keys)
        assert Get not in asked


CALLS: dict[str, Callable[[DHTClient], Awaitable[object]]] = {
    "put": lambda client: client.put("k1", b"2"),
    "put_many": lambda client: client.put_many({f"k{n}": b"2" for n in range(40)}),
    "linearizable put": lambda client: client.put("l", b"1", consistency="LINEARIZABLE"),
    "linearizable put_many": lambda client: client.put_many({"l": b"1", "m": b"1"}, consistency="LINEARIZABLE"),
    "delete": lambda client: client.delete("k1"),
    "delete_many": lambda client: client.delete_many([f"k{n}" for n in range(40)]),
    "delete of a register": lambda client: client.delete("register"),
    "get_many": lambda client: client.get_many([f"k{n}" for n in range(40)]),
    "scan": lambda client: client.scan("k"),
    "incr": lambda client: client.incr("n"),
    "topology": lambda client: client.topology(),
}


@pytest.mark.parametrize("what", CALLS)
async def test_a_frozen_node_fails_no_call(what: str) -> None:
    """Each call may be the first one that notices."""
    for frozen in range(3):
        async with Cluster(3) as cluster:
            client = await cluster.client(timeout=2.0)
            await client.put_many({f"k{n}": b"1" for n in range(40)})
            await client.put("register", b"1", if_absent=True)
            silence(cluster, frozen)
            for _ in range(3):
                await CALLS[what](client)


async def test_query_skips_a_node_whose_links_broke_meanwhile() -> None:
    async with Cluster(3) as cluster:
        session = (await cluster.client())._core.live()
        silent, _, sound = (session.cluster.nodes[name] for name in cluster.names)
        gone = SimpleNamespace(node_id="gone", links=[])
        silence(cluster, 0)
        asked = Query(0, "topology", 0)
        assert (await session.ask_any([silent, gone, sound], asked, TIMEOUT_S))[0] is sound
        with pytest.raises(DHTError):
            await session.ask_any([gone], asked, TIMEOUT_S)


async def test_avoided_node_is_still_avoided_when_all_seem_unresponsive() -> None:
    async with Cluster(3) as cluster:
        view = (await connected(cluster))._core.live().cluster
        for remote in view.up:
            view.note(remote, HealthEvent.FELL_SILENT)
        assert {remote.node_id for remote in view.coordinators({"n1"})} == {"n0", "n2"}


async def test_other_operations_fail_over_after_a_short_delay() -> None:
    async with Cluster(3) as cluster:
        client = await connected(cluster)
        key = "k"
        assert await client.incr(key) == 1
        heard = silence(cluster, 0)
        began = CLOCK.monotonic()
        first = asyncio.ensure_future(client.incr(key))
        await asyncio.sleep(2 * SILENT_S)
        assert await client.incr(key, 10) == 11
        await asyncio.gather(*(client.put(f"p{n}", b"v") for n in range(9)))
        assert await first == 12
        assert await client.compare_and_set(key, b"12", b"12.") > 0
        assert CLOCK.monotonic() - began < SOON_S
        heard()
        assert await client.get(key, consistency=Consistency.LINEARIZABLE) == b"12."


@pytest.mark.parametrize("late", ["the message", "its first round"])
async def test_node_that_resumes_late_does_not_repeat_what_another_executed(late: str) -> None:
    async with Cluster(3) as cluster:
        client = await connected(cluster)
        other = await cluster.client(host="other")
        key = "k"
        assert await client.incr(key) == 1
        stopped = [late == "its first round"]
        done = asyncio.Event()
        cluster.node(0).coordinator.proposer.chosen.forget(key.encode())  # type: ignore[union-attr]  # so that it prepares

        def rule(src: str, dst: str, message: object) -> tuple[float, ...] | None:
            if isinstance(message, UpdateReply) and src == "n0":
                done.set()
            if isinstance(message, Update) and src == "client" and dst == "n0" and not stopped[0]:
                return (2 * MOVE_AFTER_S,)
            if isinstance(message, RegisterPrepare | RegisterPromises) and "n0" in (src, dst) and stopped[0]:
                return LOST
            return LOST if src == "n0" and dst == "client" else None

        heard = cluster.rule(rule)
        assert await client.incr(key) == 2
        for _ in range(HISTORY_OPS + 1):  # The operation has now left the operation log.
            await other.incr(key)
        stopped[0] = False
        async with asyncio.timeout(TIMEOUT_S):
            await done.wait()
        heard()
        assert await other.get(key, consistency=Consistency.LINEARIZABLE) == b"%d" % (HISTORY_OPS + 3)


async def test_node_that_resumes_late_does_not_execute_what_another_refused() -> None:
    async with Cluster(3) as cluster:
        client = await connected(cluster)
        other = await cluster.client(host="other")
        key = "k"
        await client.put(key, b"a", if_absent=True)
        done = asyncio.Event()

        def rule(src: str, dst: str, message: object) -> tuple[float, ...] | None:
            if isinstance(message, UpdateReply) and src == "n0":
                done.set()
            if isinstance(message, Update) and src == "client" and dst == "n0":
                return (2 * MOVE_AFTER_S,)
            return LOST if src == "n0" and dst == "client" else None

        heard = cluster.rule(rule)
        with pytest.raises(VersionConflict):
            await client.compare_and_set(key, b"b", b"c")
        await other.put(key, b"b")  # The condition would hold now.
        await until(done.is_set)
        heard()
        assert await other.get(key, consistency=Consistency.LINEARIZABLE) == b"b"


async def test_outcome_at_a_dead_node_is_recovered_from_another() -> None:
    async with Cluster(3) as cluster:
        client = await connected(cluster)
        key = "k"
        assert await client.incr(key) == 1
        taken = asyncio.Event()

        def rule(src: str, dst: str, message: object) -> tuple[float, ...] | None:
            if isinstance(message, Update) and dst == "n0":
                taken.set()
                return LOST
            return None

        cluster.rule(rule)
        waiting = asyncio.ensure_future(client.incr(key))
        await taken.wait()
        await cluster.down(0, noticed=False)
        assert await waiting == 2


async def test_retry_finds_a_write_whose_reply_was_lost() -> None:
    async with Cluster(3) as cluster:
        client = await connected(cluster)
        key = "k"
        version = await client.put(key, b"1", if_absent=True)
        tries: list[str] = []

        def rule(src: str, dst: str, message: object) -> tuple[float, ...] | None:
            if isinstance(message, Update):
                tries.append(dst)
            return LOST if src == "n0" and dst == "client" else None

        heard = cluster.rule(rule)
        second = await client.put(key, b"2", if_version=version)
        assert len(tries) == 2
        assert tries[0] == "n0" != tries[1]
        entry = await client.get_entry(key)
        assert entry is not None
        assert (entry.value, entry.version) == (b"2", second)
        with pytest.raises(VersionConflict):
            await client.put(key, b"3", if_version=version)
        heard()


async def test_retry_reports_an_outcome_that_it_cannot_determine(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Lineage, "note", lambda *_: None)  # As after a restart.
    async with Cluster(3) as cluster:
        client = await connected(cluster)
        other = await cluster.client(host="other")
        key = "k"
        version = await client.put(key, b"1", if_absent=True)

        def rule(src: str, dst: str, message: object) -> tuple[float, ...] | None:
            if isinstance(message, Update) and src == "client" and dst != "n0":
                return (1.5,)  # This is after everything that the others do.
            return LOST if src == "n0" and dst == "client" else None

        heard = cluster.rule(rule)
        waiting = asyncio.ensure_future(client.put(key, b"2", if_version=version))
        await until(lambda: any(record is not None and state_of(record).value == b"2" for record in cluster.held(key)))
        for _ in range(HISTORY_OPS):
            await other.update(key, lambda value: b"other")
        with pytest.raises(OutcomeUnknown, match="16 other operations"):
            await waiting
        heard()


@pytest.mark.parametrize("way", ["fenced get", "update"])
async def test_linearizable_read_is_unaffected_by_later_operations(way: str) -> None:
    async with Cluster(3) as cluster:
        client = await connected(cluster)
        key = "k"
        lock = await client.try_lock("l", ttl=60)
        assert lock is not None
        for _ in range(HISTORY_OPS + 1):
            await client.incr(key)
        silence(cluster, 0)
        if way == "update":
            assert await client.update(key, lambda value: (value or b"") + b"!") == b"%d!" % (HISTORY_OPS + 1)
        else:
            assert await client.get(key, fence=lock) == b"%d" % (HISTORY_OPS + 1)


@pytest.mark.parametrize("how", ["update", "get", "exists", "scan"])
@pytest.mark.parametrize("gone", ["silent", "dead"])
async def test_unanswered_linearizable_read_reports_that_nothing_was_written(how: str, gone: str) -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client(timeout=1.5)
        key = "k"
        await client.put(key, b"1", if_absent=True)
        for i in (0, 2):
            if gone == "silent":
                silence(cluster, i)
            else:
                await cluster.down(i)
        with pytest.raises(Unavailable) as caught:
            if how == "update":
                await client.update(key, lambda value: b"2")
            elif how == "get":
                await client.get(key, consistency=Consistency.LINEARIZABLE)
            elif how == "exists":
                await client.exists(key, consistency=Consistency.LINEARIZABLE)
            else:
                await client.scan("k", consistency=Consistency.LINEARIZABLE)
        assert "may" not in caught.value.message, caught.value.message


@pytest.mark.parametrize("fence", [None, (b"lock:l", 7)])
async def test_retried_linearizable_read_writes_nothing_unless_fenced(fence: tuple[bytes, int] | None) -> None:
    async with Cluster(3) as cluster:
        cluster.rule(lambda src, dst, message: LOST if isinstance(message, RegisterPromises) else None)
        op = Op(bytes(16), b"k", READ_VALUE, fence=fence, retry=True)
        reply = await (await cluster.wire(0)).ask(Update(0, 300, [op]))
        assert type(from_wire(*reply.results[0].error)) is (Unavailable if fence is None else OutcomeUnknown)


async def test_unknown_outcome_is_resolved_at_another_node() -> None:
    async with Cluster(3) as cluster:
        client = await connected(cluster)
        key = "k"
        version = await client.put(key, b"1", if_absent=True)
        unknown = to_wire(OutcomeUnknown("some replica may have accepted it"))

        def rule(src: str, dst: str, message: object) -> tuple[float, ...] | None:
            if isinstance(message, UpdateReply) and src == "n0":
                for result in message.results:
                    result.error = unknown
            return None

        stop = cluster.rule(rule)
        assert await client.put(key, b"2", if_version=version) > version
        assert await client.compare_and_set(key, b"2", b"3") > version
        assert await client.incr(key, 4) == 7
        stop()
        assert await client.get(key) == b"7"


async def test_stalled_client_marks_no_node_as_unresponsive() -> None:
    async with Cluster(3) as cluster:
        client = await connected(cluster)
        key = "k"
        version = await client.put(key, b"1", if_absent=True)
        tries: list[str] = []

        def rule(src: str, dst: str, message: object) -> tuple[float, ...] | None:
            if isinstance(message, Update | Put):
                tries.append(dst)
            return (0.1,) if isinstance(message, UpdateReply) else None

        stop = cluster.rule(rule)
        for number in range(3):
            call = asyncio.ensure_future(client.put(key, b"%d" % number, if_version=version))
            await asyncio.sleep(0.001)
            cast(StillLoop, asyncio.get_running_loop()).take(2 * SILENT_S)
            version = await call
        stop()
        assert tries == ["n0"] * 3


async def test_a_burst_after_an_idle_time_stays_at_the_keys_coordinator() -> None:
    """The client's estimate of the node's clock is too old, so the node refuses what looks late."""
    async with Cluster(3) as cluster:
        client = await connected(cluster)
        await client.incr("k")
        await asyncio.sleep(10)
        tries: list[str] = []
        cluster.rule(lambda src, dst, message: tries.append(dst) if isinstance(message, Update) else None)
        counts = await asyncio.gather(*(client.incr("k") for _ in range(4 * HISTORY_OPS)))
        assert sorted(counts) == list(range(2, 4 * HISTORY_OPS + 2))
        assert len(tries) > 1
        assert set(tries) == {"n0"}


def test_clock_estimate_is_reset_when_the_node_process_changes() -> None:
    remote = Remote("n0", "h:7000")
    remote.set_clocks(1_000_000, 5, 10.0)
    assert 1_000_000 < remote.boottime_us(11.0) < 2_000_000
    assert remote.hlc == 5
    remote.set_clocks(0, 0, 12.0)  # Another process answers there, perhaps on another machine, and is not ready yet.
    assert remote.boottime_us(13.0) == remote.hlc == 0


async def test_a_scan_asks_no_further_node_after_its_deadline() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        cluster.rule(lambda src, dst, message: LOST if dst == "client" else None)
        with pytest.raises(TimedOut, match=r"did not answer within 0\.0"):
            await client.scan(timeout=0.02)


@pytest.mark.parametrize("timeout", [5, 30])
async def test_chunk_reads_that_busy_nodes_refuse_are_retried_until_the_deadline(timeout: float) -> None:
    value = bytes(VALUE_BYTES_MAX + 1)
    async with Cluster(3) as cluster:
        client = await cluster.client(timeout=timeout)
        await client.put("k", value)
        reader = await client.open_reader("k")
        began = CLOCK.monotonic()

        def refuse(src: str, dst: str, message: Message) -> None:
            if isinstance(message, ReplicaReadReply | GetReply) and dst == "client" and CLOCK.monotonic() < began + 10:
                message.records = []
                message.error = to_wire(Overloaded("busy"))

        cluster.rule(refuse)
        if timeout > 10:
            assert await reader.read(offset=0, size=10) == value[:10]
            assert CLOCK.monotonic() - began >= 10
        else:
            with pytest.raises(Overloaded):
                await reader.read(offset=0, size=10)
            assert timeout - 1 < CLOCK.monotonic() - began <= timeout
