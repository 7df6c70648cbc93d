"""Fault isolation: a bad argument, callback or reply, or a bug in the client, fails only the call it belongs to. Every
call finishes by its deadline."""

from __future__ import annotations

import asyncio
import enum
import logging
from collections.abc import Callable, Iterator
from typing import Any
from unittest import mock

import numpy
import pytest
from cluster import WAIT_S, Cluster
from waiting import until

from agi.core.dht import (
    Consistency,
    DHTClient,
    DHTError,
    Fence,
    InvalidRequest,
    InvalidValue,
    MemberStatus,
    OutcomeUnknown,
    Unavailable,
)
from agi.core.dht.client.batching import direct_reads, dispatcher
from agi.core.dht.client.batching.batch import Batch
from agi.core.dht.client.cluster.member_states import MemberStates
from agi.core.dht.protocol.wire.messages import Message, ReplicaPut, ReplicaPutReply, ReplicaRead, ReplicaReadReply


class Text(str):
    """A str subclass whose methods raise."""

    def encode(self, *_: object) -> bytes:
        raise RuntimeError("not today")

    __str__ = __format__ = upper = encode  # type: ignore[assignment]


class Octets(bytes):
    def __bytes__(self) -> bytes:
        raise RuntimeError("not today")

    __len__ = __iter__ = __bytes__  # type: ignore[assignment]


class Number(int):
    def __index__(self) -> int:
        raise RuntimeError("not today")

    __int__ = __mul__ = __add__ = __index__  # type: ignore[assignment]


class Named(enum.StrEnum):
    KEY = "k"


NUMBERS = [Number(2), numpy.int64(2), numpy.uint8(2)]
CALLS: dict[str, Callable[[DHTClient], Any]] = {
    "put": lambda c: c.put(Text("k"), Octets(b"v")),
    "put of numpy's bytes": lambda c: c.put(numpy.str_("k"), numpy.array([b"v"])[0]),
    "put of a buffer": lambda c: c.put("k", memoryview(bytearray(b"v"))),  # type: ignore[arg-type]
    "put under an enum's key": lambda c: c.put(Named.KEY, b"v"),
    "put if absent": lambda c: c.put(Text("k"), Octets(b"v"), if_absent=True),
    "put_many": lambda c: c.put_many({Text("k"): Octets(b"v"), "l": numpy.bytes_(b"v")}),
    "compare_and_set": lambda c: c.compare_and_set(Text("k"), None, Octets(b"v")),
    "update": lambda c: c.update(Text("k"), lambda _: Octets(b"v")),
    "put at a level": lambda c: c.put("k", b"v", consistency=Text("all")),
    **{f"put with a ttl of {type(n)}": lambda c, n=n: c.put("k", b"v", ttl_seconds=n) for n in NUMBERS},
    **{f"put with a timeout of {type(n)}": lambda c, n=n: c.put("k", b"v", timeout=n) for n in NUMBERS},
    **{f"put under a fence of {type(n)}": lambda c, n=n: c.put("k", b"v", fence=Fence("l", n)) for n in NUMBERS},
}


@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
async def test_subclasses_and_numpy_scalars_are_accepted_as_their_values(call: Callable[[DHTClient], Any]) -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        async with asyncio.timeout(WAIT_S):
            neighbours = [asyncio.create_task(client.put("n", b"1")), asyncio.create_task(client.incr("i"))]
            await call(client)
            assert await client.get("k") == b"v"
            assert await neighbours[0]
            assert await neighbours[1] == 1


async def test_other_numeric_types_work_in_counters_and_comparisons() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        for number in NUMBERS:
            await client.incr("n", number)
        assert await client.get("n") == b"6"
        version = await client.put("k", b"1")
        assert await client.put("k", b"2", if_version=numpy.int64(version)) > version
        assert await client.scan("k", numpy.int64(1)) == [("k", b"2")]
        assert [pair async for pair in client.iterate(page_size=Number(1))] == [("k", b"2"), ("n", b"6")]
        assert Fence("l", numpy.int64(3)) == Fence("l", 3)


async def test_objects_that_only_pose_as_values_are_refused() -> None:
    released = memoryview(b"v")
    released.release()
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        neighbour = asyncio.create_task(client.put("n", b"1"))
        for value in (mock.Mock(spec=bytes), released, numpy.zeros(2)):
            with pytest.raises(InvalidValue):
                await client.put("k", value)
        for key in (mock.Mock(spec=str), numpy.int64(1)):
            with pytest.raises(InvalidRequest):
                await client.put(key, b"v")
        for timeout in (mock.Mock(spec=int), [], numpy.nan):
            with pytest.raises(InvalidRequest):
                await client.get("k", timeout=timeout)
        assert await neighbour
        assert await client.get("k") is None


async def test_an_iterator_that_raises_half_way_writes_nothing() -> None:
    def pairs() -> Iterator[tuple[str, bytes]]:
        yield "a", b"1"
        raise LookupError("the source is gone")

    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        for call in (client.put_many(pairs()), client.delete_many(key for key, _ in pairs())):
            with pytest.raises(LookupError, match="source"):
                await call
        assert await client.get("a") is None


async def test_an_unserializable_request_fails_only_itself(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Injects a bug into the client. Other calls in the same loop iteration, and all later calls, still succeed."""
    async with Cluster(3) as cluster:
        client = await cluster.client(coordinated=True)
        await client.put("a", b"1")
        encode = dispatcher.encode

        def faulty(message: Message) -> bytes:
            if isinstance(message, ReplicaRead) or b"bad" in getattr(message, "keys", ()):
                raise TypeError("no such type")
            return encode(message)

        for module in (dispatcher, direct_reads):
            monkeypatch.setattr(module, "encode", faulty)
        async with asyncio.timeout(WAIT_S):
            bad = asyncio.create_task(client.put("bad", b"1"))
            good = [client.delete("a"), client.incr("n"), client.put("b", b"1", timeout=5)]
            assert all(await asyncio.gather(*good))
            with pytest.raises(DHTError, match="could not send the request: TypeError: no such type"):
                await bad
            with pytest.raises(DHTError, match="could not send"):
                await client.get("b")
        monkeypatch.undo()
        assert await client.get("b") == b"1"
        assert not client._core.live().dispatcher.reads.in_flight
        assert "could not be sent" in caplog.text


async def test_a_bug_in_reply_handling_fails_no_other_call(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()

        def answer_and_fail(batch: Batch) -> bool:
            batch.fail(Unavailable("few"))
            raise TypeError("too late")

        monkeypatch.setattr(client._core.live().dispatcher.reads, "start", answer_and_fail)
        async with asyncio.timeout(WAIT_S):
            found = await asyncio.gather(client.get("a", timeout=5), client.delete("b"), return_exceptions=True)
        assert isinstance(found[0], Unavailable)
        assert found[1] is False


async def test_deadlines_are_enforced_when_a_periodic_check_raises(caplog: pytest.LogCaptureFixture) -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        live = client._core.live()
        with mock.patch.object(live.dispatcher.puts, "owing", side_effect=KeyError("n9")):
            cluster.rule(lambda src, dst, m: [] if src == "client" and isinstance(m, ReplicaPut) else None)
            cluster.rule(lambda src, dst, m: [] if src == "client" and type(m).__name__ == "Put" else None)
            async with asyncio.timeout(WAIT_S):
                for _ in range(2):
                    with pytest.raises(OutcomeUnknown):
                        await client.put("k", b"1", timeout=0.3)
        assert "a periodic check of in-flight requests failed" in caplog.text


async def test_a_malformed_reply_is_retried_at_another_node() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        await client.put("k", b"1")
        spoilt: list[str] = []

        def spoil(src: str, dst: str, message: Any) -> None:
            if isinstance(message, ReplicaReadReply) and dst == "client":
                message.records = [b"no record"] * len(message.records)
            elif isinstance(message, ReplicaPutReply):
                message.superseded = [(99, 1)]
            else:
                return
            spoilt.append(src)

        cluster.rule(spoil)
        async with asyncio.timeout(WAIT_S):
            assert await client.get("k") == b"1"
            assert len(spoilt) == 2
            assert await client.put("k", b"2")
            assert len(spoilt) > 2
            assert await client.get("k", consistency="ALL") == b"2"


async def test_deadlines_are_enforced_in_a_busy_event_loop() -> None:
    """Every loop iteration is late, which the client cannot tell from a stall with unread replies."""
    async with Cluster(3) as cluster:
        client = await cluster.client()
        loop = asyncio.get_running_loop()
        cluster.rule(lambda src, dst, m: [] if src == "client" and type(m).__name__ not in ("Ping", "Pong") else None)
        calls = [asyncio.create_task(call) for call in (client.put("k", b"1"), client.get("k"), client.incr("n"))]
        for _ in range(40):  # This takes 8 s, and a call has 2.
            loop.take(0.2)  # type: ignore[attr-defined]  # of still_time.py
            await asyncio.sleep(0)
        assert all(call.done() and isinstance(call.exception(), DHTError) for call in calls)


async def test_a_failing_callback_does_not_stop_topology_refresh() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        heard: list[str] = []

        def fail(name: str, status: MemberStatus) -> None:
            heard.append(name)
            raise (ValueError if len(heard) % 2 else asyncio.CancelledError)

        client.on_member_status(fail)
        client.on_member_status(lambda name, status: heard.append(f"{name} {status.name}"))
        client._members.learn([{"node_id": name, "status": "SUSPECT"} for name in "ab"])
        assert heard == ["a", "a SUSPECT", "b", "b SUSPECT"]
        live = client._core.live()
        live.topology._etag = b""
        with mock.patch.object(live.topology, "adopt", side_effect=[KeyError("state"), None]) as adopt:
            live.cluster.outdated.set()
            await until(lambda: adopt.call_count == 1)
            live.cluster.outdated.set()
            await until(lambda: adopt.call_count == 2)  # The first response was invalid, so the client polls again.


def test_an_unknown_member_status_is_ignored(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.ERROR)
    heard: list[tuple[str, MemberStatus]] = []
    states = MemberStates()
    states.on_status(lambda *told: heard.append(told))
    states.learn([{"node_id": "a", "status": "RESTING"}, {"node_id": "b", "status": "DEAD"}])
    assert heard == [("b", MemberStatus.DEAD)]


async def test_cancelling_one_call_does_not_affect_its_batch() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        calls = [asyncio.create_task(client.put(f"k{i}", b"%d" % i)) for i in range(20)]
        await asyncio.sleep(0)
        for call in calls[::2]:
            call.cancel()
        results = await asyncio.gather(*calls, return_exceptions=True)
        assert [type(result) for result in results] == [asyncio.CancelledError, int] * 10
        assert await client.get("k1", consistency=Consistency.ALL) == b"1"
