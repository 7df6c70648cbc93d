"""Manual repairs: their work, reports and refusals."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any

import pytest
from cluster import Cluster
from repair.antientropy_support import NEVER, OLD_MS, all_equal, built, wall_ms
from waiting import until

from agi.core.dht.errors import InvalidRequest, Overloaded
from agi.core.dht.protocol.wire.node_messages import TreeRoot
from agi.core.dht.ring import token_bytes


async def test_manual_repair_reports_what_it_did() -> None:
    async with Cluster(3, settings=NEVER) as cluster:
        client = await cluster.client()
        keys = [f"k{i}" for i in range(40)]
        for i, key in enumerate(keys):
            cluster.plant(i % 3, key, b"v", at_ms=wall_ms() - OLD_MS)
        await client.put("young", b"v", consistency="ALL")
        await built(cluster, rebuild=True)
        seen: list[tuple[str, Mapping[str, Any]]] = []
        states = await client.repair(on_progress=lambda name, state: seen.append((name, state)))
        assert all_equal(cluster, keys)
        assert sorted(states) == cluster.names
        assert [name for name, _ in seen][-1] == "n2"
        for state in states.values():
            assert not state["running"]
            assert state["done"] == state["peers"] == 2
            assert state["failed"] == {}
        assert sum(state["differences"] for state in states.values()) == 80
        assert sum(state["keys_sent"] + state["keys_received"] for state in states.values()) == 80
        again = await client.repair("n1")
        assert list(again) == ["n1"]
        assert again["n1"]["differences"] == again["n1"]["differing_ranges"] == 0


async def test_manual_repair_of_a_token_range_leaves_the_rest() -> None:
    async with Cluster(2, factor=2, settings=NEVER) as cluster:
        client = await cluster.client()
        keys = [f"k{i}" for i in range(60)]
        for key in keys:
            cluster.plant(0, key, b"v", at_ms=wall_ms() - OLD_MS)
        await built(cluster, rebuild=True)
        token_of = token_bytes("xxh3")
        middle = 1 << 63
        states = await client.repair("n0", (0, middle - 1))
        low = [key for key in keys if int.from_bytes(token_of(key.encode()), "big") < middle]
        held = [key for key in keys if cluster.held(key)[1] is not None]
        assert low
        assert set(low) <= set(held)
        assert len(held) < len(keys)
        assert states["n0"]["keys_sent"] == len(held)


async def test_manual_repair_reports_its_failures() -> None:
    async with Cluster(3, settings=NEVER) as cluster:
        client = await cluster.client(0)
        await built(cluster)
        await cluster.down(2)
        states = await client.repair("n0")
        assert states["n0"]["failed"] == {"n2": "n2 is not connected"}
        assert states["n0"]["done"] == 2
        states = await client.repair("n2")
        assert "error" in states["n2"]
        for wrong in ((5, 4), (-1, 4), (0, 1 << 64)):
            with pytest.raises(InvalidRequest):
                await client.repair("n0", wrong)
        with pytest.raises(InvalidRequest, match="no node 'n9'"):
            await client.repair("n9")


async def test_one_manual_repair_runs_at_a_time() -> None:
    async with Cluster(2, factor=2, settings=NEVER) as cluster:
        await built(cluster)
        hold = cluster.rule(lambda src, dst, message: (0.2,) if isinstance(message, TreeRoot) else None)
        repair = cluster.node(0).antientropy
        with pytest.raises(InvalidRequest, match="no repair has been requested"):
            repair.repair_state()
        first = repair.repair((0, (1 << 64) - 1))
        assert first["running"]
        assert repair.repair((0, (1 << 64) - 1)) == first
        with pytest.raises(Overloaded, match="a different range"):
            repair.repair((0, 5))
        await until(lambda: not repair.repair_state()["running"])
        hold()
        assert repair.repair((0, 5))["running"]
        await until(lambda: not repair.repair_state()["running"])


async def test_manual_repair_waits_for_trees_to_be_built() -> None:
    async with Cluster(2, factor=2, settings={**NEVER, "dht.repair.build_keys_per_s": 1000}) as cluster:
        client = await cluster.client()
        for i in range(800):
            cluster.plant(0, f"k{i}", b"v", at_ms=wall_ms() - OLD_MS)
        for node in cluster.living():
            node.antientropy.merkle.forget()
        states = await client.repair("n1")
        assert states["n1"]["keys_received"] == 800
        assert states["n1"]["failed"] == {}


@pytest.mark.parametrize("count", [100, 4000])
async def test_repair_does_not_wait_for_outgrown_trees(count: int, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("LEAVES", "LEAVES_MIN"):
        monkeypatch.setattr(f"agi.core.dht.protocol.replication.merkle.{name}", 1)
    async with Cluster(2, factor=2, settings={**NEVER, "dht.repair.build_keys_per_s": 100}) as cluster:
        client = await cluster.client()
        await built(cluster)
        keys = [f"k{i}" for i in range(count)]
        with cluster.busy():
            await client.put_many(dict.fromkeys(keys, b"v"))
            await client.repair()
            await client.delete_many(keys[:50])
            async with asyncio.timeout(5):
                assert not (await client.repair("n0"))["n0"]["failed"]
                assert await cluster.node(0).reclaimer.leader.round(0)
