"""Reads the parts of chunked values and Redis collections, which gRPC callers receive whole (parts/reassembly.py)."""

from __future__ import annotations

from agi.core.dht.coordinator.coordinator import read_records
from agi.core.dht.node.grpc.messages import ServiceCall, level_of
from agi.core.dht.node.node import ClusterNode
from agi.core.dht.parts.reassembly import UNCHUNKED_BYTES_MAX, ReadRecords
from agi.core.dht.protocol.formats.chunk_keys import place_of
from agi.core.dht.protocol.wire.messages import Get
from agi.core.dht.types import Consistency


def parts_reader(node: ClusterNode, call: ServiceCall) -> ReadRecords:
    """Returns the function that reads parts for a call. A role that may read a key may read its parts too."""
    wanted = level_of(getattr(call.request, "consistency", 0)) or call.levels.read_consistency

    async def read_at(level: Consistency, keys: list[bytes]) -> list[bytes | None]:
        return await read_records(node.start_get, Get(0, level, call.timeout_ms, keys), call.trace)

    async def read(keys: list[bytes]) -> list[bytes | None]:
        # Chunks are immutable, so any replica that has them will do.
        is_any_enough = wanted == Consistency.ONE and keys and place_of(keys[0])
        if is_any_enough:
            records = await read_at(Consistency.ONE, keys)
            if None not in records:
                return records
        return await read_at(Consistency.QUORUM, keys)

    async def paced(keys: list[bytes]) -> list[bytes | None]:
        if not (keys and place_of(keys[0])):  # The parts of a Redis collection are small.
            return await read(keys)
        async with call.downloads.reserve_bytes(len(keys) * UNCHUNKED_BYTES_MAX, call.timeout_ms / 1000):
            return await read(keys)

    return paced
