"""Makes some nodes behave as version 0.7.1 does, since the simulator cannot run released code.

Such a node refuses a batch with a one-phase commit, aborts a transaction without checking its anchor for heartbeats,
does not stream, and always sends whole values.
tests/core/dht/upgrades runs the real version.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

from msgspec.structs import replace

from agi.core.dht.coordinator.consensus import RegisterProposer
from agi.core.dht.coordinator.pending_ops import Answer
from agi.core.dht.coordinator.updates import Updates
from agi.core.dht.membership import migration
from agi.core.dht.node.handlers.replica_requests import ReplicaRequests
from agi.core.dht.protocol.registers.consensus import COMMIT_ALL, TRY_ABORT
from agi.core.dht.protocol.wire.messages import Message, Op, Update
from agi.core.dht.repair import antientropy, streaming
from agi.core.dht.replica.node_state import NodeBase
from agi.core.dht.transport.peers import Peer

UNKNOWN_KIND = 127


def draw(seed: int, nodes: Sequence[str]) -> list[str]:
    """Returns the nodes that act as older ones. Most seeds have none."""
    rng = random.Random(f"{seed}/older nodes")
    return [name for name in nodes if rng.random() < 0.6] if rng.random() < 0.3 else []


@contextmanager
def applied(older: Collection[str]) -> Iterator[None]:
    start = Updates.start
    run = RegisterProposer.run

    def refusing(self: Updates, request: Update, *rest: Any) -> object:
        if self.requests.me in older:
            ops = [replace(op, kind=UNKNOWN_KIND) if op.kind == COMMIT_ALL else op for op in request.ops]
            request = replace(request, ops=ops)
        return start(self, request, *rest)

    def impatient(self: RegisterProposer, op: Op, deadline: float, answer: Answer, *rest: Any) -> None:
        if self.requests.me in older and op.kind == TRY_ABORT and op.tx is not None:
            op.tx.keeps = False
        run(self, op, deadline, answer, *rest)

    def can_stream(node: NodeBase, name: str) -> bool:
        return node.node_id not in older and name not in older and streaming.can_stream(node, name)

    def ignoring(handler: Callable[..., None], **defaults: Any) -> Callable[..., None]:
        def handle(self: ReplicaRequests, session: Any, link: Any, request: Message) -> None:
            handler(self, session, link, replace(request, **defaults) if self._node.node_id in older else request)

        return handle

    with (
        patch.object(ReplicaRequests, "read", ignoring(ReplicaRequests.read, values_wanted=None)),
        patch.object(ReplicaRequests, "prepare", ignoring(ReplicaRequests.prepare, omits_large_values=False)),
        patch.object(ReplicaRequests, "scan", ignoring(ReplicaRequests.scan, omits_large_values=False)),
        patch.object(Updates, "start", refusing),
        patch.object(RegisterProposer, "run", impatient),
        patch.object(Peer, "reads_linked_records", property(lambda peer: not older)),
        patch.object(migration, "can_stream", can_stream),
        patch.object(antientropy, "can_stream", can_stream),
    ):
        yield
