"""Driver for the SWIM failure detector (protocol/swim/detector.py), using the links of `Peers`.

A single timer fires for the earliest event, so probes need no tasks. A probe to a peer without a link counts as a lost
message. Replies are sent on the link on which the request arrived.

Requests are routed by `Peers.usable`, from which this module removes members that are dead or have left. Requests that
are waiting for a dead member fail over immediately.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import msgspec
import structlog

from agi.core.dht.errors import DHTError, Overloaded, ProtocolMismatch, TransportError, Unavailable
from agi.core.dht.protocol.catalog import ROWS
from agi.core.dht.protocol.swim.detector import Effect, Membership, Roster, Send, StatusChange
from agi.core.dht.protocol.swim.view import GONE
from agi.core.dht.protocol.wire.messages import Message
from agi.core.dht.replica.node_state import NodeBase
from agi.core.dht.ring.topology import Topology
from agi.core.dht.transport.base import Link
from agi.core.dht.transport.codec import encode
from agi.core.dht.transport.peers import Peer
from agi.core.dht.transport.sessions import PeerSession
from agi.core.dht.types import MemberStatus

_log = structlog.get_logger("agi.core.dht.membership.gossip")

MESSAGES = tuple(row.kind for row in ROWS if row.handler == "detector.request")
STALL_S = 0.1
"""If the failure detector's timer fires more than this late, the process itself was stalled, so peers are not blamed
for replies that it missed."""

StatusCallback = Callable[[str, MemberStatus], object]


class FailureDetector:
    """Detects which members of the cluster are alive, by running the SWIM protocol over this node's connections.

    Args:
        on_dead: called when a member is declared dead, so that requests stop waiting for it.

    Attributes:
        core: the SWIM state machine, None before `start`.
        messages, bytes: how many probe and gossip messages this node has sent, and their total size.
    """

    def __init__(self, node: NodeBase, on_dead: Callable[[str, DHTError], None]) -> None:
        self.core: Membership | None = None
        self.messages = 0
        self.bytes = 0
        self._node = node
        self._peers = node.peers
        self._clock = node.clock
        self._on_dead = on_dead
        self._callbacks: list[StatusCallback] = []
        self._timer: asyncio.TimerHandle | None = None
        self._due = float("inf")

    # --- lifecycle

    def start(self, topology: Topology) -> None:
        """Starts the detector. Call it after bootstrap and before connecting to peers."""
        node = self._node
        now = self._clock.monotonic()
        boot = node.identity.boot
        pace = node.config.pace()
        self.core = Membership(
            me=node.node_id, boot=boot, roster=_roster(topology), pace=pace, rng=node.rng, now=now, linked=False
        )
        self._schedule()

    def set_members(self, topology: Topology) -> None:
        """Tells the failure detector to monitor the members of a new topology."""
        if self.core is None:
            return
        self._perform(self.core.set_members(_roster(topology), self._clock.monotonic()))
        for node_id in self._peers.all:
            self._set_health(node_id, self.core.status(node_id))

    def leave(self) -> None:
        """Announces to the other members that this node is shutting down."""
        if self.core is not None:
            self._perform(self.core.leave(self._clock.monotonic()))

    def departure_notice(self) -> Message | None:
        """Returns the message that `leave` sends, or None if this node is no member."""
        return None if self.core is None else self.core.departure_notice()

    def stop(self) -> None:
        self.core = None
        if self._timer is not None:
            self._timer.cancel()

    # --- member status

    def status(self, node_id: str) -> MemberStatus:
        """Returns the status of a member as this node sees it. The node itself is always alive."""
        return self.core.status(node_id) if self.core is not None else MemberStatus.ALIVE

    def on_status(self, callback: StatusCallback) -> None:
        """Registers a callback for (node id, status). It is called whenever another member's status changes here."""
        self._callbacks.append(callback)

    # --- events

    def connected(self, peer: Peer) -> None:
        """Tells the failure detector that this node has connected to a peer."""
        if self.core is not None and peer.hello is not None:
            self._detect_stall()
            self._perform(self.core.link_up(peer.node_id, peer.hello.boot, self._clock.monotonic()))

    def lost(self, node_id: str) -> None:
        """Tells the failure detector that the connections to a peer broke."""
        if self.core is not None:
            self._detect_stall()
            self._perform(self.core.link_down(node_id, self._clock.monotonic()))

    def request(self, session: PeerSession, link: Link, message: Message) -> None:
        """Handles a probe or gossip message on a connection that a peer opened, and replies on the same connection."""
        self._receive(session.name, message, link)

    def reply(self, peer: Peer, message: msgspec.Struct) -> None:
        """Handles a probe or gossip message on a connection that this node opened. Raises ProtocolMismatch for any
        other kind of message."""
        if not isinstance(message, MESSAGES):
            raise ProtocolMismatch(f"a peer sent {type(message).__name__}; expected a reply or a gossip message")
        self._receive(peer.node_id, message, None)

    def _receive(self, sender: str, message: Message, link: Link | None) -> None:
        if self.core is not None:
            self._detect_stall()
            self._perform(self.core.receive(sender, message, self._clock.monotonic(), link))

    def _advance(self) -> None:
        self._timer = None
        if self.core is not None:
            self._detect_stall()
            self._due = float("inf")
            self._perform(self.core.advance(self._clock.monotonic()))

    def _detect_stall(self) -> None:
        """Detects a process stall from an overdue timer, and reports it to the state machine."""
        late_s = self._clock.monotonic() - self._due
        if late_s > STALL_S:
            assert self.core is not None
            self.core.stalled(late_s)
            self._due += late_s

    # --- effects

    def _perform(self, effects: list[Effect]) -> None:
        for effect in effects:
            try:
                if isinstance(effect, Send):
                    self._send(effect)
                else:
                    self._report(effect)
            except Exception:  # noqa: BLE001  # the remaining effects and the next probe must still run
                _log.exception("member_news_failed")
        self._schedule()

    def _send(self, effect: Send) -> None:
        frame = encode(effect.message)
        try:
            if isinstance(effect.via, Link):
                effect.via.send_frame(frame)
            elif (peer := self._peers.connected.get(effect.to)) is not None:
                peer.send(frame)
            else:
                return
        except (TransportError, Overloaded) as error:
            _log.debug("gossip_undeliverable", peer=effect.to, error=str(error))
            return
        self.messages += 1
        self.bytes += len(frame)

    def _report(self, report: StatusChange) -> None:
        node_id = report.node
        status = report.status
        peer = self._peers.all.get(node_id)
        expected = status in (MemberStatus.ALIVE, MemberStatus.LEFT)
        expected = expected or (peer is not None and peer.is_expected_down(self._clock.monotonic()))
        say = _log.info if expected else _log.warning
        say("member_status", member=node_id, status=status.name, was=report.was.name)
        self._set_health(node_id, status)
        if status is MemberStatus.DEAD:
            self._on_dead(node_id, Unavailable(f"{node_id} was declared dead"))
        for callback in self._callbacks:
            try:
                callback(node_id, status)
            except Exception:  # noqa: BLE001  # a callback's error must not stop the failure detector
                _log.exception("member_status_callback_failed", member=node_id)

    def _set_health(self, node_id: str, status: MemberStatus) -> None:
        self._peers.set_health(node_id, gone=status in GONE, suspect=status is MemberStatus.SUSPECT)

    def _schedule(self) -> None:
        """Sets the event loop timer for the failure detector's next probe or timeout."""
        if self.core is None:  # A callback stopped the node.
            return
        due = self.core.due
        if self._timer is not None:
            if self._due == due:
                return
            self._timer.cancel()
        self._due = due
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(max(0.0, due - self._clock.monotonic()), self._advance)


def _roster(topology: Topology) -> Roster:
    return Roster((member.node_id, member.disk_id) for member in topology.members)
