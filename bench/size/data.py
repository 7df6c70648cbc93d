"""The benchmark's keys, and what each of them should contain."""

from __future__ import annotations

import hashlib
import mmap
import random
from pathlib import Path

SMALL_BYTES = 200
LARGE_BYTES = (20_000, 1_000_000)
LARGE_TTL_S = 7 * 86_400

UNKNOWN = 0
"""The state of a key that is not loaded yet, or whose last write has no known outcome."""
DELETED = 1
LOADED = 2
"""This and each higher state stands for one value."""
STATES = 256


class Keys:
    """A numbered set of keys. Their states are in a file, so that an interrupted run can resume."""

    def __init__(self, folder: Path, count: int, *, large: bool) -> None:
        self.count = count
        self.large = large
        self.ttl_s = LARGE_TTL_S if large else None
        self._name = "large" if large else "small"
        with (folder / f"{self._name}.states").open("a+b") as file:
            file.truncate(count + 1)
            self.states = mmap.mmap(file.fileno(), 0)
        self.loaded = len(self.states[:].rstrip(bytes([UNKNOWN])))

    def key(self, number: int) -> str:
        return f"{self._name}:{number}"

    def value(self, number: int, state: int) -> bytes:
        """Returns a value that does not compress."""
        seed = b"%d %d" % (number, state)
        if not self.large:
            return hashlib.shake_128(seed).digest(SMALL_BYTES)
        rng = random.Random(seed)
        return rng.randbytes(rng.randint(*LARGE_BYTES))

    def is_right(self, number: int, found: bytes | None) -> bool:
        state = self.states[number]
        if state == DELETED:
            return found is None
        return state == UNKNOWN or found == self.value(number, state)
