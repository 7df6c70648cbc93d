"""A COMMIT that reaches two coordinators takes effect once, or not at all (R4)."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Sequence

import pytest
from cluster import LOST, Cluster

from agi.core.dht.client import DHTClient, Transaction
from agi.core.dht.protocol.registers.consensus import COMMIT
from agi.core.dht.protocol.wire.messages import Message, Op, Update


def commit_in(message: Message) -> Op | None:
    return next((op for op in message.ops if op.kind == COMMIT), None) if isinstance(message, Update) else None


@pytest.mark.parametrize("setting", ["a", "z"], ids=["the anchor is only read", "the anchor is written"])
async def test_a_commit_whose_reply_is_lost_is_not_repeated(setting: str) -> None:
    async with Cluster(3) as cluster:
        clients = [await cluster.client(host=f"c{i}") for i in range(4)]
        await clients[0].put_many({setting: b"1", "count": b"0"})
        silent: list[str] = []
        counts: list[int] = []
        stop = asyncio.Event()

        def lose_replies(src: str, dst: str, message: Message) -> Sequence[float]:
            op = commit_in(message) if src == "c0" and not silent else None
            if op and op.tx and op.tx.keys:
                silent.append(dst)
                asyncio.get_running_loop().call_later(0.45, stop.set)
            return LOST if dst == "c0" and src in silent else (0.0005,)

        async def add(tx: Transaction) -> int:
            count = sum(int(value or 0) for value in (await tx.get_many([setting, "count"])).values())
            tx.put("count", b"%d" % count)
            return count

        async def work(client: DHTClient) -> None:
            while not (silent if client is clients[0] else stop.is_set()):
                counts.append(await client.transact(add))

        cluster.rule(lose_replies)
        await asyncio.gather(*map(work, clients))
        assert await clients[1].get("count") == b"%d" % len(counts)


@pytest.mark.usefixtures("two_phases")
@pytest.mark.parametrize("before", [None, b"old"])
async def test_a_delayed_commit_stays_refused_after_its_retry_has_met_a_lock(before: bytes | None) -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client(host="c0")
        other = await cluster.client()
        if before:
            await client.put_many({"a": before, "b": before})
        holder = other._steps.new_attempt(0, other._steps.monotonic() + 10)
        runs = itertools.count()
        await holder.lock_keys([b"a"])
        asyncio.get_running_loop().call_later(0.8, holder.release)

        async def change(tx: Transaction) -> None:
            if next(runs):
                raise LookupError
            tx.put("a", b"new")
            tx.put("b", b"new")

        slow: list[str] = []

        def stall_link(src: str, dst: str, message: Message) -> Sequence[float] | None:
            if not slow and commit_in(message):
                slow.append(dst)
            return (1.2,) if src == "c0" and dst in slow else None

        cluster.rule(stall_link)
        with pytest.raises(LookupError):
            await client.transact(change)
        await asyncio.sleep(2)
        assert await other.get_many(["a", "b"]) == {"a": before, "b": before}
