"""Runs watches on behalf of gRPC callers, and of the Redis port in a TLS cluster.

The node subscribes to all nodes, as a native client does for itself, and relays the events.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Mapping
from typing import Any

from agi.core.dht.errors import DHTError, NotReady, TimedOut
from agi.core.dht.node.components import NodeComponents
from agi.core.dht.protocol.timers import TICK_S
from agi.core.dht.protocol.wire.messages import Changes, Follow, Followed, Get, GetReply, Message, Took, Unfollow
from agi.core.dht.ring import Ring
from agi.core.dht.ring.transition import JointRing, JointSet
from agi.core.dht.transport.peers import Peer
from agi.core.dht.watch.inbox import Events
from agi.core.dht.watch.interfaces import FollowedNode, RangeListener
from agi.core.dht.watch.manager import WatchManager
from agi.core.dht.watch.ranges import of_key, of_prefix
from agi.core.dht.watch.reconcile import Sets

CHANGES_S = 20.0
"""How long a caller's request for the next watch events waits before it returns none."""
IDLE_S = 30.0
"""A watch is closed when it has not been polled for this long."""
HEAD_BYTES = 32
"""How many leading bytes of a value a polled watch event carries. They are enough to tell the value's Redis type."""
POLL_S = 1.0
"""How often the watches are checked against the current cluster members and connections, and idle ones are closed."""
NO_QUORUM_TIMEOUT_S = 5.0
"""After this long without a quorum, a node ends its watches, because it may be missing the other nodes' writes."""
EARLY_MS = 100
"""The tolerance for clock skew: a key that disappears up to this long before its expiry counts as expired."""

_PolledEventFields = tuple[str, bytes | None, int, bool, int]
"""The fields of `PolledEvent` in redis/engine/watches.py."""


class _Loopback:
    """Lets a watch subscribe to changes on this node as it does on other nodes, without a network connection. It stands
    in for the peer, the connection and the session."""

    peer = "this node"
    key = ("node", "this one", "")
    sees_transaction_state = True

    def __init__(self, watches: RelayedWatches, node_id: str) -> None:
        self.node_id = node_id
        self.links: list[Any] = [self]
        self._watches = watches

    def send(self, *link_and_message: Any) -> None:
        asyncio.get_running_loop().call_soon(self._watches.take_own, link_and_message[-1])


class _PolledEvents(Events):
    """Buffers the events of one watch until its caller polls for them. `at` is the time of the last poll."""

    def __init__(self, manager: WatchManager) -> None:
        super().__init__()
        self._manager = manager
        self._expiries: dict[str, int] = {}
        self.at = 0.0
        self.most = manager.intervals.ready_max

    def on_change(self, key: bytes, version: int, value: bytes | None) -> None:
        """Records a change and tracks the key's expiry time, without which an expiry would later look like
        a deletion."""
        name = key.decode(errors="replace")
        before = self._expiries.pop(name, 0)
        if value is not None:
            expires_ms = self._manager.expiry_of(self, key)
        else:
            expires_ms = before if before <= self._manager.clock.wall_ms() + EARLY_MS else 0
        if expires_ms:
            self._expiries[name] = expires_ms
        super().on_change(key, version, value)

    def take_event_fields(self) -> _PolledEventFields:
        name, value, version, is_complete = self.take()
        expires_ms = self._expiries.get(name, 0)
        if value is None and name.encode() not in self._waiting:
            self._expiries.pop(name, None)
        return name, value and value[:HEAD_BYTES], version, is_complete, expires_ms


class RelayedWatches:
    """The key watches that this node runs on behalf of gRPC callers, the Redis port and the console.

    Attributes:
        watch_manager: subscribes to changes on all nodes for these watches.
    """

    def __init__(self, node: NodeComponents) -> None:
        self._node = node
        self._own: Any = _Loopback(self, node.node_id)
        self._ticks = False
        self._asked: dict[int, _PolledEvents] = {}
        self.watch_manager = WatchManager(self, node.clock, itertools.count(1).__next__)

    def open(
        self, start: bytes, end: bytes, listener: RangeListener, timeout_s: float, *, exempt: bool = False
    ) -> None:
        """Starts a watch of a key range, like `WatchManager.open`. Raises Overloaded."""
        self.watch_manager.open(start, end, listener, timeout_s, exempt=exempt)
        if not self._ticks:
            self._ticks = True
            self._node.own(self._tick(), "watches of callers")

    async def changes(self, number: int, what: bytes) -> list[_PolledEventFields]:
        """Returns the next events of a watch, waiting up to CHANGES_S for one (protocol/access.py, CHANGES).

        The caller picks `number` to identify the watch. The first call starts it on the key or prefix in `what`. The
        events carry only the first bytes of each value. Raises Overloaded, Unavailable.
        """
        asked = self._asked.get(number)
        if asked is None:
            asked = _PolledEvents(self.watch_manager)
            self.open(*(of_key if what[:1] == b"=" else of_prefix)(what[1:]), asked, CHANGES_S)
            self._asked[number] = asked
        asked.at = self._node.clock.monotonic()
        try:
            await asked.wait(lambda: len(asked) > 0, CHANGES_S)
        except TimedOut:
            return []
        except DHTError:
            del self._asked[number]
            raise
        events = [asked.take_event_fields() for _ in range(len(asked))]
        if asked.clear_full_if_drained():
            self.watch_manager.resume(asked)
        return events

    def _close_idle(self, now: float) -> None:
        for number, asked in list(self._asked.items()):
            if asked.at < now - IDLE_S:
                self.watch_manager.close(asked)
                del self._asked[number]

    async def _tick(self) -> None:
        clock = self._node.clock
        looked_at = 0.0
        connected_at = clock.monotonic()
        while len(self.watch_manager):
            now = clock.monotonic()
            if now > looked_at + POLL_S:
                looked_at = now
                self._close_idle(now)
                if not (reason := self._node.no_quorum_reason):
                    connected_at = now
                elif now > connected_at + NO_QUORUM_TIMEOUT_S:
                    self.watch_manager.end(NotReady(f"{self._node.node_id} is cut off: {reason}"))
                self.watch_manager.wake_all()
            self.watch_manager.tick(now)
            await asyncio.sleep(TICK_S)
        self._ticks = False

    def end(self) -> None:
        """Ends all watches, so that their callers fail over to other nodes."""
        self.watch_manager.end(NotReady(f"{self._node.node_id} is stopping: watch at another node"))

    # --- messages

    def take(self, peer: Peer, message: Changes | Followed) -> None:
        if peer.links:
            self.watch_manager.take(peer, peer.links[0], message)

    def take_own(self, message: Message) -> None:
        """Handles a watch message (a subscription, an acknowledgement or changes) that this node sent to itself."""
        own = self._own
        feeds = self._node.feeds
        if isinstance(message, Follow):
            feeds.follow(own, own, message)
        elif isinstance(message, Took):
            feeds.took(own, own, message)
        elif isinstance(message, Unfollow):
            feeds.unfollow(own, own, message)
        elif isinstance(message, Changes | Followed):
            self.watch_manager.take(own, own, message)

    # --- the cluster interface of watch/interfaces.py

    @property
    def nodes(self) -> Mapping[str, FollowedNode]:
        return {self._node.node_id: self._own, **self._node.peers.all}

    @property
    def factor(self) -> int:
        return self._node.known_topology.factor

    @property
    def replica_count(self) -> int:
        topology = self._node.known_topology
        return 1 if topology.lost else topology.replica_count

    @property
    def ring(self) -> Ring | JointRing | None:
        return None if self._node.known_topology.lost else self._node.ring

    def need(self, name: str) -> None:
        """Would connect to the named node for a watch, but does nothing, because a node is already connected to all its
        peers."""

    def is_at(self, epoch: int) -> bool:
        return epoch == self._node.epoch

    def now_ms(self) -> int:
        return self._node.clock.wall_ms()

    def replicas(self, key: bytes) -> Sets | None:
        names = self._node.ring.replicas(key) if self._node.ring is not None else None
        return names.quorum_sets if isinstance(names, JointSet) else names and (names,)

    def read(self, request: Get) -> bool:
        if self._node.coordinator is None:
            return False

        def answer(reply: Message) -> None:
            assert isinstance(reply, GetReply)
            asyncio.get_running_loop().call_soon(self.watch_manager.take_read, reply)

        get = self._node.held.prefetching(self._node.coordinator.get)
        get(request, answer, f"watch:{request.id}")
        return True
