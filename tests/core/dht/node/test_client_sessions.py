"""How a node groups inbound links into client sessions."""

from __future__ import annotations

import pytest
from cluster import Cluster
from waiting import until

from agi.core.dht.protocol.wire.messages import Get
from agi.core.dht.transport.handshake import new_hello
from agi.core.dht.types import BULK_VALUE_BYTES, Consistency


@pytest.mark.parametrize("runs", [("", ""), ("r1", "r2"), ("r1", "")], ids=["earlier clients", "two clients", "mixed"])
async def test_large_reply_never_goes_to_another_client_of_the_same_name(runs: tuple[str, str]) -> None:
    async with Cluster(1) as cluster:
        await (await cluster.client()).put("k", bytes(2 * BULK_VALUE_BYTES))
        hellos = [new_hello("client", "same", run_id=run) for run in runs]
        wires = [await cluster.wire(0, hello=hello) for hello in hellos]
        for wire in wires:
            reply = await wire.ask(Get(0, Consistency.QUORUM, 5000, [b"k"]))
            assert len(reply.records[0]) > 2 * BULK_VALUE_BYTES
        assert [len(wire.heard) for wire in wires] == [1, 1]
        assert not any(wire.closed for wire in wires)


async def test_large_replies_use_another_link_of_the_same_client() -> None:
    async with Cluster(1) as cluster:
        await (await cluster.client()).put("k", bytes(2 * BULK_VALUE_BYTES))
        hello = new_hello("client", "same", run_id="r1")
        first, bulk = [await cluster.wire(0, hello=hello) for _ in range(2)]
        first.link.send(Get(7, Consistency.QUORUM, 5000, [b"k"]))
        await until(lambda: bulk.heard)
        assert bulk.heard[0].id == 7
        assert not first.heard
