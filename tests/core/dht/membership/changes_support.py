"""Fills a cluster, disturbs its membership changes, and checks where its keys are."""

from __future__ import annotations

from collections.abc import MutableMapping
from typing import Any

from cluster import Cluster
from waiting import until

from agi.core.dht.client import DHTClient
from agi.core.dht.protocol.swim.view import GONE
from agi.core.dht.protocol.wire.messages import Message
from agi.core.dht.protocol.wire.node_messages import (
    ArcListReply,
    ArcSumsReply,
)
from agi.core.dht.types import Consistency

KEYS = [f"key:{number}" for number in range(120)]
HASTY = {
    "dht.health.heartbeat_interval_ms": 50,
    "dht.health.probe_timeout_ms": 20,
    "dht.health.failure_threshold": 1,
    "dht.health.suspicion_mult": 1,
    "dht.health.suspicion_max_mult": 1,
}


async def filled(cluster: Cluster, *, coordinated: bool = False) -> DHTClient:
    """Returns a client that has put every key."""
    client = await cluster.client(coordinated=coordinated)
    await client.put_many({key: key.encode() for key in KEYS}, consistency=Consistency.ALL)
    return client


def placed(cluster: Cluster) -> bool:
    """Whether all present replicas of every key hold the same record."""
    for key in KEYS:
        held = cluster.held(key)
        records = {held[i] for i in cluster.holders(key)}
        if len(records) != 1 or None in records:
            return False
    return True


def blocked(src: str, dst: str, message: Message) -> tuple[float, ...] | None:
    """A rule that blocks record listings, so that no membership change can complete."""
    return () if isinstance(message, ArcListReply | ArcSumsReply) else None


async def away(cluster: Cluster, *indexes: int) -> None:
    """Waits until all running nodes see these as dead or stopped."""
    names = [f"n{i}" for i in indexes]
    await until(lambda: all(node.detector.status(name) in GONE for node in cluster.living() for name in names))


def events(logs: list[MutableMapping[str, Any]], name: str) -> list[MutableMapping[str, Any]]:
    return [line for line in logs if line["event"] == name]
