"""The responder's side of the anti-entropy exchange (protocol/replication/antientropy.py).

Each request is self-contained, so the responder is stateless: it answers from its trees and records alone. It checks a
request's tree nodes before it uses them, and bounds the work that one request can cause.

Throughout, `positions` are the indexes in `trees` of the token ranges that both replicas compare, in token order.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence

from agi.core.dht.errors import InvalidRequest, StaleEpoch
from agi.core.dht.protocol.formats.record import hlc_of
from agi.core.dht.protocol.replication.antientropy import (
    LEAVES_MAX,
    NODES_MAX,
    SEND_KEYS_MAX,
    ListedRecord,
    Node,
    Span,
    index_of_span,
    salted_digest,
    unknown_bitmap,
    unpack_bitmap,
)
from agi.core.dht.protocol.replication.merkle import MerkleTrees, contribution
from agi.core.dht.protocol.wire.node_messages import (
    TreeFetch,
    TreeNodes,
    TreeNodesReply,
    TreeRecords,
    TreeRecordsReply,
    TreeRoot,
    TreeRootReply,
)


def answer_root(trees: MerkleTrees, positions: Sequence[int], request: TreeRoot) -> TreeRootReply:
    """Answers the first request of an anti-entropy exchange. The reply is empty if the Merkle roots match, and
    otherwise has one hash per token range. Raises StaleEpoch if the replicas disagree on how many ranges they share."""
    if request.ranges != len(positions):
        raise StaleEpoch(
            f"the replicas disagree on the topology: this node shares {len(positions)} token ranges with the peer, "
            f"which expects {request.ranges}"
        )
    unknown_there = unpack_bitmap(request.unknown, len(positions))
    known_there = [position for i, position in enumerate(positions) if not unknown_there[i]]
    unknown_here = unknown_bitmap(trees, positions)
    are_roots_comparable = all(trees.trees[position].known for position in known_there)
    if are_roots_comparable and trees.total(known_there) == (request.root, request.records):
        return TreeRootReply(request.id, b"", unknown_here)
    totals = [trees.trees[position].sums.total for position in positions]
    return TreeRootReply(request.id, struct.pack(f"<{len(totals)}Q", *totals), unknown_here)


def answer_nodes(trees: MerkleTrees, positions: Sequence[int], request: TreeNodes) -> TreeNodesReply:
    """Answers a TreeNodes request with the child hashes of the requested Merkle tree nodes. Raises InvalidRequest."""
    shifts: list[int] = []
    sums: list[int] = []
    if len(request.below) != len(request.ranges):
        raise InvalidRequest("malformed repair request from a peer: each Merkle tree node needs a child size")
    for node, below in zip(_requested_nodes(trees, positions, request), request.below, strict=True):
        i, shift, index = node
        tree = trees.trees[positions[i]]
        child_shift = max(below, tree.sums.shift)
        shifts.append(child_shift)
        _, child_sums = tree.children(shift, index, child_shift)
        sums += child_sums
        if len(sums) > 2 * NODES_MAX:
            raise InvalidRequest(f"a peer's repair request may ask for at most {NODES_MAX} Merkle tree hashes")
    digests = [salted_digest(each, request.salt) for each in sums]
    return TreeNodesReply(request.id, shifts, struct.pack(f"<{len(digests)}I", *digests))


def spans_of(trees: MerkleTrees, positions: Sequence[int], request: TreeRecords) -> list[Span]:
    """Returns the token ranges whose local records (at most RECORDS_MAX) must be read to answer a TreeRecords request.
    Raises InvalidRequest."""
    nodes = list(_requested_nodes(trees, positions, request))
    if not nodes or len(nodes) != len(request.counts) or 4 * sum(request.counts) != len(request.digests):
        raise InvalidRequest(
            "malformed repair request from a peer: it lists no Merkle tree nodes, or the wrong number of record digests"
        )
    spans = [trees.trees[positions[i]].span(shift, index) for i, shift, index in nodes]
    spans[0] = (max(spans[0][0], request.start), spans[0][1])
    spans[-1] = (spans[-1][0], min(spans[-1][1], request.end))
    if any(first > last for first, last in spans):
        raise InvalidRequest(
            "malformed repair request from a peer: its start and end tokens must be in its first and last Merkle tree "
            "node"
        )
    return spans


def answer_records(
    spans: list[Span], entries: list[ListedRecord], up_to: int | None, request: TreeRecords
) -> TreeRecordsReply:
    """Compares the local records in `entries` with the digests in a peer's TreeRecords request, and returns the
    differences. `up_to` is the last token that `entries` covers, or None if it covers all of `spans`."""
    nodes = len(spans)
    if up_to is None:
        up_to = spans[-1][1]
    else:
        nodes = index_of_span(spans, up_to) + 1

    salt = request.salt
    digests = struct.unpack(f"<{len(request.digests) // 4}I", request.digests)
    missing: list[int] = []
    extra: list[int] = []
    next_digest = 0
    next_entry = 0

    for (_, last), count in zip(spans[:nodes], request.counts, strict=False):
        unmatched = {digests[position]: position for position in range(next_digest, next_digest + count)}
        while next_entry < len(entries) and entries[next_entry].token <= last:
            entry = entries[next_entry]
            next_entry += 1
            digest = salted_digest(contribution(entry.key, entry.header), salt)
            if digest in unmatched:
                del unmatched[digest]
            else:
                extra += (entry.token, hlc_of(entry.header))
        missing += unmatched.values()
        next_digest += count

    return TreeRecordsReply(request.id, missing, struct.pack(f"<{len(extra)}Q", *extra), nodes, up_to)


def tokens_of(request: TreeFetch) -> list[int]:
    """Decodes the ring tokens whose records a TreeFetch request asks for. Raises InvalidRequest."""
    if len(request.tokens) % 8 or not 1 <= len(request.tokens) // 8 <= SEND_KEYS_MAX:
        raise InvalidRequest(
            f"a peer's request for records must list 1 to {SEND_KEYS_MAX} ring tokens of 8 bytes; got "
            f"{len(request.tokens)} bytes"
        )
    return [token for (token,) in struct.iter_unpack("<Q", request.tokens)]


def _requested_nodes(trees: MerkleTrees, positions: Sequence[int], request: TreeNodes | TreeRecords) -> Iterator[Node]:
    """Yields the tree nodes that a request lists. Raises InvalidRequest."""
    is_complete = len(request.ranges) == len(request.shifts) == len(request.indexes)
    if not is_complete or len(request.indexes) > max(NODES_MAX, LEAVES_MAX):
        raise InvalidRequest(
            "malformed repair request from a peer: its list of Merkle tree nodes is incomplete or too long"
        )
    for i, shift, index in zip(request.ranges, request.shifts, request.indexes, strict=True):
        has_level = 0 <= i < len(positions) and 0 <= shift <= 64
        if not has_level or not 0 <= index < trees.trees[positions[i]].width_in_nodes(shift):
            raise InvalidRequest(f"a peer requested a Merkle tree node that does not exist: {(i, shift, index)}")
        yield i, shift, index
