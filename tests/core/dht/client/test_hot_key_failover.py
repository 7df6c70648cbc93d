"""Operations on a busy key fail over from a stalled coordinator, after they have left the key's stored history."""

from __future__ import annotations

import asyncio

import pytest
from cluster import LOST, Cluster

from agi.core.dht.errors import OutcomeUnknown, VersionConflict
from agi.core.dht.protocol.registers.consensus import HISTORY_OPS
from agi.core.dht.protocol.registers.lineage import Lineage
from agi.core.dht.protocol.wire.messages import Update
from agi.core.dht.types import LOCK_PREFIX

STALL_S = 2.0


async def stalled(cluster, direction, delays=(STALL_S,)):
    """Returns a client whose messages to or from the coordinator of "hot" are late, and a healthy one."""
    client = await cluster.client(timeout=20.0)
    other = await cluster.client(host="other")
    await client.incr("hot")
    first = client._core.live().cluster.decider(b"hot").node_id
    route = ("client", first) if direction == "request" else (first, "client")
    asyncio.get_running_loop().call_later(
        STALL_S if delays else 60, cluster.rule(lambda src, dst, _: delays if (src, dst) == route else None)
    )
    return client, other


async def displace(other):
    await asyncio.sleep(0.01)
    await asyncio.gather(*(other.incr("hot") for _ in range(2 * HISTORY_OPS)))


@pytest.mark.parametrize("direction", ["request", "reply"])
async def test_each_operation_of_a_batch_takes_effect_once(direction):
    async with Cluster(3) as cluster:
        client, other = await stalled(cluster, direction)
        calls = asyncio.gather(client.incr("cold", 5), client.incr("hot", 100), client.incr("hot", 1000))
        await displace(other)
        total = 1101 + 2 * HISTORY_OPS
        assert await calls == ([5, 101, 1101] if direction == "reply" else [5, total - 1000, total])
        assert await other.incr("hot", 0) == total
        assert await other.incr("cold", 0) == 5


@pytest.mark.parametrize("direction", ["request", "reply"])
async def test_a_conditional_write_gets_its_true_result(direction):
    async with Cluster(3) as cluster:
        client, other = await stalled(cluster, direction)
        call = asyncio.ensure_future(client.put("hot", b"100", if_version=(await other.get_entry("hot")).version))
        await displace(other)
        await asyncio.wait([call])
        assert isinstance(call.exception(), VersionConflict) if direction == "request" else call.result()
        assert await other.incr("hot", 0) == 2 * HISTORY_OPS + (1 if direction == "request" else 100)


async def test_the_outcome_is_unknown_if_no_node_has_the_lineage(monkeypatch):
    monkeypatch.setattr(Lineage, "note", lambda *_: None)
    async with Cluster(3) as cluster:
        client, other = await stalled(cluster, "reply", LOST)
        call = asyncio.ensure_future(client.incr("hot"))
        await displace(other)
        with pytest.raises(OutcomeUnknown, match="hidden its result"):
            await call
        assert await other.incr("hot", 0) == 2 + 2 * HISTORY_OPS


async def test_a_lock_does_not_wait_for_the_first_coordinator():
    async def take_turns():
        for _ in range(HISTORY_OPS):
            async with other.lock("hot"):
                pass

    def cut_off_at_the_first_write(src, dst, message):
        if not turns and src == "client" and type(message) is Update and message.ops[0].value:
            turns.append(asyncio.ensure_future(take_turns()))
        return LOST if turns and {src, dst} == {"client", first} else None

    turns = []
    async with Cluster(3) as cluster:
        client = await cluster.client()
        other = await cluster.client(host="other")
        async with client.lock("hot"):
            first = client._core.live().cluster.decider(LOCK_PREFIX + b"hot").node_id
        cluster.rule(cut_off_at_the_first_write)
        async with client.lock("hot", timeout=1.5):
            assert turns[0].done()
