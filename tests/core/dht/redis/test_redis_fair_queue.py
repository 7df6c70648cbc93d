"""Ports that write the same key are queued fairly, whatever the commands."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Sequence

import pytest
from cluster import Cluster
from redis_callers import Caller

from agi.core.dht.protocol.registers import fair_queue
from agi.core.dht.protocol.wire.messages import Message


async def test_distant_port_is_not_starved_on_a_busy_stream() -> None:
    """Each of the distant port's attempts takes longer than several writes by the others."""

    def slow(src: str, dst: str, message: Message) -> Sequence[float] | None:
        return (0.005,) if "far" in (src, dst) else None

    async with Cluster(3) as cluster:
        far, *near = [Caller(await cluster.client(host=host)) for host in ("far", "a", "b")]
        await far("XGROUP CREATE s g 0 MKSTREAM")

        async def add(ask: Caller) -> None:
            for number in itertools.count():
                await ask(f"XADD s MAXLEN 20 * n {number}")

        cluster.rule(slow)
        adding = [asyncio.create_task(add(ask)) for ask in near]
        found = [(await far("XREADGROUP GROUP g me COUNT 1 STREAMS s >"))[0][1][0][0] for _ in range(5)]
        for task in adding:
            task.cancel()
        await asyncio.gather(*adding, return_exceptions=True)
        assert sorted(set(found)) == found


@pytest.mark.parametrize("command", ["SADD k member", "XREADGROUP GROUP g me STREAMS s >"])
async def test_port_with_nothing_to_write_does_not_block_the_queue(
    command: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """All ports run the same command, but only one has anything to write."""
    monkeypatch.setattr(fair_queue, "BACK_S", 60.0)
    async with Cluster(3) as cluster:
        ports = [Caller(await cluster.client(host=f"host{i}")) for i in range(4)]
        await ports[0]("SADD k other")
        await ports[0]("XGROUP CREATE s g 0 MKSTREAM")
        await ports[0]("XADD s * n 1")
        await asyncio.gather(*(ask(command) for ask in ports))
        assert [node.coordinator.proposer._keys for node in cluster.living() if node.coordinator] == [{}] * 3
