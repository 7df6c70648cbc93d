"""Puts that a client sends to all replicas itself."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Any

import pytest
from cluster import CLOCK, LOST, Cluster
from waiting import until

from agi.core.dht.client.batching.direct_puts import BYTES_MAX
from agi.core.dht.client.batching.versions import APART_MS
from agi.core.dht.client.timing import PUT_LATE_S
from agi.core.dht.errors import ClockSkew, DHTError, InvalidKey, InvalidRequest, StaleEpoch, from_wire
from agi.core.dht.protocol.formats.record import HEADER, REGISTERED, created_ms_of, expires_ms_of, hlc_of
from agi.core.dht.protocol.hlc import from_ms, physical_ms
from agi.core.dht.protocol.wire.messages import Message, Put, ReplicaDelete, ReplicaPut, ReplicaPutReply, Update
from agi.core.dht.runtime.clock import SystemClock
from agi.core.dht.types import BATCH_BYTES_MAX, KEY_BYTES_MAX, VALUE_BYTES_MAX

SOON_S = PUT_LATE_S / 2
"""This is long before the client gives up on a replica."""


def sent(cluster: Cluster) -> list[tuple[str, ReplicaPut | Put | Update]]:
    """Returns the list to which the client's puts are added, as (destination, message)."""
    seen: list[tuple[str, ReplicaPut | Put | Update]] = []

    def rule(src: str, dst: str, message: Message) -> Sequence[float] | None:
        if src == "client" and isinstance(message, ReplicaPut | Put | Update):
            seen.append((dst, message))
        return None

    cluster.rule(rule)
    return seen


def silent(cluster: Cluster, *names: str) -> Callable[[], None]:
    """Drops these nodes' answers to direct puts."""
    return cluster.rule(lambda src, dst, m: LOST if src in names and isinstance(m, ReplicaPutReply) else None)


def versions(cluster: Cluster, key: str) -> set[int]:
    """Returns the versions at all replicas. 0 stands for a missing record."""
    held = cluster.held(key)
    return {0 if held[i] is None else hlc_of(held[i] or b"") for i in cluster.holders(key)}


async def test_single_put_is_sent_immediately_and_later_ones_share_frames() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        await client.put("k", b"0")
        seen = sent(cluster)
        for _ in range(2):
            await asyncio.gather(*(client.put(f"k{i}", b"1") for i in range(9)))
        assert [len(message.keys) for _, message in seen if isinstance(message, ReplicaPut)] == 3 * [1] + 3 * [
            8
        ] + 3 * [9]


async def test_all_replicas_get_the_same_record_from_the_client() -> None:
    async with Cluster(5) as cluster:
        client = await cluster.client()
        seen = sent(cluster)
        first = await client.put("k", b"1", ttl_seconds=60)
        assert sorted(dst for dst, _ in seen) == sorted(f"n{i}" for i in cluster.holders("k"))
        assert all(isinstance(message, ReplicaPut) for _, message in seen)
        await until(lambda: versions(cluster, "k") == {first})
        held = {cluster.held("k")[i] for i in cluster.holders("k")}
        [record] = held
        assert record is not None
        assert record[HEADER:] == b"1"
        assert 55_000 < expires_ms_of(record) - physical_ms(first) < 61_000
        second = await client.put("k", b"2")
        await until(lambda: versions(cluster, "k") == {second})
        entry = await client.get_entry("k")
        assert entry is not None
        assert second > first
        assert (entry.value, entry.version, entry.expires_ms) == (b"2", second, None)
        assert entry.created_ms == created_ms_of(record)  # It is still the same key.


@pytest.mark.parametrize("ahead_ms", [0, 2_400, -3_600_000])
async def test_versions_follow_the_clocks_of_most_replicas(ahead_ms: int) -> None:
    """A put that begins after another has ended gets a higher version, at any client and with any one clock wrong."""
    async with Cluster(3) as cluster:
        cluster.clocks[0].ahead_ms = ahead_ms
        clients = [await cluster.client() for _ in range(3)]
        for i, client in enumerate(clients):
            version = await client.put(f"k{i}", b"1")
            assert -1_000 < physical_ms(version) - cluster.clocks[1].wall_ms() < 1_000
        last = 0
        for turn in range(60):
            version = await clients[turn % 3].put("k", b"%d" % turn)
            assert version > last
            last = version


async def test_many_quick_puts_do_not_push_the_clocks_ahead() -> None:
    """Each version comes back to the client as a node's clock, and so decides its next one."""
    async with Cluster(3) as cluster:
        client = await cluster.client()
        for _ in range(2_000):
            version = await client.put("k", b"v")
        assert physical_ms(version) - cluster.clocks[0].wall_ms() < 50


async def test_direct_put_gets_a_higher_version_than_earlier_coordinated_puts() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        cluster.see_ahead(0, 2_000)  # Only this node knows of that version, as a coordinator.
        seen = sent(cluster)
        for turn in range(6):
            first = await client.put("k", b"%d" % turn, consistency="ALL")
            seen.clear()
            assert await client.put("k", b"%d again" % turn) > first
            assert {type(message) for _, message in seen} == {ReplicaPut}


async def test_superseded_put_is_rewritten_by_a_coordinator() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        ahead = cluster.clocks[0].wall_ms() + 2_000
        for i in range(3):
            cluster.plant(i, "b", b"newer", at_ms=ahead)
        seen = sent(cluster)
        given = await client.put_many({"a": b"1", "b": b"2", "c": b"3"})
        assert given["b"] > from_ms(ahead) > max(given["a"], given["c"])
        assert [message.keys for _, message in seen if isinstance(message, Put)] == [[b"b"]]
        assert await client.get_many(["a", "b", "c"]) == {"a": b"1", "b": b"2", "c": b"3"}


async def test_put_to_a_register_goes_through_its_coordinator() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        first = await client.put("k", b"1", if_absent=True)
        seen = sent(cluster)
        second = await client.put("k", b"2")
        assert isinstance(seen[-1][1], Update)
        assert second > first
        seen.clear()
        second = await client.put("k", b"2")
        assert [type(message) for _, message in seen] == [Update]  # The client knows the register now.
        assert await client.put("k", b"3", if_version=second) > second
        assert await client.get("k") == b"3"
        assert await client.put_many({"k": b"4", "plain": b"1"})
        assert await client.get("k") == b"4"
        assert await client.delete_many(["k", "plain", "nothing"]) == {"k": True, "plain": True, "nothing": False}
        assert await client.delete("k") is False


@pytest.mark.parametrize("heard", [True, False])
async def test_replica_that_missed_a_put_gets_it_from_a_coordinator(heard: bool) -> None:
    """The replica may have the put, and only its answer is lost."""
    async with Cluster(3) as cluster:
        client = await cluster.client()
        kind = ReplicaPutReply if heard else ReplicaPut
        cluster.rule(lambda src, dst, m: LOST if "n2" in (src, dst) and isinstance(m, kind) else None)
        seen = sent(cluster)
        began = CLOCK.monotonic()
        given = await client.put_many({"a": b"1", "b": b"2"})
        assert CLOCK.monotonic() - began < SOON_S
        assert not any(isinstance(message, Put) for _, message in seen)
        await until(lambda: versions(cluster, "a") == {given["a"]} and versions(cluster, "b") == {given["b"]})
        assert len({*cluster.held("a")}) == len({*cluster.held("b")}) == 1
        await until(lambda: any(isinstance(message, Put) and dst != "n2" for dst, message in seen))


async def test_a_replica_that_dies_gets_a_hint() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        await client.put("k", b"0")
        away = silent(cluster, "n2")
        cluster.rule(lambda src, dst, m: LOST if dst == "n2" and isinstance(m, ReplicaPut) else None)
        version = await client.put("k", b"1")
        await cluster.down(2)
        await until(lambda: any(len(node.handoff.hints) for node in cluster.living()))
        away()
        await cluster.up(2)
        await until(lambda: versions(cluster, "k") == {version})


async def test_put_is_idempotent_when_a_coordinator_resends_it() -> None:
    """Too few answers come, so a coordinator sends the put to the replicas again."""
    async with Cluster(3) as cluster:
        client = await cluster.client(timeout=8.0)
        cluster.rule(lambda src, dst, m: (0.0, 0.01) if isinstance(m, ReplicaPut | ReplicaPutReply) else None)
        silent(cluster, "n0", "n1")
        seen = sent(cluster)
        given = await client.put_many({"a": b"1", "b": b"2"}, ttl_seconds=60)
        [told] = [message for _, message in seen if isinstance(message, Put)]
        assert told.versions == list(given.values())
        await until(lambda: all(versions(cluster, key) == {version} for key, version in given.items()))
        assert all(len({*cluster.held(key)}) == 1 for key in given)


async def test_retried_put_does_not_overwrite_a_later_write() -> None:
    """The put was stored before another one arrived. The replicas remember that, so it is not written again."""
    async with Cluster(3) as cluster:
        client = await cluster.client(timeout=8.0)
        other = await cluster.client(host="other")
        silent(cluster, "n0", "n1")
        put = asyncio.ensure_future(client.put("k", b"mine"))
        await until(lambda: 0 not in versions(cluster, "k"))
        cluster.rule(lambda src, dst, m: (0.0,) if dst == "other" else None)
        await other.put("k", b"later")
        assert await put < (await other.get_entry("k")).version
        assert await other.get("k") == b"later"


async def test_background_repair_of_a_put_does_not_overwrite_a_later_put() -> None:
    """This holds even if the client is configured to retry calls with an unknown outcome."""
    async with Cluster(3) as cluster:
        client = await cluster.client(retry_unknown=True)
        heard = silent(cluster, "n2")
        seen = sent(cluster)
        await client.put("k", b"1")
        last = await client.put("k", b"2")
        await until(lambda: sum(isinstance(message, Put) for _, message in seen) == 2)
        heard()
        await until(lambda: not client._core.live().dispatcher.coordinated)
        assert versions(cluster, "k") == {last}
        assert await client.get("k") == b"2"


async def test_after_a_failure_all_puts_use_coordinators_for_a_while(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agi.core.dht.client.batching.direct_puts.DETOUR_S", 0.3)
    async with Cluster(4) as cluster:
        client = await cluster.client()
        heard = silent(cluster, "n0", "n1", "n2", "n3")
        await client.put("k", b"1")
        heard()
        await client.stats()  # The client has now heard from all nodes again.
        seen = sent(cluster)
        await client.put("k", b"2")
        assert [type(message) for _, message in seen] == [Put]
        await asyncio.sleep(0.4)
        seen.clear()
        await client.put("k", b"3")
        assert {type(message) for _, message in seen} == {ReplicaPut}


async def test_puts_that_cannot_use_the_fast_path() -> None:
    async with Cluster(5) as cluster:
        client = await cluster.client()
        seen = sent(cluster)

        async def directly(**options: Any) -> bool:
            seen.clear()
            await client.put_many({"k": b"1"}, **options)
            return {type(message) for _, message in seen} == {ReplicaPut}

        assert await directly()
        assert not await directly(consistency="ALL")
        seen.clear()
        await client.put("k", b"x" * (BYTES_MAX + 1))
        await client.put_many({f"k{i}": b"1" for i in range(40)})  # These keys have several replica sets.
        assert not any(isinstance(message, ReplicaPut) and len(message.keys) > 1 for _, message in seen)
        assert any(isinstance(message, Put) for _, message in seen)
        cluster.see_ahead(cluster.holders("k")[0], APART_MS + 1000)
        assert await directly()  # The client knows now how far the clocks are apart.
        await until(lambda: not client._core.live().dispatcher.puts.pending)
        assert not await directly(ttl_seconds=60)


async def test_puts_with_a_ttl_use_the_fast_path_on_a_machine_that_was_suspended() -> None:
    class Resumed(SystemClock):
        def boottime(self) -> float:
            return super().boottime() + 3600

    async with Cluster(3) as cluster:
        client = await cluster.client(clock=Resumed())
        seen = sent(cluster)
        await client.put("k", b"1", ttl_seconds=600)
        assert {type(message) for _, message in seen} == {ReplicaPut}
        entry = await client.get_entry("k")
        assert entry.expires_ms - cluster.clocks[0].wall_ms() == pytest.approx(550_000, abs=60_000)


async def test_large_batches_go_directly_to_nodes_of_this_machine() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        seen = sent(cluster)
        nodes = list(client._core.live().cluster.nodes.values())
        for near, size, directly in (
            (3, BYTES_MAX + 1, True),
            (3, BATCH_BYTES_MAX + 1, False),
            (2, BYTES_MAX + 1, False),
        ):
            for at, node in enumerate(nodes):
                for link in node.links:
                    link.peer = "127.0.0.1:8000" if at < near else "10.0.0.1:8000"
            seen.clear()
            await client.put("k", b"x" * size)
            assert any(isinstance(message, ReplicaPut) for _, message in seen) == directly


async def test_bad_requests_change_nothing() -> None:
    async with Cluster(3) as cluster:
        wire = await cluster.wire(0)
        now = from_ms(cluster.clocks[0].wall_ms())

        async def refused(kind: type[DHTError], **wrong: Any) -> None:
            request: dict[str, Any] = {"first": now, "keys": [b"k"], "values": [b"v"], "epoch": 1, "writer": 1, **wrong}
            reply = await wire.ask(ReplicaPut(id=0, trace="t", **request))
            assert reply.error is not None
            assert type(from_wire(*reply.error)) is kind

        await refused(InvalidRequest, keys=[], values=[])
        await refused(InvalidRequest, values=[])
        await refused(InvalidRequest, values=[b"x" * (VALUE_BYTES_MAX + 1)])
        await refused(InvalidKey, keys=[b""])
        await refused(InvalidKey, keys=[b"k" * (KEY_BYTES_MAX + 1)])
        for first in (0, -1, REGISTERED - 1, REGISTERED, 1 << 63):
            await refused(InvalidRequest, first=first)
        for wrong in ({"writer": -1}, {"expires_ms": -1}, {"expires_ms": 1 << 63}):
            await refused(InvalidRequest, **wrong)
        await refused(ClockSkew, first=now + from_ms(3_600_000))
        await refused(StaleEpoch, epoch=0)
        assert not wire.closed
        assert cluster.stores[0].read([b"k", b"k" * (KEY_BYTES_MAX + 1)]) == [None, None]
        for told in ([now, now + 1], [REGISTERED], [0]):
            reply = await wire.ask(Put(0, 2, 1000, [b"k"], [b"v"], versions=told, writer=1))
            assert reply.error is not None
            assert type(from_wire(*reply.error)) is InvalidRequest
        assert cluster.stores[0].read([b"k"]) == [None]


async def test_nodes_with_outstanding_replies_are_listed_in_send_order() -> None:
    """The order does not depend on the places of objects in memory, because a simulated run must replay."""
    async with Cluster(5) as cluster:
        client = await cluster.client()
        seen = sent(cluster)
        silent(cluster, *cluster.names)
        puts = []
        for i in range(1, 3):  # Concurrent keys are batched and go through a coordinator.
            puts.append(asyncio.create_task(client.put(f"k{i}", b"v")))
            await until(lambda: len(seen) == 3 * len(puts))
        owing = client._core.live().dispatcher.puts.owing(CLOCK.monotonic())
        assert [node.node_id for node in owing] == list(dict.fromkeys(name for name, _ in seen))
        for put in puts:
            put.cancel()


async def test_retried_delete_reports_the_value_that_only_its_first_attempt_found() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        await client.put("other", b"1")  # The client knows the replicas now.
        cluster.plant(0, "k", b"1", at_ms=1)
        cluster.rule(lambda src, dst, m: LOST if isinstance(m, ReplicaDelete) and dst != "n0" else None)
        assert await client.delete("k") is True
        assert await client.get("k") is None


@pytest.mark.parametrize("connects_first", [False, True])
async def test_a_ttl_counts_from_the_wall_clock_although_versions_are_ahead(connects_first: bool) -> None:
    async with Cluster(3) as cluster:
        early = await cluster.client()
        for i in range(3):
            cluster.see_ahead(i, 7_200_000)
        client = early if connects_first else await cluster.client()
        await client.put("k", b"0")
        await until(lambda: not client._core.live().dispatcher.puts.pending)
        await client.put("k", b"1", ttl_seconds=600)
        await client.put("large", b"1", ttl_seconds=600)
        await client.put("large", bytes(VALUE_BYTES_MAX + 1), keep_ttl=True)
        for key in ("k", "large"):
            entry = await client.get_entry(key)
            assert entry is not None
            assert entry.expires_ms is not None
            assert 500_000 < entry.expires_ms - cluster.clocks[0].wall_ms() < 610_000
