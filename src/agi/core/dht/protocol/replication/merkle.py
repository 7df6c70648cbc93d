"""Merkle trees over a node's records, which let replicas find differences without reading the records that match.

They follow Merkle ("A Digital Signature Based on a Conventional Encryption Function", CRYPTO 1987) as used by Dynamo
(section 4.7), but with sums instead of nested hashes. A tree node is the sum, modulo 2^64, of one 64-bit hash per
record below it, so a write updates its leaf with one subtraction and one addition. Inner sums, up to a root for any set
of ranges, are computed on demand.

A record's hash (`contribution`) is its checksum over header, key and value, which is the same on every replica of a
write. A record with a TTL is hashed by key, version and expiry only, so that a replica that has shrunk it matches one
that has not (H1). Tombstones are included.

A tree covers the tokens `first` to `last`, divided into leaves of 2^shift tokens. Two trees of a range are compared at
the larger of their shifts, since 2^k adjacent leaves add up to one leaf of shift + k.

    range 0..99, shift 4: leaves 0..15, 16..31, ..., 96..99; node (shift 5, index 1) = tokens 32..63 = leaves 2 + 3

To keep the write path cheap, it only records which keys changed and the hashes of their old records (`changed`). `fold`
applies those changes later in small batches, once per key however often it was written.

One invariant keeps the sums exact: a tree counts the stored record of every key that is not pending, and `pending[key]`
for every key that is. Most checks for a pending key need no lookup, because once scans and folds have seen every
record, a record that compares above all of them must have been written since.

Trees are kept in memory, and saved at a clean stop (`state`, `restore`). Otherwise a range is unknown until a scan has
built its tree (`begin`, `page`, `finish`), concurrently with writes. Changed keys of a range that is being built stay
pending, and count as the scan saw them. A range that has outgrown its leaves is rebuilt the same way, and is served
from its old tree meanwhile, which `fold` keeps up to date.

A rebuild during a bulk load would cost more than the load itself, so an empty tree starts with enough leaves for
millions of keys. Replicas compare coarser nodes, which get finer as the number of keys grows (`grain`).

Rule numbers such as H1 refer to design/protocol.md.
"""

from __future__ import annotations

import struct
from array import array
from bisect import bisect_left
from collections.abc import Callable, Collection, Iterable, Sequence
from itertools import filterfalse
from operator import itemgetter

import msgspec
import xxhash

from agi.core.dht.protocol.formats.record import CREATED, EXPIRES, EXPIRY, FLAGS, VERSION
from agi.core.dht.protocol.garbage.cleanup import CleanupIndex

MASK = (1 << 64) - 1
LEAVES = 1 << 18
"""The initial number of leaves in all of a node's Merkle trees together: 2 MiB, enough for 6,000,000 keys."""
LEAVES_MIN = 16
"""The minimum number of leaves in a Merkle tree, and of parts into which replicas divide a token range to compare
it."""
LEAF_KEYS = 12
"""Replicas descend their Merkle trees until a tree node covers at most about this many keys, and then compare records.
With 1 % random differences and k keys per tree node, the hashes cost 4 / k bytes per key and the record digests 0.04 k.
The total is lowest at k = 10."""
LEAF_KEYS_MAX = 2 * LEAF_KEYS
"""A tree is rebuilt when its leaves average more keys than this."""
ROOM = 2
"""Headroom: a tree is sized for this many times its current number of keys."""
FOLD_AT = 16_384
"""Once this many changed keys (about 3 MB) are waiting, they are applied to the trees without waiting for the next
anti-entropy exchange."""
PENDING_MAX = 262_144
"""If more changed keys than this are waiting, tree updates cannot keep up with writes, so all trees are discarded and
rebuilt."""

_ABOVE_ALL = b"\xff" * 9
"""Greater than any record, because clocks do not reach it."""
_FLAGS_AND_CHECKSUM = struct.Struct(f">{FLAGS}xB7xQ").unpack_from
_hash_int: Callable[..., int] = xxhash.xxh3_64_intdigest


def contribution(key: bytes, header: bytes) -> int:
    """Returns the hash that a record adds to its Merkle tree leaf. It stays the same when an expired record's value is
    discarded, so replicas match whether or not they have done that yet."""
    if header[FLAGS] & EXPIRES:
        return _hash_int(header[VERSION] + header[CREATED] + header[EXPIRY] + key)
    checksum: int = _FLAGS_AND_CHECKSUM(header)[1]
    return checksum


class TreeState(msgspec.Struct, frozen=True):
    """The built Merkle trees of a node, in the form in which they are stored.

    Attributes:
        trees: each tree's first and last token, shift, record count, total, and leaves in the machine's byte order.
        newest: an upper bound on all of their records.
        cells: the cleanup index.
    """

    trees: list[tuple[int, int, int, int, int, bytes]]
    newest: bytes
    cells: dict[int, int]


class _Sums:
    """The leaf hashes of one Merkle tree, with their running `total` so that computing the root does not read them."""

    __slots__ = ("count", "in_old", "leaves", "scanned", "shift", "total")

    def __init__(self, width: int, shift: int) -> None:
        self.shift = shift
        leaf_count = ((width - 1) >> shift) + 1
        self.leaves = array("Q", bytes(8 * leaf_count))
        self.count = 0
        self.total = 0
        self.in_old: dict[bytes, int] = {}
        """During a build, the hash with which the old tree counts each pending key, if it is not 0 or was folded."""
        self.scanned = -1, b""
        """The token and key of the last record that the build has added."""


class Tree:
    """The Merkle tree of one non-wrapping token range. `known` means that it has been built: its hashes then match the
    stored records, except for recent writes that are still to be applied. Each leaf covers at most 2^shift tokens."""

    __slots__ = ("_shift", "building", "damaged", "first", "known", "last", "strikes", "sums")

    def __init__(self, first: int, last: int, shift: int) -> None:
        self.first = first
        self.last = last
        self.known = False
        self._shift = shift
        self.sums = _Sums(self.width, self._shift_for(0))
        self.building: _Sums | None = None
        self.damaged = False
        """Whether damage in the store keeps the tree from being built."""
        self.strikes = 0
        """How many consecutive times this tree differed from a peer's although no record did, which suggests that it is
        wrong."""

    @property
    def width(self) -> int:
        return self.last - self.first + 1

    @property
    def current(self) -> bool:
        """Whether the tree is built, and is not being rebuilt."""
        return self.known and self.building is None

    @property
    def bits(self) -> int:
        """The number of bits needed to address every token in the range, so the root node covers 2^bits tokens."""
        return (self.width - 1).bit_length()

    def _shift_for(self, keys: int) -> int:
        """Returns log2 of the number of tokens that each leaf should cover in a tree with this many keys."""
        return min(self._shift, self._grain(keys))

    def _grain(self, keys: int) -> int:
        nodes = max(LEAVES_MIN, (keys + LEAF_KEYS - 1) // LEAF_KEYS)
        return max(0, self.bits - (nodes - 1).bit_length())

    @property
    def grain(self) -> int:
        """Log2 of the number of tokens covered by the smallest tree nodes that are worth comparing with a peer."""
        return max(self.sums.shift, self._grain(self.sums.count))

    def build(self, keys: int) -> None:
        """Starts rebuilding the tree from empty leaves, sized for about this many keys."""
        self.building = _Sums(self.width, self._shift_for(ROOM * keys))

    @property
    def outgrown(self) -> bool:
        return self.sums.count > LEAF_KEYS_MAX * len(self.sums.leaves) and self.sums.shift > 0

    def span(self, shift: int, index: int) -> tuple[int, int]:
        """Returns the first and last token of the `index`-th tree node among those that cover 2^`shift` tokens each."""
        first = self.first + (index << shift)
        return first, min(self.last, first + (1 << shift) - 1)

    def within(self, first: int, last: int) -> tuple[int, int, int]:
        """Finds the leaves that lie entirely between these tokens of the range. Returns their first token, the token
        after their last one, and their combined hash."""
        sums = self.sums
        if (first, last) == (self.first, self.last):
            return first, last + 1, sums.total
        leaf_width = 1 << sums.shift
        first_leaf = (first - self.first + leaf_width - 1) // leaf_width
        if last == self.last:
            end_leaf = len(sums.leaves)  # The last leaf may be narrower than the others.
        else:
            end_leaf = (last + 1 - self.first) // leaf_width
        if first_leaf >= end_leaf:
            return first, first, 0
        start = self.first + first_leaf * leaf_width
        end = min(last + 1, self.first + end_leaf * leaf_width)
        return start, end, sum(sums.leaves[first_leaf:end_leaf]) & MASK

    def width_in_nodes(self, shift: int) -> int:
        return ((self.width - 1) >> shift) + 1

    def children(self, shift: int, index: int, below: int) -> tuple[int, list[int]]:
        """Returns the index of a tree node's first child, and the hashes of all its children.

        The node covers 2^`shift` tokens, and each child 2^`below`, or one leaf if leaves are larger. A node no larger
        than a leaf has no children.
        """
        sums = self.sums
        below = max(below, sums.shift)
        if below >= shift:
            return 0, []
        levels = shift - below
        first = index << levels
        end = min((index + 1) << levels, self.width_in_nodes(below))
        step = below - sums.shift
        leaves = sums.leaves
        if not step:
            return first, leaves[first:end].tolist()
        return first, [sum(leaves[i << step : (i + 1) << step]) & MASK for i in range(first, end)]


class MerkleTrees:
    """The Merkle trees of all token ranges that a node replicates, in token order.

    Args:
        token_of: returns a key's ring token as 8 big-endian bytes.

    Attributes:
        trees: one tree per token range, set by `adopt`.
        pending: the keys whose latest write is not in their tree yet. Each maps to the outdated record hash that the
            tree still includes, or to 0 for none.
        wake: called when so many keys are pending that the owner should apply them with `fold`.
        lost: how many times all trees were discarded, to be rebuilt.
        strays: how many folded or damaged keys belonged to no tree.
        cleanup: where the built trees have records for garbage collection, apart from pending keys.
    """

    def __init__(self, token_of: Callable[[bytes], bytes]) -> None:
        self.trees: list[Tree] = []
        self.pending: dict[bytes, int] = {}
        self.wake: Callable[[], None] = lambda: None
        self.lost = 0
        self.strays = 0
        self.cleanup = CleanupIndex()
        self._token_of = token_of
        self._lasts: list[int] = []
        self._newest = b""
        """An upper bound on every record that a scan or fold has seen, and on all others of the same version."""
        self._pending_above = _ABOVE_ALL
        """A stored record above this belongs to a pending key. It equals `_newest` once `_has_seen_all` is true."""
        self._has_seen_all = False
        """Whether scans and folds have seen the record of every key that is not pending."""
        self._building = False

    # --- ranges

    def adopt(self, ranges: Iterable[tuple[int, int]]) -> None:
        """Sets the (first, last) token ranges for which this node keeps Merkle trees. They must be sorted, disjoint and
        non-wrapping. Keeps the complete trees of unchanged ranges, and discards partly built ones."""
        before = {(tree.first, tree.last): tree for tree in self.trees}
        spans = list(ranges)
        tokens = sum(last - first + 1 for first, last in spans)
        shift = max(0, tokens.bit_length() - LEAVES.bit_length())
        self.trees = [before[bounds] if bounds in before else Tree(*bounds, shift) for bounds in spans]
        self._has_seen_all = False
        self._pending_above = _ABOVE_ALL
        self._lasts = [tree.last for tree in self.trees]
        self.abort(range(len(self.trees)))

    def at(self, token: int) -> int:
        """Returns the position of the range that contains a token, or -1 if this node does not replicate it."""
        index = bisect_left(self._lasts, token)
        return index if index < len(self.trees) and token >= self.trees[index].first else -1

    def overlapping(self, first: int, last: int) -> list[Tree]:
        """Returns the trees that cover any of the tokens from `first` to `last`."""
        found = self.trees[bisect_left(self._lasts, first) : bisect_left(self._lasts, last) + 1]
        return [tree for tree in found if tree.first <= last]

    def total(self, positions: Iterable[int]) -> tuple[int, int]:
        """Returns the combined root hash and record count of the trees at these positions."""
        total = 0
        count = 0
        for position in positions:
            sums = self.trees[position].sums
            total += sums.total
            count += sums.count
        return total & MASK, count

    @property
    def unknown(self) -> int:
        """The number of token ranges whose Merkle tree has yet to be built."""
        return sum(not tree.known for tree in self.trees)

    @property
    def tokens_to_build(self) -> int:
        """How many tokens are left to scan until every range without damage has a tree."""
        left = 0
        for tree in self.trees:
            if not tree.known and not tree.damaged:
                reached = -1 if tree.building is None else tree.building.scanned[0]
                left += tree.last + 1 - max(tree.first, reached)
        return left

    # --- changes

    def changed(self, keys: Sequence[bytes], headers: Sequence[bytes | None], inserts: Sequence[bytes]) -> None:
        """Notes that these keys are about to be written, so that `fold` later updates their hashes in the Merkle trees.

        `headers` are their current record headers, and `inserts` the keys that have no record yet. The cost is 10 to 30
        ns for a key that is already noted, 100 ns for a new key, and 250 ns otherwise.
        """
        if not self.trees:
            return
        if not inserts and min(headers) > self._pending_above:  # type: ignore[type-var,operator]  # there is no None
            return  # Fast path: all of these keys are pending already.
        pending = self.pending
        if len(inserts) == len(keys):
            pending.update(dict.fromkeys(filterfalse(pending.__contains__, keys), 0))
        else:
            in_build = [key for key in keys if key not in pending] if self._building else None
            for key, header in zip(keys, headers, strict=True):
                if key not in pending:
                    pending[key] = contribution(key, header) if header is not None else 0
            if in_build:
                self._note_for_builds(in_build)
        if len(pending) >= FOLD_AT:
            if len(pending) > PENDING_MAX:
                self.lose()
            self.wake()

    def _note_for_builds(self, keys: list[bytes]) -> None:
        """Marks those of these changed keys that a running tree build has not reached yet as absent from the tree. If
        such a key is purged, the build never adds it, so its old record must not be subtracted."""
        for key, token in zip(keys, self._tokens(keys), strict=True):
            position = self.at(token)
            if position < 0:
                continue
            sums = self.trees[position].building
            if sums is not None:
                sums.in_old.setdefault(key, self.pending[key])
                if (token, key) > sums.scanned:
                    self.pending[key] = 0

    def fold(self, keys: Sequence[bytes], headers: Sequence[bytes | None], unsettled: Collection[bytes]) -> None:
        """Updates the trees' hashes for keys that have changed. `headers` are the keys' current records in the store.
        `unsettled` keys have writes in flight, so they are left for a later call."""
        pending = self.pending
        trees = self.trees
        lasts = self._lasts
        first = 0
        last = -1
        self._note_seen(max(filter(None, headers), default=b""))

        for key, header, token in zip(keys, headers, self._tokens(keys), strict=True):
            old = pending.get(key)
            if old is None:
                continue  # The key was folded meanwhile.
            if not first <= token <= last:  # Streamed keys come in token order.
                at = bisect_left(lasts, token)
                if at == len(trees) or token < trees[at].first:
                    del pending[key]
                    self.strays += 1
                    continue
                tree = trees[at]
                first = tree.first
                last = tree.last

            if not tree.known and tree.building is None:
                if key not in unsettled:
                    del pending[key]
                continue

            new = 0
            if header is not None:
                flags, new = _FLAGS_AND_CHECKSUM(header)
                if flags:
                    if flags & EXPIRES:
                        new = contribution(key, header)
                    self.cleanup.note(token, key, header)

            if tree.building is not None:  # The key stays pending for the new tree.
                old = tree.building.in_old.get(key, 0)
                tree.building.in_old[key] = new
            elif key in unsettled:
                pending[key] = new  # The tree counts the stored record, which will change.
            else:
                del pending[key]

            if new != old and tree.known:
                sums = tree.sums
                leaf = (token - first) >> sums.shift
                sums.leaves[leaf] = (sums.leaves[leaf] + new - old) & MASK
                sums.total = (sums.total + new - old) & MASK
                if not old:
                    sums.count += 1
                elif not new:
                    sums.count -= 1

    def has_pending_strays(self) -> bool:
        """Whether any pending key belongs to no tree."""
        return -1 in map(self.at, self._tokens(self.pending))

    def _tokens(self, keys: Iterable[bytes]) -> Sequence[int]:
        packed = b"".join(map(self._token_of, keys))
        return struct.unpack(f">{len(packed) // 8}Q", packed)

    def lose(self) -> None:
        """Discards all trees."""
        self.lost += 1
        self._has_seen_all = False
        self._pending_above = _ABOVE_ALL
        self.pending.clear()
        for tree in self.trees:
            tree.known = False
            tree.building = None

    # --- building

    def to_build(self, tokens_max: int) -> list[int]:
        """Returns the indexes of the Merkle trees to build next, in token order: those that are not built yet or, if
        there are none, those with too many keys per leaf. Together they cover at most `tokens_max` tokens, unless the
        first alone covers more."""
        wanted = [position for position, tree in enumerate(self.trees) if not tree.known and not tree.damaged]
        if not wanted:
            wanted = [position for position, tree in enumerate(self.trees) if tree.known and tree.outgrown]
        tokens = 0
        for count, position in enumerate(wanted):
            tokens += self.trees[position].width
            if count and tokens > tokens_max:
                return wanted[:count]
        return wanted

    def begin(self, positions: Iterable[int], keys_per_token: float, unsettled: Iterable[bytes]) -> None:
        """Starts building the Merkle trees at these positions, sized for the expected key density. `unsettled` lists
        all keys in the store with writes in flight, because the scan may miss their next records. Takes time linear in
        the number of pending keys."""
        pending = self.pending
        chosen = set(positions)
        for key in unsettled:
            pending.setdefault(key, 0)
        for position in chosen:
            tree = self.trees[position]
            keys = tree.sums.count if tree.known else int(tree.width * keys_per_token)
            tree.build(keys)
        # The new tree counts a key only as the scan sees it, and the scan may not see a pending key at all.
        for key, token in zip(list(pending), self._tokens(pending), strict=True):
            position = self.at(token)
            if position not in chosen:
                continue
            sums = self.trees[position].building
            if sums is not None:
                sums.in_old[key] = pending[key]
                pending[key] = 0
        self._building = True

    def page(self, items: Collection[tuple[bytes, bytes]]) -> None:
        """Adds a page of scanned records, or their headers, to the trees being built."""
        pending = self.pending
        trees = self.trees
        first = 0
        last = -1
        sums: _Sums | None = None

        tokens = self._tokens(map(itemgetter(0), items))
        for (key, header), token in zip(items, tokens, strict=True):
            if not first <= token <= last:
                position = self.at(token)
                if position < 0:
                    continue
                tree = trees[position]
                first = tree.first
                last = tree.last
                sums = tree.building
            if sums is None:
                continue

            flags, record_hash = _FLAGS_AND_CHECKSUM(header)
            if flags:
                record_hash = contribution(key, header)
                self.cleanup.note(token, key, header)
            leaf = (token - first) >> sums.shift
            sums.leaves[leaf] = (sums.leaves[leaf] + record_hash) & MASK
            sums.total = (sums.total + record_hash) & MASK
            sums.count += 1
            sums.scanned = token, key
            if key in pending:
                pending[key] = record_hash

        self._note_seen(max(map(itemgetter(1), items), default=b""))

    def _note_seen(self, record: bytes) -> None:
        if record > self._newest:
            self._newest = record[:FLAGS] + b"\xff"
            if self._has_seen_all:
                self._pending_above = max(self._pending_above, self._newest)

    def finish(self, positions: Iterable[int]) -> list[bytes]:
        """Puts the newly built Merkle trees at these indexes into use, once the scan of the store has added all of
        their records. Returns the keys to fold at once, because an exchange may already rely on them (H2)."""
        keys: list[bytes] = []
        for position in positions:
            tree = self.trees[position]
            if tree.building is not None:
                tree.sums = tree.building
                tree.building = None
                tree.known = True
                tree.strikes = 0
                keys += tree.sums.in_old
                tree.sums.in_old.clear()
        self._building = any(tree.building for tree in self.trees)
        self._enable_fast_path()
        return keys

    def _enable_fast_path(self) -> None:
        """Lets `changed` recognize pending keys by their records, once all trees are built."""
        if not self._has_seen_all and not self.unknown:
            self._has_seen_all = True
            self._pending_above = self._newest

    def abort(self, positions: Iterable[int]) -> None:
        """Discards the partly built Merkle trees at these indexes, after a scan of the store failed. Their previous
        trees become invalid too, because `pending` describes only the new ones."""
        for position in positions:
            tree = self.trees[position]
            if tree.building is not None:
                tree.building = None
                tree.known = False
        self._building = any(tree.building for tree in self.trees)

    def forget(self, position: int) -> None:
        """Invalidates a tree, so that it is rebuilt."""
        self.trees[position].known = False

    def state(self) -> TreeState | None:
        """Returns the built trees for saving, or None if they do not reflect some changed keys yet."""
        if self.pending:
            return None
        trees = []
        for tree in self.trees:
            if tree.current:
                sums = tree.sums
                trees.append((tree.first, tree.last, sums.shift, sums.count, sums.total, sums.leaves.tobytes()))
        return TreeState(trees, self._newest, self.cleanup.cells)

    def restore(self, state: TreeState) -> bool:
        """Restores saved trees, provided that each matches one of the current token ranges, and returns whether it did.
        The store must not have changed since they were saved."""
        wanted = {saved[:2] for saved in state.trees}
        trees = [tree for tree in self.trees if (tree.first, tree.last) in wanted]
        if not trees or len(trees) != len(state.trees):
            return False

        restored = []
        for tree, (_, _, shift, count, total, leaves) in zip(trees, state.trees, strict=True):
            sums = _Sums(tree.width, shift)
            sums.leaves = array("Q", leaves)
            sums.count = count
            sums.total = total
            restored.append(sums)
        if any(sum(sums.leaves) & MASK != sums.total for sums in restored):
            return False  # The directory has moved to a machine with another byte order.

        for tree, sums in zip(trees, restored, strict=True):
            tree.sums = sums
            tree.known = True
        self._newest = state.newest
        self.cleanup = CleanupIndex(state.cells)
        self._enable_fast_path()
        return True

    def empty(self, unsettled: Iterable[bytes]) -> None:
        """Declares the store empty, so that every tree is valid without a scan. Changed keys, and `unsettled` keys with
        writes in flight, count as having no record yet."""
        self.pending = dict.fromkeys([*self.pending, *unsettled], 0)
        for tree in self.trees:
            if tree.sums.count:
                tree.sums = _Sums(tree.width, tree.sums.shift)
            tree.building = None
            tree.known = True
        self._enable_fast_path()
