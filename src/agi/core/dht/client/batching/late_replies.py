"""Keeps listening to a coordinator after consensus operations have failed over from it.

A busy key's history may no longer show the second coordinator whether the first one applied an operation (R4). The
second then reports that it has not applied it, so the outcome is whatever the first says, if that was only stalled.
"""

from __future__ import annotations

from weakref import WeakValueDictionary

from msgspec.structs import replace

from agi.core.dht.client.batching.batch import Batch
from agi.core.dht.client.batching.state_machine import BatchKind, FirstAttempt
from agi.core.dht.errors import from_wire
from agi.core.dht.protocol.registers.consensus import OUTCOME_FORGOTTEN
from agi.core.dht.protocol.wire.messages import UpdateReply
from agi.core.dht.types import LOCK_PREFIX

KINDS = (BatchKind.UPDATE, BatchKind.BOUND, BatchKind.WINDOW)
"""Transactions and queues have their own ways of learning an outcome."""


class LateReplies:
    """The first attempts of one client's batches that have failed over.

    Attributes:
        waiting: the batches that only their first coordinator can answer.
    """

    def __init__(self) -> None:
        self._attempts: WeakValueDictionary[int, FirstAttempt] = WeakValueDictionary()
        """By request id. Each lasts as long as a batch refers to it."""
        self.waiting: list[Batch] = []

    def expect(self, batch: Batch) -> FirstAttempt | None:
        """Starts listening for the reply to a batch that is about to fail over, unless that could settle nothing."""
        if batch.unsure or batch.kind not in KINDS:
            return None
        attempt = self._attempts[batch.asked.number] = FirstAttempt(batch.asked, [op.name for op in batch.ops])
        return attempt

    def wait(self, batch: Batch) -> None:
        """Holds a batch until `release` returns it. A lock's record names its holder, so reading that is quicker."""
        locks = [place for place, key in enumerate(batch.keys) if key.startswith(LOCK_PREFIX)]
        if others := sorted(set(range(len(batch.keys))).difference(locks)):
            self.waiting.append(batch.part(others))
        if locks:
            batch.part(locks).fail(from_wire(*OUTCOME_FORGOTTEN))

    def take_reply(self, reply: UpdateReply) -> None:
        if (attempt := self._attempts.pop(reply.id, None)) is not None:
            attempt.is_over = True
            if reply.error is not None or len(reply.results) == len(attempt.names):
                attempt.reply = reply

    def links_broke(self, node_id: str) -> None:
        for number, attempt in list(self._attempts.items()):
            if attempt.asked.node_id == node_id:
                attempt.is_over = True
                del self._attempts[number]

    def is_owed_by(self, node_id: str) -> bool:
        return any(batch.first_attempt and batch.first_attempt.asked.node_id == node_id for batch in self.waiting)

    def release(self, now: float) -> list[tuple[Batch, UpdateReply | None]]:
        """Returns the batches that need wait no longer, each with its part of the reply, or None if there is none."""
        batches, self.waiting, released = self.waiting, [], []
        for batch in batches:
            attempt = batch.first_attempt
            assert attempt is not None
            if not attempt.is_over and now < batch.deadline:
                self.waiting.append(batch)
                continue
            if (reply := attempt.reply) is not None and reply.error is None:
                results = dict(zip(attempt.names, reply.results, strict=True))
                reply = replace(reply, results=[results[op.name] for op in batch.ops])
            released.append((batch, reply))
        return released
