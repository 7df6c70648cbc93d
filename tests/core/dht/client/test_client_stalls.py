"""A program is suspended, or blocks its event loop. The nodes may end its links meanwhile. Its writes then succeed, or
the client knows that no node got them."""

from __future__ import annotations

import asyncio
import random
import socket
from collections.abc import Callable
from typing import Any, cast

import pytest
from cluster import CLOCK, LOST, Cluster
from still_time import StillLoop
from waiting import until

from agi.core.dht.client import DHTClient
from agi.core.dht.client.core.read_modify_write import RecentValues, Updates
from agi.core.dht.errors import BatchError, OutcomeUnknown, Unavailable
from agi.core.dht.protocol.replication.dedup import RequestTable
from agi.core.dht.protocol.wire.messages import Delete, Hello, OpResult, Put, ReplicaPut, Update
from agi.core.dht.runtime.clock import SystemClock
from lab.chunked import delete_chunked, put_chunked

WRITES: dict[str, Callable[[DHTClient, float | None], Any]] = {
    "put": lambda c, t: c.put("k", b"2", timeout=t),
    "delete": lambda c, t: c.delete("k", timeout=t),
    "put_many": lambda c, t: c.put_many({f"k{i}": b"2" for i in range(20)}, timeout=t),
    "delete_many": lambda c, t: c.delete_many(["k", "l"], timeout=t),
    "compare_and_set": lambda c, t: c.compare_and_set("l", None, b"2", timeout=t),
    "incr": lambda c, t: c.incr("n", timeout=t),
    "update": lambda c, t: c.update("u", lambda value: b"2", timeout=t),
    "touch": lambda c, t: c.touch("k", 60, timeout=t),
    "put in chunks": lambda c, t: put_chunked(c, "large", b"2" * 200_000, timeout=t),
    "delete with chunks": lambda c, t: delete_chunked(c, "k", timeout=t),
    "if_absent": lambda c, t: c.put("m", b"2", if_absent=True, timeout=t),
}


def stand_still(seconds: float) -> None:
    cast(StillLoop, asyncio.get_running_loop()).take(seconds)


@pytest.mark.real_time
@pytest.mark.parametrize("call", WRITES)
async def test_nothing_is_sent_on_links_that_closed_during_a_stall(call: str, monkeypatch: pytest.MonkeyPatch) -> None:
    # The nodes cannot help: they remember too little to tell whether they ever had a write.
    monkeypatch.setattr(RequestTable, "never_came", lambda *_: False)
    async with Cluster(3, loopback=True) as cluster:
        client = await cluster.client(timeout=8)
        await client.put("k", b"1")
        for node in cluster.living():
            for session in node.sessions:
                for link in session.links if session.kind == "client" else ():
                    cast(Any, link)._socket.get_extra_info("socket").shutdown(socket.SHUT_RDWR)
        stand_still(10)
        await WRITES[call](client, None)


class Clock(SystemClock):
    """The clock of a client alone. The nodes and the event loop do not see it leap."""

    leap_s = 0.0

    def __init__(self) -> None:
        self.monotonic = lambda: CLOCK.monotonic() + self.leap_s  # type: ignore[misc, assignment]


@pytest.mark.parametrize("turns", [1, 3])
@pytest.mark.parametrize("call", ["put", "delete", "put_many", "delete_many", "incr", "touch", "if_absent"])
async def test_deadline_that_passed_during_a_stall_fails_no_call(call: str, turns: int) -> None:
    """After one turn the call is still to be sent, and after three its answer waits to be read."""
    async with Cluster(3) as cluster:
        clock = Clock()
        client = await cluster.client(clock=clock)
        await client.put("k", b"1")
        pending = asyncio.ensure_future(WRITES[call](client, 2.0))
        for _ in range(turns):
            await asyncio.sleep(0)
        clock.leap_s = 10.0
        await pending


async def test_update_waits_for_its_write_if_its_deadline_passed_during_a_stall() -> None:
    async def read(timeout: float, is_next: bool) -> None:
        return None

    async def write(value: bytes | None, ttl_seconds: float | None, version: int, timeout: float) -> OpResult:
        stand_still(10)
        await asyncio.sleep(0.1)
        return OpResult(version=1)

    updates = Updates(
        b"k",
        RecentValues(),
        read,
        lambda *given: (None, write(*given)),
        SystemClock(),
        random.Random(1),
        lambda: None,
        lambda: None,
    )
    assert await updates.run(lambda value: b"1", None, 2.0) == b"1"


async def test_calls_finish_even_if_the_event_loop_is_always_busy() -> None:
    async with Cluster(1) as cluster:
        client = await cluster.client(coordinated=True)
        cluster.rule(lambda src, dst, message: LOST if dst == "n0" and isinstance(message, Delete) else None)
        began = CLOCK.monotonic()
        pending = asyncio.ensure_future(client.delete("k", timeout=2.0))
        while not pending.done():
            await asyncio.sleep(0.01)
            stand_still(0.3)
        with pytest.raises(OutcomeUnknown):
            await pending
        assert CLOCK.monotonic() - began < 5


@pytest.mark.parametrize("call", ["put", "delete", "incr", "put_many"])
async def test_write_not_sent_by_its_deadline_is_definitely_not_stored(call: str) -> None:
    async with Cluster(1) as cluster:
        client = await cluster.client(timeout=1.0)
        await cluster.down(0)
        await until(lambda: not client._core.live().cluster.up)
        with pytest.raises((Unavailable, BatchError)) as caught:
            await WRITES[call](client, None)
        errors = caught.value.failed.values() if isinstance(caught.value, BatchError) else [caught.value]
        assert all(isinstance(error, Unavailable) for error in errors)
        address = client._core.live().cluster.nodes["n0"].address
        assert {str(error) for error in errors} == {f"no node is reachable at {address}"}


@pytest.mark.parametrize("call", ["delete", "put_many", "incr"])
async def test_write_lost_with_its_link_is_retried_after_reconnecting(call: str) -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client(coordinated=True, timeout=8)
        lost: list[str] = []

        def rule(src: str, dst: str, message: object) -> tuple[float, ...] | None:
            if src != "client" or lost or not isinstance(message, Put | Delete | Update | ReplicaPut):
                return None
            lost.append(dst)
            return tuple(LOST)

        cluster.rule(rule)
        pending = asyncio.ensure_future(WRITES[call](client, None))
        await until(lambda: lost)
        cluster.network.cut(client._core.live().cluster.nodes[lost[0]].links[0])
        assert await pending in (False, 1) or call == "put_many"


async def test_slow_cluster_discovery_does_not_count_as_a_stall() -> None:
    """The first call would get more time than its caller allows."""
    async with Cluster(3) as cluster:
        cluster.rule(lambda src, dst, message: (0.5,) if isinstance(message, Hello) and dst == "client" else None)
        client = await cluster.client()
        cluster.rule(lambda src, dst, message: LOST if src == "client" else None)
        clock = asyncio.get_running_loop().time
        began = clock()
        with pytest.raises((OutcomeUnknown, Unavailable)):
            await client.put("k", b"1", timeout=0.3)
        assert clock() - began < 0.5


@pytest.mark.parametrize("stall_s", [0.5, 2.5])
@pytest.mark.parametrize("call", ["get", "scan"])
async def test_a_read_survives_a_blocked_event_loop(call: str, stall_s: float) -> None:
    async with Cluster(1) as cluster:
        client = await cluster.client()
        await client.put("k", b"1")
        cluster.rule(lambda src, dst, message: (0.01,) if dst == "client" else None)
        pending = asyncio.ensure_future(getattr(client, call)("k"))
        await asyncio.sleep(0.005)
        stand_still(stall_s)
        assert await pending
