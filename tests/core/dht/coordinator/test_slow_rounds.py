"""A node does not take its own slow round for an abandoned one."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Any
from unittest import mock

from cluster import Cluster
from queue_crashes import in_virtual_time

from agi.core.dht.protocol.registers.consensus import ADD, name_of
from agi.core.dht.protocol.wire.messages import Op
from agi.core.dht.replica.acceptor import ABANDONED_S


@in_virtual_time()
async def test_a_slow_round_is_not_followed_by_a_round_to_complete_it(cluster: Cluster) -> None:
    """That round could be just as slow, and so cause the next one, without end."""
    node = cluster.node(0)
    prepare = node.acceptor.prepare

    def reply_late(keys: list[bytes], ballots: list[bytes], done: Any, *, sole: bool) -> None:
        prepare(keys, ballots, partial(asyncio.get_running_loop().call_later, 2 * ABANDONED_S, done), sole=sole)

    rounds = node.metrics.rounds
    with mock.patch.object(node.acceptor, "prepare", reply_late):
        result = await node.ready_coordinator().proposer.operate(Op(name_of("test", 1), b"k", ADD, delta=1), 30)
    await asyncio.sleep(ABANDONED_S)
    assert result.number == 1
    assert node.metrics.rounds == rounds + 1
    assert not node.replica.promises
