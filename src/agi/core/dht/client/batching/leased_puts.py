"""Keeps a put that goes through a coordinator from overwriting what was written after its lease (M13).

A put usually has versions from within its lease. A put of a register cannot, so it has a deadline instead, and fails if
all its attempts are late.
"""

from __future__ import annotations

import random

from agi.core.dht.client.batching.batch import Batch
from agi.core.dht.client.batching.direct_puts import BYTES_MAX
from agi.core.dht.client.batching.state_machine import PUT
from agi.core.dht.client.batching.versions import Versions
from agi.core.dht.client.batching.write_lease import WriteLease
from agi.core.dht.client.cluster.remote_node import Remote
from agi.core.dht.protocol.registers import consensus
from agi.core.dht.protocol.wire.messages import Delete, Get, Put, Update
from agi.core.dht.runtime.clock import Clock


def assign_versions(batch: Batch, lease: WriteLease, node: Remote, clock: Clock, rng: random.Random) -> None:
    """Gives a plain put versions from before the end of its lease, if it is unlikely to reach this coordinator in time.
    That is for a lease that has already ended, and for a put that the client's own clock could not stamp."""
    now = clock.monotonic()
    may_be_slow = batch.failures.errors or sum(map(len, batch.values)) > BYTES_MAX
    is_at_risk = now >= lease.until or (may_be_slow and not batch.needs_node_versions)
    if batch.kind is PUT and is_at_risk:
        versions = Versions(rng.getrandbits(64), clock)  # A writer id of its own, because they go back in time.
        batch.stamp = versions.stamp([node], len(batch.keys), batch.options.ttl_ms, min(now, lease.until))
        batch.is_rewrite = False


def set_deadline(message: Get | Put | Delete | Update, lease: WriteLease, node: Remote, clock: Clock) -> None:
    """Sets a deadline on the message, so that the coordinator refuses its unconditional puts once the lease has ended
    by the coordinator's clock."""
    wall_ms = node.wall_ms_at(clock.boottime())
    end_ms = 0  # No deadline, while the node's clock is unknown.
    if wall_ms:
        end_ms = wall_ms + int((lease.until - clock.monotonic()) * 1000)
    if isinstance(message, Put) and not message.versions:
        message.deadline_ms = end_ms
    elif isinstance(message, Update):
        for op in message.ops:
            # A manifest takes turns, and has the deadline of its chunks.
            if op.kind == consensus.PUT and not op.condition and not op.turn:
                op.deadline_ms = end_ms
