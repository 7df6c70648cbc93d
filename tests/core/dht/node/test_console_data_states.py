"""The console's data and the metrics tell none from unknown, stale and more than shown. Time is virtual."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable
from typing import Any
from unittest import mock

import msgspec
import pytest
from cluster import CLOCK, LOST, Cluster
from still_time import StillLoop
from waiting import until

from agi.core.dht import DHTClient, Unavailable
from agi.core.dht.client.api.base import core_of
from agi.core.dht.node import queue_stats
from agi.core.dht.node.http import console as module
from agi.core.dht.node.http import console_viewer
from agi.core.dht.node.http.console import Console
from agi.core.dht.node.http.console_source import NodeSource
from agi.core.dht.node.http.prometheus import NodeSamples
from agi.core.dht.node.http.server import PageRequest
from agi.core.dht.node.node import ClusterNode
from agi.core.dht.node.replication_status import lag_s
from agi.core.dht.protocol.access import Permissions, Principal
from agi.core.dht.protocol.wire.messages import Query, RegisterAccept, RegisterAccepted

ANN = Principal("dht", "user", "ann")


def run(scenario: Callable[[Cluster, DHTClient], Awaitable[None]], nodes: int = 3, **settings: object) -> None:
    async def main() -> None:
        async with Cluster(nodes, factor=min(nodes, 3), settings=settings) as cluster, asyncio.timeout(900):
            await scenario(cluster, await cluster.client())

    with asyncio.Runner(loop_factory=StillLoop) as runner:
        runner.run(main())


async def panel(console: Console | Cluster, name: str, query: str = "", who: Principal | None = None) -> Any:
    if isinstance(console, Cluster):
        console = Console(NodeSource(console.node(0)), CLOCK)
    answer = await console(PageRequest(f"/console/{name}", query, {"host": "localhost"}, "127.0.0.1", who))
    assert answer is not None
    return msgspec.json.decode(answer.body)


def metric(node: ClusterNode, name: str) -> dict[str, float]:
    (family,) = (family for family in NodeSamples(node, None).collect() if family.name == name)
    return {"".join(sample.labels.values()): sample.value for sample in family.samples}


def lag(cluster: Cluster) -> float:
    return max(map(lag_s, cluster.living()))


async def transfer(tx: Any) -> None:
    await tx.get_many(["a", "b", "only read"])
    tx.put("a", b"1")
    tx.put("b", b"2")


async def lock(client: DHTClient) -> None:
    async with client.lock("nightly"):
        pass


WRITES: dict[str, Callable[[DHTClient], Awaitable[object]]] = {
    "put": lambda client: client.put("k", b"v"),
    "delete": lambda client: client.delete("k"),
    "counter": lambda client: client.incr("n"),
    "update": lambda client: client.update("k", lambda old: (old or b"") + b"x"),
    "transaction": lambda client: client.transact(transfer),
    "job": lambda client: client.queue("jobs").add(b"job"),
    "lock": lock,
}


@pytest.mark.parametrize("kind", WRITES)
def test_lag_is_the_age_of_the_first_missed_write_of_any_kind(kind: str) -> None:
    async def scenario(cluster: Cluster, client: DHTClient) -> None:
        await WRITES[kind](client)
        await asyncio.sleep(1)
        assert lag(cluster) == 0
        await cluster.down(2)
        await client.get("unwritten", consistency="LINEARIZABLE")
        await asyncio.sleep(1)
        assert lag(cluster) == 0, "a read is not a missed write"
        for _ in range(4):
            await WRITES[kind](client)
            await asyncio.sleep(1)
        assert 4 <= lag(cluster) < 5
        await cluster.up(2)
        await until(lambda: lag(cluster) == 0)

    run(scenario, **{"dht.repair.interval_ms": 60_000})


@pytest.mark.parametrize(("kind", "delays", "lags"), [(RegisterAccept, LOST, True), (RegisterAccepted, (2.0,), False)])
def test_a_connected_replica_lags_until_it_has_answered_or_been_repaired(kind: type, delays: Any, lags: bool) -> None:
    async def scenario(cluster: Cluster, client: DHTClient) -> None:
        await asyncio.sleep(3)
        slow = cluster.node(0).up(b"n")[-1]
        restore = cluster.rule(lambda *sent: delays if slow in sent[:2] and isinstance(sent[2], kind) else None)
        await client.incr("n")
        await asyncio.sleep(1.5)
        assert lag(cluster) > 0
        restore()
        await asyncio.sleep(1)
        assert (lag(cluster) > 0) == lags
        await asyncio.sleep(40 * lags)
        assert lag(cluster) == 0

    run(scenario, **{"dht.repair.interval_ms": 15_000})


@pytest.mark.parametrize("nodes", [1, 3])
def test_a_transaction_counts_as_one_call(nodes: int) -> None:
    async def scenario(cluster: Cluster, client: DHTClient) -> None:
        other = await cluster.client()
        await asyncio.gather(*(each.transact(transfer) for each in (client, other) * 3))
        await client.transact(lambda tx: tx.get_many(["a", "b", "c"]))
        with pytest.raises(Unavailable):
            await client.transact(lambda tx: asyncio.sleep(9), timeout=1)
        for each in (client, other):
            await core_of(each).report(1)
        await asyncio.sleep(5)
        for name, expected in {
            "dht_client_operations": {"update": 7, "get_many": 1},
            "dht_client_keys": {"update": 12, "get_many": 3},
            "dht_client_failures": {"update": 1},
        }.items():
            found = [metric(node, name) for node in cluster.living()]
            totals = {kind: sum(each[kind] for each in found) for kind in found[0]}
            assert {kind: total for kind, total in totals.items() if total} == expected

    run(scenario, nodes)


def test_no_panel_claims_to_be_complete_without_a_quorum() -> None:
    async def scenario(cluster: Cluster, client: DHTClient) -> None:
        async def doubted() -> list[str]:
            names = ("state", "hour", "slow", "queues", "locks", "search", "keys", "value")
            found = {name: await panel(cluster, name, "key=k") for name in names}
            return [name for name, each in found.items() if each.get("error") or each.get("unanswered")]

        assert await doubted() == []
        await cluster.down(1)
        await cluster.down(2)
        assert await doubted() == ["state", "hour", "slow", "queues", "locks", "search", "keys", "value"]
        await cluster.up(1)
        await cluster.up(2)
        assert await doubted() == []

    run(scenario)


def test_prefix_counts_are_incomplete_once_some_keys_have_no_live_replica() -> None:
    async def scenario(cluster: Cluster, client: DHTClient) -> None:
        for place in (1, 2, 3):
            assert "unanswered" not in await panel(cluster, "prefixes")
            await cluster.down(place)
        assert (await panel(cluster, "prefixes"))["unanswered"] == ["n1", "n2", "n3"]

    run(scenario, 4)


@pytest.mark.parametrize(("survivor", "lost", "led"), [(0, (1, 2), 3), (1, (0, 2), 0)])
def test_queue_metrics_are_unknown_during_an_outage_and_return_after_it(survivor: int, lost: Any, led: int) -> None:
    async def scenario(cluster: Cluster, client: DHTClient) -> None:
        node = cluster.node(survivor)
        names = ["a", "b", "c"]
        console = Console(NodeSource(node), CLOCK)
        assert metric(node, "dht_queues_discovered") == {"": 0}
        for name in names:
            await client.queue(name).add(b"job")
        await asyncio.sleep(queue_stats.POLL_S + 1)
        own = metric(node, "dht_queue_waiting")
        assert len(own) == led
        assert metric(node, "dht_queues_discovered") == {"": 1}
        for place in lost:
            await cluster.down(place)
        assert metric(node, "dht_queues_discovered") == {"": 0}
        await asyncio.sleep(queue_stats.STALE_AFTER_S)
        ages = metric(node, "dht_queue_stats_age_seconds")
        assert sorted(ages) == names
        assert {name for name in ages if ages[name] < math.inf} == own.keys()
        assert metric(node, "dht_queue_waiting") == {}
        rows = (await panel(console, "queues"))["queues"]
        assert len(rows) == len(names)
        assert all(row["age_s"] > queue_stats.STALE_AFTER_S if row["name"] in own else len(row) == 1 for row in rows)
        for place in lost:
            await cluster.up(place)
        await asyncio.sleep(queue_stats.POLL_S + 1)
        assert sum(sum(metric(each, "dht_queue_waiting").values()) for each in cluster.living()) == len(names)
        found = await panel(console, "queues")
        assert found["complete"]
        assert [row["waiting"] for row in found["queues"]] == [1] * len(names)

    run(scenario)


def test_lists_are_filtered_before_they_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    permissions = Permissions(read=(b"z:", b"z:1", b"queue:z:"), lock=(b"z",))
    monkeypatch.setattr(NodeSource, "reads", lambda self, who, key: permissions.reads(key))
    monkeypatch.setattr(NodeSource, "readable", lambda self, who: permissions.readable)
    for name in ("LOCKS_MAX", "KEYS_MAX", "PREFIXES_MAX", "QUEUES_MAX"):
        monkeypatch.setattr(module, name, 2)
    monkeypatch.setattr(console_viewer, "SCAN_LIMIT_MAX", 2)
    monkeypatch.setattr(queue_stats, "QUEUES_MAX", 2)

    async def scenario(cluster: Cluster, client: DHTClient) -> None:
        for name in "abcz":
            async with client.lock(f"free {name}"):
                await client.queue(name).add(b"job")
            await client.put_many({f"{name}:{number}": b"" for number in range(3 if name == "z" else 9)})
        async with client.lock("z"):
            found = await panel(cluster, "locks")
            assert ([lock["name"] for lock in found["locks"]], found["all"]) == (["z"], True)
            with mock.patch.object(console_viewer, "LISTING_TIME_LIMIT_S", -1):
                assert await panel(cluster, "locks") == {"locks": [], "all": False}
            async with client.lock("a"), client.lock("b"):
                assert not (await panel(cluster, "locks"))["all"]
                assert len((await panel(cluster, "locks", who=ANN))["locks"]) == 1
        keys = []
        after = "r"
        while after:
            page = await panel(cluster, "keys", f"after={after}", ANN)
            keys.append(page["keys"])
            after = page["next"]
        assert keys == [["z:0", "z:1"], ["z:2"]]
        node = cluster.node(0)
        await node.queue_stats.poll()
        for name, field, last in (("queues", "name", "z"), ("prefixes", "prefix", "z:")):
            everyone = await panel(cluster, name)
            ann = await panel(cluster, name, who=ANN)
            assert len(everyone[name]) == 2
            assert everyone["more"] >= 2
            assert last not in [r[field] for r in everyone[name]]
            assert [row[field] for row in ann[name]] == [last]
            assert not ann["more"]
        assert metric(node, "dht_queues_omitted") == {"": 2}
        assert [row.name for row in node.queue_stats.readable(permissions.reads)[0]] == ["z"]

    run(scenario, 1)


def test_the_charts_count_a_node_once_after_it_was_cut_off() -> None:
    async def scenario(cluster: Cluster, client: DHTClient) -> None:
        console = Console(NodeSource(cluster.node(0)), CLOCK)
        await asyncio.sleep(1)
        cluster.node(1).client_calls.ended("get", 0.002, 50)
        for cut_off in (False, True, False):
            restore = cluster.rule(lambda _, to, sent: LOST if cut_off and isinstance(sent, Query) else None)  # noqa: B023
            await asyncio.sleep(21)
            found = await panel(console, "hour")
            assert sum(found["reads_s"]) == 5
            assert ("unanswered" in found) == cut_off
            restore()

    run(scenario)


def test_the_charts_keep_the_past_or_mark_it_as_incomplete() -> None:
    async def scenario(cluster: Cluster, client: DHTClient) -> None:
        async def rates(console: Console | Cluster) -> list[tuple[float, bool]]:
            found = await panel(console, "hour")
            return [point for point in zip(found["reads_s"], found["incomplete"], strict=True) if point[0]]

        witness = Console(NodeSource(cluster.node(0)), CLOCK)
        await asyncio.sleep(21)
        for node in cluster.living():
            node.client_calls.ended("get", 0.002, 50)
        await asyncio.sleep(21)
        assert await rates(witness) == await rates(cluster) == [(15, False)]
        for place in (1, 2):
            await cluster.down(place)
            await cluster.up(place)
        await asyncio.sleep(41)
        assert await rates(witness) == [(15, False)]
        assert await rates(cluster) == [(5, True)]
        assert not (await panel(cluster, "hour"))["incomplete"][-1]

    run(scenario)


@pytest.mark.parametrize(
    ("stored", "shown"),
    [
        (b"\\xff", {"value": "\\xff"}),
        (b"\xff", {"value": "\\xff", "hex": "ff"}),
        (b"\0\1", {"value": "\\x00\\x01", "hex": "0001"}),
        (b"a\t\r\n", {"value": "a\t\r\n"}),
        ("abcä".encode(), {"value": "abc"}),
    ],
)
def test_only_a_binary_value_is_shown_as_hex(stored: bytes, shown: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "PREVIEW_BYTES", 4)

    async def scenario(cluster: Cluster, client: DHTClient) -> None:
        await client.put("k", stored)
        assert await panel(cluster, "value", "key=k") == {**shown, "bytes": len(stored)}

    run(scenario, 1)
