"""Handshakes between nodes, in which digests stand for the fields that list all members.

Every node greets every other, so whole lists would cost each node a quadratic number of bytes. Nearly all nodes have
the same lists, so each side restores the other's from its own, from an earlier handshake, or from a topology's delta
(ring/deltas.py). If one side cannot, the connecting side closes the link unused and repeats the handshake in full.

Peer lists often differ, because each node lists only the others. Their digest is therefore the XOR of the addresses'
hashes, from which a node that knows all addresses can tell which one a list omits.
"""

from __future__ import annotations

import asyncio
import copy
from collections.abc import Callable, Iterable
from functools import reduce
from operator import xor

import msgspec
import xxhash

from agi.core.dht.errors import ClusterError, StaleEpoch
from agi.core.dht.protocol.wire.messages import Hello
from agi.core.dht.ring import deltas
from agi.core.dht.transport.base import Link, LinkHandler, Transport
from agi.core.dht.transport.handshake import greet

INLINE_BYTES = 512
"""A field up to this size is always sent whole, which costs less than an occasional second handshake."""
REMEMBERED_FIELDS = 16
_FIELDS = {"topology": bytes, "vote": bytes, "peers": list, "members_seen": list}


class Greeter:
    """Abbreviates a node's Hellos and restores those of its peers. `hello` returns the node's own, in full."""

    def __init__(self, transport: Transport, hello: Callable[[], Hello]) -> None:
        self._transport = transport
        self.hello = hello
        self.deltas = deltas.TopologyDeltas()
        self._values: dict[bytes, object] = {}
        """The values of fields by digest, least recently used first."""
        self._addresses: dict[int, str] = {}
        """The addresses in this node's peer list and in the last one that it received in full, by hash."""
        self._fetches: dict[bytes, asyncio.Event] = {}

    async def greet(self, address: str, handler: LinkHandler, *, may_join: bool = True) -> tuple[Link, Hello]:
        """Like `handshake.greet`. Each side has seen the other's topology, and a node without one gets the peer's
        whole Hello. Unless `may_join` is set, the peer is not asked to admit this node."""
        own = self._own(may_join)
        brief = self._abbreviated(own)
        omits_topology = brief.topology != own.topology  # The accepting side reads none of the other fields.
        try:
            link, theirs = await greet(self._transport, address, brief, handler)
        except ClusterError:
            if not omits_topology:  # Otherwise the topology may be what introduces this node's disk.
                raise
            return await self._greet_in_full(address, handler, may_join)

        needed = ("topology",) if own.topology else _FIELDS  # The others only serve to form a cluster.
        unknown = next(iter(self._restore(theirs, needed)), b"")
        if not unknown and not (omits_topology and theirs.digests is None):
            return link, theirs

        link.close()
        if not unknown:
            return await self._greet_in_full(address, handler, may_join)

        if (fetch := self._fetches.get(unknown)) is not None:  # All peers tend to announce a new value together.
            await fetch.wait()
            # The fetch may have returned a later topology, which this peer is about to have too.
            if own.topology or unknown not in self._restore(theirs, needed):
                return await self.greet(address, handler, may_join=may_join)
            return await self._greet_in_full(address, handler, may_join)

        self._fetches[unknown] = asyncio.Event()
        try:
            return await self._greet_in_full(address, handler, may_join)
        finally:
            self._fetches.pop(unknown).set()

    def receive(self, theirs: Hello) -> None:
        """Restores the topology in the Hello of a connecting node. If it is unknown, that node gets a reply in full,
        which tells it to repeat the handshake. Raises StaleEpoch if this node is already fetching a large one, because
        all peers connect at once to a node that has restarted."""
        if theirs.digests and "topology" in theirs.digests:
            own = self.hello()
            self._abbreviated(own)
            self._restore(theirs, ("topology",))
            if not theirs.topology:
                if theirs.digests["topology"] in self._fetches and len(own.topology) > deltas.WHOLE_BYTES_MAX:
                    raise StaleEpoch(f"{own.name} is still fetching the current topology")
                theirs.digests = None

    def reply(self, theirs: Hello, own: Hello) -> Hello:
        """Returns this node's Hello in the form that the connecting side expects."""
        return own if theirs.digests is None else self._abbreviated(own)

    def _own(self, may_join: bool) -> Hello:
        own = self.hello()
        own.join &= may_join
        return own

    async def _greet_in_full(self, address: str, handler: LinkHandler, may_join: bool) -> tuple[Link, Hello]:
        own = self._own(may_join)
        link, theirs = await greet(self._transport, address, own, handler)
        self._abbreviated(theirs)
        if theirs.peers:
            listed = sorted({*own.peers, *theirs.peers})
            self._addresses = dict(zip(_hashes(listed), listed, strict=True))
        return link, theirs

    def _abbreviated(self, hello: Hello) -> Hello:
        """Returns a copy with digests in place of the large fields, and remembers their values."""
        brief = copy.copy(hello)
        brief.digests = {}
        for name, empty in _FIELDS.items():
            value = getattr(hello, name)
            if not value:
                continue
            packed = msgspec.msgpack.encode(value)
            if len(packed) > INLINE_BYTES:
                digest = brief.digests[name] = _set_digest(value) if name == "peers" else xxhash.xxh3_128_digest(packed)
                self._values[digest] = self._values.pop(digest, value)
                setattr(brief, name, empty())
                if name == "topology":
                    brief.topology_delta = self.deltas.encode_for_joiners(value)
        while len(self._values) > REMEMBERED_FIELDS:
            del self._values[next(iter(self._values))]
        return brief

    def _restore(self, hello: Hello, names: Iterable[str]) -> list[bytes]:
        """Fills in the named fields whose digests are known. Returns a key of `_fetches` for each of the others."""
        unknown = []
        for name in names:
            digest = hello.digests.get(name) if hello.digests else None
            if not digest:
                continue

            value = self._values.get(digest)
            if isinstance(value, _FIELDS[name]):
                setattr(hello, name, value)
            elif name == "topology":
                if packed := self.deltas.decode(hello.topology_delta):
                    hello.topology = packed
                    self._abbreviated(hello)
                else:
                    unknown.append(digest)
            elif name != "peers":
                unknown.append(digest)
            elif peers := self._peer_list(digest):
                hello.peers = peers
            else:
                unknown.append(b"peers")  # One list in full usually explains all others.
        return unknown

    def _peer_list(self, digest: bytes) -> list[str]:
        """Returns the list with this digest if it omits at most one of the known addresses, or else an empty list."""
        omitted = reduce(xor, self._addresses, int.from_bytes(digest))
        if omitted and omitted not in self._addresses:
            return []
        return [address for hashed, address in self._addresses.items() if hashed != omitted]


def _set_digest(addresses: Iterable[str]) -> bytes:
    return reduce(xor, _hashes(set(addresses)), 0).to_bytes(16)


def _hashes(addresses: Iterable[str]) -> Iterable[int]:
    return map(xxhash.xxh3_128_intdigest, map(str.encode, addresses))
