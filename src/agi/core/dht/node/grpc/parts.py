"""Reads the parts of chunked values and Redis collections, which gRPC callers receive whole (parts/reassembly.py)."""

from __future__ import annotations

from agi.core.dht.coordinator.coordinator import read_records
from agi.core.dht.node.grpc.messages import ServiceCall
from agi.core.dht.node.node import ClusterNode
from agi.core.dht.parts.reassembly import UNCHUNKED_BYTES_MAX, ReadRecords
from agi.core.dht.protocol.formats.chunk_keys import place_of
from agi.core.dht.protocol.wire.messages import Get
from agi.core.dht.types import Consistency


def parts_reader(node: ClusterNode, call: ServiceCall) -> ReadRecords:
    """Returns the function that reads parts for a call. Whoever may read a key may read its parts too."""

    async def read(keys: list[bytes]) -> list[bytes | None]:
        return await read_records(node.ready_coordinator, Get(0, Consistency.QUORUM, call.timeout_ms, keys), call.trace)

    async def paced(keys: list[bytes]) -> list[bytes | None]:
        if not (keys and place_of(keys[0])):  # The parts of a Redis collection are small.
            return await read(keys)
        async with call.downloads.reserve_bytes(len(keys) * UNCHUNKED_BYTES_MAX, call.timeout_ms / 1000):
            return await read(keys)

    return paced
