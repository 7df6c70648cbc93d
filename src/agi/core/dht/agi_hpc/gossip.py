"""SWIM failure detection for any group of processes, using a ping function that the application supplies:

    async def ping(node_id: str) -> bool: ...

    gossip = GossipProtocol("me")
    gossip.add_node("other")
    gossip.on_status_change(lambda node_id, status: print(node_id, status.value))
    await gossip.start(ping)

Cluster nodes use the same failure detector (protocol/swim/detector.py). To monitor those, clients use
`DHTClient.on_member_status` instead of this module.
"""

from __future__ import annotations

import asyncio
import enum
import logging
import random
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from agi.core.dht.errors import InvalidRequest
from agi.core.dht.protocol.swim.detector import Effect, Membership, Pace, Roster, Send, StatusChange
from agi.core.dht.protocol.wire.messages import Message
from agi.core.dht.protocol.wire.node_messages import Claim, Gossip, IndirectProbe, Probe, ProbeAck, ProbeNack
from agi.core.dht.runtime.clock import Clock, SystemClock
from agi.core.dht.runtime.tasks import cancel_all
from agi.core.dht.types import MemberStatus

__all__ = ["GossipProtocol", "NodeState", "NodeStatus"]

_log = logging.getLogger("agi.core.dht.gossip")

STALL_S = 0.1
"""A timer that fires later than this means that this process stalled, and the delay is not held against peers."""


class NodeStatus(enum.Enum):
    ALIVE = "alive"
    SUSPECT = "suspect"
    DEAD = "dead"


_STATUS = {
    MemberStatus.ALIVE: NodeStatus.ALIVE,
    MemberStatus.SUSPECT: NodeStatus.SUSPECT,
    MemberStatus.DEAD: NodeStatus.DEAD,
    MemberStatus.LEFT: NodeStatus.DEAD,
}


@dataclass
class NodeState:
    """The failure detector's view of one node. Times are in seconds since the Unix epoch.

    Attributes:
        incarnation: the node's incarnation number, which increases whenever it refutes a suspicion.
        last_heartbeat: when the node last answered a ping or sent a heartbeat.
        suspect_time: when the current suspicion began, or 0.
        suspicions: the nodes that suspect it.
    """

    node_id: str
    status: NodeStatus = NodeStatus.ALIVE
    incarnation: int = 0
    last_heartbeat: float = 0
    suspect_time: float = 0
    suspicions: set[str] = field(default_factory=set)


StatusCallback = Callable[[str, NodeStatus], object]
PingFunction = Callable[[str], Awaitable[bool]]
RelayFunction = Callable[[str, str], Awaitable[bool]]


class GossipProtocol:
    """Detects which nodes are alive. Use it from a single event loop.

    It pings one node per interval, in shuffled round-robin order. Dead nodes are pinged too, so they recover
    automatically.

    It differs from AGI-HPC's class in these ways:

    - A ping times out after `gossip_interval`, and one failed ping does not make a node suspect. Indirect probes use
      the `relay_fn` of `start`.
    - Every heartbeat marks its node alive, even with an old incarnation. Clearing a suspicion increases that node's
      incarnation.
    - `receive_suspect` also starts monitoring `from_node`. A suspicion about an earlier incarnation of this node does
      not increase `incarnation`.
    - `incarnation` is read-only, and the timing is fixed by the constructor, which requires positive values.
    - A second `start` raises InvalidRequest, and `add_node` ignores this node's own id.

    Args:
        node_id: this node's id.
        gossip_interval: seconds between pings.
        suspect_timeout: seconds of unanswered pings before a node is suspected. In larger groups this takes up to 50%
            longer.
        dead_timeout: seconds from suspicion until the node is declared dead.
        indirect_probes: how many other nodes are asked to ping an unresponsive node (see `start`).

    Attributes:
        nodes: the state of every other node.
    """

    def __init__(
        self,
        node_id: str,
        gossip_interval: float = 1.0,
        suspect_timeout: float = 5.0,
        dead_timeout: float = 30.0,
        indirect_probes: int = 3,
        *,
        clock: Clock | None = None,
        rng: random.Random | None = None,
    ) -> None:
        if min(gossip_interval, suspect_timeout, dead_timeout) <= 0 or indirect_probes < 0:
            raise InvalidRequest("gossip_interval and the timeouts must be positive, and indirect_probes at least 0")
        self.node_id = node_id
        self.gossip_interval = gossip_interval
        self.suspect_timeout = suspect_timeout
        self.dead_timeout = dead_timeout
        self.indirect_probes = indirect_probes
        self.nodes: dict[str, NodeState] = {}
        self._clock = clock or SystemClock()
        pace = Pace(
            heartbeat_s=gossip_interval,
            probe_timeout_s=gossip_interval / 2,
            failure_threshold=max(1, round(suspect_timeout / gossip_interval)),  # A missed ping takes one interval.
            indirect_probes=indirect_probes,
            recovery_s=max(suspect_timeout, gossip_interval),
            suspicion_s=dead_timeout,
            awareness_max=0,  # Local health awareness would stretch the application's timeouts.
        )
        now = self._clock.monotonic()
        self._core = Membership(node_id, 1, self._roster(), pace, rng or random.SystemRandom(), now)
        self._callbacks: list[StatusCallback] = []
        self._ping: PingFunction | None = None
        self._relay: RelayFunction | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._due = 0.0
        self._stopped = now
        self._pings: set[asyncio.Task[None]] = set()

    @property
    def incarnation(self) -> int:
        """This node's incarnation number, which increases whenever it refutes a suspicion."""
        return self._core.incarnation

    def add_node(self, node_id: str) -> None:
        """Starts monitoring a node."""
        if node_id != self.node_id and node_id not in self.nodes:
            self.nodes[node_id] = NodeState(node_id, last_heartbeat=self._clock.wall_ms() / 1000)
            self._perform(self._core.set_members(self._roster(), self._clock.monotonic()))

    def remove_node(self, node_id: str) -> None:
        """Stops monitoring a node."""
        if self.nodes.pop(node_id, None) is not None:
            self._perform(self._core.set_members(self._roster(), self._clock.monotonic()))

    def on_status_change(self, callback: StatusCallback) -> None:
        """Registers a `callback(node_id, status)`, which runs in the event loop whenever a node's status changes."""
        self._callbacks.append(callback)

    async def start(self, ping_fn: PingFunction, relay_fn: RelayFunction | None = None) -> None:
        """Starts pinging.

        Args:
            ping_fn: pings a node, and returns whether it answered. An exception or a timeout counts as no answer.
            relay_fn: asks the first node to ping the second, and returns whether the second answered. With it, a broken
                connection between two nodes marks neither as dead. None disables indirect probes.
        """
        if self._ping is not None:
            raise InvalidRequest("gossip is already running")
        self._ping = ping_fn
        self._relay = relay_fn
        self._core.stalled(self._clock.monotonic() - self._stopped)
        self._perform([])

    async def stop(self) -> None:
        """Stops pinging, and waits for the cancelled pings to finish. Idempotent."""
        if self._ping is None:
            return
        self._ping = self._relay = None
        self._stopped = self._clock.monotonic()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        await cancel_all(list(self._pings))

    def receive_heartbeat(self, node_id: str, incarnation: int = 0) -> None:
        """Records a heartbeat from a node, and starts monitoring the node if it is unknown."""
        self.add_node(node_id)
        if node_id in self.nodes:
            self._mark_alive(node_id, incarnation, lambda boot, known: Probe(0, boot, known))

    def receive_suspect(self, node_id: str, from_node: str, incarnation: int) -> None:
        """Records that `from_node` suspects `node_id`. A suspicion about this node increases its `incarnation`, which
        its next heartbeats should carry."""
        if node_id != self.node_id and node_id not in self.nodes:
            return
        self.add_node(from_node)
        known = self._core.view.get(node_id)
        if node_id in self.nodes and incarnation >= known.incarnation:
            self.nodes[node_id].suspicions.add(from_node)
        claim = Claim(node_id, known.disk, known.boot, incarnation, MemberStatus.SUSPECT, from_node)
        self._perform(self._core.receive(from_node, Gossip([claim]), self._clock.monotonic()))

    # --- the driver of the failure detector

    def _roster(self) -> Roster:
        return Roster((name, "") for name in (self.node_id, *self.nodes))

    def _mark_alive(self, node_id: str, incarnation: int, answer: Callable[[int, int], Message]) -> None:
        """Marks a node as alive. Only a higher incarnation clears a suspicion, and pings carry none, so it is
        incremented here."""
        state = self.nodes[node_id]
        known = self._core.view.get(node_id)
        state.last_heartbeat = self._clock.wall_ms() / 1000
        state.suspicions.clear()
        incarnation = max(incarnation, known.incarnation + (known.status is not MemberStatus.ALIVE))
        message = answer(known.boot, incarnation)
        self._perform(self._core.receive(node_id, message, self._clock.monotonic()))
        state.incarnation = self._core.view.get(node_id).incarnation

    def _perform(self, effects: list[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, StatusChange):
                self._report(effect)
            elif self._ping is not None:
                self._send(effect, self._ping)
        if self._ping is not None and (self._timer is None or self._core.due < self._due):
            if self._timer is not None:
                self._timer.cancel()
            self._due = self._core.due
            delay_s = max(0.0, self._due - self._clock.monotonic())
            self._timer = asyncio.get_running_loop().call_later(delay_s, self._advance)

    def _advance(self) -> None:
        self._timer = None
        now = self._clock.monotonic()
        if now - self._due > STALL_S:
            self._core.stalled(now - self._due)
        self._perform(self._core.advance(now))

    def _report(self, report: StatusChange) -> None:
        state = self.nodes.get(report.node)
        status = _STATUS[report.status]
        if state is None:
            return
        state.status = status
        if status is NodeStatus.SUSPECT:
            state.suspect_time = self._clock.wall_ms() / 1000
            state.suspicions = state.suspicions or {self.node_id}
        elif status is NodeStatus.ALIVE:
            state.suspect_time = 0
        for callback in self._callbacks:
            try:
                callback(report.node, status)
            except Exception:  # noqa: BLE001  # a failing callback must not stop the failure detector
                _log.exception("a callback failed for the status of %s", report.node)

    def _send(self, effect: Send, ping: PingFunction) -> None:
        message = effect.message
        if isinstance(message, Probe):
            pinging = self._probe(ping, effect.to, effect.to, message.seq)
        elif isinstance(message, IndirectProbe) and self._relay is not None:
            pinging = self._probe(self._relay, effect.to, message.target, message.seq)
        else:
            if isinstance(message, IndirectProbe):
                now = self._clock.monotonic()
                self._perform(self._core.receive(effect.to, ProbeNack(message.seq), now))
            return
        task = asyncio.get_running_loop().create_task(pinging, name=f"ping {effect.to}")
        self._pings.add(task)
        task.add_done_callback(self._pings.discard)

    async def _probe(self, function: Callable[..., Awaitable[bool]], asked: str, target: str, seq: int) -> None:
        """Pings a node directly or through a relay, and reports the result to the failure detector."""
        names = (asked,) if asked == target else (asked, target)
        try:
            async with asyncio.timeout(self.gossip_interval):
                answered = await function(*names)
        except Exception as error:  # noqa: BLE001  # Any error counts as no answer.
            _log.debug("%s did not answer: %r", target, error)
            answered = False
        if answered and target in self.nodes:
            self._mark_alive(target, 0, lambda boot, known: ProbeAck(seq, boot, known))
        elif not answered and asked != target:
            self._perform(self._core.receive(asked, ProbeNack(seq), self._clock.monotonic()))
