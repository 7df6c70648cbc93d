"""Reads the parts of chunked values and Redis collections, which gRPC callers receive whole (parts/reassembly.py)."""

from __future__ import annotations

from functools import partial

from agi.core.dht.coordinator.reads import TRUNCATED
from agi.core.dht.coordinator.requests import ReplyTo
from agi.core.dht.errors import from_wire
from agi.core.dht.node.grpc.messages import ServiceCall
from agi.core.dht.node.node import ClusterNode
from agi.core.dht.parts.reassembly import ReadRecords
from agi.core.dht.protocol.wire.messages import Get, GetReply
from agi.core.dht.runtime.tasks import answered
from agi.core.dht.types import Consistency


def parts_reader(node: ClusterNode, call: ServiceCall) -> ReadRecords:
    """Returns the function that reads parts for a call. Whoever may read a key may read its parts too."""

    def start(request: Get, reply_to: ReplyTo) -> None:
        node.ready_coordinator().get(request, reply_to, call.trace)

    async def read(keys: list[bytes]) -> list[bytes | None]:
        found: dict[bytes, bytes | None] = {}
        while left := [key for key in keys if key not in found]:
            request = Get(0, Consistency.QUORUM, call.timeout_ms, left)
            reply: GetReply = await answered(partial(start, request))
            if reply.error is not None:
                raise from_wire(*reply.error)
            found.update(zip(left, reply.records, strict=True))
            for place, error in reply.errors or ():
                if error[0] != TRUNCATED.code:
                    raise from_wire(*error)
                del found[left[place]]
        return [found[key] for key in keys]

    return read
