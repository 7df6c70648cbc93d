"""The status messages that a node prints on a terminal."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from cluster import Cluster
from structlog.testing import capture_logs
from waiting import until

from agi.core.dht.node.lifecycle.startup_messages import Situation, situation


async def test_a_node_reports_missing_peers_and_their_return() -> None:
    async with Cluster(3, formed=False) as cluster:
        await cluster.connected()
        assert situation(cluster.node(0)) == Situation("Ready: 3 nodes.", ready=True, whole=True)
        await cluster.down(2)
        await until(lambda: "n2:7000 is" in situation(cluster.node(0)).text)
        said = situation(cluster.node(0))
        assert said.text.startswith("Ready: 2 of 3 nodes. n2:7000 is ")
        assert said.text.endswith(": start it again.")
        assert said.ready
        assert not said.whole
        await cluster.down(1)
        await until(lambda: not situation(cluster.node(0)).ready)
        assert situation(cluster.node(0)).text == "Waiting for n1:7000 and n2:7000: start them"


async def test_a_node_that_is_refused_does_not_ask_to_start_the_others() -> None:
    async with Cluster(3) as cluster:
        await cluster.down(1)
        await cluster.down(2)
        await until(lambda: not situation(cluster.node(0)).ready)
        cluster.node(0).peers.all["n1"].last_error = "ClusterError: n0 belongs to a different cluster than n1"
        assert situation(cluster.node(0)).text == "n1:7000 refuses this node: n0 belongs to a different cluster than n1"


async def test_a_first_node_names_the_missing_ones() -> None:
    peers = {"dht.cluster.bootstrap_nodes": "n0:7000,n8:7000,n9:7000"}
    with capture_logs() as logs:
        async with Cluster(1, formed=False, settings=peers) as cluster:
            waiting = Situation("Waiting for n8:7000 and n9:7000: start them")
            await until(lambda: situation(cluster.node(0)) == waiting)
    assert _alarming(logs) == []


async def test_a_normal_start_logs_no_warning() -> None:
    with capture_logs() as logs:
        async with Cluster(3, formed=False) as cluster:
            await cluster.connected()
    assert "topology_adopted" in [line["event"] for line in logs]
    assert _alarming(logs) == []


def _alarming(logs: Sequence[Mapping[str, Any]]) -> list[Mapping[str, Any]]:
    return [line for line in logs if line["log_level"] not in ("debug", "info")]


async def test_single_node_reports_ready() -> None:
    async with Cluster(1) as cluster:
        await until(lambda: situation(cluster.node(0)).ready)
        assert situation(cluster.node(0)).text == "Ready: 1 node."
