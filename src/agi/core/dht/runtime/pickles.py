"""Keeps the stored pickles of a dataclass loadable when it gains fields."""

from __future__ import annotations

from typing import Any, TypeVar

T = TypeVar("T")


def loads_older_pickles(cls: type[T]) -> type[T]:
    """Gives the last fields of a frozen dataclass with slots their defaults, if a pickle lacks them.

    Apply it after `dataclass`, which in Python 3.11 would replace a `__setstate__` in the body of the class.
    """

    def set_state(self: T, state: list[Any]) -> None:
        cls.__init__(self, *state)

    cls.__setstate__ = set_state  # type: ignore[attr-defined]  # dataclass adds it
    return cls
