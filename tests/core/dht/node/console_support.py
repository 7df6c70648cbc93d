"""Queries a node's console."""

from __future__ import annotations

from typing import Any

import msgspec
from cluster import CLOCK, Cluster

from agi.core.dht.node.http.console import Console
from agi.core.dht.node.http.console_source import NodeSource
from agi.core.dht.node.http.server import PageRequest

LOCAL = {"host": "localhost:9000"}


async def _ask(console: Console, path: str, query: str = "", headers: Any = LOCAL, peer: str = "127.0.0.1") -> Any:
    answer = await console(PageRequest(path, query, headers, peer))
    assert answer is not None
    return answer.status, msgspec.json.decode(answer.body)


def _console(cluster: Cluster, place: int = 0) -> Console:
    return Console(NodeSource(cluster.node(place)), CLOCK)
