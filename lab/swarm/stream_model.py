"""What the clients of one run know about a stream, and the checks of the guarantees in docs/streams.md."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

from agi.core.dht import StreamEvent


class Written(NamedTuple):
    """The origin of a value: the call or writer that sent it, and its position among that one's values."""

    sender: int
    number: int


class StreamModel:
    """All values are unique, so each read shows which append an event is from.

    Attributes:
        keeps_all: whether the stream has no limits, and is never closed or deleted.
    """

    def __init__(self, find: Callable[[str], None], *, keeps_all: bool) -> None:
        self.keeps_all = keeps_all
        self._find = find
        self._written: dict[bytes, Written] = {}
        self._counts: list[int] = []
        self._refused: set[int] = set()
        self._events: dict[int, tuple[str, bytes | None]] = {}
        self._offsets: dict[Written, int] = {}
        self._acknowledged: dict[bytes, float] = {}

    def new_sender(self) -> int:
        self._counts.append(0)
        return len(self._counts) - 1

    def send(self, sender: int, value: bytes) -> bytes:
        self._written[value] = Written(sender, self._counts[sender])
        self._counts[sender] += 1
        return value

    def refuse(self, sender: int) -> None:
        """Records that a call has promised to have appended nothing."""
        self._refused.add(sender)
        if Written(sender, 0) in self._offsets:
            self._find("an append that was refused has been read")

    def acknowledge(self, values: Sequence[bytes], now: float, last_offset: int | None = None) -> None:
        for value in values:
            self._acknowledged.setdefault(value, now)
        if last_offset is not None:
            for offset, value in enumerate(values, last_offset - len(values) + 1):
                self._place(StreamEvent(offset, value, "", False))

    def check_read(self, events: Sequence[StreamEvent[bytes]], after: int, complete_at: float = -math.inf) -> None:
        """Checks the events of one reader. It has promised all that were acknowledged before `complete_at`."""
        offsets = [event.offset for event in events]
        first = after + 1 if after else min(offsets, default=0)
        if offsets != list(range(first, first + len(events))):
            self._find(f"a read after {after} has a gap: {offsets}")
        for event in events:
            self._place(event)
        self._check_writers(events)
        if self.keeps_all and not after:
            values = {event.value for event in events}
            if lost := [value for value, at in self._acknowledged.items() if at < complete_at and value not in values]:
                self._find(f"a read lacks the acknowledged event {lost[0]!r:.40}")

    def some_offset(self, choice: float) -> int:
        """Returns a known offset, or 0, for a number from 0 to 1."""
        return [0, *self._events][int(choice * (len(self._events) + 1))]

    def _place(self, event: StreamEvent[bytes]) -> None:
        content = event.writer, event.value
        if self._events.setdefault(event.offset, content) != content:
            self._find(f"offset {event.offset} has both {self._events[event.offset]!r:.60} and {content!r:.60}")
        if event.begins:
            return
        written = self._written.get(event.value)
        if written is None or written.sender in self._refused:
            self._find(f"the event {event.value!r:.40} was refused, or never sent")
        elif self._offsets.setdefault(written, event.offset) != event.offset:
            self._find(f"the event {event.value!r:.40} is stored twice")

    def _check_writers(self, events: Sequence[StreamEvent[bytes]]) -> None:
        """After a `begins` event, the events of that name are those of one writer, from its first and in order."""
        previous: dict[str, Written | None] = {}
        for event in events:
            written = None if event.begins else self._written.get(event.value)
            if written is not None and event.writer in previous:
                before = previous[event.writer]
                if written != (Written(written.sender, 0) if before is None else Written(before[0], before[1] + 1)):
                    self._find(f"writer {event.writer} has {written} after {before} at offset {event.offset}")
            if event.writer:
                previous[event.writer] = written
