"""Well-formed messages with absurd content. Their types are valid, but no node or client of ours sends them."""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import Any

import msgspec
from samples import SAMPLES

from agi.core.dht.errors import UNREADABLE
from agi.core.dht.protocol.wire.messages import Goodbye, Hello, Message, Ping, Pong

NUMBERS = (-(1 << 63), -1, 0, 1, 2, 7, 64, 65, 1 << 20, 1 << 32, 1 << 62, (1 << 63) - 1, 1 << 63, (1 << 64) - 1)
TEXTS = ("", "n0", "n1", "n2", "status", "locate", "repair", "change", "room", "\x00", "x" * 3000)
BYTES = (b"", b"k", b"\x80", bytes(7), bytes(8), bytes(16), b"\xff" * 16, bytes(40), bytes(41), b"\xff" * 1025)
KINDS = [message for message in SAMPLES if not isinstance(message, (Hello, Ping, Pong, Goodbye))]


def absurd(rng: random.Random, kinds: Sequence[Message] = KINDS, epoch: int = 1) -> Message:
    """Returns a message of one of these kinds, with arbitrary values of the right types in its fields. Most messages
    carry the given epoch, because any other is refused before the content is examined."""
    while True:
        sample = rng.choice(kinds)
        fields = msgspec.to_builtins(sample, builtin_types=(bytes,))
        if "epoch" in sample.__struct_fields__ and rng.random() < 0.9:
            fields[sample.__struct_fields__.index("epoch")] = epoch
        for _ in range(rng.randrange(4)):
            place = rng.randrange(len(fields)) if fields else 0
            if fields and sample.__struct_fields__[place] != "epoch":
                fields[place] = _changed(rng, fields[place])
        try:
            return msgspec.convert(fields, type(sample))
        except (*UNREADABLE, OverflowError):
            continue


def _changed(rng: random.Random, value: Any) -> Any:
    if isinstance(value, bool):
        return not value
    if isinstance(value, int):
        return rng.choice(NUMBERS)
    if isinstance(value, str):
        return rng.choice(TEXTS)
    if isinstance(value, bytes):
        return rng.choice((*BYTES, value * 2, value[:-1]))
    if isinstance(value, list):
        match rng.randrange(4):
            case 0:
                return []
            case 1:
                return value * rng.choice((2, 3, 2000 if len(value) < 10 else 1))
            case _ if value:
                at = rng.randrange(len(value))
                return [*value[:at], _changed(rng, value[at]), *value[at + 1 :]]
    return value if value is not None else rng.choice((None, b"", []))
