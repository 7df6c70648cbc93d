"""Fixtures of the simulation's tests."""

from __future__ import annotations

import pytest

from agi.core.dht.client.batching.direct_reads import DirectReads
from agi.core.dht.client.cluster.remote_node import Remote
from agi.core.dht.protocol.wire.messages import END_OF_TIME_MS, ReplicaReadReply

HUNTS = ("test_a_mutant_is_caught", "test_a_check_notices_its_mutant")


@pytest.fixture(autouse=True)
def _hunt_among_replicas_that_report_no_clock(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """The searches for mutants start at seeds that were chosen with values with a TTL read through coordinators, as
    they are from older nodes. All other simulations read them directly."""
    if request.node.originalname not in HUNTS:
        return
    take_reply = DirectReads.take_reply

    def without_clock(self: DirectReads, node: Remote, reply: ReplicaReadReply) -> None:
        reply.now_ms = END_OF_TIME_MS
        take_reply(self, node, reply)

    monkeypatch.setattr(DirectReads, "take_reply", without_clock)
