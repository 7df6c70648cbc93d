"""Tells the other nodes when this one is busy, so that its clients do not take it for dead.

To a client, a node that is working through a backlog is as silent as one that hangs. The node cannot reassure thousands
of clients, some of which it has not even accepted yet, but it can notify its peers, and clients ask those
(client/cluster/liveness.py). Only completed work causes a notice, so the notices stop when the node does.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections import deque

from agi.core.dht.errors import Overloaded, TransportError
from agi.core.dht.protocol.access import BUSY
from agi.core.dht.protocol.wire.messages import Query
from agi.core.dht.runtime.clock import Clock
from agi.core.dht.transport.codec import encode
from agi.core.dht.transport.peers import Peers

NOTICE_EVERY_S, NOTICE_LASTS_S = 0.25, 0.75
DELAY_S = 0.05
"""A node is busy if work waits this long for other work. The notice then precedes the first client's question."""
BURST, BURST_S = 16, 1.0
"""A node cannot see its listen backlog, so it also counts as busy if this many clients connect within this time."""
_NOTICE = encode(Query(0, BUSY, 0))


class BusyNodes:
    """Sends this node's notices, and remembers those of its peers."""

    def __init__(self, node_id: str, peers: Peers, clock: Clock) -> None:
        self._node_id = node_id
        self._peers = peers
        self._clock = clock
        self._noticed_at: dict[str, float] = {}
        self._arrivals: deque[float] = deque(maxlen=BURST)
        self._iteration_began: float | None = None

    def names(self) -> list[str]:
        """Returns the ids of the nodes that are busy now."""
        since = self._clock.monotonic() - NOTICE_LASTS_S
        self._noticed_at = {name: at for name, at in self._noticed_at.items() if at > since}
        return list(self._noticed_at)

    def take_notice(self, node_id: str) -> None:
        self._noticed_at[node_id] = self._clock.monotonic()

    def note_progress(self, queued_at: float) -> None:
        """Call this after finishing some work, while other work has been waiting since `queued_at`."""
        if self._clock.monotonic() - queued_at >= DELAY_S:
            self._notify()

    def note_client(self) -> None:
        """Call this after a client's handshake."""
        self.note_messages()
        self._arrivals.append(now := self._clock.monotonic())
        if len(self._arrivals) == BURST and now - self._arrivals[0] < BURST_S:
            self._notify()

    def note_messages(self) -> None:
        """Call this every few messages. One event loop iteration reads all links, and no timer fires meanwhile."""
        if self._iteration_began is None:
            self._iteration_began = self._clock.monotonic()
            asyncio.get_running_loop().call_soon(self._end_iteration, self._iteration_began)
        else:
            self.note_progress(self._iteration_began)

    def _end_iteration(self, began: float) -> None:
        self._iteration_began = None
        self.note_progress(began)

    def _notify(self) -> None:
        if self._clock.monotonic() < self._noticed_at.get(self._node_id, -math.inf) + NOTICE_EVERY_S:
            return
        self.take_notice(self._node_id)
        for peer in self._peers.connected.values():
            if peer.hello is not None and peer.hello.knows_busy_nodes:
                with contextlib.suppress(TransportError, Overloaded):
                    peer.send(_NOTICE)
