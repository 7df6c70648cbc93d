"""Storage access for the queue operations of one gRPC call."""

from __future__ import annotations

import math
from collections.abc import Mapping

from agi.core.dht.node.grpc.messages import ServiceCall, Stage
from agi.core.dht.node.node import ClusterNode
from agi.core.dht.node.queue_store import NodeQueueStore
from agi.core.dht.protocol.registers.queues import JobsDue, QueueAnswer, QueueCommand
from agi.core.dht.types import Consistency


class CallQueueStore(NodeQueueStore):
    """A queue store that notes in `call.stage` when a step may have changed the queue."""

    def __init__(self, node: ClusterNode, call: ServiceCall) -> None:
        super().__init__(node, call.timeout_ms / 1000)
        self._call = call

    async def change(self, head: str, command: QueueCommand) -> QueueAnswer:
        answer = await super().change(head, command)
        if command != JobsDue(0):  # JobsDue(0) only reads the clock.
            self._call.stage = Stage.WRITTEN
        return answer

    async def put(
        self,
        items: Mapping[str, bytes],
        ttl_s: float | None = None,
        level: Consistency = Consistency.QUORUM,
        *,
        resend_s: float = math.inf,
    ) -> Mapping[str, int]:
        if len(items) > 1:  # Some keys may be written even if this fails.
            self._call.stage = Stage.WRITTEN
        versions = await super().put(items, ttl_s, level, resend_s=resend_s)
        self._call.stage = Stage.WRITTEN
        return versions

    async def replace(self, key: str, expected: bytes | None, value: bytes, ttl_s: float | None) -> bytes | None:
        found = await super().replace(key, expected, value, ttl_s)
        self._call.stage = Stage.WRITTEN
        return found

    async def remove(self, key: str, expected: bytes) -> None:
        await super().remove(key, expected)
        self._call.stage = Stage.WRITING  # The job was refused, and the record of its idempotency key is removed again.
