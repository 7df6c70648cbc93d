"""A write with an unknown outcome is neither applied twice nor reported as failed, because nodes deduplicate
retries."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest
from cluster import LOST, Cluster
from waiting import until

from agi.core.dht.client import DHTClient
from agi.core.dht.client.batching.versions import Versions
from agi.core.dht.client.cluster.remote_node import Remote
from agi.core.dht.errors import NotReady, OutcomeUnknown, Overloaded
from agi.core.dht.protocol.registers.consensus import ADD, HISTORY_OPS
from agi.core.dht.protocol.registers.lineage import Lineage
from agi.core.dht.protocol.wire.messages import Delete, Hello, Message, Op, Put, PutReply, Update, UpdateReply
from agi.core.dht.types import Consistency

TIMEOUT_S = 8.0


async def unanswered(
    cluster: Cluster, client: DHTClient, call: Callable[[], asyncio.Future[int]]
) -> tuple[asyncio.Future[int], Remote, list[Message]]:
    """Returns a write that was done and whose answer was lost: the call, the node that did it, and the list of later
    messages."""
    answered: list[str] = []
    asked: list[Message] = []

    def rule(src: str, dst: str, message: Message) -> tuple[float, ...] | None:
        if isinstance(message, Put | Update) and src == "client":
            asked.append(message)
        if isinstance(message, PutReply | UpdateReply) and dst == "client" and not answered:
            answered.append(src)
            return tuple(LOST)
        return None

    cluster.rule(rule)
    pending = call()
    await until(lambda: answered)
    asked.clear()
    return pending, client._core.live().cluster.nodes[answered[0]], asked


@pytest.mark.parametrize("leaves", [True, False])
async def test_leaving_node_still_reports_the_outcome_of_a_put(leaves: bool) -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client(coordinated=True)
        other = await cluster.client(host="other")
        call, remote, asked = await unanswered(
            cluster, client, lambda: asyncio.ensure_future(client.put("k", b"first", timeout=TIMEOUT_S))
        )
        later = await other.put("k", b"second")
        cluster.node(int(remote.node_id[1]))._leaving = leaves
        cluster.network.cut(remote.links[0])
        assert await call < later
        assert [message.versions for message in asked if isinstance(message, Put)] == [[await call]]
        assert await other.get("k") == b"second"


async def test_leaving_node_still_reports_the_outcome_of_an_increment() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client(coordinated=True)
        other = await cluster.client(host="other")
        call, remote, _ = await unanswered(
            cluster, client, lambda: asyncio.ensure_future(client.incr("n", 1000, timeout=TIMEOUT_S))
        )
        for _ in range(HISTORY_OPS + 1):  # The first operation has now left the operation log.
            await other.incr("n")
        cluster.node(int(remote.node_id[1]))._leaving = True
        cluster.network.cut(remote.links[0])
        assert await call == 1000
        assert await other.incr("n", 0) == 1000 + HISTORY_OPS + 1


async def test_leaving_node_starts_nothing_and_forgets_nothing() -> None:
    async with Cluster(1) as cluster:
        wire = await cluster.wire(0)

        def messages(number: int, *, retry: bool = False) -> list[Message]:
            op = Op(bytes([number]) * 16, b"n", ADD, delta=1)
            return [
                Put(number, Consistency.ONE, 1000, [b"k"], [b"v"], retry=retry),
                Delete(number + 1, Consistency.ONE, 1000, [b"k"], retry=retry),
                Update(number + 2, 1000, [op], retry=retry),
            ]

        done = [await wire.ask(message) for message in messages(1)]
        assert all(reply.error is None for reply in done)
        cluster.node(0)._leaving = True
        for retry in (False, True, False):  # The network may also duplicate a frame.
            again = [await wire.ask(message) for message in messages(1, retry=retry)]
            assert again == done
        for retry in (False, True):  # The first frame may also be lost.
            refused = [(await wire.ask(message)).error[0] for message in messages(11 + 10 * retry, retry=retry)]
            assert refused == [NotReady.code] * 3
        cluster.node(0)._leaving = False
        # They stay refused.
        assert [(await wire.ask(message)).error[0] for message in messages(11)] == [NotReady.code] * 3


@pytest.mark.parametrize("kind", ["put", "incr"])
async def test_outcome_is_unknown_if_the_node_cannot_be_asked_again(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Versions, "stamp", lambda *_: None)  # The coordinator assigns them, as an older node does.
    monkeypatch.setattr(Lineage, "note", lambda *_: None)
    async with Cluster(3) as cluster:
        client = await cluster.client(coordinated=True)
        other = await cluster.client(host="other")

        def call() -> asyncio.Future[int]:
            if kind == "put":
                return asyncio.ensure_future(client.put("k", b"1000", timeout=TIMEOUT_S))
            return asyncio.ensure_future(client.incr("k", 1000, timeout=TIMEOUT_S))

        pending, remote, _ = await unanswered(cluster, client, call)
        for _ in range(HISTORY_OPS + 1):
            await other.incr("k")
        send = Remote.send
        full = [True]

        def once_full(to: Remote, frame: bytes) -> None:
            if to is remote and full:
                full.clear()
                raise Overloaded("too much waits to be sent")
            send(to, frame)

        monkeypatch.setattr(Remote, "send", once_full)
        cluster.network.cut(remote.links[0])
        with pytest.raises(OutcomeUnknown):
            await pending
        assert not full
        assert await other.incr("k", 0) == 1000 + HISTORY_OPS + 1


async def test_failed_retry_of_a_put_reports_an_unknown_outcome() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client(coordinated=True, retry_unknown=True)
        call, remote, _ = await unanswered(
            cluster, client, lambda: asyncio.ensure_future(client.put("k", b"v", timeout=TIMEOUT_S))
        )
        first = int(remote.node_id[1])
        await cluster.down((first + 1) % 3)
        await cluster.down(first)
        with pytest.raises(OutcomeUnknown):
            await call
        assert cluster.held("k")[(first + 2) % 3] is not None


@pytest.mark.parametrize("is_reset", [False, True])
async def test_an_increment_fails_over_from_a_host_that_drops_packets(is_reset: bool) -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        call, remote, _ = await unanswered(cluster, client, lambda: asyncio.ensure_future(client.incr("n")))
        cluster.rule(lambda src, dst, _: LOST if remote.node_id in (src, dst) else None)
        if is_reset:
            cluster.network.cut(remote.links[0])
        assert await call == await client.incr("n", 0) == 1


@pytest.mark.parametrize("handshake_s", [0.01, 0.4])
@pytest.mark.parametrize("retry_count", [0, None])
async def test_a_slow_reconnect_needs_no_retry(retry_count: int | None, handshake_s: float) -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client(retry_count=retry_count)
        call, remote, _ = await unanswered(cluster, client, lambda: asyncio.ensure_future(client.incr("n")))
        cluster.rule(lambda src, dst, message: (handshake_s,) if isinstance(message, Hello) else None)
        cluster.network.cut(remote.links[0])
        assert await call == await client.incr("n", 0) == 1
