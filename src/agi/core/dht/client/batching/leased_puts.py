"""Keeps a put that goes through a coordinator from overwriting what was written after its lease (M13).

A deadline is enough for a put that arrives in time. A large batch, a slow link or a busy client might miss every
deadline, so there the client assigns the versions itself, as it does on the fast path. That is impossible for a
register, so a put of one fails if all its attempts are late.
"""

from __future__ import annotations

import random

from agi.core.dht.client.batching.batch import Batch
from agi.core.dht.client.batching.direct_puts import BYTES_MAX, stamp
from agi.core.dht.client.batching.state_machine import PUT
from agi.core.dht.client.batching.write_lease import WriteLease
from agi.core.dht.client.cluster.remote_node import Remote
from agi.core.dht.errors import DHTError, Reason, reason_of
from agi.core.dht.protocol.registers import consensus
from agi.core.dht.protocol.wire.messages import Delete, Get, Put, Update
from agi.core.dht.runtime.clock import Clock
from agi.core.dht.types import Consistency


def assign_versions(batch: Batch, lease: WriteLease, node: Remote, clock: Clock, rng: random.Random) -> None:
    """Assigns a plain put's versions at the client, if the put is unlikely to reach this coordinator before the lease
    ends. The versions are timestamps from before the end of the lease, so later writes win over the put."""
    if batch.kind is not PUT or batch.versions or batch.consistency is Consistency.LINEARIZABLE:
        return
    # A batch that has lost its versions may include a register, which only a coordinator can write.
    has_lost_versions, batch.writer = bool(batch.writer), 0
    may_be_slow = batch.tries or sum(map(len, batch.values)) > BYTES_MAX
    now = clock.monotonic()
    if now >= lease.until or (may_be_slow and not has_lost_versions):
        first, expires_ms = stamp([node], min(now, lease.until), clock.boottime(), 0, batch.ttl_ms)
        if first:  # A writer id of its own keeps them apart from this client's other versions.
            batch.versions = list(range(first, first + len(batch.keys)))
            batch.writer, batch.expires_ms = rng.getrandbits(64), expires_ms


def needs_higher_versions(batch: Batch, error: DHTError) -> bool:
    """Whether a put under a lease may be resent with higher versions (V2). It may if a stored version was higher than
    its own, and no earlier attempt can have taken effect."""
    return batch.lease is not None and not batch.unsure and reason_of(error) is Reason.SUPERSEDED


def set_deadline(message: Get | Put | Delete | Update, lease: WriteLease, node: Remote, clock: Clock) -> None:
    """Sets a deadline on the message, so that the coordinator refuses its unconditional puts once the lease has ended
    by the coordinator's clock."""
    wall_ms = node.wall_ms_at(clock.boottime())
    end_ms = wall_ms and wall_ms + int((lease.until - clock.monotonic()) * 1000)
    if isinstance(message, Put) and not message.versions:
        message.deadline_ms = end_ms
    elif isinstance(message, Update):
        for op in message.ops:
            # A manifest takes turns, and has the deadline of its chunks.
            if op.kind == consensus.PUT and not op.condition and not op.turn:
                op.deadline_ms = end_ms
