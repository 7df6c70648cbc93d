"""Fuzzes a node with absurd messages: from clients, from members, and as replies to its own requests."""

from __future__ import annotations

import asyncio
import contextlib
import random
from typing import Any

import msgspec
from absurd import KINDS, absurd
from cluster import CLOCK, Cluster
from samples import SAMPLES

from agi.core.dht.errors import DHTError, LinkClosed
from agi.core.dht.membership.changes import MemberCommand
from agi.core.dht.node.node import ClusterNode
from agi.core.dht.protocol.formats.record import pack
from agi.core.dht.protocol.registers.consensus import State, ballot, register_of
from agi.core.dht.protocol.wire.messages import (
    REPAIR,
    Get,
    Message,
    Query,
    QueryReply,
    RegisterAccept,
    RegisterAccepted,
    RegisterPrepare,
    RegisterPromises,
    ReplicaRead,
    ReplicaReadReply,
    ReplicaScan,
    ReplicaScanReply,
    ReplicaWrite,
    ReplicaWriteReply,
    Scan,
)
from agi.core.dht.protocol.wire.node_messages import (
    ArcList,
    ArcRead,
    ArcSums,
    ChangeState,
    ChangeStateReply,
    EpochAccept,
    EpochPrepare,
    ReclaimReply,
    ReclaimStep,
    TreeFetch,
    TreeFetchReply,
    TreeNodes,
    TreeNodesReply,
    TreeRecords,
    TreeRecordsReply,
    TreeRoot,
    TreeRootReply,
)
from agi.core.dht.transport.base import Link
from agi.core.dht.transport.handshake import new_hello
from agi.core.dht.types import Consistency


class Ear(Link):
    """A link whose other side throws everything away."""

    def __init__(self) -> None:
        self.peer = "absurd"
        self.context = None
        self.closed = False

    def send_frame(self, frame: bytes) -> None: ...

    def flush(self) -> None: ...

    def close(self, error: DHTError | None = None) -> None:
        self.closed = True


class Found(Exception):
    """A message caused something other than a reply or a refusal."""


async def hear(node: ClusterNode, link: Ear, message: Message) -> None:
    """Handles a message. Raises Found if the handler fails with an error that is not ours."""
    try:
        node.message(link, message)
    except DHTError:
        link.closed = True
    except Exception as error:
        raise Found(f"{type(error).__name__} for {message!r:.2000}") from error
    if link.closed:
        node.link_closed(link, None)


def greeted(cluster: Cluster, kind: str) -> Ear:
    """Returns a link to n0 from a client, or from its peer n1."""
    node = cluster.node(0)
    link = Ear()
    peer = cluster.node(1)
    hello = peer.hello() if kind == "node" else new_hello("client", "c")
    node.message(link, msgspec.structs.replace(hello, join=False))
    assert not link.closed
    return link


def fitting(cluster: Cluster) -> list[Message]:
    """Returns valid requests for this cluster. Small mutations of them reach deeper code than random messages do."""
    last = (1 << 64) - 1
    topology = cluster.node(0).known_topology
    ranges = len(cluster.node(0).antientropy.merkle.shared("n1", (0, last)))
    shift = cluster.node(0).antientropy.merkle.trees.trees[0].bits
    moved = msgspec.structs.replace(topology.members[2], address="elsewhere:7000")
    news = topology.next([*topology.members[:2], moved], "n2 moved", 1 << 40).packed
    return [
        TreeRoot(1, 1, "", 0, last, ranges, 7, 9),
        TreeNodes(2, 1, "", 0, last, 3, [0, 1], [shift, shift], [0, 0], [shift - 4, shift - 4]),
        TreeRecords(3, 1, "", 0, last, 3, [0], [shift], [0], [1], bytes(4), 0, last),
        TreeFetch(4, 1, "", bytes(16)),
        ArcList(5, 1, "", bytes(8) + b"\xff" * 8),
        ArcSums(5, 1, "", bytes(8) + b"\xff" * 8),
        ArcRead(5, 1, "", 0, last, b"k"),
        EpochPrepare(6, 2, (1, 7), topology.packed),
        EpochAccept(7, 2, (1, 7), news),
        *(Query(8, what, 500, b"k") for what in ("topology", "history", "status", "stats", "locate", "repair_state")),
        Query(9, "repair", 500, bytes(16)),
        Query(10, "change", 500, msgspec.msgpack.encode(MemberCommand("weight", "n1", 2.0))),
        Scan(11, 2, 500, b"", b"", 10),
        ReplicaScan(12, 1, "", b"", b"", 10, 1000),
        ReplicaWrite(13, 1, "", REPAIR, [b"k"], [pack(b"k", b"v", 1 << 58, 7)]),
        RegisterAccept(14, 1, "", [b"r"], [register_of(b"r", ballot(1 << 40, 7), State(1 << 58, b"1"))]),
    ]


async def fuzz_node(seed: int, cases: int) -> None:
    """Sends absurd messages to a node. Raises Found, with the last messages before the failure."""
    rng = random.Random(seed)
    last: list[Any] = []
    async with Cluster(3) as cluster:
        node = cluster.node(0)
        links: dict[str, Ear] = {}
        kinds = [*KINDS, *fitting(cluster)]
        for _ in range(cases):
            kind = rng.choice(("client", "node"))
            if kind not in links or links[kind].closed:
                links[kind] = greeted(cluster, kind)
            message = absurd(rng, kinds)
            last = [*last[-3:], (kind, message)]
            started = CLOCK.monotonic()
            try:
                await hear(node, links[kind], message)
            except Found as found:
                raise Found(f"seed {seed}, from a {kind}: {found}") from found.__cause__
            await asyncio.sleep(0)
            if cluster.fatal:
                raise Found(f"seed {seed}: the node ended, {cluster.fatal[0]!r}, after {last!r:.4000}")
            took = CLOCK.monotonic() - started
            if took > 2:
                raise Found(f"seed {seed}: {took:.1f} s for {message!r:.2000}")
        for _ in range(20):
            await asyncio.sleep(0.01)
        if cluster.fatal:
            raise Found(f"seed {seed}: the node ended, {cluster.fatal[0]!r}, after {last!r:.4000}")
        client = await cluster.client()
        await client.put("still", b"here")
        assert await client.get("still") == b"here"


ANSWERS = {
    ReplicaRead: ReplicaReadReply,
    ReplicaWrite: ReplicaWriteReply,
    ReplicaScan: ReplicaScanReply,
    RegisterPrepare: RegisterPromises,
    RegisterAccept: RegisterAccepted,
    TreeRoot: TreeRootReply,
    TreeNodes: TreeNodesReply,
    TreeRecords: TreeRecordsReply,
    TreeFetch: TreeFetchReply,
    Query: QueryReply,
    ReclaimStep: ReclaimReply,
    ChangeState: ChangeStateReply,
}


async def fuzz_answers(seed: int, rounds: int) -> None:
    """Replies to some of n0's requests to n1 with nonsense, which may break links and delay calls. Raises Found if the
    node crashes."""
    rng = random.Random(seed)
    samples = {kind: [sample for sample in SAMPLES if type(sample) is kind] for kind in ANSWERS.values()}
    async with Cluster(3, settings={"dht.repair.interval_ms": 100}) as cluster:
        node = cluster.node(0)

        def answer(message: Message) -> None:
            peer = node.peers.connected.get("n1")
            if peer is not None:
                try:
                    node._peer_message(peer, message)
                except Exception as error:  # noqa: BLE001  # like a transport, this closes the link and does no more
                    peer.links[0].close(LinkClosed(f"a message could not be handled: {error!r}"))

        def rule(src: str, dst: str, message: Message) -> None:
            kind = ANSWERS.get(type(message))  # type: ignore[call-overload]
            if (src, dst) == ("n0", "n1") and kind is not None and rng.random() < 0.5:
                nonsense = absurd(rng, samples[kind])
                nonsense.id = message.id  # type: ignore[attr-defined]
                asyncio.get_running_loop().call_soon(answer, nonsense)

        client = await cluster.client(0, coordinated=True, timeout=2.0)
        wire = await cluster.wire(0)
        cluster.rule(rule)  # type: ignore[arg-type]
        for number in range(rounds):
            key = f"k{rng.randrange(9)}"
            with contextlib.suppress(DHTError):
                match number % 6:
                    case 0:
                        await client.put(key, rng.randbytes(9))
                    case 1:
                        wire.link.send(Get(number, Consistency.QUORUM, 500, [key.encode(), b"k1", b"k2"]))
                    case 2:
                        await client.incr(f"n{key}")
                    case 3:
                        await client.delete(key)
                    case 4:
                        [each async for each in client.iterate("")]
                    case _:
                        await asyncio.sleep(0.02)
            if cluster.fatal:
                raise Found(f"seed {seed}: the node ended, {cluster.fatal[0]!r}")
