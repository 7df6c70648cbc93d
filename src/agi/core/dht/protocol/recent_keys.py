"""A bounded set that forgets its keys after a while."""

from __future__ import annotations

from collections.abc import Iterable
from math import inf

GENERATION_KEYS_MAX = 10_000


class RecentKeys:
    """The keys that were added in the last `lifetime_s` seconds, and perhaps up to twice as long ago.

    It keeps two generations, and drops the older one when the newer one is full or has reached that age.

    >>> recent = RecentKeys(10)
    >>> recent.add([b"a"], now=0)
    >>> recent.among([b"b", b"a"], now=15), recent.among([b"a"], now=20)
    ([1], [])
    """

    __slots__ = ("_lifetime_s", "_newer", "_newer_until", "_older")

    def __init__(self, lifetime_s: float) -> None:
        self._lifetime_s = lifetime_s
        self._newer: set[bytes] = set()
        self._older: set[bytes] = set()
        self._newer_until = -inf

    def add(self, keys: Iterable[bytes], now: float) -> None:
        self._expire(now)
        if len(self._newer) >= GENERATION_KEYS_MAX:
            self._older, self._newer = self._newer, set()
        self._newer.update(keys)

    def among(self, keys: Iterable[bytes], now: float) -> list[int]:
        """Returns the indexes of those keys that are in the set."""
        if not self._newer and not self._older:
            return []
        self._expire(now)
        return [index for index, key in enumerate(keys) if key in self._newer or key in self._older]

    def _expire(self, now: float) -> None:
        if now < self._newer_until:
            return
        if now < self._newer_until + self._lifetime_s:
            self._older, self._newer = self._newer, set()
            self._newer_until += self._lifetime_s
        else:
            self._older, self._newer = set(), set()
            self._newer_until = now + self._lifetime_s
