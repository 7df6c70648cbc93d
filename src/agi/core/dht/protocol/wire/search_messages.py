"""The messages of vector search. protocol/wire/messages.py describes the wire format."""

from __future__ import annotations

from agi.core.dht.protocol.wire.messages import Message, Reply, Request, WireError


class Nearest(Request):
    """A vector search for the `limit` items of a collection that are nearest to `vector` (protocol/formats/vectors.py),
    among keys with start <= key < end.

    `vector` is encoded as in an item. `where` is an encoded metadata filter (search/filters.py), or empty. A limit of 0
    only warms up the nodes' indexes, and returns immediately. Without a vector or terms all scores are 0, which lists
    the items in key order.

    Attributes:
        after_score, after_key: the last hit of the previous page, if `after_key` is not empty.
        keys_only: the reply's records are empty.
        waits: the sender repeats the request after a reply with `loading`.
        large, follows_cursor: unused. They keep their positions.
        terms: the terms of a keyword search (search/analysis.py), or None. With a vector, the search is hybrid.
        keyword_weight: the share of the keywords in a hybrid score.
        weights: those of the previous page, if any (search/bm25.py).
    """

    consistency: int
    timeout_ms: int
    collection: bytes
    dims: int
    metric: str
    start: bytes
    end: bytes
    vector: bytes
    limit: int
    where: bytes = b""
    trace: str = ""
    after_score: float = 0.0
    after_key: bytes = b""
    keys_only: bool = False
    waits: bool = False
    large: bool = True
    follows_cursor: bool = True
    terms: bytes | None = None
    keyword_weight: float = 0.0
    weights: bytes = b""

    @property
    def is_listing(self) -> bool:
        return not self.vector and self.terms is None


class NearestReply(Message):
    """The reply to Nearest: the matching records with their similarity scores, nearest first. `rounds` is how many
    times the replicas were queried."""

    id: int
    keys: list[bytes]
    records: list[bytes]
    scores: list[float]
    rounds: int = 0
    error: WireError | None = None
    more: bool = False
    """Further items may match, because the page is full or has taken long enough."""
    loading: bool = False
    """There is no result yet because nodes are loading their indexes. The sender should repeat the request."""
    cursor: bytes = b""
    """The `start` of a listing's next page. A page may be empty although another follows."""
    weights: bytes = b""
    """The weights of a keyword search's terms."""

    def advance(self, request: Nearest) -> None:
        """Changes a listing's request to ask for the page after this one."""
        request.start = self.cursor


class ReplicaNearest(Request):
    """A vector search on one replica, with the fields of `Nearest`. Expiry is evaluated at `now_ms`.

    With terms but no weights, it asks for the `totals` of the items in `arcs` instead (search/postings.py).
    """

    epoch: int
    trace: str
    collection: bytes
    dims: int
    metric: str
    start: bytes
    end: bytes
    vector: bytes
    limit: int
    where: bytes
    now_ms: int
    after_score: float = 0.0
    after_key: bytes = b""
    waits: bool = False
    terms: bytes | None = None
    keyword_weight: float = 0.0
    weights: bytes = b""
    arcs: bytes = b""

    @property
    def is_listing(self) -> bool:
        return not self.vector and self.terms is None


class ReplicaNearestReply(Reply):
    """The reply to ReplicaNearest: one replica's candidate keys for a vector search, nearest first. None of its other
    items scores above `floor`, and if `complete`, it has no others."""

    keys: list[bytes]
    scores: list[float]
    floor: float
    complete: bool
    error: WireError | None = None
    floor_key: bytes = b""
    ranked: bool = False
    """The scores are final and ties are in key order, so no other item that scores `floor` is below `floor_key`."""
    loading: bool = False
    """There is no result yet because the index is loading."""
    totals: bytes = b""
