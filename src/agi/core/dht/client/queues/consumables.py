"""Finds the files and iterators in a job's result. A codec that has failed may have consumed them."""

from __future__ import annotations

import enum
import inspect
import logging
from collections import deque
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping
from itertools import chain, islice
from types import FunctionType, MemberDescriptorType, ModuleType
from typing import Any

OBJECTS_MAX = 1_000_000
_SCALARS = frozenset((str, bytes, bytearray, int, float, complex, bool, type(None)))
_SHARED = (type, ModuleType, FunctionType, enum.Enum, logging.Logger)
"""These are encoded by name, if at all."""


def may_be_consumed(value: object) -> bool:
    """Whether a value's containers and fields include a file or an iterator, or are too many to tell."""
    seen: dict[int, object] = {}
    pending = [value]
    room = OBJECTS_MAX
    while pending:
        part = pending.pop()
        if type(part) in _SCALARS or id(part) in seen or isinstance(part, _SHARED):
            continue
        seen[id(part)] = part  # Keeping it alive keeps its id unique.
        if isinstance(part, Iterator | AsyncIterator) or _is_file(part):
            return True

        try:
            children = list(islice(chain(_items_of(part), _fields_of(part)), room + 1))
        except Exception:  # noqa: BLE001  # The application's containers may raise anything.
            return True
        room -= len(children)
        if room < 0:
            return True
        pending += children
    return False


def _is_file(part: object) -> bool:
    read = inspect.getattr_static(type(part), "read", None) if hasattr(type(part), "read") else None
    return callable(read) and not isinstance(read, staticmethod)  # That, like a class method, is a constructor.


def _items_of(part: Any) -> Iterable[object]:
    if isinstance(part, Mapping):
        return chain(part.keys(), part.values())
    if isinstance(part, list | tuple | set | frozenset | deque):
        return part
    is_object_array = hasattr(type(part), "flat") and part.dtype == object
    return part.flat if is_object_array else ()


def _fields_of(part: object) -> Iterator[object]:
    yield from getattr(part, "__dict__", {}).values()
    for kind in type(part).__mro__:
        for name, slot in vars(kind).items():
            if isinstance(slot, MemberDescriptorType):
                yield getattr(part, name, None)
