"""A node that has yet to try its peers says that it is starting, and blames none of them."""

from __future__ import annotations

import asyncio

import pytest
from cluster import LOST, Cluster
from node.console_support import _ask, _console

from agi.core.dht.observability.cluster_state import ClusterState


@pytest.mark.parametrize("slow", [("n1", "n2"), ("n2",)])
async def test_a_starting_node_raises_no_alarm_until_its_peers_have_failed_to_answer(slow: tuple[str, ...]) -> None:
    async with Cluster(3) as cluster:
        await cluster.down(0)
        cluster.rule(lambda *link: LOST if "n0" in link[:2] and {*link[:2]} & {*slow} else None)
        node = await cluster.up(0, wait=False)
        await asyncio.sleep(0.2)
        console = _console(cluster)
        assert await _ask(console, "/console/state") == (503, {"error": "node n0 is starting"})
        stats = await node.queries.stats()
        assert "n0 is starting" in stats["missing"]
        assert not stats["without_quorum"]
        assert not any("connected" in reason or "quorum" in reason for reason in stats["missing"])
        if len(slow) == 2:
            states = {each.node_id: await each.queries.status() for each in cluster.living()}
            state = ClusterState(node.queries.topology(), states, {})
            for text in ("\n".join(state.lines()), "\n".join(state.advice())):
                assert "n0 is starting: connecting to n1, n2" in text
                assert not any(word in text for word in ("no quorum", "too few", "n0 to n", "agi-dht"))

        await asyncio.sleep(15)
        _, found = await _ask(console, "/console/state")
        assert found["unanswered"] == list(slow)
