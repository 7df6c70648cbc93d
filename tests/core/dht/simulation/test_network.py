"""The simulated network: order, loss, duplicates, partitions."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from simulated import Echo, simulate

from agi.core.dht.errors import ConnectFailed
from agi.core.dht.protocol.wire.messages import Query
from agi.core.dht.testing import LinkFaults, SimNetwork, SimTransport, Simulation, SimulationError
from agi.core.dht.transport.base import IDLE_TIMEOUT_S, PING_INTERVAL_S
from agi.core.dht.transport.keepalive import IDLE_PING_INTERVALS


class _Pair:
    """A server on host b and a client on host a, connected."""

    def __init__(self, sim: Simulation, **clock: float) -> None:
        self.network = SimNetwork(sim.loop, sim.stream("network"))
        self.a = sim.host("a")
        self.b = sim.host("b", **clock)  # type: ignore[arg-type]
        self.at_a = Echo()
        self.at_b = Echo()
        self.link: Any = None
        for host in (self.a, self.b):
            self.network.attach(host)

    async def start(self) -> None:
        self.b.boot(self._serve)
        await asyncio.sleep(0.1)
        self.a.boot(self._connect)
        await asyncio.sleep(0.1)
        assert self.link is not None

    async def _serve(self) -> None:
        await SimTransport(self.network, "b").listen("b:7000", self.at_b)
        await asyncio.sleep(10_000)

    async def _connect(self) -> None:
        self.link = await SimTransport(self.network, "a").connect("b:7000", self.at_a)
        await asyncio.sleep(10_000)

    def ask(self, *bodies: bytes) -> None:
        for number, body in enumerate(bodies):
            self.a.run(self.link.send, Query(number, "status", 1000, body))


def test_handlers_run_as_their_host_and_a_message_survives_its_sender() -> None:
    async def body(sim: Simulation) -> None:
        pair = _Pair(sim, offset_s=300.0)
        await pair.start()
        pair.ask(b"1")
        await asyncio.sleep(1)
        assert pair.at_a.bodies == pair.at_b.bodies == [b"1"]
        assert 300 < pair.at_b.times[0] < 301
        assert pair.at_a.times[0] < 1  # Each host has its own clock.
        pair.ask(b"2")
        pair.a.kill()
        await asyncio.sleep(1)
        assert pair.at_b.bodies == [b"1", b"2"]  # The message was already in flight.
        assert pair.at_a.bodies == [b"1"]
        await asyncio.sleep(IDLE_PING_INTERVALS * PING_INTERVAL_S + IDLE_TIMEOUT_S + 2)
        assert len(pair.at_b.closed) == 1  # B noticed the silence.
        assert pair.at_a.closed == []

    simulate(body)


def test_messages_to_a_paused_host_wait_and_to_a_dead_one_vanish() -> None:
    async def body(sim: Simulation) -> None:
        pair = _Pair(sim)
        await pair.start()
        pair.b.pause()
        pair.ask(b"1", b"2", b"3")
        await asyncio.sleep(2)
        assert pair.at_b.bodies == []
        pair.b.resume()
        await asyncio.sleep(1)
        assert pair.at_b.bodies == [b"1", b"2", b"3"]
        assert pair.at_a.bodies == [b"1", b"2", b"3"]
        pair.ask(b"4")
        pair.b.kill(power_loss=False)
        await asyncio.sleep(1)
        assert pair.at_b.bodies == [b"1", b"2", b"3"]
        assert len(pair.at_a.closed) == 1  # The kernel of b closed the connection at once.

    simulate(body)


def test_peers_of_a_host_that_stays_paused_close_their_links() -> None:
    async def body(sim: Simulation) -> None:
        pair = _Pair(sim)
        await pair.start()
        await asyncio.sleep(30)
        assert pair.at_a.closed == []
        pair.b.pause()
        await asyncio.sleep(30)
        assert len(pair.at_a.closed) == 1
        assert pair.at_b.closed == []

    simulate(body)


def test_an_exception_in_a_handler_fails_the_simulation() -> None:
    async def body(sim: Simulation) -> None:
        pair = _Pair(sim)
        await pair.start()
        pair.at_b.message = lambda link, message: 1 // 0  # type: ignore[method-assign]
        pair.ask(b"1")
        await asyncio.sleep(1)

    with pytest.raises(SimulationError, match="division"):
        simulate(body)


def test_order_loss_duplicates_and_reordering() -> None:
    async def body(sim: Simulation) -> None:
        pair = _Pair(sim)
        await pair.start()
        sent = [b"%03d" % number for number in range(200)]
        network = pair.network

        async def exchange(faults: LinkFaults) -> list[bytes]:
            network.faults = faults
            pair.at_b.bodies.clear()
            pair.ask(*sent)
            await asyncio.sleep(2)
            return list(pair.at_b.bodies)

        assert await exchange(LinkFaults()) == sent
        assert network.lost == network.duplicated == network.reordered == 0
        got = await exchange(LinkFaults(loss_chance=0.3))
        assert got == sorted(got)
        assert 100 < len(got) < 180
        assert network.lost >= 200 - len(got)
        got = await exchange(LinkFaults(duplicate_chance=0.3))
        assert set(got) == set(sent)
        assert 220 < len(got) < 300
        assert network.duplicated >= len(got) - 200
        got = await exchange(LinkFaults(reorder_chance=0.3))
        assert got != sent
        assert sorted(got) == sent
        assert network.reordered > 30

    simulate(body)


def test_partitions_one_way_and_clogging() -> None:
    async def body(sim: Simulation) -> None:
        pair = _Pair(sim)
        await pair.start()
        network = pair.network
        network.block([("b", "a")])
        pair.ask(b"1")
        await asyncio.sleep(1)
        assert (pair.at_b.bodies, pair.at_a.bodies) == ([b"1"], [])
        network.heal()
        network.partition(["a"])
        pair.ask(b"2")
        await asyncio.sleep(1)
        assert pair.at_b.bodies == [b"1"]
        attempt = pair.a.spawn(SimTransport(network, "a").connect("b:7000", Echo(), 0.5))
        await asyncio.wait([attempt], timeout=5)
        assert isinstance(attempt.exception(), ConnectFailed)
        network.heal()
        assert network.partitions == 2
        assert network.blocked >= 2
        network.clog("a", "b", 3.0)
        pair.ask(b"3", b"4")
        await asyncio.sleep(2.9)
        assert pair.at_b.bodies == [b"1"]
        await asyncio.sleep(1)
        assert pair.at_b.bodies == [b"1", b"3", b"4"]

    simulate(body)
