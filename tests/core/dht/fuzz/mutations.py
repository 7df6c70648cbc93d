"""Mutates valid samples with a seeded generator: flips bits, removes or duplicates slices, and changes lengths."""

from __future__ import annotations

import random
from collections.abc import Sequence

EDGES = (0, 1, 2, 0x7F, 0x80, 0xFF, 0x7FFF, 0xFFFF, 0x7FFF_FFFF, 0xFFFF_FFFF, (1 << 63) - 1, 1 << 63, (1 << 64) - 1)
"""Lengths and counts often go wrong at these numbers."""


def mutated(rng: random.Random, corpus: Sequence[bytes], steps_max: int = 4) -> bytes:
    """Returns one sample, changed in 1 to `steps_max` places."""
    data = bytearray(rng.choice(corpus))
    for _ in range(rng.randint(1, steps_max)):
        at = rng.randrange(len(data) + 1)
        end = min(len(data), at + rng.choice((1, 1, 2, 4, 8, 16, 64, 1024)))
        match rng.randrange(9):
            case 0 if at < len(data):
                data[at] ^= 1 << rng.randrange(8)
            case 1 if at < len(data):
                data[at] = rng.randrange(256)
            case 2:
                del data[at:end]
            case 3:
                del data[at:]
            case 4:
                data[at:at] = data[at:end] * rng.choice((1, 1, 2, 40))
            case 5:  # Splice in a slice of another sample.
                other = rng.choice(corpus)
                begin = rng.randrange(len(other) + 1)
                data[at:end] = other[begin : begin + rng.choice((1, 4, 16, 1024))]
            case 6:  # A length or a number changes.
                width = rng.choice((1, 2, 4, 8))
                number = rng.choice(EDGES) & (1 << 8 * width) - 1
                data[at : at + width] = number.to_bytes(width, rng.choice(("little", "big")))
            case 7:
                data[at:at] = rng.randbytes(rng.randrange(12))
            case _:
                other = rng.choice(corpus)
                data = data[:at] + other[min(at, len(other)) :]
    return bytes(data)
