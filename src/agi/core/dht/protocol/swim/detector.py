"""The failure detector: SWIM (Das et al. 2002) with the Lifeguard extensions (Dadgar et al. 2017).

The topology defines the members; the detector never adds or removes one. On each heartbeat a node probes the next
member in a shuffled round-robin order:

    A                    B (probed)                  C, D, E (helpers)
    Probe ------------->
          <------------- ProbeAck        in time: B is alive, the round ends
    IndirectProbe -------------------------------->  Probe to B
          <----------------------------------------  B's ProbeAck, or ProbeNack if B does not reply

1. After `failure_threshold` consecutive failed rounds, B is suspected. Unless it refutes the suspicion it is declared
   dead, and sooner if other members suspect it independently (protocol/swim/dissemination.py,
   protocol/swim/suspicion.py).
2. A probe of a suspected or dead member carries the accusation, which the member refutes in its reply (Lifeguard's
   buddy system). A reply therefore always refreshes its sender's status.
3. A node whose own health is in doubt slows down (protocol/swim/awareness.py). Time during which its process was
   stalled does not count (`stalled`), so no probe times out merely because the node could not read the reply.
4. Dead members are still probed at a low rate, and immediately when a link to them comes up. Every partition therefore
   heals, even if all members consider each other dead.

Link state speeds up detection: without a link the helpers are asked immediately, and a member whose link broke is
probed out of turn. A broken link alone is never proof, because this node may be the one that is partitioned.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from agi.core.dht.protocol.swim.dissemination import Dissemination, Pace
from agi.core.dht.protocol.swim.effects import Effect, Send, StatusChange
from agi.core.dht.protocol.swim.view import Roster
from agi.core.dht.protocol.wire.messages import Message
from agi.core.dht.protocol.wire.node_messages import (
    Gossip,
    IndirectProbe,
    Probe,
    ProbeAck,
    ProbeNack,
    ViewDigest,
    ViewState,
)
from agi.core.dht.types import MemberStatus

__all__ = ["Effect", "Membership", "Pace", "Roster", "Send", "StatusChange"]

ROUNDS_MAX = 64
"""Maximum number of concurrent probes. Further ones are postponed by a probe timeout."""
RELAYS_MAX = 1024
"""Maximum number of indirect probes in flight for other members. Beyond it, the node replies with ProbeNack
immediately."""
PICKS_MAX = 32
"""How many candidates one heartbeat examines to find a member to probe."""
NACK_SHARE = 0.8
"""When a node probes a member on another's behalf, it reports a missing reply (ProbeNack) after this fraction of the
probe timeout, so that the report arrives in time."""


@dataclass(slots=True, eq=False)
class _Round:
    """The state of one probe of the member `target`. `tentative` means that the member is already considered dead or
    has left. `probe_timer` is the id of the timer for the direct probe. Once that fires, `asked` lists the members that
    were asked to probe indirectly, and `nacked` those of them that got no reply either."""

    target: str
    tentative: bool
    asked: list[str] | None = None
    nacked: set[str] = field(default_factory=set)
    probe_timer: int = 0


class _Relay(NamedTuple):
    """A probe on behalf of another member."""

    origin: str
    seq: int
    via: object
    target: str


class Membership(Dissemination):
    """The SWIM failure detector's state machine. Each event method takes the current time, and returns the messages to
    send and the status changes to report. `advance` must be called no later than the time `due`.

    Args:
        me, boot: this node's id, and its restart counter.
        linked: whether members count as connected until `link_down` is called.

    Attributes:
        view: the latest known status of each member.
        probes, failed_probes: how many probes were started, and how many got no reply.
        suspicions: how often this node was, as far as it knew, the first to suspect a member.
    """

    def __init__(
        self, me: str, boot: int, roster: Roster, pace: Pace, rng: random.Random, now: float, *, linked: bool = True
    ) -> None:
        super().__init__(me=me, boot=boot, roster=roster, pace=pace, rng=rng, now=now, linked=linked)
        self.probes = 0
        self.failed_probes = 0
        self.suspicions = 0

        self._turn = 0
        self._seq = 0
        self._rounds: dict[int, _Round] = {}
        self._probing: dict[str, int] = {}
        self._relays: dict[int, _Relay] = {}
        self._failures: dict[str, int] = {}
        self._extra_probes: set[str] = set()

        self._receivers: dict[type[Message], Callable[[str, Any, object], None]] = {
            Probe: self._on_probe,
            ProbeAck: self._on_ack,
            IndirectProbe: self._on_indirect_probe,
            ProbeNack: self._on_nack,
            Gossip: self.on_gossip,
            ViewDigest: self.on_digest,
            ViewState: self.on_state,
        }

        self._agenda.after(rng.random() * pace.heartbeat_s, self._heartbeat)
        self._agenda.after(rng.random() * pace.recovery_s, self._recover)

    # --- queries

    @property
    def due(self) -> float:
        """The time of the failure detector's next timer, by which the caller must call `advance`."""
        return self._agenda.due

    def status(self, node: str) -> MemberStatus:
        """The present status of a member."""
        return self.view.status(node)

    # --- events

    def advance(self, now: float) -> list[Effect]:
        """Runs all timers that are due."""
        out = self._agenda.begin(now)
        self._agenda.run()
        return out

    def receive(self, sender: str, message: Message, now: float, via: object = None) -> list[Effect]:
        """Handles a probe or gossip message from a member, and returns the messages to send and the status changes to
        report. `via` identifies the connection, and is passed back with any reply."""
        out = self._agenda.begin(now)
        if sender in self.view.roster and sender != self._me:
            self._receivers[message.__class__](sender, message, via)
        return out

    def stalled(self, seconds: float) -> None:
        """Reports that the process was stalled for this long, and postpones all deadlines accordingly."""
        self._agenda.stalled(seconds)
        self.awareness.add(1)

    def link_up(self, node: str, boot: int, now: float) -> list[Effect]:
        """Tells the failure detector that a member has connected. `boot` is the restart counter from its handshake."""
        out = self._agenda.begin(now)
        if node in self.view.roster and node != self._me:
            self.unlinked.discard(node)
            self.heard(node, boot, 0)
            if self.view.status(node) is not MemberStatus.ALIVE:
                self._probe_soon(node)
            self.sync_soon(node)
        return out

    def link_down(self, node: str, now: float) -> list[Effect]:
        """Notes that the links to a member broke."""
        out = self._agenda.begin(now)
        if node not in self.view.roster or node == self._me:
            return out
        self.unlinked.add(node)
        seq = self._probing.get(node)
        if seq is not None:
            self._ask_helpers(seq)
            self._end_if_unanswered(seq)
        elif node not in self.gone:
            self._probe_soon(node)
        return out

    def leave(self, now: float) -> list[Effect]:
        """Announces that this node is shutting down, so that others need not detect it. It then stops accusing
        members."""
        out = self._agenda.begin(now)
        self._say_left()
        return out

    def set_members(self, roster: Roster, now: float) -> list[Effect]:
        """Adopts the members of a new topology. Knowledge of members that stay is kept."""
        out = self._agenda.begin(now)
        for name in self.adopt_roster(roster):
            self._failures.pop(name, None)
            self._extra_probes.discard(name)
            seq = self._probing.pop(name, None)
            if seq is not None:
                del self._rounds[seq]
            for number, relay in list(self._relays.items()):
                if name in (relay.target, relay.origin):
                    del self._relays[number]
        self._turn = 0
        return out

    # --- rounds

    @property
    def _idle(self) -> bool:
        """Whether this node has stopped probing, because it is leaving or is not a member."""
        return self.leaving or self._me not in self.view.roster

    def _heartbeat(self, _: None) -> None:
        target = None if self._idle else self._next_target()
        if target is not None and len(self._rounds) < ROUNDS_MAX:
            self._probe(target)
        self._agenda.after(self.awareness.scale(self._pace.heartbeat_s), self._heartbeat)

    def _next_target(self) -> str | None:
        """Returns the next member to probe, using an incremental Fisher-Yates shuffle."""
        order = self.order
        for _ in range(min(PICKS_MAX, len(order))):
            if self._turn >= len(order):
                self._turn = 0
            turn = self._turn
            other = turn + int(self._rng.random() * (len(order) - turn))
            order[turn], order[other] = order[other], order[turn]
            self._turn = turn + 1
            if order[turn] not in self.gone and order[turn] not in self._probing:
                return order[turn]
        return None

    def _probe_soon(self, node: str, delay_s: float = 0.0) -> None:
        """Schedules an extra probe of a member after `delay_s`, outside the regular round-robin order."""
        if node not in self._extra_probes:
            self._extra_probes.add(node)
            self._agenda.after(delay_s, self._probe_now, node)

    def _probe_now(self, node: str) -> None:
        if node not in self._extra_probes:
            return
        self._extra_probes.discard(node)
        if self._idle or node in self._probing:
            return
        if len(self._rounds) >= ROUNDS_MAX:
            self._probe_soon(node, self._pace.probe_timeout_s)
        else:
            self._probe(node)

    def _probe(self, target: str) -> None:
        self.probes += 1
        self._seq += 1
        seq = self._seq
        self._rounds[seq] = _Round(target, tentative=target in self.gone)
        self._probing[target] = seq
        scale = self.awareness.scale
        pace = self._pace
        self._agenda.after(scale(pace.heartbeat_s), self._round_over, seq)
        if target in self.unlinked:
            self._ask_helpers(seq)
            self._end_if_unanswered(seq)
        else:
            self._send_probe(target, seq)
            self._rounds[seq].probe_timer = self._agenda.after(scale(pace.probe_timeout_s), self._ask_helpers, seq)

    def _send_probe(self, target: str, seq: int) -> None:
        self._agenda.send(target, Probe(seq, self.boot, self.incarnation, self.claims_for(target)))

    def _ask_helpers(self, seq: int) -> None:
        """Starts indirect probes, because the direct probe timed out or there is no link."""
        round_ = self._rounds.get(seq)
        if round_ is None:
            return
        round_.probe_timer = 0
        if round_.tentative or round_.asked is not None:
            return
        target = round_.target
        round_.asked = self.pick(self._pace.indirect_probes, target)
        for helper in round_.asked:
            claims = self.claims_for(helper, self.accusation(target))
            self._agenda.send(helper, IndirectProbe(seq, target, claims))

    def _end_if_unanswered(self, seq: int) -> None:
        """Fails a probe early if the target is disconnected and every indirect probe has failed too."""
        round_ = self._rounds.get(seq)
        if round_ is None or round_.target not in self.unlinked:
            return
        if len(round_.nacked) == len(round_.asked or ()):
            self._round_over(seq)

    def _round_over(self, seq: int) -> None:
        round_ = self._rounds.pop(seq, None)
        if round_ is None:
            return
        target = round_.target
        del self._probing[target]
        if round_.tentative or target in self.gone or self._idle:
            return

        self.failed_probes += 1
        # Helpers that did not even send a ProbeNack suggest that the fault is local.
        self.awareness.add(len(round_.asked) - len(round_.nacked) if round_.asked else 1)
        if self.confirm_doubt(target):
            self._failures.pop(target, None)
            return

        failures = self._failures.get(target, 0) + 1
        if failures < self._pace.failure_threshold:
            self._failures[target] = failures
            self._probe_soon(target, self._pace.probe_timeout_s)
        else:
            self._failures.pop(target, None)
            is_first_to_suspect = self.accuse(target)
            if is_first_to_suspect:
                self.suspicions += 1

    def _recover(self, _: None) -> None:
        """Probes one member that is dead or has left. Each is probed once per `recovery_s`."""
        gone = self.gone
        if gone and not self._idle:
            node = next(iter(gone))
            del gone[node]
            gone[node] = None  # Moves it to the end.
            if node not in self.unlinked and node not in self._probing and len(self._rounds) < ROUNDS_MAX:
                self._probe(node)
        pause_s = max(self._pace.heartbeat_s, self._pace.recovery_s / max(1, len(gone)))
        self._agenda.after(pause_s, self._recover)

    # --- messages

    def _on_probe(self, sender: str, message: Probe, via: object) -> None:
        self.heard(sender, message.boot, message.incarnation)
        self.take(message.gossip)
        self._acknowledge(sender, message.seq, via)

    def _acknowledge(self, sender: str, seq: int, via: object) -> None:
        self._agenda.send(sender, ProbeAck(seq, self.boot, self.incarnation, self.claims_for(sender)), via)

    def _on_ack(self, sender: str, message: ProbeAck, via: object) -> None:
        self.take(message.gossip)
        round_ = self._rounds.get(message.seq)
        if round_ is not None:
            if sender == round_.target or sender in (round_.asked or ()):
                del self._rounds[message.seq]
                if round_.probe_timer:
                    self._agenda.cancel(round_.probe_timer)
                del self._probing[round_.target]
                self._failures.pop(round_.target, None)
                self.awareness.add(-1)
                self.answered(round_.target, message.boot, message.incarnation)
            return
        relay = self._relays.get(message.seq)
        if relay is not None and relay.target == sender:
            del self._relays[message.seq]
            self.heard(sender, message.boot, message.incarnation)
            claims = self.claims_for(relay.origin)
            ack = ProbeAck(relay.seq, message.boot, message.incarnation, claims)
            self._agenda.send(relay.origin, ack, relay.via)

    def _on_indirect_probe(self, sender: str, message: IndirectProbe, via: object) -> None:
        target = message.target
        self.take(message.gossip)
        if target == self._me:
            self._acknowledge(sender, message.seq, via)
        elif target not in self.roster or target in self.unlinked or len(self._relays) >= RELAYS_MAX:
            self._agenda.send(sender, ProbeNack(message.seq, self.claims_for(sender)), via)
        else:
            self._seq += 1
            seq = self._seq
            self._relays[seq] = _Relay(sender, message.seq, via, target)
            self._send_probe(target, seq)
            self._agenda.after(NACK_SHARE * self._pace.probe_timeout_s, self._relay_late, seq)
            self._agenda.after(self._pace.heartbeat_s, self._relay_over, seq)

    def _relay_late(self, seq: int) -> None:
        relay = self._relays.get(seq)
        if relay is not None:
            self._agenda.send(relay.origin, ProbeNack(relay.seq, self.claims_for(relay.origin)), relay.via)

    def _relay_over(self, seq: int) -> None:
        self._relays.pop(seq, None)

    def _on_nack(self, sender: str, message: ProbeNack, via: object) -> None:
        self.take(message.gossip)
        round_ = self._rounds.get(message.seq)
        if round_ is not None and sender in (round_.asked or ()):
            round_.nacked.add(sender)
            self._end_if_unanswered(message.seq)
