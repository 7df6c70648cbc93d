"""Chooses the node that coordinates a key's consensus operations.

All clients should choose the same node for a key. Its rounds then take one round trip and have no competing proposer.
Any other choice is slower, but just as safe.

Keys are spread over the nodes (`coordinator_order`). But if every node has every key, the first node coordinates all
transactions, so that it has the ballots of all their keys. A key then follows its transactions to that node (X28).
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence

from agi.core.dht.protocol.hlc import node_hash
from agi.core.dht.protocol.recent_keys import RecentKeys
from agi.core.dht.protocol.registers.consensus import proposer_node_of
from agi.core.dht.ring import Ring
from agi.core.dht.ring.topology import coordinator_order
from agi.core.dht.types import LOCK_PREFIX

PINNED_S = 30.0
"""How long a key stays at the first node after the last reason to send it there."""


class ConsensusRouter:
    """One client's assignment of keys to coordinators. `now` arguments are monotonic time."""

    def __init__(self) -> None:
        self._members: list[str] = []
        self._ring: Ring | None = None
        self._pinned = RecentKeys(PINNED_S)

    def adopt(self, members: Iterable[str], ring: Ring | None) -> None:
        """Applies a new topology. `ring` is None if every node has every key."""
        self._members, self._ring = sorted(members), ring

    def pin(self, keys: Iterable[bytes], now: float) -> None:
        """Sends these keys' operations to the coordinator of transactions for a while, if there is one."""
        if self._ring is None and len(self._members) > 1:
            # A lock never moves, because its wait queue is at its coordinator.
            self._pinned.add([key for key in keys if not key.startswith(LOCK_PREFIX)], now)

    def note_record(self, key: bytes, record: bytes, now: float) -> None:
        """Pins a key if the first node proposed its record, so that a read does not take the ballot from there."""
        if self._members and proposer_node_of(record) == node_hash(self._members[0]):
            self.pin([key], now)

    def order(self, key: bytes) -> Sequence[str]:
        """Returns the coordinators of a key that is not pinned, best first."""
        return coordinator_order(key, self._ring, self._members)

    def assign(self, keys: Sequence[bytes], usable: Collection[str], now: float) -> dict[str, list[int]]:
        """Chooses one of the `usable` nodes for each key. Returns the indexes of the keys by node id."""
        pinned = self._pinned.among(keys, now) if self._ring is None else []
        by_node = {min(usable): pinned} if pinned else {}
        if len(pinned) == len(keys):
            return by_node
        skipped = set(pinned)
        for index, key in enumerate(keys):
            if index not in skipped:
                for name in self.order(key):
                    if name in usable:
                        break
                else:
                    name = min(usable)
                by_node.setdefault(name, []).append(index)
        return by_node
