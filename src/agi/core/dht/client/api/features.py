"""Refuses a new feature until all nodes are upgraded (protocol/features.py)."""

from __future__ import annotations

from agi.core.dht.client.api.admin.status import fetch_topology
from agi.core.dht.client.core.base import ClientCore
from agi.core.dht.protocol.features import Feature


async def require(core: ClientCore, feature: Feature) -> None:
    """Raises OlderNode unless all nodes have this feature. Once they do, the check sends no request."""
    if core.live().cluster.topology.get("revision", 0) < feature.revision:
        # The last node may have been upgraded since the client's last poll.
        feature.check((await fetch_topology(core)).get("revision", 0))
