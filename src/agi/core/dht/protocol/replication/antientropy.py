"""The anti-entropy exchange, in which two replicas find and repair their differences.

Afterwards both have the newer record of every key that differed. The initiator (`Exchange`) sends requests, and the
responder (the functions at the end) answers from its trees and records. Each request is self-contained, so the
responder is stateless. This follows Dynamo, section 4.7: with Merkle trees (protocol/replication/merkle.py), one number
compares a range of any size, and the cost of a repair depends only on how much differs.

    initiator sends                            responder replies with
    TreeRoot     root of all shared ranges     nothing if the roots match (done); else one sum per range
    TreeNodes    tree nodes that differ        the sums of their children, down to the leaves
    TreeRecords  a digest of each record       the digests that it lacks; token and HLC of its other records
                 in the leaves that differ
    ReplicaWrite records that are newer here
    TreeFetch    tokens that are newer there   those records

Only the newer record of a key is transferred. Very recent records do not count as differences, because their writes may
still be in flight (`young`). Every request and reply is bounded; if a leaf does not fit, the reply says how far it got.
Differences are repaired before the search continues, so memory use does not grow with their number.

Where nearly all leaves differ, as after a long outage, comparing records one by one costs more than reading them. The
exchange may then skip that part and report it (`dense`), so that the initiator streams it and compares again.

If a leaf differs although none of its records does, either a write raced with the comparison or the tree is wrong. A
range in which that happens STRIKES_MAX times in a row is rebuilt.
"""

from __future__ import annotations

import struct
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, islice
from typing import NamedTuple, TypeAlias

from agi.core.dht.errors import InvalidRequest, ProtocolMismatch, StaleEpoch
from agi.core.dht.protocol.formats.record import REGISTERED, hlc_of, watermark_position
from agi.core.dht.protocol.replication.merkle import MerkleTrees, contribution
from agi.core.dht.protocol.wire.messages import Message
from agi.core.dht.protocol.wire.node_messages import (
    TreeFetch,
    TreeFetchReply,
    TreeNodes,
    TreeNodesReply,
    TreeRecords,
    TreeRecordsReply,
    TreeRoot,
    TreeRootReply,
)

NODES_MAX = 4096
"""Maximum number of Merkle tree hashes in one reply (16 KiB)."""
FANOUT_BITS = 8
"""Each request of a Merkle tree comparison descends at most this many levels (2^8 children per tree node), so finding
one difference among 10^8 keys costs a few KiB."""
LEAVES_MAX = 1024
"""Maximum number of Merkle tree leaves whose records are compared in one request (TreeRecords)."""
RECORDS_MAX = 2048
"""Maximum number of records that a replica compares per anti-entropy request, which takes about 1 ms."""
SEND_BYTES = 256 * 1024
"""Maximum total size of the records that repair sends in one message, or reads from the store in one page."""
SEND_KEYS_MAX = 1000
STRIKES_MAX = 3
DENSE_SHARE = 0.9
"""A Merkle tree node is worth streaming if more than this share of its leaves differs. The share is
reached when about a quarter of the keys differ."""

Node: TypeAlias = tuple[int, int, int]
"""Identifies a Merkle tree node as three numbers: which tree it is in (an index into the token ranges that both
replicas store), its size (log2 of the tokens that it covers), and its index among that tree's nodes of the same
size."""
Span: TypeAlias = tuple[int, int]


class ListedRecord(NamedTuple):
    """A stored record's ring token, key, header and size, without its value. `size` includes the key."""

    token: int
    key: bytes
    header: bytes
    size: int


# --- effects


@dataclass(frozen=True, slots=True)
class Ask:
    """Tells the caller to send `message` to the peer, and pass the reply to `Exchange.replied`."""

    message: Message


@dataclass(frozen=True, slots=True)
class List:
    """Tells the caller to read up to RECORDS_MAX local records in these token ranges, in token order, and pass them to
    `Exchange.listed`."""

    spans: list[Span]


@dataclass(frozen=True, slots=True)
class SendRecords:
    """Tells the caller to send this node's records of these keys to the stale peer, and then call `Exchange.resume`."""

    keys: list[bytes]


@dataclass(frozen=True, slots=True)
class Store:
    """Tells the caller to store these newer records from the peer locally, and then call `Exchange.resume`."""

    keys: list[bytes]
    records: list[bytes]


@dataclass(frozen=True, slots=True)
class Settled:
    """Tells the caller that the anti-entropy exchange is complete: the replicas have been compared and repaired."""


Effect: TypeAlias = Ask | List | SendRecords | Store | Settled


@dataclass(slots=True)
class ExchangeReport:
    """Statistics of one anti-entropy exchange, in which this node compared and repaired its data with one peer.

    Attributes:
        ranges: token ranges that were compared.
        unknown: token ranges that were skipped, because one side has not built their Merkle tree yet.
        differing: token ranges whose Merkle roots differed.
        leaves: Merkle tree leaves whose records were compared one by one.
        differences: keys on which either side was stale.
        behind: keys on which this node was stale, counting only versions up to the exchange's `level` argument.
        young: keys that differ, but whose writes are so recent that they may still be in flight.
        sent, received: records sent to the peer, and fetched from it.
    """

    ranges: int = 0
    unknown: int = 0
    differing: int = 0
    leaves: int = 0
    differences: int = 0
    behind: int = 0
    young: int = 0
    sent: int = 0
    received: int = 0

    def after(self, earlier: ExchangeReport) -> ExchangeReport:
        """Adds what an earlier, incomplete pass has repaired, and returns this report."""
        self.differences += earlier.differences
        self.behind += earlier.behind
        self.sent += earlier.sent
        self.received += earlier.received
        self.differing = earlier.differing
        return self


class Exchange:
    """The state machine of the replica that starts an anti-entropy exchange, which compares Merkle trees with a peer
    and repairs the differences. Each method returns an action for the caller to perform. Call `begin`, then perform
    each action and report its result, until the action is `Settled`.

    Args:
        positions: the indexes in `trees` of the token ranges to compare: those that both sides replicate and that
            overlap `bounds`, in token order.
        bounds: the first and last ring token to compare.
        trace: the correlation id of the exchange's messages.
        salt: an odd random number that is mixed into the hashes, so that a collision does not recur in the next
            exchange.
        completed: whether the previous exchange with this peer completed.
        young: returns whether a write with the given version may still be in flight.
        fresh: returns whether a write with the given version may have arrived since the exchange began. Defaults to
            `young`.
        late: returns whether this node has garbage-collected the record with the given token and version. A peer that
            missed that collection keeps the record until the next one, and it does not count as a difference.
        level: the highest version that `ExchangeReport.behind` counts.
        skip_dense: whether to skip the tree nodes in which nearly all leaves differ.

    Attributes:
        dense: the token ranges that were skipped. The exchange is incomplete if there are any.
    """

    def __init__(
        self,
        trees: MerkleTrees,
        positions: Sequence[int],
        bounds: Span,
        *,
        epoch: int,
        trace: str,
        salt: int,
        completed: bool,
        young: Callable[[int], bool],
        late: Callable[[int, int], bool],
        level: int = REGISTERED - 1,
        fresh: Callable[[int], bool] | None = None,
        skip_dense: bool = False,
    ) -> None:
        self.report = ExchangeReport()
        self.dense: list[Span] = []
        self._skip_dense = skip_dense
        self._completed = completed
        self._trees = trees
        self._positions = positions
        self._bounds = bounds
        self._epoch = epoch
        self.trace = trace
        self._salt = salt
        self._young = young
        self._fresh = fresh or young
        self._late = late
        self._level = level
        self._unknown = b""  # The ranges that the root left out, although their trees may be built by its reply.
        self._expand: list[Node] = []
        self._asked: list[tuple[Node, int]] = []
        self._leaves: deque[Node] = deque()
        self._rests: list[tuple[Node, int]] = []  # Partly listed leaves, with the token at which to resume.
        self._listing: list[Node] = []
        self._entries: list[ListedRecord] = []
        self._spans: list[Span] = []
        self._send: deque[tuple[bytes, int]] = deque()
        self._fetch: deque[int] = deque()
        self._seen: dict[int, bool] = {}  # Maps a range to whether a record of it differed, or may have.

    @property
    def tokens_left(self) -> int:
        """The total width of the token ranges that may still differ, including the `dense` ones."""
        nodes = chain(self._expand, (node for node, _ in chain(self._asked, self._rests)), self._leaves, self._listing)
        return sum(last - first + 1 for first, last in chain(map(self._span, nodes), self.dense))

    # --- events

    def begin(self) -> Effect:
        trees = self._trees
        known = [position for position in self._positions if trees.trees[position].known]
        root, records = trees.total(known)
        self._unknown = _unknown(trees, self._positions)
        return Ask(
            TreeRoot(
                0, self._epoch, self.trace, *self._bounds, len(self._positions), root, records,
                self._unknown, self._completed,
            )
        )  # fmt: skip

    def replied(self, reply: Message) -> Effect:
        """Handles the peer's reply to the last anti-entropy request, and returns the next action for the caller. Raises
        ProtocolMismatch if the reply is malformed or of the wrong type."""
        try:
            if isinstance(reply, TreeRootReply):
                return self._on_root(reply)
            if isinstance(reply, TreeNodesReply):
                return self._on_nodes(reply)
            if isinstance(reply, TreeRecordsReply):
                return self._on_records(reply)
            if isinstance(reply, TreeFetchReply):
                return self._on_fetched(reply)
        except (struct.error, IndexError, ValueError) as error:
            raise ProtocolMismatch(f"malformed {type(reply).__name__} from a peer during repair: {error}") from None
        raise ProtocolMismatch(f"unexpected {type(reply).__name__} in reply to an anti-entropy repair request")

    def listed(self, entries: list[ListedRecord], up_to: int | None) -> Effect:
        """Takes the local records that the caller was asked to read (`List`), and returns the request that sends their
        digests to the peer. `up_to` is the last token read, or None if all requested token ranges were read."""
        nodes = self._listing
        spans = self._spans
        if up_to is not None:
            at = _containing(spans, up_to)
            self._leaves.extendleft(reversed(nodes[at + 1 :]))
            del nodes[at + 1 :], spans[at + 1 :]
            spans[at] = (spans[at][0], up_to)
        self._entries = entries
        salt = self._salt
        digests = [contribution(entry.key, entry.header) * salt >> 32 & 0xFFFFFFFF for entry in entries]
        return Ask(
            TreeRecords(
                0, self._epoch, self.trace, *self._bounds, salt,
                [node[0] for node in nodes], [node[1] for node in nodes], [node[2] for node in nodes],
                _counts(spans, entries), struct.pack(f"<{len(digests)}I", *digests), spans[0][0], spans[-1][1],
            )
        )  # fmt: skip

    def resume(self) -> Effect:
        """Returns the next action of the exchange, once the caller has sent records to the peer or stored fetched
        ones."""
        return self._next()

    # --- from the root down

    def _on_root(self, reply: TreeRootReply) -> Effect:
        trees = self._trees.trees
        positions = self._positions
        report = self.report
        ours = _bits(self._unknown, len(positions))
        theirs = _bits(reply.unknown, len(positions))
        both = [i for i in range(len(positions)) if not ours[i] and not theirs[i]]
        report.ranges, report.unknown = len(both), len(positions) - len(both)
        differing: list[int] = []
        if reply.totals:
            totals = struct.unpack(f"<{len(positions)}Q", reply.totals)
            differing = [i for i in both if trees[positions[i]].sums.total != totals[i]]
        report.differing = len(differing)
        for i in set(both).difference(differing):
            trees[positions[i]].strikes = 0
        self._expand = [(i, trees[positions[i]].bits, 0) for i in reversed(differing)]
        return self._next()

    def _ask_nodes(self) -> Effect | None:
        """Returns a request for the peer's child hashes of as many differing Merkle tree nodes as fit in one reply, or
        None if only leaves remain."""
        asked = self._asked = []
        room = NODES_MAX
        while self._expand and room > 0:
            node = i, shift, _ = self._expand.pop()
            tree = self._trees.trees[self._positions[i]]
            below = max(tree.grain, shift - FANOUT_BITS)
            if below >= shift:
                self._leaves.append(node)
            else:
                room -= 1 << shift - below
                asked.append((node, below))
        if not asked:
            return None
        nodes = [node for node, _ in asked]
        return Ask(
            TreeNodes(
                0, self._epoch, self.trace, *self._bounds, self._salt,
                [node[0] for node in nodes], [node[1] for node in nodes], [node[2] for node in nodes],
                [below for _, below in asked],
            )
        )  # fmt: skip

    def _on_nodes(self, reply: TreeNodesReply) -> Effect:
        asked = self._asked
        self._asked = []
        salt = self._salt
        sums = memoryview(reply.sums)
        at = 0
        for (node, below), used in zip(asked, reply.shifts, strict=True):
            i, shift, index = node
            tree = self._trees.trees[self._positions[i]]
            if used >= shift:
                self._leaves.append(node)
                continue
            if used < below:
                raise ValueError(f"a peer's Merkle tree nodes must each cover at least 2^{below} tokens; got 2^{used}")
            first, ours = tree.children(shift, index, used)
            count = min((index + 1) << shift - used, tree.width_in_nodes(used)) - (index << shift - used)
            theirs = struct.unpack_from(f"<{count}I", sums, at)
            at += 4 * count
            if tree.sums.shift > used:
                self._expand.append(node)  # The tree was rebuilt meanwhile, with larger leaves.
                continue
            leaf = used <= tree.grain or used > below
            differing = [
                (i, used, child)
                for child, (mine, other) in enumerate(zip(ours, theirs, strict=True), first)
                if mine * salt >> 32 & 0xFFFFFFFF != other
            ]
            if leaf and self._skip_dense and len(differing) > DENSE_SHARE * count:
                self.dense.append(self._span(node))
            else:
                (self._leaves if leaf else self._expand).extend(differing)
        return self._next()

    def _next(self) -> Effect:
        """Returns the next action for the caller. It first transfers records that are known to differ, then compares
        the records of differing Merkle tree leaves, and then descends further into the trees."""
        effect = self._next_transfer()
        while effect is None:
            if self._rests or (self._leaves and (not self._expand or len(self._leaves) >= LEAVES_MAX)):
                effect = self._list()
            elif self._expand:
                effect = self._ask_nodes()
            else:
                self._invalidate_suspect_trees()
                effect = Settled()
        return effect

    # --- records

    def _list(self) -> Effect:
        if self._rests:
            node, start = self._rests.pop()
            self._listing, self._spans = [node], [(start, self._span(node)[1])]
        else:
            nodes = [self._leaves.popleft() for _ in range(min(LEAVES_MAX, len(self._leaves)))]
            self._listing = sorted(nodes, key=self._span)
            self._spans = [self._span(node) for node in self._listing]
        return List(list(self._spans))

    def _span(self, node: Node) -> Span:
        i, shift, index = node
        return self._trees.trees[self._positions[i]].span(shift, index)

    def _on_records(self, reply: TreeRecordsReply) -> Effect:
        nodes = self._listing
        spans = self._spans
        young = self._young
        report = self.report
        if not 1 <= reply.nodes <= len(nodes):
            raise ValueError(f"the peer must compare 1 to {len(nodes)} Merkle tree nodes; it reports {reply.nodes}")
        last = nodes[reply.nodes - 1]
        first, up_to = spans[reply.nodes - 1]
        up_to = min(reply.up_to, up_to)
        if up_to < first:
            raise ValueError(f"the peer stopped comparing at token {up_to}, before the last tree node that it reports")
        self._leaves.extendleft(reversed(nodes[reply.nodes :]))
        if up_to < self._span(last)[1]:
            self._rests.append((last, up_to + 1))
        report.leaves += reply.nodes
        for node in nodes[: reply.nodes]:
            self._seen.setdefault(node[0], False)
        extra: dict[int, int] = dict(struct.iter_unpack("<QQ", reply.extra))
        for token in extra:
            self._saw(token)
        for position in reply.missing:
            entry = self._entries[position]
            if entry.token > up_to:
                continue  # It will be listed again.
            self._saw(entry.token)
            ours = hlc_of(entry.header)
            theirs = extra.pop(entry.token, 0)
            if young(max(ours, theirs)):
                report.young += 1
                continue
            if ours < REGISTERED <= theirs and self._late(entry.token, theirs):
                continue  # The peer's register was reclaimed here before our write, and will be there too.
            report.differences += 1
            if ours >= theirs:
                self._send.append((entry.key, entry.size))
            if theirs >= ours:
                report.behind += watermark_position(theirs) <= self._level
                self._fetch.append(entry.token)
        for token, hlc in extra.items():
            if young(hlc):
                report.young += 1
            elif not self._late(token, hlc):
                report.differences += 1
                report.behind += watermark_position(hlc) <= self._level
                self._fetch.append(token)
        for entry in self._entries:  # Concurrent writes explain why the sums differed.
            if self._fresh(hlc_of(entry.header)):
                self._saw(entry.token)
        self._listing = []
        return self._next()

    def _saw(self, token: int) -> None:
        """Notes that a record at this ring token differs or was just written. That explains why the Merkle trees
        differ, so the local tree is not suspected of being wrong."""
        self._seen[self._listing[_containing(self._spans, token)][0]] = True

    def _next_transfer(self) -> Effect | None:
        if self._send:
            keys: list[bytes] = []
            size = 0
            while self._send and len(keys) < SEND_KEYS_MAX and (not keys or size + self._send[0][1] <= SEND_BYTES):
                key, cost = self._send.popleft()
                keys.append(key)
                size += cost
            self.report.sent += len(keys)
            return SendRecords(keys)
        if self._fetch:
            tokens = list(islice(self._fetch, SEND_KEYS_MAX))
            return Ask(TreeFetch(0, self._epoch, self.trace, struct.pack(f"<{len(tokens)}Q", *tokens)))
        return None

    def _on_fetched(self, reply: TreeFetchReply) -> Effect:
        if not 1 <= reply.taken <= len(self._fetch) or len(reply.keys) != len(reply.records):
            raise ValueError(
                f"the peer's reply must cover 1 to {len(self._fetch)} requested tokens, with one record per key; it "
                f"covers {reply.taken}"
            )
        for _ in range(reply.taken):
            self._fetch.popleft()
        self.report.received += len(reply.keys)
        return Store(reply.keys, reply.records) if reply.keys else self._next()

    def _invalidate_suspect_trees(self) -> None:
        """Marks for rebuilding each Merkle tree that has repeatedly differed from a peer's although no record did."""
        for i, differed in self._seen.items():
            tree = self._trees.trees[self._positions[i]]
            tree.strikes = 0 if differed else tree.strikes + 1
            if tree.strikes >= STRIKES_MAX:
                self._trees.forget(self._positions[i])


# --- the responder


def answer_root(trees: MerkleTrees, positions: Sequence[int], request: TreeRoot) -> TreeRootReply:
    """Answers the first request of an anti-entropy exchange. The reply is empty if the Merkle roots match, and
    otherwise has one hash per token range. Raises StaleEpoch if the replicas disagree on how many ranges they share."""
    if request.ranges != len(positions):
        raise StaleEpoch(
            f"the replicas disagree on the topology: this node shares {len(positions)} token ranges with the peer, "
            f"which expects {request.ranges}"
        )
    theirs = _bits(request.unknown, len(positions))
    theirs_known = [position for i, position in enumerate(positions) if not theirs[i]]
    mine = _unknown(trees, positions)
    if all(trees.trees[position].known for position in theirs_known) and trees.total(theirs_known) == (
        request.root,
        request.records,
    ):
        return TreeRootReply(request.id, b"", mine)
    totals = [trees.trees[position].sums.total for position in positions]
    return TreeRootReply(request.id, struct.pack(f"<{len(totals)}Q", *totals), mine)


def answer_nodes(trees: MerkleTrees, positions: Sequence[int], request: TreeNodes) -> TreeNodesReply:
    """Answers a TreeNodes request with the child hashes of the requested Merkle tree nodes. Raises InvalidRequest."""
    shifts: list[int] = []
    sums: list[int] = []
    if len(request.below) != len(request.ranges):
        raise InvalidRequest("malformed repair request from a peer: each Merkle tree node needs a child size")
    for node, below in zip(_nodes(trees, positions, request), request.below, strict=True):
        i, shift, index = node
        tree = trees.trees[positions[i]]
        used = max(below, tree.sums.shift)
        shifts.append(used)
        sums += tree.children(shift, index, used)[1]
        if len(sums) > 2 * NODES_MAX:
            raise InvalidRequest(f"a peer's repair request may ask for at most {NODES_MAX} Merkle tree hashes")
    salt = request.salt
    packed = struct.pack(f"<{len(sums)}I", *[each * salt >> 32 & 0xFFFFFFFF for each in sums])
    return TreeNodesReply(request.id, shifts, packed)


def spans_of(trees: MerkleTrees, positions: Sequence[int], request: TreeRecords) -> list[Span]:
    """Returns the token ranges whose local records (at most RECORDS_MAX) must be read to answer a TreeRecords request.
    Raises InvalidRequest."""
    nodes = list(_nodes(trees, positions, request))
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
        nodes = _containing(spans, up_to) + 1
    salt = request.salt
    digests = struct.unpack(f"<{len(request.digests) // 4}I", request.digests)
    missing: list[int] = []
    extra: list[int] = []
    at = place = 0
    for (_, last), count in zip(spans[:nodes], request.counts, strict=False):
        theirs = {digests[position]: position for position in range(at, at + count)}
        while place < len(entries) and entries[place].token <= last:
            entry = entries[place]
            place += 1
            if theirs.pop(contribution(entry.key, entry.header) * salt >> 32 & 0xFFFFFFFF, None) is None:
                extra += (entry.token, hlc_of(entry.header))
        missing += theirs.values()
        at += count
    return TreeRecordsReply(request.id, missing, struct.pack(f"<{len(extra)}Q", *extra), nodes, up_to)


def tokens_of(request: TreeFetch) -> list[int]:
    """Decodes the ring tokens whose records a TreeFetch request asks for. Raises InvalidRequest."""
    if len(request.tokens) % 8 or not 1 <= len(request.tokens) // 8 <= SEND_KEYS_MAX:
        raise InvalidRequest(
            f"a peer's request for records must list 1 to {SEND_KEYS_MAX} ring tokens of 8 bytes; got "
            f"{len(request.tokens)} bytes"
        )
    return [token for (token,) in struct.iter_unpack("<Q", request.tokens)]


# --- shared


def _nodes(trees: MerkleTrees, positions: Sequence[int], request: TreeNodes | TreeRecords) -> Iterator[Node]:
    if not len(request.ranges) == len(request.shifts) == len(request.indexes) <= max(NODES_MAX, LEAVES_MAX):
        raise InvalidRequest(
            "malformed repair request from a peer: its list of Merkle tree nodes is incomplete or too long"
        )
    for i, shift, index in zip(request.ranges, request.shifts, request.indexes, strict=True):
        has_level = 0 <= i < len(positions) and 0 <= shift <= 64
        if not has_level or not 0 <= index < trees.trees[positions[i]].width_in_nodes(shift):
            raise InvalidRequest(f"a peer requested a Merkle tree node that does not exist: {(i, shift, index)}")
        yield i, shift, index


def _unknown(trees: MerkleTrees, positions: Sequence[int]) -> bytes:
    """Returns a bitmap of the token ranges in `positions` that cannot be compared yet, or empty bytes if none."""
    bits = 0
    for i, position in enumerate(positions):
        if not trees.trees[position].known:
            bits |= 1 << i
    return bits.to_bytes(-(-len(positions) // 8), "little") if bits else b""


def _bits(packed: bytes, count: int) -> list[bool]:
    bits = int.from_bytes(packed, "little")
    return [bool(bits >> i & 1) for i in range(count)] if bits else [False] * count


def _containing(spans: Sequence[Span], token: int) -> int:
    """Returns the index of the (first, last) token range that contains the token. Raises ValueError."""
    at = bisect_left(spans, token, key=lambda span: span[1])
    if at == len(spans) or spans[at][0] > token:
        raise ValueError(f"token {token} is outside the token ranges that were requested")
    return at


def _counts(spans: Sequence[Span], entries: Sequence[ListedRecord]) -> list[int]:
    counts = []
    place = 0
    for _, last in spans:
        before = place
        while place < len(entries) and entries[place].token <= last:
            place += 1
        counts.append(place - before)
    return counts
