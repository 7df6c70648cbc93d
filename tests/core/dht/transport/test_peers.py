"""Links between nodes: which peers are accepted, reconnection, and which frames use which link."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from pathlib import Path
from unittest import mock

import msgspec
import pytest
from cluster import LOST, Cluster
from waiting import until

from agi.core.dht import system
from agi.core.dht.errors import (
    ClonedNode,
    ClusterError,
    ConnectFailed,
    HelloRefused,
    Overloaded,
    ProtocolMismatch,
    UnknownDisk,
)
from agi.core.dht.membership.hello import ANSWER_S
from agi.core.dht.node.node import SETTLE_NEW_S
from agi.core.dht.node.replication_status import under_replication_reasons
from agi.core.dht.protocol.wire.messages import Hello, Message, Put, Query, ReplicaWrite, ReplicaWriteReply
from agi.core.dht.replica.identity import Ledger
from agi.core.dht.ring import TOKENS
from agi.core.dht.ring.topology import Topology
from agi.core.dht.transport import peers
from agi.core.dht.transport.handshake import more_links, new_hello
from agi.core.dht.types import BULK_VALUE_BYTES


def changed(hello: Hello, **fields: object) -> Hello:
    return msgspec.structs.replace(hello, **fields)


async def test_a_broken_link_is_detected_and_reconnected() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        node = cluster.node(0)
        for _ in range(3):
            peer = node.peers.connected["n1"]
            before = list(peer.links)
            cluster.network.cut(peer.links[-1])  # Breaking one link reconnects the whole pool.
            await until(lambda old=before, now=peer: "n1" in node.peers.connected and not set(now.links) & set(old))
            assert all(link.closed for link in before)
            assert peer.last_error == ""
            assert await client.put("k", b"1", consistency="ALL") > 0


@pytest.mark.real_time
async def test_nodes_of_one_host_are_linked_by_its_unix_sockets(tmp_path: Path) -> None:
    async with Cluster(2, loopback=True, sockets=tmp_path) as cluster:
        for node in cluster.living():
            for name, peer in node.peers.connected.items():
                assert {link.peer for link in peer.links} == {f"unix:{tmp_path / name}"}
        assert await (await cluster.client()).put("k", b"v", consistency="ALL") > 0


@pytest.mark.parametrize(
    ("there", "unix", "expected"),
    [
        ("its process", True, ["unix", "unix", "unix"]),
        ("its process", False, ["tcp", "tcp"]),
        ("another", True, ["unix", "tcp", "tcp"]),
        ("nobody", True, ["unix", "tcp", "tcp"]),
        ("no socket", True, ["tcp", "tcp"]),
        ("another cluster", True, ["unix", "tcp", "tcp"]),
        ("another user's folder", True, ["tcp", "tcp"]),
    ],
)
async def test_a_unix_socket_is_used_only_if_it_reaches_the_same_process(
    tmp_path: Path, there: str, unix: bool, expected: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "socket"
    if there != "no socket":
        system.bind_local(path).close()
    hello = new_hello("node", "n1", run_id="its process", unix_path=str(path))
    made: list[mock.Mock] = []

    async def connect(address: str) -> tuple[mock.Mock, Hello]:
        name = address.partition(":")[0]
        made.append(mock.Mock(peer=address))
        if name == "unix" and there == "nobody":
            raise ConnectFailed("refused")
        if name == "unix" and there == "another cluster":
            raise HelloRefused("this is cluster 'other'")
        return made[-1], changed(hello, run_id=there if name == "unix" else hello.run_id)

    if there == "another user's folder":  # The tests may run as root, which can read any directory.
        monkeypatch.setattr(Path, "stat", mock.Mock(side_effect=PermissionError(13, "Permission denied")))
    first = mock.Mock(peer="tcp:1")
    links = await more_links(first, hello, connect, 3, unix=unix)
    assert [link.peer.partition(":")[0] for link in made] == expected
    assert {link.peer for link in links} == {f"unix:{path}" if expected[-1] == "unix" else "tcp:1"}
    assert len(links) == 3
    assert not any(link.close.called for link in links)
    assert first.close.called == (first not in links)
    if there == "another":
        made[0].close.assert_called_once_with()


async def test_a_peer_that_restarts_is_greeted_again() -> None:
    async with Cluster(3) as cluster:
        before = cluster.node(0).peers.all["n1"].hello
        await cluster.down(1)
        assert "n1" in cluster.node(0).peers.all
        assert "n1" not in cluster.node(0).peers.connected
        assert cluster.node(0).peers.all["n1"].last_error
        await cluster.up(1)
        hello = cluster.node(0).peers.all["n1"].hello
        assert hello is not None
        assert hello.run_id != before.run_id


async def test_a_silent_peer_is_disconnected() -> None:
    async with Cluster(3, hasty=True) as cluster:
        # n2 still receives from the others, so it closes no link.
        cluster.rule(lambda src, dst, m: [] if src == "n2" else None)
        await until(lambda: "n2" not in cluster.node(0).peers.connected)
        assert "silent" in cluster.node(0).peers.all["n2"].last_error
        assert "n1" in cluster.node(0).peers.connected


async def test_readiness_reports_the_loss_of_two_of_three_nodes() -> None:
    async with Cluster(3) as cluster:
        assert cluster.node(0).waiting_for == ""
        await cluster.down(2)
        assert cluster.node(0).waiting_for == ""
        await cluster.down(1)
        assert "n1, n2 missing" in cluster.node(0).waiting_for
        await cluster.up(1)
        assert cluster.node(0).waiting_for == ""


async def test_all_nodes_keep_serving_after_losing_two_of_twelve(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Cluster(12) as cluster:
        await cluster.down(10)
        assert not [line for line in under_replication_reasons(cluster.node(0)) if "quorum" in line]
        await cluster.down(11)
        assert {node.waiting_for for node in cluster.living()} == {""}
        ring = cluster.node(0).known_topology.ring()
        lost = sum(part.width for part in ring.partitions() if {"n10", "n11"} <= set(part.replicas)) / TOKENS
        assert 0 < lost < 0.2
        assert f"{lost:.2%} of the keys have no quorum without n10, n11" in under_replication_reasons(cluster.node(0))
        monkeypatch.setattr("agi.core.dht.node.node.SETTLE_S", 3600.0)  # how long a start waits for all quorums
        await cluster.down(0)
        started = await cluster.up(0)
        assert "n10, n11 missing" in started.waiting_for
        assert not started.serving
        await cluster.up(11)
        assert started.waiting_for == ""
        assert started.serving


async def test_a_majority_without_any_quorum_is_not_ready() -> None:
    """Each key has a replica in each of three racks. Two racks with one node each are lost."""
    racks = {i: {"dht.node.rack": f"r{max(0, i - 2)}"} for i in range(5)}
    async with Cluster(5, formed=False, per_node=racks) as cluster:
        await cluster.connected()
        await cluster.down(3)
        assert cluster.node(0).waiting_for == ""
        await cluster.down(4)
        assert "n3, n4 missing" in cluster.node(0).waiting_for
        assert "100.00% of the keys have no quorum without n3, n4" in under_replication_reasons(cluster.node(0))


async def test_a_restarted_peer_is_reconnected_without_backoff(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Cluster(3) as cluster:
        monkeypatch.setattr(peers, "BACKOFF_FIRST_S", 3600.0)
        monkeypatch.setattr(peers, "BACKOFF_MAX_S", 3600.0)
        await cluster.down(1)
        await until(lambda: all("cannot" in node.peers.all["n1"].last_error for node in cluster.living()))
        await cluster.up(1)  # This waits until all are connected.


async def test_impostors_with_a_known_node_id_are_refused() -> None:
    async with Cluster(3) as cluster:

        def hello(**changes: object) -> Hello:
            known = cluster.node(1).hello()
            for name, value in changes.items():
                setattr(known, name, value)
            return known

        topology = cluster.topology
        assert topology is not None
        other = Topology.first("dht", 3, 8, "xxh3", topology.members[:2])
        cases: list[tuple[Hello, type[Exception], str]] = [
            (
                hello(disk_id="other"),
                UnknownDisk,
                "disk .* member of that id runs at n1:7000: start this node with a --node",
            ),
            (hello(boot=1), ClonedNode, "boot counter"),
            (hello(run_id="other"), ClonedNode, "copied"),
            (hello(name="n0"), ClonedNode, "another process runs as n0"),
            (hello(topology=other.packed), ClusterError, "a different cluster"),
            (hello(protocol=99), ProtocolMismatch, "protocol 99"),
            (hello(kind="admin"), ProtocolMismatch, "admin"),
        ]
        for changed, kind, words in cases:
            with pytest.raises(kind, match=words):
                await cluster.wire(0, hello=changed)
        wire = await cluster.wire(0, hello=hello())
        assert not wire.closed
        await cluster.down(1)
        await cluster.up(1)  # A real restart raises the counter, and is accepted.
        with pytest.raises(ClonedNode):
            await cluster.wire(0, hello=hello(boot=cluster.node(1).hello().boot - 1, run_id="old"))


async def test_a_node_refuses_links_above_its_limit_and_keeps_serving() -> None:
    async with Cluster(1) as cluster:
        node = cluster.node(0)
        first = await cluster.wire(0, "first")
        node.descriptors.most = node.links
        with pytest.raises(Overloaded, match=r"has reached its limit of \d+ links"):
            await cluster.wire(0, "second")
        first.link.close()
        await until(lambda: node.links < node.descriptors.most)
        await cluster.wire(0, "second")


async def test_a_copied_data_directory_is_detected_after_any_number_of_starts() -> None:
    async with Cluster(3) as cluster:
        known = cluster.node(1).hello()
        await cluster.down(1)
        for boot in (known.boot + 1, known.boot + 2):
            copy = changed(known, boot=boot, run_id="copy", runs=["copy's"] * (boot - known.boot))
            with pytest.raises(ClonedNode, match=f"its start {known.boot} was not the one"):
                await cluster.wire(0, hello=copy)
        await cluster.up(1)
        watching = cluster.node(0)
        # The boot counters must survive a restart of the node that recorded them.
        while await watching.ledger.boots.load() != watching._boots._known:  # noqa: ASYNC110  # no event
            await asyncio.sleep(0.01)
        later = cluster.node(1).hello()
        assert (later.boot, later.runs) == (known.boot + 1, [known.run_id, *known.runs])
        await cluster.down(1)
        await cluster.down(0)
        await cluster.up(0, wait=False)
        with pytest.raises(ClonedNode, match="was not the one"):
            await cluster.wire(0, hello=changed(later, boot=later.boot + 1, run_id="copy", runs=["copy's"]))
        # This is older than any run that a data directory remembers, so nothing contradicts it.
        await cluster.wire(0, hello=changed(later, boot=later.boot + 2, run_id="new", runs=["one"]))


async def test_a_copied_data_directory_is_refused_while_the_original_responds() -> None:
    async with Cluster(3) as cluster:
        known = cluster.node(1).hello()
        copy = changed(known, boot=known.boot + 1, run_id="copy", runs=[known.run_id, *known.runs])
        link = cluster.node(0).peers.all["n1"].links[0]
        for _ in range(3):
            with pytest.raises(ClonedNode, match="still running"):
                await cluster.wire(0, hello=copy)
            await until(lambda: not cluster.node(0)._boots._asked)
        assert not link.closed
        await cluster.down(1)
        await cluster.up(1)  # The copy was not mistaken for the latest start.
        # After a power failure, the machine's links stay open but nothing responds.
        cluster.rule(lambda src, dst, message: LOST if src == "n1" else None)
        known = cluster.node(1).hello()
        assert cluster.node(0).peers.connected["n1"].hello.run_id == known.run_id  # type: ignore[union-attr]  # connected
        restarted = changed(known, boot=known.boot + 1, run_id="later", runs=[known.run_id, *known.runs])
        async with asyncio.timeout(2 * ANSWER_S):
            wire = None
            while wire is None:
                with contextlib.suppress(ClonedNode):
                    wire = await cluster.wire(0, hello=restarted)
                await asyncio.sleep(0.01)
        with pytest.raises(ClonedNode, match="boot counter"):
            await cluster.wire(0, hello=known)


async def test_an_unknown_disk_is_accepted_with_an_epoch_that_lists_it() -> None:
    async with Cluster(3) as cluster:
        base = cluster.node(0).known_topology
        renewed = [
            msgspec.structs.replace(member, disk_id="new") if member.node_id == "n1" else member
            for member in base.members
        ]
        newer = base.next(renewed, "n1 has another disk", 1)
        known = cluster.node(1).hello()
        known.disk_id = "new"
        known.topology = newer.packed
        with pytest.raises(UnknownDisk):
            await cluster.wire(0, hello=known)  # This is the state that this node knew.
        await until(lambda: cluster.node(0).known_topology.digest == newer.digest)
        await (await cluster.wire(0, hello=known)).ask(Query(0, "status", 1000))


async def test_first_message_must_be_a_hello_and_replies_are_not_treated_as_requests() -> None:
    async with Cluster(1, factor=1) as cluster:
        wire = await cluster.wire(0)
        wire.link.send(ReplicaWriteReply(1))
        await until(lambda: wire.closed)
        from_start = await cluster.wire(0)
        transport = cluster._transport("client")
        raw = await transport.connect(cluster.node(0).address, from_start)
        raw.send(Put(1, 2, 1000, [b"k"], [b"1"]))
        await until(lambda: raw.closed)
        assert cluster.held("k") == [None]


async def test_large_frames_take_the_bulk_links_and_small_ones_do_not_wait_for_them() -> None:
    """A large record is sent slowly. The same replicas acknowledge a small write first, although it began later."""
    async with Cluster(3, settings={"dht.network.timeout_ms": 10_000}) as cluster:
        client = await cluster.client()
        used: dict[bool, set[object]] = {True: set(), False: set()}

        def rule(src: str, dst: str, message: Message) -> Sequence[float] | None:
            if isinstance(message, ReplicaWrite):
                large = len(message.records[0]) >= BULK_VALUE_BYTES
                used[large].add((src, dst))
                return (0.3,) if large else None
            return None

        cluster.rule(rule)
        large = asyncio.create_task(client.put("large", b"v" * (2 * BULK_VALUE_BYTES), consistency="ALL"))
        await until(lambda: used[True])
        for i in range(20):
            await client.put(f"small{i}", b"1", consistency="ALL")
        assert not large.done()
        await large
        for node in cluster.living():
            for peer in node.peers.all.values():
                assert len(peer.links) == 2


async def test_frames_are_routed_to_links_by_size() -> None:
    async with Cluster(2) as cluster:
        peer = cluster.node(0).peers.connected["n1"]
        sent: list[tuple[int, bytes]] = []
        for number, link in enumerate(peer.links):
            send = link.send_frame
            link.send_frame = lambda frame, n=number, s=send: (sent.append((n, bytes(frame))), s(frame))[1]  # type: ignore[method-assign]
        wire = await cluster.wire(0)
        await wire.ask(Put(0, 3, 2000, [b"small"], [b"v" * 1000]))
        await wire.ask(Put(0, 3, 2000, [b"large"], [b"v" * BULK_VALUE_BYTES]))
        await wire.ask(Put(0, 3, 2000, [b"small"], [b"v" * 1000]))
        # The node's background work also uses these links, at any time.
        puts = [(number, len(frame) >= BULK_VALUE_BYTES) for number, frame in sent if b"v" * 1000 in frame]
        assert puts == [(0, False), (1, True), (0, False)]


async def test_the_first_put_waits_for_peers_that_are_slow_to_store_a_new_cluster(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    store_topology = Ledger.store_topology
    delays_s = iter([0.0, 3.0, 3.0])

    async def slow(ledger: Ledger, topology: Topology, addresses: list[str] | None = None) -> None:
        await asyncio.sleep(next(delays_s))
        await store_topology(ledger, topology, addresses)

    monkeypatch.setattr(Ledger, "store_topology", slow)
    async with Cluster(3, formed=False) as cluster:
        await until(lambda: any(node.formed.is_set() for node in cluster.living()))
        first = next(i for i in range(3) if cluster.node(i).formed.is_set())
        client = await cluster.client(first, fresh=True, timeout=5)
        await client.put("k", b"v")
        assert await client.get("k") == b"v"


async def test_a_node_of_a_new_cluster_stops_waiting_for_lost_peers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peers.Peers, "_open_links", mock.AsyncMock(side_effect=ConnectFailed("no route")))
    async with Cluster(3, formed=False) as cluster:
        await until(cluster.node(0).formed.is_set)
        await asyncio.sleep(SETTLE_NEW_S - 1)
        assert not cluster.node(0).serving
        await until(lambda: cluster.node(0).serving)


@pytest.mark.parametrize("breaks", [False, True])
async def test_a_renewal_leaves_no_links_behind(monkeypatch: pytest.MonkeyPatch, breaks: bool) -> None:
    monkeypatch.setattr(peers, "seconds_until_expiry", lambda identity, links: 60.0)
    async with Cluster(2) as cluster:
        peer = cluster.node(0).peers.connected["n1"]
        renewing = asyncio.Event()
        session = next(each for each in cluster.node(1).sessions if each.name == "n0")
        before = peer.links

        def slow_hellos(src: str, dst: str, message: Message) -> Sequence[float]:
            if len(session.links) > len(before):
                renewing.set()
            return [0.01]

        cluster.network.policy = slow_hellos
        await asyncio.wait_for(renewing.wait(), 60)
        if breaks:
            cluster.network.cut(before[0])
        await asyncio.sleep(peers.DRAIN_S + 1)
        assert len(session.links) == len(peer.links) == len(before)
