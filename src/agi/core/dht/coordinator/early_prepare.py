"""Keeps the promises of a prepare phase that a client has asked for ahead of its write (X27).

A transaction's anchor is written only after its intents are chosen. If the anchor has no cached ballot, its prepare
phase can run beside those intents instead of after them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from agi.core.dht.protocol.registers.rounds import Round

HOLD_S = 0.5
"""How long the promises wait for an operation. They must be used before the replicas take them for abandoned."""
REQUIRED_FREE_BYTES = 8 << 20
"""The free space that an early prepare requires. Its round stores a record even if the write never comes, so the store
must be far from refusing the transaction (S3)."""


class EarlyPrepare:
    """Reserves a key (as its `KeyBorrower`) while its prepare phase runs ahead of an expected write.

    Args:
        give_back: returns the key to the proposer, which completes the round with whatever is queued by then.
    """

    __slots__ = ("_give_back", "_timer")

    def __init__(self, give_back: Callable[[], None]) -> None:
        self._give_back = give_back
        self._timer = asyncio.get_running_loop().call_later(HOLD_S, give_back)

    def promised(self, key: bytes, round_: Round) -> None:
        """Does nothing, because the `Round` itself stores the promises for the expected write."""

    def on_interrupt(self) -> None:
        self._timer.cancel()
        self._give_back()

    wanted = on_interrupt
