"""A custom role, and the requests that change roles."""

from __future__ import annotations

from agi.core.dht.client import DHTClient
from agi.core.dht.protocol.roles import (
    Role,
    RoleCommand,
    Table,
    pack,
    table_of,
)

AGENT = Role(("skill:", "agent:{user}:"), ("agent:{user}:",), ("agent:{user}:",))


async def _order(client: DHTClient, order: RoleCommand, node: str = "n0") -> Table:
    return table_of(await client._core.live().query(node, "access", pack(order)))
