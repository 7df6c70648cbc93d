"""A node's view of the cluster: the newest gossip claim about each member.

Claims about a member are totally ordered by (boot counter, incarnation, status), so merging is `max()`, and reordered
or duplicated claims do not matter. The boot counter comes first because a restarted node does not know its earlier
incarnations. The incarnation counts the accusations that the member has refuted. Within one incarnation the worse
status wins, so only the accused member can refute (Das et al. 2002, "SWIM", section 4.2).

Every member starts as "alive, boot 0, incarnation 0", and only deviations from that use memory. Two nodes have the same
`digest` exactly when their views are equal, barring 64-bit hash collisions. It is updated incrementally by XOR.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import xxhash

from agi.core.dht.protocol.wire.node_messages import Claim
from agi.core.dht.types import MemberStatus

GONE = (MemberStatus.DEAD, MemberStatus.LEFT)


def disk_tag(disk_id: str) -> int:
    """Returns a 32-bit hash of a disk id, by which gossip distinguishes a node from a replacement with the same
    name."""
    return int(xxhash.xxh3_64_intdigest(disk_id.encode())) & 0xFFFFFFFF


class Roster:
    """The members that the failure detector monitors: their sorted node ids, and a hash of each one's disk id.
    Simulated nodes share one instance."""

    def __init__(self, members: Iterable[tuple[str, str]]) -> None:
        """Takes the members as (node id, disk id)."""
        self.disks = {node: disk_tag(disk) for node, disk in sorted(members)}
        self.names = tuple(self.disks)

    def __len__(self) -> int:
        return len(self.names)

    def __contains__(self, node: str) -> bool:
        return node in self.disks

    def first(self, node: str) -> Claim:
        """Returns the status that a member is assumed to have before any gossip about it arrives: alive, with counters
        of 0."""
        return Claim(node, self.disks[node], 0, 0, MemberStatus.ALIVE)


def newer(one: Claim, other: Claim) -> bool:
    """Whether the gossip claim `one` supersedes `other`, a claim about the same member."""
    return (one.boot, one.incarnation, one.status) > (other.boot, other.incarnation, other.status)


class RosterView:
    """One node's view of which members are alive: the newest gossiped status (claim) of each member."""

    def __init__(self, roster: Roster) -> None:
        self.roster = roster
        self._claims: dict[str, Claim] = {}
        self.digest = 0
        self.counts = dict.fromkeys(MemberStatus, 0)
        """The number of members in each state."""
        self.counts[MemberStatus.ALIVE] = len(roster)

    def get(self, node: str) -> Claim:
        """Returns the newest claim about a member. Raises KeyError if the node is not a member."""
        return self._claims.get(node) or self.roster.first(node)

    def status(self, node: str) -> MemberStatus:
        claim = self._claims.get(node)
        return MemberStatus.ALIVE if claim is None else claim.status

    def put(self, claim: Claim) -> MemberStatus:
        """Stores a gossip claim about a member, even if it is not newer. Returns the member's previous status."""
        before = self.get(claim.node)
        self._claims[claim.node] = claim
        self.counts[before.status] -= 1
        self.counts[claim.status] += 1
        self.digest ^= _hash(before) ^ _hash(claim)
        return before.status

    def known(self) -> Iterator[Claim]:
        """Yields every gossip claim that has replaced a member's initial "alive" state, in an arbitrary but
        deterministic order."""
        return iter(self._claims.values())

    def adopt(self, roster: Roster) -> None:
        """Switches to a new set of members. Keeps the claims about those that remain with the same disk."""
        self.roster = roster
        self._claims = {node: claim for node, claim in self._claims.items() if roster.disks.get(node) == claim.disk}
        self.counts = dict.fromkeys(MemberStatus, 0)
        self.counts[MemberStatus.ALIVE] = len(roster) - len(self._claims)
        self.digest = 0
        for claim in self._claims.values():
            self.counts[claim.status] += 1
            self.digest ^= _hash(claim)


def _hash(claim: Claim) -> int:
    """Returns the hash of one member's status, which is XORed into the digest that nodes use to compare their views. It
    is 0 for a member's initial status."""
    if not (claim.boot or claim.incarnation or claim.status):
        return 0
    text = f"{claim.node}\0{claim.disk}\0{claim.boot}\0{claim.incarnation}\0{claim.status:d}"
    return int(xxhash.xxh3_64_intdigest(text.encode()))
