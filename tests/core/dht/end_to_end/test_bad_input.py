"""Starts, nodes, connections and calls that must fail.

Each fails with one clear line and an exit code, or with a typed error for the caller. Nothing is written, nothing
hangs, and running nodes still serve.
"""

from __future__ import annotations

import asyncio
import struct
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import pytest
from process_harness import ANY_PORTS, NodeProcess, asking, held_ports, node, refused
from waiting import HANG_S, NEVER_S, until

from agi.core.dht.client import DHTClient
from agi.core.dht.errors import (
    ClonedNode,
    ConfigError,
    ConnectFailed,
    DHTError,
    FolderMismatch,
    FolderUnusable,
    ProtocolMismatch,
)
from agi.core.dht.protocol.wire.messages import Get, Hello, Put
from agi.core.dht.server import DHTServer, DHTServerConfig
from agi.core.dht.transport import listener, native
from agi.core.dht.transport.base import IDLE_TIMEOUT_S
from agi.core.dht.transport.codec import MAGIC, encode
from agi.core.dht.transport.handshake import greet, new_hello
from agi.core.dht.transport.keepalive import Keepalive, KeepaliveAction
from agi.core.dht.transport.native import NativeTransport
from agi.core.dht.types import FRAME_BYTES_MAX, PROTOCOL_VERSION, Consistency, parse_address


async def serves(running: NodeProcess, keys: int = 0) -> None:
    """Checks that the node writes and reads, and holds `keys` keys beside the one written here."""
    assert running.process.returncode is None
    async with asking(running.address) as asker:
        await asker.until_status(lambda status: status["ready"])
        written = await asker.ask(Put(1, Consistency.QUORUM, 5000, [b"probe"], [b"1"]))
        assert written.error is None
        assert written.errors is None
        read = await asker.ask(Get(2, Consistency.QUORUM, 5000, [b"probe"]))
        assert read.records[0].endswith(b"1")
        assert (await asker.query("status"))["keys"] == keys + 1


# --- ports


@pytest.mark.long
async def test_start_fails_if_the_port_is_in_use(tmp_path: Path) -> None:
    with held_ports(1) as (port,):
        async with node(tmp_path, "--port", port, "--set", "network.reuse_port=true") as running:
            ended = await refused(tmp_path, "--port", port, "--storage", "memory", *ANY_PORTS)
            assert ended.code == ConnectFailed.exit_code
            assert f"127.0.0.1:{port}" in ended.error
            await serves(running)


# --- directories


@pytest.mark.parametrize("where", ["under a file", "a file", "nowhere"])
async def test_start_fails_if_the_data_directory_cannot_be_created(tmp_path: Path, where: str) -> None:
    file = tmp_path / "file"
    file.write_bytes(b"not a folder")
    path = {"under a file": file / "data", "a file": file, "nowhere": Path("/proc/no/such/folder")}[where]
    ended = await refused(tmp_path, "--port", 0, *ANY_PORTS, "--path", path)
    assert ended.code == FolderUnusable.exit_code
    assert str(path) in ended.error
    assert "set dht.storage.path" in ended.error
    assert file.read_bytes() == b"not a folder"


async def test_a_unix_socket_that_cannot_be_made(tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.write_bytes(b"not a socket")
    for path in (file, file / "a.sock", tmp_path):
        arguments = ["--port", 0, "--storage", "memory", *ANY_PORTS, "--set", f"network.unix_socket={path}"]
        ended = await refused(tmp_path, *arguments)
        assert ended.code == ConnectFailed.exit_code
        assert f"unix:{path}" in ended.error
    assert file.read_bytes() == b"not a socket"


@pytest.mark.long
async def test_directory_of_another_node_or_cluster_is_refused(tmp_path: Path) -> None:
    mine = ["--node-id", "mine", "--path", tmp_path / "data"]
    async with node(tmp_path, *mine, storage="rocksdb") as running:
        await serves(running)
    for difference, message in (
        (["--node-id", "other"], "belongs to node mine, not other"),
        (["--set", "cluster.name=other"], "belongs to cluster dht, not other"),
        (["--set", "replication.factor=5"], "has replication factor 3, but 5 is configured"),
        (["--set", "ring.virtual_nodes=7"], "has virtual nodes 150, but 7 is configured"),
        (["--set", "ring.hash_algorithm=md5"], "has hash algorithm xxh3, but md5 is configured"),
        (["--peers", "127.0.0.1:1"], "formed by other peers: it does not know 127.0.0.1:1"),
    ):
        ended = await refused(tmp_path, "--port", 0, *ANY_PORTS, *mine, *difference)
        assert ended.code == FolderMismatch.exit_code
        assert message in ended.error
    known = f"{running.address},127.0.0.1:1"  # The list also has an absent node, as before a join or after a leave.
    async with node(tmp_path, *mine, "--peers", known, storage="rocksdb") as running:
        await serves(running)
    async with node(tmp_path, *mine, storage="rocksdb") as running:  # None of them harmed the node.
        async with asking(running.address) as asker:
            assert (await asker.until_status(lambda status: status["ready"]))["keys"] == 1
        await serves(running)


@pytest.mark.long
@pytest.mark.parametrize("certs", [(), ("--certs", "certs", "--set", "security.mode=optional")], ids=["clear", "TLS"])
async def test_duplicate_node_id_is_refused(tmp_path: Path, certs: tuple[str, ...]) -> None:
    mine = ["--node-id", "mine", *certs]
    async with node(tmp_path, *mine, name="first") as running:
        await serves(running)
        async with node(tmp_path, *mine, "--peers", running.address, name="second") as second:
            assert await second.ended() == ClonedNode.exit_code
            assert f"error: another node runs as mine, at {running.address}: give this one a different" in second.said()
        await serves(running)


# --- settings


async def test_invalid_configuration_file_error_gives_the_line(tmp_path: Path) -> None:
    path = tmp_path / "dht.yaml"
    path.write_text("dht:\n  network:\n    port: 0\n    prot: 1\n", encoding="utf-8")
    ended = await refused(tmp_path, "--config", path)
    assert ended.code == ConfigError.exit_code
    assert ended.error == f"{path}:4: unknown key dht.network.prot; did you mean dht.network.port?"
    assert not (tmp_path / "dht-data").exists()


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--peers", "localhost"], "'localhost' is not host:port"),
        (["--peers", "localhost:7001,localhost:70000"], "'localhost:70000': the port must be 1 to 65535"),
        (["--peers", "::1:7001"], "'::1:7001' is not host:port (write an IPv6 address as [::1]:7000)"),
        (["--peers", "a b:1"], "'a b:1' is not host:port"),
        (["--host", "127.0.0.1", "--peers", "10.0.0.9:7000"], "so 10.0.0.9:7000 cannot reach this node"),
        (["--peers", ""], "--peers is empty: give it a value, or leave it out for a cluster of one"),
        (["--peers", " , "], "--peers is empty"),
        (["--advertise", ""], "--advertise is empty"),
        (["--node-id", ""], "--node-id is empty"),
        (["--replace", ""], "--replace is empty"),
        (["--port", "seven"], "dht.network.port must be an integer from 0 to 65535; got 'seven'"),
        (["--set", "replication.factor"], "--set must be KEY=VALUE; got 'replication.factor'"),
        (["--set", "replication.fcator=3"], "unknown key dht.replication.fcator"),
        (["--storage", "disk"], "dht.storage.backend must be one of memory, rocksdb, redis"),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, list) else "",
)
async def test_invalid_settings_are_refused(tmp_path: Path, arguments: list[str], message: str) -> None:
    ended = await refused(tmp_path, "--port", "0", *arguments)
    assert ended.code == ConfigError.exit_code
    assert message in ended.error
    assert list(tmp_path.iterdir()) == []  # No other program runs here.


async def test_port_0_with_peers_waits_for_them_under_its_real_address(tmp_path: Path) -> None:
    """A launcher may start nodes like this. If the peers do not list the node, it says why it waits."""
    async with node(tmp_path, "--peers", "127.0.0.1:1,127.0.0.1:2") as lone, asking(lone.address) as asker:
        assert lone.announced["port"] > 0
        assert lone.announced["node_id"] == f"127.0.0.1:{lone.announced['port']}"
        status = await asker.until_status(lambda status: "waiting for 2 of 2" in status["waiting_for"])
        assert not status["ready"]
        assert "127.0.0.1:1" in status["waiting_for"]
        assert "127.0.0.1:2" in status["waiting_for"]
        reply = await asker.ask(Put(1, Consistency.ONE, 5000, [b"k"], [b"v"]))
        assert "is not ready: waiting for 2 of 2 configured peers" in reply.error[1]
        assert (await asker.query("status"))["keys"] == 0


# --- incompatible nodes


DIFFERENCES = {
    "cluster": ("cluster.name=other", "cluster is 'other' at {theirs} and 'dht' at {ours}"),
    "factor": ("replication.factor=5", "factor is 5 at {theirs} and 3 at {ours}"),
    "points": ("ring.virtual_nodes=7", "virtual_nodes is 7 at {theirs} and 150 at {ours}"),
    "hash": ("ring.hash_algorithm=md5", "hash_algorithm is 'md5' at {theirs} and 'xxh3' at {ours}"),
}


async def test_nodes_with_different_settings_refuse_each_other_and_log_the_difference(tmp_path: Path) -> None:
    with held_ports(1 + len(DIFFERENCES)) as ports:
        addresses = dict(zip(["fits", *DIFFERENCES], (f"127.0.0.1:{port}" for port in ports), strict=True))
        async with AsyncExitStack() as stack:
            nodes = {}
            for name, address in addresses.items():
                peers = addresses["fits"] if name != "fits" else ",".join(addresses[other] for other in DIFFERENCES)
                arguments = ["--port", address.rpartition(":")[2], "--peers", peers, "--node-id", name]
                arguments += ["--set", "network.reuse_port=true", "--set", "observability.log_format=json"]
                if name != "fits":
                    arguments += ["--set", DIFFERENCES[name][0]]
                nodes[name] = await stack.enter_async_context(node(tmp_path, *arguments, name=name))

            def logged(running: NodeProcess, event: str, field: str) -> str:
                return "\n".join(str(line[field]) for line in running.events(event))

            for name, (_, message) in DIFFERENCES.items():
                # Each side receives the other's Hello or its refusal. Both errors include both names and values.
                said = message.format(theirs=name, ours="fits")
                key, _, rest = said.partition(" is ")
                theirs, _, ours = rest.partition(" and ")
                turned = f"{key} is {ours} and {theirs}"

                def says(running: NodeProcess, said: str = said, turned: str = turned) -> bool:
                    log = logged(running, "bootstrap_waiting", "reason") + logged(running, "hello_refused", "error")
                    return said in log or turned in log

                await until(lambda: says(nodes["fits"]), f"the node itself names: {said}")  # awaited here
                await until(lambda: says(nodes[name]), f"{name} names: {said}")  # noqa: B023
            for running in nodes.values():
                async with asking(running.address) as asker:
                    status = await asker.query("status")
                    assert status["epoch"] == 0
                    assert not status["ready"]


# --- foreign protocols


@asynccontextmanager
async def raw(running: NodeProcess) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
    host, _, port = running.address.rpartition(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    try:
        yield reader, writer
    finally:
        writer.close()
        await writer.wait_closed()


async def hung_up(reader: asyncio.StreamReader) -> bytes:
    """Reads until the node closes the connection, which it must do. Returns the bytes read."""
    async with asyncio.timeout(HANG_S):
        return await reader.read()


HELLO = encode(new_hello("client", "stranger"))
GARBAGE = {
    "noise": (bytes(range(256)) * 4, "not a frame of this protocol"),
    "tls": (bytes.fromhex("16030100c8010000c40303") + bytes(200), "not TLS"),
    "an oversized frame": (struct.pack("<IBB", FRAME_BYTES_MAX + 1, MAGIC, 1), f"the limit is {FRAME_BYTES_MAX}"),
    "a wrong body": (struct.pack("<IBB", 6, MAGIC, 1) + b"\xc1\xc1\xc1\xc1", "a malformed message of type"),
    "a request before the hello": (encode(Get(1, 2, 1000, [b"k"])), "the first message on a link must be a Hello"),
    "a reply": (HELLO + encode(new_hello("client", "again")), "is not a valid request"),
    "garbage after the hello": (HELLO + b"\xff" * 64, "not a frame of this protocol"),
}


async def test_garbage_closes_only_its_own_link(tmp_path: Path) -> None:
    async with node(tmp_path, "--insecure", "--set", "observability.log_format=json") as running:
        await serves(running)
        for sent, _ in GARBAGE.values():
            async with raw(running) as (reader, writer):
                writer.write(sent)
                await hung_up(reader)
            await serves(running)
        for _ in range(20):
            async with raw(running) as (reader, writer):
                writer.write(GARBAGE["noise"][0])
                await hung_up(reader)
        # Each reason is logged only once in a while.
        reasons = list(dict.fromkeys(message for _, message in GARBAGE.values()))
        await until(lambda: len(running.events("link_refused")) >= len(reasons), "all are logged")
        logged = [line["error"] for line in running.events("link_refused")]
        assert len(logged) == len(reasons)
        for message, line in zip(reasons, logged, strict=True):
            assert message in line
        assert "Traceback" not in running.said()
        assert running.events("link_handler_failed") == []


async def test_link_stalled_in_mid_frame_is_closed(tmp_path: Path) -> None:
    async with node(tmp_path) as running, raw(running) as (early, silent), raw(running) as (late, after_hello):
        silent.write(HELLO[: len(HELLO) // 2])
        after_hello.write(HELLO + encode(Put(1, 1, 1000, [b"k"], [b"v" * 1000]))[:100])
        started = time.monotonic()
        await serves(running)
        await asyncio.gather(hung_up(early), hung_up(late))
        assert time.monotonic() - started > IDLE_TIMEOUT_S / 2  # These connections timed out.
        await serves(running)  # The unfinished messages were not written.


async def test_stalled_links_delay_no_other_client(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """They never time out here, so a node that waited for them would hang."""
    for module in (listener, native):
        monkeypatch.setattr(module, "HELLO_TIMEOUT_S", NEVER_S)
    monkeypatch.setattr(Keepalive, "judge", lambda *_, **__: KeepaliveAction.FINE)
    server = DHTServer(DHTServerConfig("n1", "127.0.0.1", 0, str(tmp_path)))
    async with AsyncExitStack() as stack:
        await server.start()
        stack.push_async_callback(server.stop)
        half_put = HELLO + encode(Put(1, 1, 1000, [b"k"], [b"v" * 1000]))[:100]
        for sent in (b"", HELLO[:1], HELLO[: len(HELLO) // 2], half_put):
            _, writer = await asyncio.open_connection(*parse_address(server.address))
            stack.callback(writer.close)
            writer.write(sent)
        async with DHTClient(timeout=HANG_S, unix=False) as client:
            await client.connect(server.address, timeout=HANG_S)
            assert await client.incr("n") == 1


async def test_other_protocol_version_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with node(tmp_path) as running:
        future = Hello(PROTOCOL_VERSION + 1, "client", "future")

        class Nobody:
            def message(self, link: object, message: object) -> None: ...

            def link_closed(self, link: object, error: DHTError | None) -> None: ...

        said = (
            f"future speaks protocol {PROTOCOL_VERSION + 1}, {running.announced['node_id']} speaks {PROTOCOL_VERSION}"
        )
        with pytest.raises(ProtocolMismatch) as caught:
            await greet(NativeTransport(), running.address, future, Nobody())
        assert str(caught.value) == said
        await until(lambda: running.events("hello_refused"), "it is logged")
        assert [line["error"] for line in running.events("hello_refused")] == [said]
        monkeypatch.setattr("agi.core.dht.transport.handshake.PROTOCOL_VERSION", PROTOCOL_VERSION + 1)
        client = DHTClient()
        started = time.monotonic()
        with pytest.raises(ProtocolMismatch, match=f"speaks {PROTOCOL_VERSION}$"):
            await client.connect([running.address], timeout=NEVER_S)
        assert time.monotonic() - started < HANG_S  # Immediately, since a retry cannot help.
        await client.close()
        monkeypatch.undo()
        await serves(running)


# --- wrong calls
