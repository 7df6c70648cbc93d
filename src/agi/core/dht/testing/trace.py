"""A hash of a simulation's schedule, and optionally a text log of its events. Both must be reproducible from the seed.

The hash covers only the time and the callback count at each clock jump, not the events or the contents of messages. It
detects most divergence, because different behaviour soon draws different random delays. To detect a change in content
alone, compare the text.

The text also has a line for each event of the network, the disks, the workload and the fault driver. It is optional
because writing it takes a quarter of a run's time. Lines with a memory address (`0x7f...`) are refused, because they
would differ between runs.

PYTHONHASHSEED affects neither, unless the traced program iterates over a set of strings. The trace exists to find such
bugs.
"""

from __future__ import annotations

import struct
from collections import Counter
from pathlib import Path
from typing import TextIO

import xxhash

_JUMP = struct.Struct("<dQ")
_BUFFER_BYTES_MAX = 64 * 1024


class Trace:
    """The record of one simulation run: a hash of its schedule, to check that it is reproducible, and optionally a text
    log of its events.

    Args:
        path: a file for the event log, so that `diff` can compare two runs. None writes no log.

    Attributes:
        now: virtual seconds, which the loop advances. `record` puts this time on each line.
        counts: number of recorded events of each kind.
    """

    __slots__ = ("_buffer", "_digest", "_text", "counts", "now")

    def __init__(self, path: Path | None = None) -> None:
        self.now = 0.0
        self.counts: Counter[str] = Counter()
        self._digest = xxhash.xxh3_128()
        self._buffer = bytearray()
        self._text: TextIO | None = None if path is None else path.open("w", encoding="utf-8")

    def advance(self, now: float, handles: int) -> None:
        """Records that the virtual clock jumps to `now` after the event loop has run `handles` callbacks in total.
        These jumps are the only input to the run's hash."""
        self.now = now
        buffer = self._buffer
        buffer += _JUMP.pack(now, handles)
        if len(buffer) > _BUFFER_BYTES_MAX:
            self._flush()
        if self._text is not None:
            self._text.write(f"{now:.9f} jump {handles}\n")

    @property
    def written(self) -> bool:
        """Whether the text trace is enabled. If not, callers need not describe their events."""
        return self._text is not None

    def record(self, kind: str, text: str = "") -> None:
        """Counts an event and adds it to the text trace. `text` must use only stable names and numbers. Raises
        ValueError if it contains a memory address."""
        self.counts[kind] += 1
        if self._text is not None:
            if " 0x" in text:
                raise ValueError(f"a trace line must not contain a memory address: {kind} {text}")
            self._text.write(f"{self.now:.9f} {kind} {text}\n")

    def hash(self) -> str:
        """Returns the 128-bit hash of all clock jumps so far, in hexadecimal."""
        self._flush()
        return str(self._digest.hexdigest())

    def close(self) -> None:
        """Closes the text file. The hash remains available."""
        if self._text is not None:
            self._text.close()
            self._text = None

    def _flush(self) -> None:
        self._digest.update(bytes(self._buffer))
        self._buffer.clear()
