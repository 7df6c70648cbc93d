"""What a watcher knows about its feed at one node.

Batches are processed in the order in which the node sent them (W10). The answer to a probe names a batch, and proves
nothing until that batch has been processed. For example, if a probe sent at time 5 is answered with batch 8 while batch
7 is missing, `proven` becomes 5 only once 7 and 8 have both arrived.
"""

from __future__ import annotations

from collections.abc import Iterator
from math import inf

from agi.core.dht.errors import DHTError
from agi.core.dht.protocol.wire.messages import (
    Changes,
)
from agi.core.dht.transport.base import Link


class ReorderBuffer:
    """Puts a feed's batches of changes in the order in which the node sent them (W10).

    Attributes:
        taken: the number of the last batch that was passed on or skipped.
    """

    __slots__ = ("_early", "taken")

    def __init__(self) -> None:
        self.taken = 0
        self._early: dict[int, Changes] = {}

    def skip_to(self, first: int) -> bool:
        """Stops waiting for the batches before `first`, which the node will not resend. Returns whether any were
        missing."""
        if first - 1 <= self.taken:
            return False
        self.taken = first - 1
        return True

    def add(self, message: Changes) -> Iterator[Changes]:
        """Takes a batch, and yields those that are now in order."""
        self._early[message.batch] = message
        while (batch := self._early.pop(self.taken + 1, None)) is not None:
            self.taken += 1
            yield batch
        if self._early:
            self._early = {number: batch for number, batch in self._early.items() if number > self.taken}


class Feed:
    """The client's state for one watch at one node, whose stream of changes is called a feed. A probe asks the node to
    reply once it has sent all earlier changes. Times are by the client's clock.

    Attributes:
        link: the connection on which the node has replied.
        name: the node's id for the feed. A new id means that the previous feed was lost.
        whole_since, proven: every change that the node stored between these times has been received.
        renewed_at: when the node created the current feed.
        epoch: the node's topology epoch in its last reply.
        proven_epoch: the epoch of the reply that set `proven`.
        synced: any changes from before the feed was created are accounted for.
        listing: the node has been asked to resend all watched keys.
        probe, probe_at: the id of the outstanding probe, and when it was first sent.
        answer: the number of the batch that must be processed before the probe counts as answered.
        fresh_since: every batch that is still to be processed was read after this time. Unlike `proven`, it advances
            however far the watch is behind.
        barrier: a batch number, and the value of `fresh_since` once that batch is processed.
        received: the batches of changes that have arrived.
        refused: the error with which the node refused the watch.
        asked_at: when the last `Follow` was sent.
        unacked_keys, due_at: the number of keys that have not been acknowledged, and when they must be.
    """

    __slots__ = (
        "answer", "asked_at", "barrier", "due_at", "epoch", "fresh_since", "link", "listing", "name", "probe",
        "probe_at", "proven", "proven_epoch", "received", "refused", "renewed_at", "synced", "unacked_keys",
        "whole_since",
    )  # fmt: skip

    def __init__(self) -> None:
        self.link: Link | None = None
        self.refused: DHTError | None = None
        self.name = 0
        self.renewed_at = -inf
        self.asked_at = -inf
        self.synced = False
        self.listing = False
        self.whole_since = inf
        self.proven = -inf
        self.epoch = 0
        self.proven_epoch = 0
        self.probe = 0
        self.probe_at = -inf
        self.answer: int | None = None
        self.fresh_since = -inf
        self.barrier: tuple[int, float] | None = None
        self.received = ReorderBuffer()
        self.unacked_keys = 0
        self.due_at = inf

    def renew(self, name: int, now: float) -> None:
        """Starts over with a new stream of changes, identified by `name`, because the node has lost its state for the
        watch."""
        self.name = name
        self.renewed_at = now
        self.synced = False
        self.listing = False
        self.probe = 0
        self.answer = None
        self.barrier = None
        self.received = ReorderBuffer()

    def check_barrier(self) -> None:
        """Advances `fresh_since` if the barrier's batch has been processed."""
        if self.barrier is None:
            return
        batch, asked_at = self.barrier
        if self.received.taken >= batch:
            self.fresh_since = max(self.fresh_since, asked_at)
            self.barrier = None
