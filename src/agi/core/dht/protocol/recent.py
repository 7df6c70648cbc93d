"""A map that forgets its oldest entries, at less cost per entry than an LRU cache."""

from __future__ import annotations

from typing import Generic, TypeVar

K = TypeVar("K")
V = TypeVar("V")


class RecentMap(Generic[K, V]):
    """Keeps at least the newest entries whose costs add up to `generation_cost`, and at most twice as much."""

    def __init__(self, generation_cost: int) -> None:
        self._generation_cost = generation_cost
        self._room = generation_cost
        self._new: dict[K, V] = {}
        self._old: dict[K, V] = {}

    def add(self, key: K, value: V, cost: int = 1) -> None:
        self._new[key] = value
        self._room -= cost
        if self._room <= 0:
            self._old = self._new
            self._new = {}
            self._room = self._generation_cost

    def get(self, key: K) -> V | None:
        return self._new[key] if key in self._new else self._old.get(key)

    def clear(self) -> None:
        self._old = {}
        self._new = {}
        self._room = self._generation_cost
