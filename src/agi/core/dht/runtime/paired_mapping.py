"""A base class for mappings that others change while they are being read."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import ItemsView, Iterator, Mapping, ValuesView
from typing import TypeVar

V = TypeVar("V")


class PairedMapping(Mapping[str, V]):
    """A mapping whose `items` and `values` get each key together with its value. Those of `Mapping` list the keys and
    then look them up, which raises KeyError for a key that was deleted in between."""

    @abstractmethod
    def _pairs(self) -> Iterator[tuple[str, V]]: ...

    def items(self) -> ItemsView[str, V]:
        """Returns the key-value pairs. Concurrent deletions never make the iteration fail."""
        return _Items(self)

    def values(self) -> ValuesView[V]:
        """Returns the values. Concurrent deletions never make the iteration fail."""
        return _Values(self)


class _Items(ItemsView[str, V]):
    _mapping: PairedMapping[V]

    def __iter__(self) -> Iterator[tuple[str, V]]:
        return self._mapping._pairs()


class _Values(ValuesView[V]):
    _mapping: PairedMapping[V]

    def __iter__(self) -> Iterator[V]:
        for _, value in self._mapping._pairs():
            yield value

    def __contains__(self, value: object) -> bool:
        return any(held is value or held == value for held in self)
