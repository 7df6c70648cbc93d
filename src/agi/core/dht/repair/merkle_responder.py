"""Serves peers that compare their Merkle trees with this node's (protocol/replication/antientropy.py)."""

from __future__ import annotations

from typing import Any

from agi.core.dht.protocol.replication.antientropy_responder import (
    answer_nodes,
    answer_records,
    answer_root,
    spans_of,
    tokens_of,
)
from agi.core.dht.protocol.wire.messages import Message
from agi.core.dht.protocol.wire.node_messages import (
    ArcRead,
    TreeFetch,
    TreeFetchReply,
    TreeNodes,
    TreeRecords,
    TreeRoot,
)
from agi.core.dht.repair.merkle_index import MerkleIndex
from agi.core.dht.repair.streaming import REPAIR_TRACE, StreamTurn, read_page
from agi.core.dht.replica.node_state import NodeBase
from agi.core.dht.replica.slow_requests import SlowRequestServer
from agi.core.dht.transport.base import Link
from agi.core.dht.transport.sessions import PeerSession

SERVING_MAX = 32
"""Maximum number of peers' anti-entropy requests that a node serves concurrently. Further requests fail with
Overloaded."""


class MerkleResponder:
    """The responding side of anti-entropy exchanges.

    Attributes:
        served: the number of exchanges that peers initiated.
        begun_by: when each peer last initiated one.
        settling_by: when each peer last queried ranges that differ.
        completed_by: when each peer began the last exchange that it reported as complete.
        stream_turn: whose repair is streaming with this node.
    """

    def __init__(self, node: NodeBase, merkle: MerkleIndex) -> None:
        self.served = 0
        self.begun_by: dict[str, float] = {}
        self.completed_by: dict[str, float] = {}
        self.settling_by: dict[str, float] = {}
        self.stream_turn = StreamTurn(node.clock)
        self._node = node
        self._merkle = merkle
        self.answers = SlowRequestServer(node, "Merkle tree requests", SERVING_MAX, self._answer)

    def request(self, session: PeerSession, link: Link, message: Any) -> None:
        """Serves a peer's request to compare Merkle trees or fetch records for anti-entropy repair."""
        begun = self.answers.begin(session, link, message, self._node.stale(session, message.epoch))
        if begun and not isinstance(message, TreeRoot):
            self.settling_by[session.name] = self._node.clock.monotonic()

    async def _answer(self, name: str, message: Any) -> Message:
        merkle = self._merkle
        if isinstance(message, TreeRoot):
            await merkle.fold()
            self._begun(name, message)
            root = answer_root(merkle.trees, merkle.shared(name, (message.first, message.last)), message)
            rebuild = merkle.rebuild_progress
            if root.unknown and rebuild is not None:
                root.rebuilt = rebuild["done"]
            return root

        if isinstance(message, ArcRead):
            occupied = message.trace.startswith(REPAIR_TRACE) and not self.stream_turn.take(name)
            page = await read_page(merkle, message)
            page.occupied = occupied
            return page

        if isinstance(message, TreeFetch):
            tokens = tokens_of(message)
            replica = self._node.replica
            promised = list(replica.promises)  # First, because accepting a record removes its promise.
            keys, records, taken = await merkle.records_at(tokens)
            covered = set(tokens[:taken]) if promised else ()
            promised = [key for key in promised if replica.token_of(key) in covered]
            return TreeFetchReply(message.id, keys, records, taken, None, promised)

        await merkle.refresh()
        shared = merkle.shared(name, (message.first, message.last))
        if isinstance(message, TreeNodes):
            return answer_nodes(merkle.trees, shared, message)

        assert isinstance(message, TreeRecords)
        spans = spans_of(merkle.trees, shared, message)
        return answer_records(spans, *await merkle.listing(spans), message)

    def _begun(self, name: str, message: TreeRoot) -> None:
        self.served += 1
        if message.completed and name in self.begun_by:
            self.completed_by[name] = self.begun_by[name]
        if message.ranges == len(self._merkle.partners.get(name, ())):  # Only if it covers all shared ranges.
            self.begun_by[name] = self._node.clock.monotonic()
