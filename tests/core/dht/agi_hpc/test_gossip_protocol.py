"""Failure detection with an application-supplied ping function."""

from __future__ import annotations

import asyncio
import random

import pytest

from agi.core.dht.errors import InvalidRequest
from agi.core.dht.gossip import GossipProtocol, NodeStatus

ALIVE, SUSPECT, DEAD = NodeStatus


class Network:
    """Simulates pings between processes, some of which do not respond."""

    def __init__(self) -> None:
        self.silent: set[str] = set()
        self.cut: set[str] = set()
        """Nodes that can only be reached through a relay."""
        self.pinged: list[str] = []

    async def ping(self, node_id: str) -> bool:
        self.pinged.append(node_id)
        if node_id in self.silent | self.cut:
            await asyncio.sleep(3600)
        return True

    async def relay(self, helper: str, target: str) -> bool:
        return helper not in self.silent | self.cut and target not in self.silent


def group(*names, **settings):
    gossip = GossipProtocol("me", rng=random.Random(1), **settings)
    for name in names:
        gossip.add_node(name)
    changes = []
    loop = asyncio.get_running_loop()
    began = loop.time()
    gossip.on_status_change(lambda node_id, status: changes.append((node_id, status, loop.time() - began)))
    return gossip, changes


async def test_failure_detection() -> None:
    """A silent node is suspected, dies after the timeouts, and comes back when it answers again."""
    network = Network()
    gossip, changes = group("a", "b", "c", dead_timeout=10)
    await gossip.start(network.ping)
    await asyncio.sleep(20)
    assert changes == []
    assert set(network.pinged) == {"a", "b", "c"}
    network.silent.add("b")
    await asyncio.sleep(40)
    (name, suspect, suspected_s), (other, dead, died_s) = changes
    assert (name, suspect, other, dead) == ("b", SUSPECT, "b", DEAD)
    assert 24 < suspected_s < 35
    assert died_s - suspected_s == pytest.approx(10, abs=1)
    assert gossip.nodes["b"].status is DEAD
    assert gossip.nodes["b"].suspect_time > gossip.nodes["b"].last_heartbeat
    network.silent.clear()
    await asyncio.sleep(10)
    assert changes[2][:2] == ("b", ALIVE)
    assert gossip.nodes["b"].suspicions == set()
    assert gossip.nodes["b"].incarnation == 1
    await gossip.stop()
    count = len(network.pinged)
    await asyncio.sleep(10)
    assert len(network.pinged) == count
    assert len(asyncio.all_tasks()) == 1


async def test_successful_indirect_probe_prevents_suspicion() -> None:
    for relay, found in ((None, [SUSPECT]), (Network.relay, [])):
        network = Network()
        network.cut.add("a")
        gossip, changes = group("a", "b", "c")
        await gossip.start(network.ping, None if relay is None else network.relay)
        await asyncio.sleep(25)
        assert [status for _, status, _ in changes] == found
        await gossip.stop()


async def test_suspect_timeout() -> None:
    times = []
    for timeout in (1.5, 15):
        network = Network()
        network.silent.add("a")
        gossip, changes = group("a", suspect_timeout=timeout, dead_timeout=600)
        await gossip.start(network.ping)
        await asyncio.sleep(60)
        times.append(changes[0][2])
        await gossip.stop()
    assert times[0] < 3
    assert 14 < times[1] < 18


async def test_incarnation_ordering() -> None:
    """Only a newer incarnation refutes a suspicion, and the suspected node itself raises it."""
    gossip, changes = group("a", "b")
    gossip.receive_suspect("a", "b", 4)
    assert gossip.nodes["a"].status is SUSPECT
    assert gossip.nodes["a"].suspicions == {"b"}
    gossip.receive_heartbeat("a", 5)
    assert (gossip.nodes["a"].status, gossip.nodes["a"].incarnation) == (ALIVE, 5)
    gossip.receive_suspect("a", "b", 4)
    assert gossip.nodes["a"].status is ALIVE
    assert gossip.nodes["a"].suspicions == set()
    gossip.receive_suspect("me", "b", 3)
    assert gossip.incarnation == 4
    gossip.receive_heartbeat("new")
    assert gossip.nodes["new"].status is ALIVE
    gossip.remove_node("new")
    gossip.receive_suspect("new", "b", 0)
    assert "new" not in gossip.nodes
    assert [status for _, status, _ in changes] == [SUSPECT, ALIVE]


async def test_a_stalled_process_accuses_no_peer() -> None:
    network = Network()
    gossip, changes = group("a", "b")
    await gossip.start(network.ping)
    for _ in range(20):
        await asyncio.sleep(1)
        asyncio.get_running_loop().take(30)
    assert changes == []
    await gossip.stop()
    await asyncio.sleep(600)
    await gossip.start(network.ping)
    await asyncio.sleep(10)
    assert changes == []
    await gossip.stop()


async def test_failing_callbacks_are_logged_and_detection_continues(caplog) -> None:
    async def ping(node_id: str) -> bool:
        raise OSError("no route")

    gossip, changes = group("a", suspect_timeout=1)
    gossip.on_status_change(lambda node_id, status: 1 / 0)
    await gossip.start(ping)
    await asyncio.sleep(10)
    assert changes[0][:2] == ("a", SUSPECT)
    assert "a callback failed" in caplog.text
    with pytest.raises(InvalidRequest, match="is already running"):
        await gossip.start(ping)
    await gossip.stop()
    await gossip.stop()
    with pytest.raises(InvalidRequest, match="timeouts must be positive"):
        GossipProtocol("me", gossip_interval=0)
