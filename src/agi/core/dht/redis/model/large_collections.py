"""Hashes, sets and sorted sets of any size, stored in a tree (redis/model/tree.py).

They offer the methods of `dict` and `set` that commands use. Any of them may raise `ChunksMissing`, so a command that
changes several members one by one calls `preload` first.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Self, TypeVar
from zlib import crc32

from agi.core.dht.parts.redis_trees import BY_MEMBER, BY_SCORE, MEMBER_AT, SCORE
from agi.core.dht.redis.model.chunked_list import ChunksMissing
from agi.core.dht.redis.model.tree import BTree, Pair

T = TypeVar("T")
SAMPLING_RNG = random.Random()
"""The source of all samples. The Lua worker seeds it, so that a script draws the same members when it is re-run."""
_HASHES = 1 << 32
_SIGN = 1 << 63


def _key(member: bytes) -> bytes:
    return BY_MEMBER + crc32(member).to_bytes(4) + member


class LargeCollection:
    """Members and their values. They are ordered by the member's hash, which is also the cursor of a scan.

    Attributes:
        seed: determines the next sample, unless it is empty.
    """

    def __init__(self, tree: BTree) -> None:
        self.tree = tree
        self.seed = b""

    @classmethod
    def of(cls, small: dict[bytes, Any] | set[bytes]) -> Self:
        """Returns a collection that has these members in its buffer."""
        large = cls(BTree())
        for member, value in (small if isinstance(small, dict) else dict.fromkeys(small, b"")).items():
            large._replace(member, None, value)
        return large

    def _decode(self, stored: bytes) -> Any:
        return stored

    def _replace(self, member: bytes, old: Any, new: Any) -> None:
        """Changes a member's value. None means that the member is absent."""
        self.tree.put(_key(member), new, exists=old is not None)
        self.tree.head.size += (new is not None and len(member) + len(new)) - (
            old is not None and len(member) + len(old)
        )

    def _replace_all(self, new: dict[bytes, Any]) -> None:
        for (member, value), old in zip(new.items(), self.get_many(new), strict=True):
            self._replace(member, old, value)

    def _members(self, entries: list[Pair]) -> list[tuple[bytes, Any]]:
        return [(key[MEMBER_AT:], self._decode(value)) for key, value in entries]

    def __len__(self) -> int:
        return self.tree.head.count

    def __iter__(self) -> Iterator[bytes]:
        return iter([member for member, _ in self.items()])

    def __contains__(self, member: bytes) -> bool:
        return self.get(member) is not None

    def get(self, member: bytes, default: Any = None) -> Any:
        (found,) = self.get_many([member])
        return default if found is None else found

    def get_many(self, members: Iterable[bytes]) -> list[Any]:
        found = self.tree.get_many([_key(member) for member in members])
        return [None if each is None else self._decode(each) for each in found]

    def items(self) -> list[tuple[bytes, Any]]:
        return self._members(self.tree.between(0, len(self)))

    def page(self, cursor: int, count: int) -> tuple[int, dict[bytes, Any]]:
        """Returns the next cursor (0 at the end), and about `count` members from this cursor on."""
        if cursor >= _HASHES:
            return 0, {}
        begin = self.tree.rank(BY_MEMBER + cursor.to_bytes(4))
        end = len(self)
        following = 0
        if begin + count < end:
            last, _ = self.tree.between(begin, begin + count)[-1]
            if following := (int.from_bytes(last[1:MEMBER_AT]) + 1) % _HASHES:
                end = self.tree.rank(BY_MEMBER + following.to_bytes(4))  # Members with the same hash stay together.
        return following, dict(self._members(self.tree.between(begin, end)))

    def sample(self, draw: Callable[[random.Random], list[int]]) -> list[bytes]:
        """Returns the members at the random ranks that `draw` returns. The seed is kept, so a command that is rerun
        after ChunksMissing draws the same ranks."""
        self.seed = self.seed or SAMPLING_RNG.randbytes(16)
        ranks = draw(random.Random(self.seed))
        found: dict[int, Pair] = {}
        missing: list[bytes] = []
        if 64 * len(ranks) > len(self):
            found = dict(enumerate(self.tree.between(0, len(self))))
        for rank in set(ranks) - found.keys():
            try:
                (found[rank],) = self.tree.between(rank, rank + 1)
            except ChunksMissing as error:
                missing += error.ids
        if missing:
            raise ChunksMissing(list(dict.fromkeys(missing)), self.tree.head.home)
        self.seed = b""
        members = {rank: found[rank][0][MEMBER_AT:] for rank in set(ranks)}  # One copy each, however often it is drawn.
        return [members[rank] for rank in ranks]


class LargeSet(LargeCollection):
    """A large set. The value of each member is empty."""

    def update(self, members: Iterable[bytes]) -> None:
        self._replace_all(dict.fromkeys(members, b""))

    def difference_update(self, members: Iterable[bytes]) -> None:
        self._replace_all(dict.fromkeys(members))


class _LargeMapping(LargeCollection):
    def __getitem__(self, member: bytes) -> Any:
        return self.get(member)

    def __setitem__(self, member: bytes, value: Any) -> None:
        self._replace_all({member: value})

    def pop(self, member: bytes, default: None) -> Any:
        old = self.get(member)
        self._replace(member, old, None)
        return old


class LargeHash(_LargeMapping):
    """A large hash."""

    def update(self, pairs: Iterable[Pair]) -> None:
        self._replace_all(dict(pairs))

    def values(self) -> list[bytes]:
        return [value for _, value in self.items()]


def _score_key(score: float, *, after: bool = False) -> bytes:
    """Returns bytes that sort as scores do. With `after`, they sort after all members that have this score."""
    bits = int.from_bytes(SCORE.pack(score + 0.0))  # Adding zero turns -0.0 into 0.0.
    return BY_SCORE + ((bits ^ (2 * _SIGN - 1) if bits & _SIGN else bits | _SIGN) + after).to_bytes(SCORE.size)


class LargeScores(_LargeMapping):
    """A large sorted set. The second half of its tree has the members again, ordered by score."""

    def _decode(self, stored: bytes) -> Any:
        return SCORE.unpack(stored)[0]

    def _replace(self, member: bytes, old: Any, new: Any) -> None:
        packed = None if new is None else SCORE.pack(new)
        super()._replace(member, None if old is None else SCORE.pack(old), packed)
        if old is not None:
            self.tree.put(_score_key(old) + member, None, exists=True)
        if new is not None:
            self.tree.put(_score_key(new) + member, packed, exists=False)

    def __len__(self) -> int:
        return self.tree.head.count // 2

    def rank(self, score: float, member: bytes | None) -> int:
        """Returns the number of members before this score and member. None stands for the end of the score."""
        return self.tree.rank(_score_key(score, after=member is None) + (member or b"")) - len(self)

    def between(self, begin: int, end: int) -> list[tuple[float, bytes]]:
        """Returns the scores and members from rank `begin` up to, but excluding, rank `end`."""
        found = self.tree.between(len(self) + begin, len(self) + end)
        return [(self._decode(value), key[1 + SCORE.size :]) for key, value in found]


def preload(held: T, members: Iterable[bytes]) -> T:
    """Returns a collection, small or large, in which these members can be accessed. Raises ChunksMissing."""
    if isinstance(held, LargeCollection):
        held.get_many(members)
    return held
