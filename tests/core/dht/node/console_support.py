"""Queries a node's console."""

from __future__ import annotations

from typing import Any
from urllib.parse import urlencode

import msgspec
from cluster import CLOCK, Cluster

from agi.core.dht.cli.commands.console import ClientBackend
from agi.core.dht.node.http.console import Console
from agi.core.dht.node.http.console_source import NodeSource, Source
from agi.core.dht.node.http.server import PageRequest
from agi.core.dht.protocol.access import Principal
from agi.core.dht.protocol.roles import Role, RoleCommand, pack

LOCAL = {"host": "localhost:9000"}
OWN_PAGE = {"host": "localhost", "x-agi-dht-console": "1", "sec-fetch-site": "same-origin"}


async def _ask(console: Console, path: str, query: str = "", headers: Any = LOCAL, peer: str = "127.0.0.1") -> Any:
    answer = await console(PageRequest(path, query, headers, peer))
    assert answer is not None
    return answer.status, msgspec.json.decode(answer.body)


def _console(cluster: Cluster, place: int = 0) -> Console:
    return Console(NodeSource(cluster.node(place)), CLOCK)


class Page:
    """Makes the requests of the console's own page, as `who`."""

    def __init__(self, source: Source, who: Principal | None = None) -> None:
        self._console = Console(source, CLOCK)
        self._who = who

    async def get(self, name: str, status: int = 200, **query: object) -> Any:
        return await self._send(self._console, name, status, query)

    async def post(self, name: str, status: int = 200, **query: object) -> Any:
        return await self._send(self._console.answer_post, name, status, query)

    async def job(self, queue: str, name: str) -> Any:
        return (await self.get("jobs", queue=queue, job=name))["jobs"][0]

    async def _send(self, handler: Any, name: str, status: int, query: Any) -> Any:
        answer = await handler(PageRequest(f"/console/{name}", urlencode(query), OWN_PAGE, "127.0.0.1", self._who))
        assert answer.status == status, answer.body
        return msgspec.json.decode(answer.body)


async def page_of(cluster: Cluster, server: str = "node") -> Page:
    """Returns the page that a node serves, or the `agi-dht console` command."""
    return Page(NodeSource(cluster.node(0)) if server == "node" else ClientBackend(await cluster.client()))


async def restricted_page(cluster: Cluster, reads: tuple[str, ...], writes: tuple[str, ...] = ()) -> Page:
    """Returns a node's page for a user whose role has these prefixes."""
    command = pack(RoleCommand("set", "few", Role(reads, writes, ())))
    await (await cluster.client())._core.live().query("n0", "access", command)
    return Page(NodeSource(cluster.node(0)), Principal("dht", "user", "ann", ("few",)))
