"""An ordered map of bytes: a copy-on-write B+tree with subtree counts and a write buffer (parts/redis_trees.py).

A write changes only the buffer, which is in the manifest. When the buffer is full, `flush` merges it into new nodes.
Nodes are immutable and cached like the chunks of a list, and a method that needs an uncached node raises
`ChunksMissing` before it changes anything.
"""

from __future__ import annotations

import operator
import os
from bisect import bisect_left, bisect_right
from collections.abc import Iterable
from itertools import accumulate, groupby
from typing import NamedTuple, TypeAlias

from agi.core.dht.parts.redis_trees import COUNT_BYTES, GENERATION, NAME_BYTES, TREE_ID_BYTES, TreeHead
from agi.core.dht.protocol.formats.chunked_list import encode_chunk
from agi.core.dht.redis.model.budget import spend
from agi.core.dht.redis.model.chunked_list import CHUNK_CACHE, ChunksMissing

NODE_BYTES = 4 * 1024

Node: TypeAlias = list[bytes]
"""A node's keys, followed by as many values. Key `i` of an inner node is a lower bound of child `i`, except that the
first child also takes all smaller keys."""
Pair: TypeAlias = tuple[bytes, bytes]
Change: TypeAlias = tuple[bytes, bytes | None]
Buffer: TypeAlias = dict[bytes, tuple[bytes | None, bool]]
Columns: TypeAlias = tuple[list[bytes], list[bytes]]


def new_tree_id() -> bytes:
    return os.urandom(TREE_ID_BYTES)


def new_name(level: int, generation: int) -> bytes:
    """Returns a name for a node or claim. It must be unguessable, because it grants read access to the node."""
    start = bytes((level,)) + generation.to_bytes(GENERATION.stop - GENERATION.start)
    return start + os.urandom(NAME_BYTES - len(start))


def _count(ref: bytes) -> int:
    return int.from_bytes(ref[NAME_BYTES:])


def _total(refs: list[bytes]) -> int:
    """Returns the sum of the counts. A count is the low end of its reference, so the names only add to higher bits."""
    return sum(map(int.from_bytes, refs)) % (1 << 8 * COUNT_BYTES)


def _child(node: Node, key: bytes) -> int:
    return bisect_right(node, key, 1, len(node) // 2) - 1


def _columns(node: Node) -> Columns:
    return node[: len(node) // 2], node[len(node) // 2 :]


def _apply(keys: list[bytes], values: list[bytes], changes: Iterable[Change]) -> None:
    """Applies changes to sorted keys and their values."""
    for key, value in changes:
        at = bisect_left(keys, key)
        end = at + (at < len(keys) and keys[at] == key)
        keys[at:end], values[at:end] = ((), ()) if value is None else ((key,), (value,))


class _Span(NamedTuple):
    """A node, its range of keys (unbounded if `high` is None), and the number of stored entries before it."""

    ref: bytes
    low: bytes
    high: bytes | None
    before: int


def _below(keys: list[bytes], bound: bytes | None) -> int:
    return len(keys) if bound is None else bisect_left(keys, bound)


class _BufferIndex:
    """The keys that a buffer inserts and deletes, in order. A script or transaction fills the buffer without limit, so
    a command must not read all of it.

    Attributes:
        stale: the keys that have changed in the buffer since the last `update`.
    """

    __slots__ = ("deleted", "inserted", "stale")

    def __init__(self, buffer: Buffer) -> None:
        self.inserted = sorted(key for key, (_, stored) in buffer.items() if not stored)
        self.deleted = sorted(key for key, (value, _) in buffer.items() if value is None)
        self.stale: list[bytes] = []

    def update(self, buffer: Buffer) -> None:
        for key in self.stale:
            value, stored = buffer.get(key, (b"", True))
            for keys, belongs in ((self.inserted, not stored), (self.deleted, value is None)):
                at = bisect_left(keys, key)
                keys[at : at + (keys[at : at + 1] == [key])] = [key] * belongs
        self.stale.clear()

    def growth_below(self, bound: bytes | None) -> int:
        """Returns the net number of keys below `bound` that the buffer adds to those in the nodes."""
        return _below(self.inserted, bound) - _below(self.deleted, bound)

    def children(self, span: _Span, node: Node, begin: int, end: int) -> list[_Span]:
        """Returns the children of an inner node that have entries from rank `begin` up to rank `end`."""
        keys, refs = _columns(node)
        lows = [span.low, *keys[1:]]
        bounds = [*lows, span.high]
        before = list(accumulate(map(_count, refs), initial=span.before))

        def rank(at: int) -> int:
            return before[at] + self.growth_below(bounds[at])

        places = range(len(refs))
        wanted = places[max(0, bisect_right(places, begin, key=rank) - 1) : bisect_left(places, end, key=rank)]
        return [_Span(refs[at], lows[at], bounds[at + 1], before[at]) for at in wanted if rank(at) < rank(at + 1)]


class BTree:
    """One version of a tree, and the changes that a command makes to it.

    Attributes:
        added: the encoded nodes that `flush` has built, by id. They must be stored before the manifest.
        is_moved: whether those nodes had to be stored in the reserve of a full store.
        replaced: the names of the nodes that `flush` has made obsolete.
        entries_read: how many entries commands have asked for, including those whose nodes had to be loaded first.
    """

    __slots__ = ("_absent", "_index", "_pinned", "added", "entries_read", "head", "is_moved", "replaced")

    def __init__(self, head: TreeHead | None = None) -> None:
        self.head = head or TreeHead(new_tree_id())
        self.added: dict[bytes, bytes] = {}
        self.is_moved = False
        self.replaced: list[bytes] = []
        self.entries_read = 0
        self._pinned: dict[bytes, Node] = {}
        """The nodes used so far, so that the cache cannot evict one level while the next is loaded."""
        self._absent: set[bytes] = set()
        """Keys that have left the buffer because the nodes do not contain them either."""
        self._index: _BufferIndex | None = None

    def _nodes(self, refs: list[bytes]) -> list[Node]:
        missing = []
        for ref in dict.fromkeys(refs):
            if ref not in self._pinned:
                name = self.head.id + ref[:NAME_BYTES]
                if (node := CHUNK_CACHE.get(name)) is None:
                    missing.append(name)
                else:
                    self._pinned[ref] = node
        if missing:
            raise ChunksMissing(missing, self.head.home)
        return [self._pinned[ref] for ref in refs]

    def _leaves(self, keys: list[bytes]) -> list[Node]:
        """Returns the leaf of each key. It requests the missing nodes of a whole level at once."""
        root = self.head.root
        if not root:
            return [[] for _ in keys]
        nodes = self._nodes([root] * len(keys))
        for _ in range(root[0]):
            refs = [node[len(node) // 2 + _child(node, key)] for node, key in zip(nodes, keys, strict=True)]
            nodes = self._nodes(refs)
        return nodes

    def get_many(self, keys: list[bytes]) -> list[bytes | None]:
        """Returns the value of each key. Once this has succeeded for a key, it always will, even after writes."""
        buffer = self.head.buffer
        spend(len(keys))
        self.entries_read += len(keys)
        found = {key: buffer[key][0] for key in keys if key in buffer}
        stored = [key for key in keys if key not in buffer and key not in self._absent]
        for key, leaf in zip(stored, self._leaves(stored), strict=True):
            half = len(leaf) // 2
            at = bisect_left(leaf, key, 0, half)
            if at < half and leaf[at] == key:
                found[key] = leaf[half + at]
        return [found.get(key) for key in keys]

    def put(self, key: bytes, value: bytes | None, *, exists: bool) -> None:
        """Sets a key, or deletes it if `value` is None. It needs no node, because the caller passes `exists`."""
        buffer = self.head.buffer
        in_nodes = buffer[key][1] if key in buffer else exists
        self.head.count += (value is not None) - exists
        if value is None and not in_nodes:
            buffer.pop(key, None)
            self._absent.add(key)
        else:
            buffer[key] = value, in_nodes
        if self._index is not None:
            self._index.stale.append(key)

    def _indexed(self) -> _BufferIndex:
        buffer = self.head.buffer
        if self._index is None or 8 * len(self._index.stale) > len(buffer):  # Sorting again is cheaper then.
            self._index = _BufferIndex(buffer)
        self._index.update(buffer)
        return self._index

    def rank(self, key: bytes) -> int:
        """Returns the number of smaller keys."""
        rank = self._indexed().growth_below(key)
        ref = self.head.root
        while ref:
            (node,) = self._nodes([ref])
            half = len(node) // 2
            if not ref[0]:
                return rank + bisect_left(node, key, 0, half)
            at = half + _child(node, key)
            rank = rank + _total(node[half:at])
            ref = node[at]
        return rank

    def between(self, begin: int, end: int) -> list[Pair]:
        """Returns the entries from rank `begin` up to, but excluding, rank `end`."""
        root = self.head.root
        end = min(end, self.head.count)
        if begin >= end:
            return []
        spend(end - begin)
        self.entries_read += end - begin
        index = self._indexed()
        spans = [_Span(root, b"", None, 0)]
        nodes = self._nodes([root]) if root else [[]]
        for _ in range(root[0] if root else 0):
            spans = [child for each in zip(spans, nodes, strict=True) for child in index.children(*each, begin, end)]
            nodes = self._nodes([span.ref for span in spans])
        found: list[Pair] = []
        for span, leaf in zip(spans, nodes, strict=True):
            first = span.before + index.growth_below(span.low)
            found += self._of_leaf(index.inserted, span, leaf, max(0, begin - first), end - first)
        return found

    def _of_leaf(self, inserted: list[bytes], span: _Span, leaf: Node, begin: int, end: int) -> list[Pair]:
        """Returns a leaf's entries from position `begin` up to `end`, with the buffer applied."""
        buffer = self.head.buffer
        (keys, values) = _columns(leaf)
        _apply(keys, values, [(key, buffer[key][0]) for key in buffer.keys() & keys])
        # Of the first `begin` entries, at most `len(keys)` are stored, so the others are inserted ones.
        first = _below(inserted, span.low)
        skipped = max(0, begin - len(keys))
        new = inserted[first + skipped : min(first + end, _below(inserted, span.high))]
        entries = list(zip(keys, values, strict=True))
        if new:
            entries = sorted(entries + [(key, buffer[key][0] or b"") for key in new])
        return entries[begin - skipped : end - skipped]

    def flush(self) -> None:
        """Merges the buffer into new nodes."""
        head = self.head
        changes = sorted((key, value) for key, (value, _) in head.buffer.items())
        if not changes:
            return
        self._leaves([key for key, _ in changes])
        if head.root:
            level = head.root[0]
            (keys, values) = self._merge(head.root, b"", changes)
        else:
            level = 0
            keys = []
            values = []
            _apply(keys, values, changes)
        while keys and (not level or len(keys) > 1):
            keys, values = self._split(keys, values, b"", level)
            level += 1
        head.root = values[0] if values else b""
        head.buffer = {}
        self._absent.clear()
        self._index = None

    def _merge(self, ref: bytes, low: bytes, changes: list[Change]) -> Columns:
        """Returns a node's entries after these changes. `low` is its lower bound.

        Adjacent children that both change are split again together, which merges sparse nodes.
        """
        node = self._pinned[ref]
        self.replaced.append(ref[:NAME_BYTES])
        keys, values = _columns(node)
        if not ref[0]:
            _apply(keys, values, changes)
            return keys, values
        keys[0] = low
        changed = {at: list(some) for at, some in groupby(changes, lambda change: _child(node, change[0]))}
        runs = [[at for _, at in run] for _, run in groupby(enumerate(changed), lambda each: each[1] - each[0])]
        for run in reversed(runs):
            below: Columns = [], []
            for at in run:
                for column, more in zip(below, self._merge(values[at], keys[at], changed[at]), strict=True):
                    column.extend(more)
            old = slice(run[0], run[-1] + 1)
            keys[old], values[old] = self._split(*below, keys[run[0]], ref[0] - 1)
        return keys, values

    def _split(self, keys: list[bytes], values: list[bytes], low: bytes, level: int) -> Columns:
        """Builds nodes of about equal size from these entries, and returns their entries for the level above."""
        ends = list(accumulate(map(operator.add, map(len, keys), map(len, values)), initial=0))
        goal = ends[-1] // (ends[-1] // NODE_BYTES + 1)
        bounds = []
        refs = []
        begin = 0
        while begin < len(keys):
            fitting = len(keys) if ends[-1] - ends[begin] <= NODE_BYTES else bisect_right(ends, ends[begin] + goal) - 1
            end = max(fitting, begin + (2 if level else 1))
            some = values[begin:end]
            name = new_name(level, self.head.generation)
            self.added[self.head.id + name] = encode_chunk(keys[begin:end] + some)
            refs.append(name + (_total(some) if level else len(some)).to_bytes(COUNT_BYTES))
            if not begin:
                bounds.append(low)
            elif level:
                bounds.append(keys[begin])
            else:
                bounds.append(_separator(keys[begin - 1], keys[begin]))
            begin = end
        return bounds, refs


def _separator(left: bytes, right: bytes) -> bytes:
    """Returns the shortest prefix of `right` that is greater than `left`, which keeps inner nodes small."""
    return right[: bisect_left(range(len(right)), True, key=lambda length: right[:length] > left)]
