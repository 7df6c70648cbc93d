"""Gives the keys of a write their versions, and encodes their records."""

from __future__ import annotations

from functools import partial

from agi.core.dht.protocol.formats.record import HLC_FIELD, REGISTERED, TOMBSTONE, hlc_of, pack_batch
from agi.core.dht.protocol.hlc import HLC, physical_ms
from agi.core.dht.protocol.wire.messages import (
    Delete,
    Put,
)
from agi.core.dht.runtime.clock import BoundedClock


class Stamper:
    """Encodes the writes of one coordinator.

    Args:
        writer: the node's writer id, which breaks ties between equal versions (`writer_id` in protocol/hlc.py).
    """

    def __init__(self, hlc: HLC, clock: BoundedClock, writer: int) -> None:
        self._hlc = hlc
        self._clock = clock
        self._writer = writer

    def records(
        self, request: Put | Delete, positions: list[int] | None, keys: list[bytes], headers: list[bytes | None] | None
    ) -> list[bytes]:
        """Returns the records of the request's `keys`, which are at these `positions`, with versions above all seen so
        far. `headers` are those of the stored records, because an existing key keeps its creation time."""
        if isinstance(request, Put):
            values = request.values if positions is None else [request.values[each] for each in positions]
        else:
            values = [b""] * len(keys)
        if request.versions:
            versions = request.versions if positions is None else [request.versions[each] for each in positions]
            return _with_given_versions(request, keys, values, versions, headers)

        now_ms = self._clock.wall_ms()
        first = self._hlc.tick(now_ms, len(keys))
        flags = 0
        expires_ms = 0
        if isinstance(request, Delete):
            flags = TOMBSTONE
        elif request.ttl_ms:
            expires_ms = now_ms + request.ttl_ms + self._clock.uncertainty_ms()

        pack = partial(pack_batch, writer=self._writer, now_ms=now_ms, expires_ms=expires_ms, flags=flags)
        if headers is None or not any(headers):
            return pack(keys, values, first)
        records = pack(keys, values, first, headers=headers)
        if max(filter(None, headers))[HLC_FIELD] < records[0][HLC_FIELD]:
            return records

        # A stored version may come from a clock that is ahead. Registers are reported by their replicas instead.
        for index, header in enumerate(headers):
            if header is not None and REGISTERED > hlc_of(header) >= first + index:
                self._hlc.observe(hlc_of(header))
                [records[index]] = pack([keys[index]], [values[index]], self._hlc.tick(now_ms), headers=[header])
        return records


def _with_given_versions(
    request: Put | Delete,
    keys: list[bytes],
    values: list[bytes],
    versions: list[int],
    headers: list[bytes | None] | None,
) -> list[bytes]:
    """Encodes the records with the client's versions, so a replica that already has them sees a duplicate."""
    first = versions[0]
    now_ms = physical_ms(first)
    if isinstance(request, Delete):  # Tombstones of direct deletes do not keep the key's creation time.
        return pack_batch(keys, values, first, request.writer, now_ms, flags=TOMBSTONE, versions=versions)
    return pack_batch(
        keys, values, first, request.writer, now_ms, expires_ms=request.expires_ms, headers=headers, versions=versions
    )
