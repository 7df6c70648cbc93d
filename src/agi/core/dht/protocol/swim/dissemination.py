"""Gossip dissemination of member status (Das et al. 2002, "SWIM"; Dadgar et al. 2017, "Lifeguard").

Updates are piggybacked on all messages, and also sent in dedicated gossip messages while any are queued
(protocol/swim/broadcast.py). A message to a suspected or dead member starts with the accusation, because only that
member can refute it, by raising its incarnation. A member that does not refute a suspicion in time
(protocol/swim/suspicion.py) is declared dead.

Periodically, two members compare hashes of their views and exchange the full views if they differ. If a node learns
this way that an incarnation it knows is dead, it records a `doubt` and probes the member first. After a partition each
side considers the other dead, and must not accept that verdict about its own members.
"""

from __future__ import annotations

import abc
import math
import random
from dataclasses import dataclass

from agi.core.dht.protocol.swim.awareness import Awareness
from agi.core.dht.protocol.swim.broadcast import CLAIMS_BYTES_MAX, BroadcastQueue, claim_bytes
from agi.core.dht.protocol.swim.effects import Agenda
from agi.core.dht.protocol.swim.suspicion import Suspicion, bounds
from agi.core.dht.protocol.swim.view import GONE, Roster, RosterView, newer
from agi.core.dht.protocol.wire.node_messages import Claim, Gossip, ViewDigest, ViewState
from agi.core.dht.types import MemberStatus

ALIVE, SUSPECT, DEAD, LEFT = MemberStatus

PICKS_MAX = 32
"""How many random draws are made at most to find one live, connected member to gossip with or to relay a probe."""
STATE_CLAIMS_MAX = 256
"""Maximum number of member statuses in one message (ViewState) when two nodes exchange their full member lists."""
LEAVE_NODES_MAX = 64
"""How many members a leaving node notifies directly."""
SYNC_SCALE_MEMBERS = 32
"""Above this cluster size, nodes compare their full member status lists less often: each doubling of the size adds one
`sync_interval_s` to the interval."""


@dataclass(frozen=True, slots=True)
class Pace:
    """The failure detector's settings, with times in seconds. config/schema.py documents each."""

    heartbeat_s: float = 0.5
    probe_timeout_s: float = 0.2
    failure_threshold: int = 2
    indirect_probes: int = 3
    suspicion_mult: int = 4
    suspicion_max_mult: int = 6
    recovery_s: float = 5.0
    gossip_interval_s: float = 0.1
    gossip_nodes: int = 3
    retransmit_mult: int = 4
    sync_interval_s: float = 30.0
    awareness_max: int = 8
    suspicion_s: float = 0.0
    """How long a suspected member has to respond before it is declared dead. If 0, the timeout is derived from the size
    of the cluster and the number of members that suspect it."""


class Dissemination(abc.ABC):
    """The part of the SWIM failure detector that tracks each member's status and gossips changes to other members.

    Args:
        me, boot: this node's id, and its restart counter.
        linked: whether members initially count as connected.

    Attributes:
        gone: members that are dead or have left, least recently probed first.
        unlinked: members without a connection to this node.
        order: the other members, in the shuffled order in which they are probed.
        incarnation: this node's SWIM incarnation number, which it raises to refute gossip that it has failed.
        refutations: how often this node has refuted such gossip.
        false_deaths: how often a member that was declared dead turned out to be alive.
        queue: the status updates that this node has yet to gossip.
    """

    def __init__(
        self,
        me: str,
        boot: int,
        roster: Roster,
        pace: Pace,
        rng: random.Random,
        now: float,
        *,
        linked: bool,
    ) -> None:
        self._me = me
        self._pace = pace
        self._rng = rng
        self._agenda = Agenda(now)
        self.awareness = Awareness(pace.awareness_max)
        self._linked = linked

        self._suspicions: dict[str, Suspicion] = {}
        self._doubts: dict[str, Claim] = {}
        self._gossiping = False
        self._syncing = False
        self._synced_at = -math.inf

        self.boot = boot
        self.incarnation = 0
        self.leaving = False
        self.refutations = 0
        self.false_deaths = 0

        self.view = RosterView(roster)
        self.queue = BroadcastQueue(pace.retransmit_mult)
        self.gone: dict[str, None] = {}
        self.order = [name for name in roster.names if name != me]
        self.unlinked: set[str] = set() if linked else set(self.order)

        self._agenda.after(rng.random() * self._sync_interval_s(), self._sync)
        if boot:
            self._announce_alive()

    @abc.abstractmethod
    def _probe_soon(self, node: str, delay_s: float = 0.0) -> None:
        """Schedules an extra probe of a member after `delay_s`, outside the regular round-robin order."""

    # --- members

    @property
    def roster(self) -> Roster:
        return self.view.roster

    def adopt_roster(self, roster: Roster) -> list[str]:
        """Switches to a new set of members. Returns those whose state is discarded: removed members, and members with a
        new disk."""
        before = self.view.roster
        self.view.adopt(roster)
        strangers = [name for name, disk in before.disks.items() if roster.disks.get(name) != disk]
        for name in strangers:
            self._suspicions.pop(name, None)
            self._doubts.pop(name, None)
            self.gone.pop(name, None)
            self.queue.drop(name)
        self.order = [name for name in roster.names if name != self._me]
        self.unlinked.intersection_update(roster.names)
        if not self._linked:
            self.unlinked.update(name for name in self.order if before.disks.get(name) != roster.disks[name])
        if self._me in roster and self.boot and not self.leaving:
            self._announce_alive()
        return strangers

    def pick(self, count: int, target: str = "") -> list[str]:
        """Picks up to `count` random members that are live and connected, excluding `target`."""
        order = self.order
        if len(order) <= PICKS_MAX:
            candidates = [name for name in order if self._is_candidate(name, target)]
            return candidates if len(candidates) <= count else self._rng.sample(candidates, count)
        picked: dict[str, None] = {}
        for _ in range(PICKS_MAX * count):
            name = order[int(self._rng.random() * len(order))]
            if self._is_candidate(name, target):
                picked[name] = None
                if len(picked) == count:
                    break
        return list(picked)

    def _is_candidate(self, name: str, target: str) -> bool:
        return name != target and name not in self.gone and name not in self.unlinked

    # --- claims

    def take(self, claims: list[Claim], *, hearsay: bool = False) -> None:
        """Merges gossiped status updates into this node's view of the members. `hearsay` means that they come from the
        sender's full member list and may be arbitrarily old, so a member reported dead is probed first."""
        get = self.view.get
        for claim in claims:
            if claim.node not in self.view.roster.disks or get(claim.node) != claim:  # Skip known claims.
                self._merge(claim, hearsay)

    def _merge(self, claim: Claim, hearsay: bool) -> None:
        node = claim.node
        if self.view.roster.disks.get(node) != claim.disk:
            return
        if node == self._me:
            self._refute(claim)
            return
        known = self.view.get(node)
        is_same_incarnation = claim.boot == known.boot and claim.incarnation == known.incarnation
        if not newer(claim, known):
            if is_same_incarnation and claim.status is SUSPECT and known.status is SUSPECT:
                self._confirm(known, claim.by)
        elif hearsay and is_same_incarnation and claim.status is DEAD:
            self._doubts[node] = claim
            self._probe_soon(node)
        else:
            self._adopt(claim)

    def _refute(self, claim: Claim) -> None:
        """Handles gossip about this node itself. If it is wrong, refutes it by announcing a higher incarnation
        number."""
        if self.leaving or claim.boot != self.boot or claim.incarnation < self.incarnation:
            return
        if claim.status is ALIVE and claim.incarnation == self.incarnation:
            return
        self.incarnation = claim.incarnation + 1
        if claim.status is not ALIVE:
            self.refutations += 1
            self.awareness.add(1)
        self._announce_alive()

    def heard(self, node: str, boot: int, incarnation: int) -> None:
        """Marks a member alive if the restart counter and SWIM incarnation number that it reported are newer than the
        known ones."""
        known = self.view.get(node)
        if (boot, incarnation) > (known.boot, known.incarnation):
            self._adopt(Claim(node, known.disk, boot, incarnation, ALIVE))

    def answered(self, node: str, boot: int, incarnation: int) -> None:
        """Notes that a probe of the member was answered."""
        self._doubts.pop(node, None)
        self.heard(node, boot, incarnation)

    def confirm_doubt(self, node: str) -> bool:
        """Handles a failed probe of a member that another node reported dead, by marking it dead here too. Returns
        False if there was no such report, or it is outdated."""
        doubt = self._doubts.pop(node, None)
        if doubt is None or not newer(doubt, self.view.get(node)):
            return False
        self._adopt(doubt)
        return True

    def accuse(self, node: str) -> bool:
        """Suspects a member that does not reply. Returns whether this node is, as far as it knows, the first to do
        so."""
        known = self.view.get(node)
        if known.status is SUSPECT:
            self._confirm(known, self._me)
            return False
        self._adopt(
            Claim(
                node=node, disk=known.disk, boot=known.boot, incarnation=known.incarnation, status=SUSPECT, by=self._me
            )
        )
        return True

    def _adopt(self, claim: Claim) -> None:
        node = claim.node
        status = claim.status
        boot = self.view.get(node).boot
        was = self.view.put(claim)
        self._pass_on(claim)
        self._suspicions.pop(node, None)
        if status is SUSPECT:
            self._suspect(claim)
        if status in GONE:
            self.gone[node] = None
        elif self.gone:
            self.gone.pop(node, None)
        if was is DEAD and status < was and boot == claim.boot:
            self.false_deaths += 1
        if status is not was:
            self._agenda.report(node, status, was)

    # --- suspicions

    def _suspect(self, claim: Claim) -> None:
        pace = self._pace
        members = len(self.view.roster)
        if pace.suspicion_s:
            least_s = pace.suspicion_s
            longest_s = pace.suspicion_s
        else:
            least_s, longest_s = bounds(members, pace.heartbeat_s, pace.suspicion_mult, pace.suspicion_max_mult)
        others = self.view.counts[ALIVE] - 1
        expected = max(0, min(pace.suspicion_mult - 2, others))
        suspicion = Suspicion(claim.by, self._agenda.now, expected, least_s, longest_s)
        self._suspicions[claim.node] = suspicion
        self._agenda.at(suspicion.deadline, self._suspicion_over, claim.node)

    def _confirm(self, known: Claim, by: str) -> None:
        suspicion = self._suspicions.get(known.node)
        if suspicion is not None and by in self.view.roster and suspicion.confirm(by):
            self._pass_on(
                Claim(
                    node=known.node,
                    disk=known.disk,
                    boot=known.boot,
                    incarnation=known.incarnation,
                    status=SUSPECT,
                    by=by,
                )
            )
            self._agenda.at(suspicion.deadline, self._suspicion_over, known.node)

    def _suspicion_over(self, node: str) -> None:
        suspicion = self._suspicions.get(node)
        if suspicion is None or not self._agenda.is_due(suspicion.deadline) or self.leaving:
            return
        known = self.view.get(node)
        self._adopt(Claim(node, known.disk, known.boot, known.incarnation, DEAD))

    # --- gossip

    def _say_left(self) -> None:
        """Announces that this node is shutting down. From then on it neither suspects other members nor refutes gossip
        about itself."""
        self.leaving = True
        if self._me in self.view.roster:
            claim = self._own_claim(LEFT)
            self.view.put(claim)
            self.queue.drop(self._me)
            for node in self.pick(LEAVE_NODES_MAX):
                self._agenda.send(node, Gossip([claim]))

    def departure_notice(self) -> Gossip | None:
        """Returns the message that says that this node is shutting down, or None if it is no member."""
        return Gossip([self._own_claim(LEFT)]) if self._me in self.view.roster else None

    def _own_claim(self, status: MemberStatus) -> Claim:
        return Claim(self._me, self.view.roster.disks[self._me], self.boot, self.incarnation, status)

    def _announce_alive(self) -> None:
        claim = self._own_claim(ALIVE)
        self.view.put(claim)
        self._pass_on(claim)

    def _pass_on(self, claim: Claim) -> None:
        self.queue.add(claim)
        self._start_gossip()

    def _start_gossip(self, delay_s: float = 0.0) -> None:
        if not self._gossiping:
            self._gossiping = True
            self._agenda.after(delay_s, self._gossip)

    def _gossip(self, _: None) -> None:
        self._gossiping = False
        if self.leaving or not len(self.queue):
            return
        recipients = self.pick(self._pace.gossip_nodes)
        for node in recipients:
            claims = self.claims_for(node)
            if claims:
                self._agenda.send(node, Gossip(claims))
        if recipients and len(self.queue):  # With no recipients, a new link or a new claim restarts gossip.
            self._start_gossip(self._pace.gossip_interval_s)

    def claims_for(self, node: str, first: Claim | None = None) -> list[Claim]:
        """Returns the gossip to piggyback on a message to `node`. It begins with any claim that `node` itself has
        failed, so that it can refute that, then `first` if given, and then queued updates."""
        urgent = [claim for claim in (self.accusation(node), first) if claim is not None]
        left = CLAIMS_BYTES_MAX - sum(map(claim_bytes, urgent))
        updates = self.queue.take(len(self.view.roster), left)
        if urgent and updates:
            updates = [claim for claim in updates if claim.node != node and claim not in urgent]
        return urgent + updates

    def accusation(self, node: str) -> Claim | None:
        """Returns the claim that a member is suspected or gone, which it would have to refute, or None if there is
        none."""
        doubt = self._doubts.get(node)
        if doubt is not None:
            return doubt
        return self.view.get(node) if self.view.status(node) is not ALIVE else None

    # --- full exchanges

    def _sync_interval_s(self) -> float:
        doublings = math.ceil(math.log2(max(1, (len(self.order) + 1) / SYNC_SCALE_MEMBERS)))
        return self._pace.sync_interval_s * (1 + doublings)

    def sync_soon(self, node: str) -> None:
        """Schedules a comparison of all member statuses with a peer that has just become reachable, and may have missed
        gossip. At most one runs per heartbeat."""
        self._start_gossip()
        if not self._syncing:
            self._syncing = True
            self._agenda.at(max(self._agenda.now, self._synced_at + self._pace.heartbeat_s), self._sync_with, node)

    def _sync(self, _: None) -> None:
        if self.leaving:
            return
        for node in self.pick(1):
            self._sync_with(node)
        self._agenda.after(self._sync_interval_s(), self._sync)

    def _sync_with(self, node: str) -> None:
        self._syncing = False
        if not self.leaving and node in self.view.roster and node not in self.unlinked:
            self._synced_at = self._agenda.now
            self._agenda.send(node, ViewDigest(self.view.digest))

    def on_gossip(self, sender: str, message: Gossip, via: object) -> None:
        self.take(message.claims)

    def on_digest(self, sender: str, message: ViewDigest, via: object) -> None:
        if message.digest != self.view.digest:
            self._send_state(sender, via, answer=True)

    def on_state(self, sender: str, message: ViewState, via: object) -> None:
        self.take(message.claims, hearsay=True)
        if message.answer:
            self._send_state(sender, None, answer=False)

    def _send_state(self, node: str, via: object, *, answer: bool) -> None:
        claims = list(self.view.known())
        for first in range(0, max(1, len(claims)), STATE_CLAIMS_MAX):
            is_last = first + STATE_CLAIMS_MAX >= len(claims)
            part = claims[first : first + STATE_CLAIMS_MAX]
            self._agenda.send(node, ViewState(part, answer and is_last), via)
