"""Tells clients when this node has lost contact with all of its peers, so that they choose other coordinators.

Such a node still answers reads and pings, and its links take seconds to time out. Its clients could not tell it from a
healthy node at which their calls wait for a lock.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable
from itertools import islice

from agi.core.dht.errors import Overloaded, TransportError
from agi.core.dht.node.components import NodeComponents
from agi.core.dht.protocol.wire.messages import ISOLATED_NOTICE, REJOINED_NOTICE, Ping, QueryReply
from agi.core.dht.transport.codec import encode

QUIET_TICKS = 8
"""How long the peers may ignore requests and pings. It counts ticks, so that a pause of this process does not count."""
PINGED_PEERS = 8
REPEAT_S = 0.5
"""How often the notice is repeated, for clients that have connected since."""
_PING = encode(Ping())


class IsolationWatch:
    def __init__(self, node: NodeComponents, notify_clients: Callable[[QueryReply], None]) -> None:
        self._notify_clients = notify_clients
        self._node = node
        self._heard_at = self._notified_at = -math.inf
        self._quiet_ticks = 0

    @property
    def is_in_doubt(self) -> bool:
        """Whether `tick` must be called every TICK_S."""
        coordinator = self._node.coordinator
        if self._quiet_ticks >= QUIET_TICKS:
            return False
        return self._quiet_ticks > 0 or (coordinator is not None and coordinator.busy)

    def tick(self, now: float) -> None:
        topology = self._node.topology
        peers = self._node.peers.usable.values()
        if topology is None or not (self._quiet_ticks or self.is_in_doubt):
            return
        heard_at = max([link.last_heard() for peer in peers for link in peer.links], default=-math.inf)
        if heard_at > self._heard_at or topology.replica_count == 1:  # No other node could serve a key's only replica.
            if self._quiet_ticks >= QUIET_TICKS:
                self._notify_clients(QueryReply(0, REJOINED_NOTICE))
            self._heard_at = heard_at
            self._quiet_ticks = 0
            return
        self._quiet_ticks += 1
        if self._quiet_ticks < QUIET_TICKS:
            for peer in islice(peers, PINGED_PEERS):
                with contextlib.suppress(TransportError, Overloaded):
                    peer.send(_PING)
        elif now >= self._notified_at + REPEAT_S:
            self._notified_at = now
            self._notify_clients(QueryReply(0, ISOLATED_NOTICE))
