"""Progress reporting on stderr: a bar on a terminal, otherwise occasional plain lines."""

from __future__ import annotations

import contextlib
import sys
from typing import Any, Self

from agi.core.dht.cli import output

FIRST_COUNT = 10_000
"""When stderr is not a terminal and the total is unknown, progress is first printed after this many items, then each
time the count doubles."""
LINE_BYTES = 16 << 20
"""The fewest bytes between two progress lines."""
TENTHS = 10
"""How many progress lines to print at most when stderr is not a terminal and the total is known."""


class ProgressBar:
    """Shows the progress of one command.

    Args:
        what: the verb that labels the progress, such as "loaded" or "dumped".
        total: the number of items, or None if it is unknown.
        sizes: the items are bytes.
    """

    def __init__(self, what: str, total: int | None, *, sizes: bool = False) -> None:
        self._sizes = sizes
        self._step = max(LINE_BYTES if sizes else FIRST_COUNT // TENTHS, -(-(total or 0) // TENTHS))
        self._what = what
        self._total = total
        self._next = FIRST_COUNT if total is None else self._step
        self._bar: Any = None
        self.done = 0

    def __enter__(self) -> Self:
        if sys.stderr.isatty():
            from rich.console import Console
            from rich.progress import (
                BarColumn,
                DownloadColumn,
                MofNCompleteColumn,
                Progress,
                TextColumn,
                TimeElapsedColumn,
            )

            self._bar = Progress(
                TextColumn("{task.description}"),
                BarColumn(),
                DownloadColumn(binary_units=True) if self._sizes else MofNCompleteColumn(),
                TimeElapsedColumn(),
                console=Console(stderr=True),
                transient=True,
            )
            self._bar.start()
            self._bar.add_task(self._what, total=self._total)
        return self

    def __exit__(self, *_: object) -> None:
        if self._bar is not None:
            self._bar.stop()

    def advance(self, count: int) -> None:
        self.done += count
        if self._bar is not None:
            self._bar.advance(self._bar.task_ids[0], count)
        elif self.done >= self._next:
            if self._total is None:
                self._next *= 2
                output.note(f"{self._what} {self.done}")
            else:
                self._next += self._step
                text = output.size_text if self._sizes else str
                output.note(f"{self._what} {text(self.done)} of {text(self._total)}")

    def note(self, text: str) -> None:
        """Prints a line on stderr, above the bar."""
        if self._bar is None:
            output.note(text)
            return
        from rich.text import Text

        with contextlib.suppress(BrokenPipeError):
            self._bar.console.print(Text(output.printable(text, keep_backslash=True)), soft_wrap=True)
