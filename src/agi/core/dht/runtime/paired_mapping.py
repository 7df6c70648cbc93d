"""A base class for mappings that others change while they are being read."""

from __future__ import annotations

import sys
import threading
from abc import abstractmethod
from collections.abc import ItemsView, Iterator, KeysView, Mapping, ValuesView
from types import FrameType
from typing import Any, TypeVar

V = TypeVar("V")


class _CopyInProgress(threading.local):
    """The state of a `dict(mapping)` or similar copy that this thread is making: the mapping, the bytecode instruction
    that copies it, and the values that it has yet to look up."""

    copy: tuple[object, tuple[FrameType, int] | None, dict[str, Any]] | None = None


_copy_in_progress = _CopyInProgress()


def _calling_instruction() -> tuple[FrameType, int] | None:
    """Identifies the bytecode instruction that has called this function's caller."""
    frame = sys._getframe(1).f_back
    return None if frame is None else (frame, frame.f_lasti)


class PairedMapping(Mapping[str, V]):
    """A mapping that reads each key together with its value. `Mapping` lists the keys and then looks them up, which
    raises KeyError for a key that was deleted in between.

    So do `dict(mapping)`, `{**mapping}` and `dict.update`, which cannot be overridden. They are recognised by calling
    `keys`, iterating over it and looking up the keys within one bytecode instruction. Only those lookups get the values
    that were read with the keys, so no lookup in Python code is ever stale.
    """

    @abstractmethod
    def _lookup(self, key: str) -> V: ...

    @abstractmethod
    def _pairs(self) -> Iterator[tuple[str, V]]: ...

    def __getitem__(self, key: str) -> V:
        if _copy_in_progress.copy is not None:
            mapping, instruction, values = _copy_in_progress.copy
            is_part = mapping is self and instruction == _calling_instruction() and key in values
            if not is_part or len(values) == 1:
                _copy_in_progress.copy = None
            if is_part:
                value: V = values.pop(key)
                return value
        return self._lookup(key)

    def keys(self) -> KeysView[str]:
        """Returns the keys. Concurrent deletions never make `dict(mapping)` fail."""
        keys = _Keys(self)
        keys.creating_instruction = hash(_calling_instruction())  # The frame itself would keep its variables alive.
        return keys

    def items(self) -> ItemsView[str, V]:
        """Returns the key-value pairs. Concurrent deletions never make the iteration fail."""
        return _Items(self)

    def values(self) -> ValuesView[V]:
        """Returns the values. Concurrent deletions never make the iteration fail."""
        return _Values(self)


class _Keys(KeysView[str]):
    _mapping: PairedMapping[Any]
    creating_instruction = 0

    def __iter__(self) -> Iterator[str]:
        instruction = _calling_instruction()
        if hash(instruction) != self.creating_instruction:
            return iter(self._mapping)
        values = dict(self._mapping._pairs())
        _copy_in_progress.copy = (self._mapping, instruction, values) if values else None
        return iter(list(values))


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
