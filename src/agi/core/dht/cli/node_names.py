"""Resolves a node argument, which may be a node id (as shown by `status`) or an address."""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING

from agi.core.dht.errors import InvalidAddress, InvalidRequest
from agi.core.dht.types import parse_address

if TYPE_CHECKING:
    from agi.core.dht.client import SyncDHTClient

QUERY_TIMEOUT_S = 3.0
LOOPBACK = ("localhost", "127.0.0.1", "::1")
SHOWN_MAX = 20


def node_ids(client: SyncDHTClient, given: list[str]) -> list[str]:
    """Resolves ids or addresses to node ids. Raises InvalidRequest, listing the members, if one is unknown."""
    known = {member["node_id"]: member["address"] for member in client.topology()["members"]}
    return [name if name in known else _node_id_at(name, known) for name in given]


def node_id(client: SyncDHTClient, given: str) -> str:
    return node_ids(client, [given])[0]


def _node_id_at(given: str, known: dict[str, str]) -> str:
    """Returns the id of the member at an address, from the topology or else by querying the address."""
    with contextlib.suppress(InvalidAddress):  # Not an address, so the user meant a node id.
        wanted = _normalize_address(given)
        found = [name for name, address in known.items() if _normalize_address(address) == wanted]
        if len(found) == 1:
            return found[0]
        from agi.core.dht.cli.node_queries import node_at

        name, advertised = node_at(given, QUERY_TIMEOUT_S)
        if known.get(name) == advertised:  # Another cluster may use the same ids.
            return name
    shown = [name if name == address else f"{name} ({address})" for name, address in known.items()]
    more = f" and {len(shown) - SHOWN_MAX} more" if len(shown) > SHOWN_MAX else ""
    raise InvalidRequest(
        f"there is no node {given!r} in the cluster: its members are {', '.join(shown[:SHOWN_MAX])}{more}"
    )


def _normalize_address(address: str) -> tuple[str, int]:
    host, port = parse_address(address)
    return (LOOPBACK[0] if host in LOOPBACK else host.lower()), port
