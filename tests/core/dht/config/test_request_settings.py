"""The effects of the settings of network, versions and requests."""

from __future__ import annotations

import asyncio
import signal
import socket
from asyncio.subprocess import Process
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from cluster import CLOCK, LOST, Cluster
from effects import ALL, ONE, QUORUM, effect_of, failure, get, is_whole, put, slow_replies
from end_to_end.process_harness import Asker, asking, held_ports, node, refused
from waiting import HANG_S, until

from agi.core.dht.client import DHTClient
from agi.core.dht.coordinator.reads import HEDGE_CREDIT_MAX
from agi.core.dht.coordinator.requests import KEYS_LEAST, ReplyTo
from agi.core.dht.errors import ClockSkew, ConnectFailed, NotReady, OutcomeUnknown, Overloaded, Unavailable, to_wire
from agi.core.dht.local import LocalCluster
from agi.core.dht.protocol.wire.messages import Put, PutReply, ReplicaPutReply, ReplicaWriteReply
from agi.core.dht.transport.factory import create_transport
from agi.core.dht.transport.handshake import greet, new_hello
from agi.core.dht.transport.ucx_links import UcxTransport

# --- network


def answers(host: str, port: int) -> bool:
    """Whether a server accepts connections there."""
    with socket.socket() as probe:
        probe.settimeout(5)
        return probe.connect_ex((host, port)) == 0


def port_of(address: str) -> int:
    return int(address.rpartition(":")[2])


@pytest.mark.real_time
@effect_of("network.host")
@pytest.mark.linux
async def test_the_port_binds_to_the_configured_host(tmp_path: Path) -> None:
    for host, elsewhere in (("127.0.0.2", False), ("", True)):
        async with node(tmp_path, "--host", host, name=f"at{host}") as running:
            assert running.address.rpartition(":")[0] == (host or "127.0.0.1")
            assert answers("127.0.0.2", port_of(running.address))
            assert answers("127.0.0.3", port_of(running.address)) == elsewhere  # another address of this machine


@pytest.mark.real_time
@effect_of("network.port")
async def test_grpc_listens_on_the_configured_port(tmp_path: Path) -> None:
    with held_ports(1) as (port,):
        async with node(tmp_path, "--set", "network.reuse_port=true", "--set", f"network.port={port}") as running:
            assert running.announced["port"] == port
            assert running.address == f"127.0.0.1:{port}"
            async with DHTClient() as client:
                await client.connect([f"127.0.0.1:{port}"])
                await client.put("k", b"v")


@pytest.mark.real_time
@effect_of("network.unix_socket")
async def test_native_protocol_listens_on_the_configured_unix_socket(tmp_path: Path) -> None:
    path = tmp_path / "native.sock"
    async with node(tmp_path, "--set", f"network.unix_socket={path}") as running:
        assert running.announced["unix_socket"] == str(path)
        async with asking(f"unix:{path}") as asker:
            assert asker.hello.address == running.address
            assert asker.hello.unix_path == str(path)
    assert not path.exists()
    stored = "--storage", "rocksdb", "--path", tmp_path / "data"  # The socket in its directory is not announced.
    async with node(tmp_path, *stored) as running, asking(running.address) as asker:
        assert running.announced["unix_socket"] == asker.hello.unix_path == ""


@effect_of("network.timeout_ms")
async def test_timeout_ms_is_the_default_call_timeout() -> None:
    async with Cluster(3, settings={"dht.network.timeout_ms": 250}) as cluster:
        client = await cluster.client()
        cluster.rule(lambda src, dst, m: LOST if isinstance(m, ReplicaWriteReply | ReplicaPutReply) else None)
        started = CLOCK.monotonic()
        with pytest.raises(OutcomeUnknown):
            await client.put("k", b"v")
        assert 0.15 < CLOCK.monotonic() - started < 1.5  # The default would take 2 s.
        with pytest.raises(OutcomeUnknown):
            await client.put("k", b"v", timeout=0.3)


@effect_of("network.retry_count")
async def test_retry_count_limits_the_retries() -> None:
    for retries in (0, 2):
        async with Cluster(1, factor=1, settings={"dht.network.retry_count": retries}) as cluster:
            client = await cluster.client(coordinated=True)
            asked: list[Put] = []
            coordinator = cluster.node(0).coordinator
            assert coordinator is not None

            def refuse(request: Put, reply: ReplyTo, *_: str, asked: list[Put] = asked) -> None:
                asked.append(request)
                reply(PutReply(request.id, [], None, to_wire(Unavailable("no quorum"))))

            coordinator.write = refuse  # type: ignore[method-assign]
            with pytest.raises(Unavailable):
                await client.put("k", b"v")
            assert len(asked) == 1 + retries


@effect_of("network.connection_pool_size")
async def test_connection_pool_size_sets_the_links_per_peer() -> None:
    for size in (1, 3):
        async with Cluster(2, settings={"dht.network.connection_pool_size": size}) as cluster:
            for here, there in ((0, 1), (1, 0)):
                assert len(cluster.node(here).peers.connected[f"n{there}"].links) == size
                accepted = cluster.node(here).sessions._by_key["node", f"n{there}", ""].links
                await until(lambda: len(accepted) == size)  # noqa: B023  # the link that asked for the address has gone


async def large_messages_by_ucx(folder: Path, *settings: str) -> tuple[int, int]:
    """How many of three messages (10, 100 and 300 kB) go over UCX, and the threshold that the node announces."""
    data = create_transport("ucx")
    if not isinstance(data, UcxTransport):
        pytest.skip("libucp.so.0 is not installed (make system-packages installs it)")
    async with node(folder, "--insecure", *settings) as running:
        asker = Asker()
        link, hello = await greet(data, running.address, new_hello("client", "c"), asker)
        asker.link = link
        for number, size in enumerate((10_000, 100_000, 300_000), 1):
            await asker.ask(Put(number, 1, 5000, [b"k"], [bytes(size)]))
        link.close()
        await until(asker.closed.is_set)
    return data._ucx._number, int.from_bytes(hello.ucx[8:12], "big")


@pytest.mark.real_time
@effect_of("network.transport")
@pytest.mark.linux
async def test_large_messages_use_ucx_if_both_sides_enable_it(tmp_path: Path) -> None:
    assert await large_messages_by_ucx(tmp_path) == (0, 0)
    assert await large_messages_by_ucx(tmp_path, "--set", "network.transport=ucx") == (1, 256 * 1024)


@pytest.mark.real_time
@effect_of("network.ucx_bytes_min")
@pytest.mark.linux
async def test_ucx_bytes_min_sets_the_size_threshold(tmp_path: Path) -> None:
    settings = ("--set", "network.transport=ucx", "--set", "network.ucx_bytes_min=50000")
    assert await large_messages_by_ucx(tmp_path, *settings) == (2, 50_000)


@pytest.mark.real_time
@effect_of("network.reuse_port")
async def test_port_held_by_the_launcher_is_bound_only_with_reuse_port(tmp_path: Path) -> None:
    with held_ports(1) as (port,):
        arguments = ["--port", port, "--storage", "memory", "--set", "network.unix_socket="]
        refusal = await refused(tmp_path, *arguments)
        assert refusal.code == ConnectFailed.exit_code
        assert f"127.0.0.1:{port} for the node" in refusal.error
        async with node(tmp_path, *arguments, "--set", "network.reuse_port=true") as running:
            assert answers("127.0.0.1", port)
            assert running.address == f"127.0.0.1:{port}"


@asynccontextmanager
async def stopping_node(folder: Path, drain_timeout_ms: int) -> AsyncIterator[tuple[Process, Process, Asker]]:
    """Returns (node, frozen node, link to the first). The first node is shutting down while put 1, which needs the
    frozen node, is in flight."""
    settings = {"network.drain_timeout_ms": str(drain_timeout_ms)}
    async with LocalCluster(3, folder, storage="memory", settings=settings) as cluster:
        stopping = cluster.node(0)
        frozen = cluster.node(2)
        async with asking(stopping.announced["address"]) as asker:
            await asker.until_status(is_whole)
            frozen.process.send_signal(signal.SIGSTOP)
            try:
                asker.link.send(put(1, level=ALL, timeout_ms=60_000))
                # A link's requests begin in order, so the put has begun once this is answered.
                assert failure(await asker.ask(get(2, level=ONE))) is None
                stopping.process.send_signal(signal.SIGTERM)
                yield stopping.process, frozen.process, asker
            finally:
                frozen.process.send_signal(signal.SIGCONT)


@pytest.mark.real_time
@effect_of("network.drain_timeout_ms")
async def test_shutdown_waits_up_to_the_drain_timeout(tmp_path: Path) -> None:
    async with stopping_node(tmp_path, 0) as (stopping, _, asker):
        async with asyncio.timeout(HANG_S):
            assert await stopping.wait() == 0  # The put cannot complete, but the node stops anyway.
            await asker.closed.wait()
        assert not asker.replies(1)


@pytest.mark.real_time
async def test_shutdown_drains_in_flight_requests(tmp_path: Path) -> None:
    """SIGTERM drains the node: the slow put succeeds, later requests are refused, and the exit code is 0."""
    async with stopping_node(tmp_path, 60_000) as (stopping, frozen, asker):
        number = 3
        reply = await asker.ask(put(number, "late", level=ONE))
        while failure(reply) is None:  # The signal has not arrived yet.
            number += 1
            reply = await asker.ask(put(number, "late", level=ONE))
        assert isinstance(failure(reply), NotReady)
        assert "stopping" in str(failure(reply))
        assert not asker.replies(1)
        frozen.send_signal(signal.SIGCONT)
        assert failure(await asker.reply(1)) is None
        async with asyncio.timeout(HANG_S):
            assert await stopping.wait() == 0


# --- versions, requests


@effect_of("versions.max_clock_skew_ms")
async def test_version_too_far_in_the_future_is_refused() -> None:
    for skew_ms, refusal in ((10_000, ClockSkew), (60_000, type(None))):
        async with Cluster(3, settings={"dht.versions.max_clock_skew_ms": skew_ms}) as cluster:
            cluster.see_ahead(0, 30_000)
            wire = await cluster.wire(0)
            assert type(failure(await wire.ask(put(1)))) is refusal
            assert (cluster.held("k") == [None] * 3) == (refusal is ClockSkew)


@effect_of("requests.hedge_percentile")
async def test_hedge_percentile_sets_the_hedging_delay() -> None:
    hedges = {}
    for percentile in (0.5, 0.999):
        settings = {"dht.requests.hedge_percentile": percentile, "dht.requests.hedge_budget": 1}
        async with Cluster(3, settings=settings) as cluster:
            wire = await cluster.wire(0)
            for number in range(1, 301):  # The node learns the usual latency, a few milliseconds at most.
                await wire.ask(get(number))
            before = cluster.node(0).metrics.hedges
            # slower than half of the reads, but faster than the slowest in a thousand
            cluster.rule(slow_replies(0.015))
            for number in range(1001, 1021):
                await wire.ask(get(number))
            hedges[percentile] = cluster.node(0).metrics.hedges - before
    assert hedges[0.5] >= 12, hedges
    assert hedges[0.999] <= hedges[0.5] / 2, hedges


@effect_of("requests.hedge_budget")
async def test_hedge_budget_limits_the_share_of_hedged_reads() -> None:
    hedges = {}
    for budget in (0, 0.25, 1):
        async with Cluster(3, settings={"dht.requests.hedge_budget": budget}) as cluster:
            cluster.rule(slow_replies(0.15))
            wire = await cluster.wire(0)
            await asyncio.gather(*(wire.ask(get(number)) for number in range(1, 41)))
            hedges[budget] = cluster.node(0).metrics.hedges
    assert hedges[0] == 0
    assert 5 <= hedges[0.25] <= 1 + 0.25 * 40, hedges  # A start gives credit for one hedge.
    # The reads are concurrent, so only this many can be hedged in a row.
    assert hedges[1] == HEDGE_CREDIT_MAX, hedges


@effect_of("requests.dedup_entries")
async def test_dedup_entries_limits_the_remembered_results() -> None:
    for entries, known in ((2, False), (100, True)):
        async with Cluster(1, factor=1, settings={"dht.requests.dedup_entries": entries}) as cluster:
            wire = await cluster.wire(0)
            first = await wire.ask(put(1))
            for number in range(2, 7):
                await wire.ask(put(number, f"other{number}"))
            again = await wire.ask(Put(1, QUORUM, 5000, [b"k"], [b"v"], 0, True))
            assert (again == first) is known
            assert known or isinstance(failure(again), OutcomeUnknown)


@effect_of("requests.pending_bytes_max_mb")
async def test_requests_are_refused_above_the_in_flight_byte_limit() -> None:
    value = b"v" * (6 << 20)
    for limit_mb, refusal in ((16, Overloaded), (32, type(None))):
        async with Cluster(2, factor=2, settings={"dht.requests.pending_bytes_max_mb": limit_mb}) as cluster:
            wire = await cluster.wire(0)
            hold = cluster.rule(lambda src, dst, m: LOST if isinstance(m, ReplicaWriteReply) else None)
            for number in (1, 2):
                wire.link.send(put(number, f"k{number}", value, ALL, 60_000))
            assert type(failure(await wire.ask(put(3, "k3", value, ONE)))) is refusal
            hold()


@effect_of("requests.queue_ms")
async def test_requests_are_refused_above_the_queueing_delay_limit() -> None:
    for queue_ms, refusal in ((10, Overloaded), (60_000, type(None))):
        async with Cluster(2, factor=2, settings={"dht.requests.queue_ms": queue_ms}) as cluster:
            wire = await cluster.wire(0)
            hold = cluster.rule(lambda src, dst, m: LOST if isinstance(m, ReplicaWriteReply) else None)
            keys = [b"k%d" % n for n in range(KEYS_LEAST + 1)]
            wire.link.send(Put(1, ALL, 60_000, keys, [b"v"] * len(keys)))
            for number in (2, 3):
                wire.link.send(put(number, f"k{number}", b"v", ALL, 60_000))
                await asyncio.sleep(0.05)
            assert type(failure(await wire.ask(put(4, "k4", b"v", ONE)))) is refusal
            assert cluster.node(0).metrics.failures == ({} if refusal is not Overloaded else {"Overloaded": 2})
            hold()
