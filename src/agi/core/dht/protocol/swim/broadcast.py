"""The queue of gossip claims that a node piggybacks on its messages (Das et al. 2002, "SWIM", section 4.1).

A claim is transmitted lambda x ceil(log10(members + 1)) times, and at least as often as in a cluster of 100. It is then
dropped, because every member has it with high probability. The logarithm alone is too low for small clusters: if 8
members each transmit a claim 4 times, one occasionally misses it, and may declare a member dead that has refuted its
suspicion. The least transmitted claims go first, and among those the newest. A claim replaces any older one about the
same member, so the queue has at most one per member.

>>> queue = BroadcastQueue(retransmit_mult=2)
>>> queue.add(Claim("a", disk=0, boot=1, incarnation=0, status=0))
>>> sum(len(queue.take(members=3)) for _ in range(99))
6
"""

from __future__ import annotations

import math

from agi.core.dht.protocol.wire.node_messages import Claim

CLAIMS_BYTES_MAX = 1200
"""Maximum size of the member status updates in one gossip message, so that it fits in one packet on most networks."""
ROUNDS_LEAST = 3
"""A gossip update is retransmitted a multiple of log10(members) times. This is the least value used for that logarithm,
so that small clusters retransmit as often as one with 100 members."""
CLAIMS_MAX = 32
"""Maximum number of member status updates (claims) that one message carries as gossip."""
_FIXED_BYTES = 24


def claim_bytes(claim: Claim) -> int:
    """Returns an upper bound of the encoded size of one gossip update about a member. It assumes counters below 2^32
    and ASCII node ids."""
    return _FIXED_BYTES + len(claim.node) + len(claim.by)


class BroadcastQueue:
    """The member status updates (claims) that this node has yet to gossip, grouped by how often each has been sent."""

    def __init__(self, retransmit_mult: int) -> None:
        self._mult = retransmit_mult
        self._tiers: list[dict[str, Claim]] = []
        self._tier_of: dict[str, int] = {}

    def __len__(self) -> int:
        return len(self._tier_of)

    def limit(self, members: int) -> int:
        """Returns how many times each gossip update is sent in a cluster with this many members."""
        return self._mult * max(ROUNDS_LEAST, math.ceil(math.log10(members + 1)))

    def add(self, claim: Claim) -> None:
        """Queues a member's status update for gossip, replacing any older update about the same member."""
        self.drop(claim.node)
        if not self._tiers:
            self._tiers.append({})
        self._tiers[0][claim.node] = claim
        self._tier_of[claim.node] = 0

    def drop(self, node: str) -> None:
        """Removes the queued gossip update about a member, if there is one."""
        tier = self._tier_of.pop(node, None)
        if tier is not None:
            del self._tiers[tier][node]

    def take(self, members: int, bytes_left: int = CLAIMS_BYTES_MAX) -> list[Claim]:
        """Returns the queued gossip claims to piggyback on one message, least transmitted first, up to `bytes_left`."""
        if not self._tier_of:
            return []
        taken = self._select(bytes_left)
        self._count_transmission(taken, self.limit(members))
        return taken

    def _select(self, bytes_left: int) -> list[Claim]:
        taken: list[Claim] = []
        for tier in self._tiers:
            for claim in reversed(tier.values()):
                bytes_left -= _FIXED_BYTES + len(claim.node) + len(claim.by)  # `claim_bytes`, inlined.
                if bytes_left < 0 or len(taken) == CLAIMS_MAX:
                    return taken
                taken.append(claim)
        return taken

    def _count_transmission(self, taken: list[Claim], limit: int) -> None:
        """Moves claims to the next tier, and drops those that have now been sent `limit` times."""
        tiers = self._tiers
        tier_of = self._tier_of
        if len(tiers) < limit:
            tiers.extend({} for _ in range(limit - len(tiers)))
        for claim in reversed(taken):  # Reversed, to preserve the claims' order by age.
            node = claim.node
            number = tier_of[node]
            del tiers[number][node]
            number += 1
            if number < limit:
                tiers[number][node] = claim
                tier_of[node] = number
            else:
                del tier_of[node]
