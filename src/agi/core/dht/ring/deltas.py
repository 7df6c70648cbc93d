"""Encodes a large topology as its difference from the previous one.

A node that announces an epoch, and one that has just joined, sends it to every member. Whole member lists would cost
that node a quadratic number of bytes. A member that lacks the previous topology asks for the whole one.
"""

from __future__ import annotations

import contextlib
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from agi.core.dht.errors import UNREADABLE, StorageCorrupt
from agi.core.dht.ring.topology import Topology, unpack

WHOLE_BYTES_MAX = 2048
"""A topology up to this size, about 20 members, has no delta."""
REMEMBERED = 4


class _Delta(msgspec.Struct, array_like=True):
    """`changed` is the new topology with only its new and changed members. `base` and `digest` identify the old and the
    new one."""

    base: str
    digest: str
    changed: Topology
    removed: list[str]


_decode = msgspec.msgpack.Decoder(_Delta).decode


class _Known(NamedTuple):
    order: tuple[int, int]
    origin: str
    digest: str
    in_transition: bool


class TopologyDeltas:
    """The topologies that a node has last seen. They are kept packed, because an unpacked one holds on to its ring."""

    def __init__(self) -> None:
        self._known: dict[bytes, _Known] = {}
        self._encoded = self._decoded = (b"", b"")
        """The last topology that was encoded, and the last that was decoded, each with its delta."""

    def add(self, packed: bytes) -> None:
        if packed not in self._known:
            with contextlib.suppress(StorageCorrupt):  # The topology's reader reports that.
                topology = unpack(packed)
                self._known[packed] = _Known(topology.order, topology.origin, topology.digest, topology.in_transition)
            if len(self._known) > REMEMBERED:
                del self._known[next(iter(self._known))]

    def encode(self, packed: bytes) -> bytes:
        """Returns a topology's delta, or nothing if the topology is small or no earlier one is known."""
        self.add(packed)
        if len(packed) <= WHOLE_BYTES_MAX:
            return b""
        new = self._known.get(packed)
        if new is None:
            return b""
        if packed != self._encoded[0]:
            earlier = [each for each, old in self._known.items() if old.origin == new.origin and old.order < new.order]
            if not earlier:
                return b""
            base = unpack(max(earlier, key=self._known.__getitem__))
            topology = unpack(packed)
            changed = tuple(member for member in topology.members if base.by_id.get(member.node_id) != member)
            removed = sorted(base.by_id.keys() - topology.by_id.keys())
            delta = _Delta(base.digest, topology.digest, replace(topology, members=changed), removed)
            self._encoded = packed, msgspec.msgpack.encode(delta)
        return self._encoded[1]

    def encode_for_joiners(self, packed: bytes) -> bytes:
        """Like `encode`, but only during a transition, so that a large change does not weigh on later handshakes."""
        self.add(packed)
        return self.encode(packed) if packed in self._known and self._known[packed].in_transition else b""

    def decode(self, encoded: bytes) -> bytes:
        """Returns the packed topology that a delta stands for, or nothing if it cannot be restored exactly."""
        if encoded == self._decoded[1]:
            return self._decoded[0]
        try:
            delta = _decode(encoded)
        except UNREADABLE:
            return b""
        if (base := next((each for each, known in self._known.items() if known.digest == delta.base), None)) is None:
            return b""
        members = unpack(base).by_id | delta.changed.by_id
        kept = sorted(members[name] for name in members.keys() - delta.removed)
        topology = replace(delta.changed, members=tuple(kept))
        if topology.digest != delta.digest:
            return b""
        self.add(topology.packed)
        self._decoded = topology.packed, encoded
        return topology.packed


def base_of(encoded: bytes) -> str:
    """Returns the digest of the topology to which a delta applies."""
    return _decode(encoded).base


def order_of(encoded: bytes) -> tuple[int, int]:
    """Returns the generation and epoch of the topology that a delta stands for."""
    return _decode(encoded).changed.order
