"""A node or client that is older than 0.17.0 gets one error, which names the upgrade step."""

from __future__ import annotations

import asyncio

import msgspec
import pytest
from cluster import Cluster

from agi.core.dht import OlderNode
from agi.core.dht.client.cluster.local_mode import LocalModeConnector
from agi.core.dht.local_mode.address import SCHEME
from agi.core.dht.protocol.wire.messages import Hello
from agi.core.dht.transport.handshake import check_version, new_hello


def as_sent_by_older_version(hello):
    fields = msgspec.msgpack.decode(msgspec.msgpack.encode(hello))
    return msgspec.convert(fields[: Hello.__struct_fields__.index("revision")], Hello)


@pytest.mark.parametrize(("kind", "step"), [("node", "upgrade .* then to 0.18.0 first"), ("client", "upgrade it")])
async def test_a_node_refuses_an_older_peer(kind, step):
    async with Cluster(1) as cluster:
        with pytest.raises(OlderNode, match=f"{kind} a is older than version 0.17.0: {step}"):
            await cluster.wire(0, hello=as_sent_by_older_version(new_hello(kind, "a")))


async def test_a_client_refuses_an_older_node_without_waiting_for_its_timeout():
    def shorten(source, destination, message):
        if isinstance(message, Hello) and message.kind == "node":
            message.revision = 0

    async with Cluster(1) as cluster:
        cluster.rule(shorten)
        async with asyncio.timeout(1):
            with pytest.raises(OlderNode, match=r"node n0 is older than version 0\.17\.0: upgrade every node"):
                await cluster.client(timeout=60)


async def test_an_older_node_of_a_directory_is_reported_with_its_own_step(monkeypatch):
    async def addresses(self, directory):
        return {f"unix:{directory}/dht.sock": ""}

    async def greet(address):
        check_version(as_sent_by_older_version(new_hello("node", "a")))

    monkeypatch.setattr(LocalModeConnector, "_addresses", addresses)
    with pytest.raises(OlderNode, match=r"node of /state is older than version 0\.17\.0: close the programs"):
        await LocalModeConnector().greet(f"{SCHEME}/state", greet)
