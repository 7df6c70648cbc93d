"""Estimates how much longer than usual another process's steps take, while disks or links are slow.

A node that takes a slow process for a dead one preempts its rounds or aborts its transactions, and then neither makes
progress. So after a sync that took over SLOW_S, or a round that took over half of ROUND_S, waits are extended by the
time for SLOW_STEPS of them. The extension ends when that much time has passed.
"""

from __future__ import annotations

from agi.core.dht.coordinator.phases import ROUND_S
from agi.core.dht.replica.node_state import NodeBase

SLOW_S = 0.2
"""A sync that takes longer than this is slow."""
SLOW_STEPS = 12
"""How many slow steps a transaction or round gets the time for."""


class SlownessEstimate:
    """Remembers when this node's last round and last large round ended, and how long each took."""

    def __init__(self, node: NodeBase) -> None:
        self._node = node
        self._clock = node.clock
        self._last_round = (0.0, 0.0)
        self._last_large_round = (0.0, 0.0)

    def extra_s(self) -> float:
        """Returns the time to add to any wait for another process's steps."""
        now = self._clock.monotonic()
        extra_s = 0.0
        for ended_at, took_s in (self._node.metrics.last_sync, self._last_round, self._last_large_round):
            is_recent = took_s > (now - ended_at) / SLOW_STEPS
            if took_s > SLOW_S and is_recent:
                extra_s = max(extra_s, SLOW_STEPS * took_s)
        return extra_s

    def note_chosen_round(self, began: float, *, is_large: bool) -> None:
        now = self._clock.monotonic()
        took_s = now - began
        if took_s <= ROUND_S / 2:  # The usual waits allow for distant replicas.
            took_s = 0.0
        self._last_round = (now, took_s)
        if is_large:  # Small rounds do not erase this, so a pause of the process must not count in full.
            self._last_large_round = (now, min(took_s, 2 * ROUND_S))

    def note_abandoned_large_round(self, now: float, took_s: float, repeated_s: float) -> None:
        """Notes a large round that was abandoned after `took_s`, because the links may be too slow for any round to end
        in that time. `repeated_s` is the time that the attempt before it also took, which a pause cannot explain."""
        self._last_large_round = (now, max(repeated_s, min(took_s, 2 * ROUND_S)))
