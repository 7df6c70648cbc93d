"""What a watcher's subscriptions need from their host and their listeners, and their settings."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Protocol

from agi.core.dht.errors import DHTError
from agi.core.dht.protocol.wire.messages import (
    Get,
)
from agi.core.dht.ring import Ring
from agi.core.dht.ring.transition import JointRing
from agi.core.dht.transport.base import Link
from agi.core.dht.watch.reconcile import Sets


@dataclass(frozen=True, slots=True)
class WatchIntervals:
    """Timing and buffer settings for watches.

    Attributes:
        check_s: how often the client checks that each node is still serving the watch.
        took_s: the maximum delay before the client acknowledges a batch of changes.
        spares: whether a node that lost its state for a watch may skip resending all keys if the other nodes missed
            nothing.
        ready_max: the events buffered for a slow application. The rest wait at the nodes, which store only keys.
    """

    check_s: float = 15.0
    took_s: float = 2.0
    spares: bool = True
    ready_max: int = 1024


class FollowedNode(Protocol):
    """A node that a watcher can subscribe to.

    Attributes:
        links: the open links to it, if any.
    """

    node_id: str
    links: list[Link]


class View(Protocol):
    """What a watch needs from its client or node: the cluster's members, each key's replicas, and a way to read
    keys."""

    @property
    def nodes(self) -> Mapping[str, FollowedNode]: ...

    @property
    def factor(self) -> int: ...

    @property
    def replica_count(self) -> int:
        """How many replicas every key is known to have, which may be just one. Joining nodes do not count."""

    @property
    def ring(self) -> Ring | JointRing | None:
        """The ring that maps keys to replicas. It is None while nodes are lost, and may be None if every node has every
        key."""

    def need(self, name: str) -> None:
        """Requests a connection to a node that has no links."""

    def is_at(self, epoch: int) -> bool:
        """Whether a node at this topology epoch assigns keys to the same replicas as this watcher does."""

    def now_ms(self) -> int:
        """Returns the time by which the nodes expire records."""

    def replicas(self, key: bytes) -> Sets | None:
        """Returns a key's replica sets (two while its ownership is moving), or None if they are unknown."""

    def read(self, request: Get) -> bool:
        """Sends a read to a coordinator, or returns False. The reply goes to `WatchManager.take_read`."""


class RangeListener(Protocol):
    """The callbacks through which a watch delivers the changes in its key range."""

    @property
    def full(self) -> bool:
        """Whether the listener's buffer is full, so that delivery must pause."""

    def on_change(self, key: bytes, version: int, value: bytes | None) -> None: ...

    def complete(self) -> None:
        """Called once the initial snapshot of the watched range has been delivered."""

    def caught_up(self, since: float) -> None:
        """Called once every write acknowledged before `since`, by this client's clock, has been delivered."""

    def failed(self, error: DHTError) -> None:
        """The watch failed; no further events follow."""
