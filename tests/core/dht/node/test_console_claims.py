"""What the console says about a cluster agrees with what its clients find, and with `agi-dht status` and `du`."""

from __future__ import annotations

import asyncio

import pytest
from cluster import LOST, Cluster
from node.console_support import _ask, _console
from waiting import until

from agi.core.dht.cli.commands.du import usage_by_segment
from agi.core.dht.node.handlers import prefix_stats
from agi.core.dht.observability.cluster_state import ClusterState, headline


@pytest.mark.parametrize(("nodes", "lost", "serves"), [(4, 2, True), (6, 3, True), (3, 2, False), (4, 3, False)])
async def test_an_outage_is_total_only_if_no_call_succeeds(nodes: int, lost: int, serves: bool) -> None:
    async with Cluster(nodes) as cluster:
        client = await cluster.client()
        await asyncio.sleep(5)
        for place in range(nodes - lost, nodes):
            await cluster.down(place)
        puts = await asyncio.gather(*(client.put(f"k{n}", b"", timeout=1) for n in range(50)), return_exceptions=True)
        assert {isinstance(each, int) for each in puts} == {False, serves}
        _, state = await _ask(_console(cluster), "/console/state")
        status = ClusterState(await client.topology(), await client.status(), {})
    for text in (state["headline"], status.verdict.text, headline(state)):
        assert ("some keys cannot be read or written" in text.lower()) == serves
        assert ("No node serves requests" in text) != serves


async def test_a_join_is_shown_with_its_progress_and_as_no_outage() -> None:
    async with Cluster(3, settings={"dht.repair.interval_ms": 60_000}) as cluster:
        client = await cluster.client()
        await client.put_many({f"k{n}": b"" for n in range(50)})
        await client.wait_healthy()
        release = cluster.rule(
            lambda _, to, sent: LOST if to == "n3" and type(sent).__name__.startswith(("Arc", "Tree")) else None
        )
        joiner = await cluster.add(wait=False)
        await until(lambda: joiner.waiting_for.startswith("joining") and len(joiner.peers.connected) == 3)
        _, state = await _ask(_console(cluster), "/console/state")
        row = state["nodes"][3]
        progress = f"0 of {joiner.migration.arcs} token ranges received"
        assert state["reasons"][0].startswith(f"n3 is joining: {progress}")
        assert (row["state"], row["error"].partition(";")[0]) == ("joining", progress)
        assert row["last_round_s"] is None
        assert [each["command"].split()[1] for each in state["remedies"]] == ["cancel"]

        release()
        await cluster.settled()
        _, state = await _ask(_console(cluster), "/console/state")
        assert "down" not in str(state["remedies"])
        assert all((row["last_round_s"] or 0) >= 0 for row in state["nodes"])


async def test_a_node_without_peers_is_never_behind_with_repairs() -> None:
    async with Cluster(1) as cluster:
        _, state = await _ask(_console(cluster), "/console/state")
    assert str(state["nodes"][0]["last_round_s"]) == "0.0"


async def test_the_sizes_of_prefixes_are_those_of_du() -> None:
    async with Cluster(4) as cluster:
        client = await cluster.client()
        await client.put_many({f"tiny:{n}": b"x" for n in range(400)}, consistency="ALL")
        await client.put("page:1", bytes(8000), consistency="ALL")
        await client.put_many({f"named:{n}{'k' * 500}": b"" for n in range(9)}, consistency="ALL")
        await asyncio.gather(*(client.incr(f"counter:{n}") for n in range(20)))
        await client.put("model:7", bytes(9 << 20))
        await client.stream("log").append_many([bytes(100)] * 100)
        async with client.lock("released"):
            await asyncio.sleep(1)
        await asyncio.sleep(1)
        sizes = [(each.key, len(each.key) + len(each.value)) async for each in client.iterate_entries("")]
        _, found = await _ask(_console(cluster), "/console/prefixes")
    usage = usage_by_segment(lambda prefix: (each for each in sizes if each[0].startswith(prefix)), "", print)
    assert {row["prefix"]: (row["keys"], row["bytes"]) for row in found["prefixes"]} == {
        each.name: (each.keys, each.bytes) for each in usage
    }


@pytest.mark.parametrize("nodes", [1, 4])
async def test_a_sample_has_the_true_sizes_of_large_values(monkeypatch: pytest.MonkeyPatch, nodes: int) -> None:
    monkeypatch.setattr(prefix_stats, "KEYS_MAX", 30)
    monkeypatch.setattr(prefix_stats, "CHUNKS_S", 60)
    sizes = {"a:": 9 << 20, "b:": 10 << 20, "c:": 11 << 20}
    async with Cluster(nodes, settings={"dht.ring.virtual_nodes": 64}) as cluster:
        client = await cluster.client()
        await client.put_many({f"many:{n}": b"x" for n in range(400)})
        for prefix, size in sizes.items():
            await client.put(f"{prefix}model", bytes(size))
        await asyncio.sleep(1)
        _, found = await _ask(_console(cluster), "/console/prefixes")
        monkeypatch.setattr(prefix_stats, "CHUNKS_MAX", 1)
        _, sampled = await _ask(_console(cluster), "/console/prefixes")
    assert found["estimated"]
    shown = {row["prefix"]: row["bytes"] for row in found["prefixes"] if row["prefix"] in sizes}
    assert shown == pytest.approx(sizes, abs=2000)
    assert max(row["bytes"] for row in sampled["prefixes"]) > 1 << 20
    assert min(row["keys"] for row in found["prefixes"] + sampled["prefixes"]) == 1
