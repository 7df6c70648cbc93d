"""A timer wheel that multiplexes thousands of deadlines onto one timer (Varghese and Lauck, 1987).

Deadlines are grouped into slots of `tick_s`. `advance(now)` returns the items that are due, never early and at most one
tick late. Adding an item costs one dictionary operation. There is no cancellation: the owner ignores items that
finished in time.

The owner may sleep until the first non-empty slot (`sleep`), and is woken if an earlier item is added.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Generic, TypeVar

T = TypeVar("T")

TICK_S = 0.05


class TimerWheel(Generic[T]):
    def __init__(self, now: float, tick_s: float = TICK_S) -> None:
        self._tick_s = tick_s
        self._slots: dict[int, list[T]] = {}
        self._next = int(now / tick_s)
        """The first slot that `advance` has not returned yet."""
        self._first = 0
        """The slot until which the owner sleeps, or 0 once it has been woken."""
        self._wake: Callable[[], object] = lambda: None

    def add(self, deadline: float, item: T) -> None:
        """Schedules `item`, so that `advance` returns it once `deadline` has passed."""
        slot = int(deadline / self._tick_s) + 1
        if slot < self._next:
            slot = self._next
        waiting = self._slots.get(slot)
        if waiting is None:
            self._slots[slot] = [item]
            if slot < self._first:
                self.wake()
        else:
            waiting.append(item)

    def advance(self, now: float) -> list[T]:
        current = int(now / self._tick_s)
        due: list[T] = []
        if current - self._next > len(self._slots):  # After a long pause, skip the empty slots.
            for slot in sorted(slot for slot in self._slots if slot <= current):
                due += self._slots.pop(slot)
        else:
            for slot in range(self._next, current + 1):
                if slot in self._slots:
                    due += self._slots.pop(slot)
        self._next = max(self._next, current + 1)
        return due

    def sleep(self, until: float, wake: Callable[[], object]) -> float:
        """Returns when `advance` has to be called next, at most `until`. `wake` is called once if that changes."""
        past = int(until / self._tick_s) + 1  # Slots from here on are due later.
        self._first = next((slot for slot in range(self._next, past) if slot in self._slots), past)
        self._wake = wake
        return min(until, self._first * self._tick_s)

    def wake(self) -> None:
        """Calls the `wake` callback passed to `sleep`, if the timer wheel's owner is still sleeping."""
        if self._first:
            self._first = 0
            self._wake()

    def __len__(self) -> int:
        return sum(map(len, self._slots.values()))
