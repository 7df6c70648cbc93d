"""Resolves host names without blocking the event loop."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import threading
from ipaddress import ip_address

from agi.core.dht.errors import ConnectFailed
from agi.core.dht.runtime.tasks import resolve
from agi.core.dht.types import format_address, parse_address

RESOLVE_TIMEOUT_S = 2.0


class Resolver:
    """A DNS resolver that coalesces concurrent lookups of the same address. Each lookup runs in its own daemon thread,
    because it can block for half a minute if no name server responds. It then delays neither other lookups nor process
    exit."""

    def __init__(self) -> None:
        self._in_flight: dict[str, asyncio.Future[list[str]]] = {}

    async def resolve(self, address: str, timeout_s: float = RESOLVE_TIMEOUT_S) -> list[str]:
        """Returns `host:port` for each address of the host, in the system's order. Raises ConnectFailed,
        InvalidAddress."""
        host, port = parse_address(address)
        with contextlib.suppress(ValueError):
            ip_address(host)
            return [address]
        lookup = self._in_flight.get(address)
        if lookup is None:
            loop = asyncio.get_running_loop()
            lookup = self._in_flight[address] = loop.create_future()
            lookup.add_done_callback(lambda done: self._ended(address, done))
            threading.Thread(target=_look_up, args=(loop, lookup, host, port), name="look-up", daemon=True).start()
        try:
            async with asyncio.timeout(timeout_s):
                return await asyncio.shield(lookup)
        except TimeoutError:
            raise ConnectFailed(f"timed out resolving {host} after {timeout_s:g} s: check the name server") from None

    def _ended(self, address: str, lookup: asyncio.Future[list[str]]) -> None:
        del self._in_flight[address]
        if not lookup.cancelled():
            lookup.exception()  # Mark it as retrieved, in case the caller timed out.


def _look_up(loop: asyncio.AbstractEventLoop, lookup: asyncio.Future[list[str]], host: str, port: int) -> None:
    """Runs in a thread: resolves the host with a blocking call, and completes `lookup` on the event loop."""
    found: list[str] = []
    error: Exception | None = None
    try:
        places = (str(info[4][0]) for info in socket.getaddrinfo(host, port, type=socket.SOCK_STREAM))
        found = list(dict.fromkeys(format_address(place, port) for place in places if "%" not in place))
    except (OSError, UnicodeError) as failure:
        error = ConnectFailed(f"{host} has no address: {getattr(failure, 'strerror', None) or failure}")
    else:
        if not found:
            error = ConnectFailed(f"{host} has only link-local addresses: specify an address that all nodes can reach")

    with contextlib.suppress(RuntimeError):  # The loop may have closed in the meantime.
        loop.call_soon_threadsafe(resolve, lookup, found, error)
