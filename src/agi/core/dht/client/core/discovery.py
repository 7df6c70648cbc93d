"""Cluster discovery: asks each seed address in turn for the member list, then connects to the members."""

from __future__ import annotations

import asyncio

from agi.core.dht.client.cluster.diagnose import diagnose_address
from agi.core.dht.client.core.session import ClientSession
from agi.core.dht.errors import (
    ClientClosed,
    ConnectFailed,
    DHTError,
    InvalidAddress,
    LinkClosed,
    OlderNode,
    Overloaded,
    ProtocolMismatch,
    StorageError,
)
from agi.core.dht.local_mode.address import SCHEME
from agi.core.dht.transport.base import CONNECT_TIMEOUT_S

HANDSHAKE_SHARE = 0.6
"""The fraction of the remaining time allowed for the first handshake with an address. Many other services never reply
to our hello, and the rest of the time is enough to identify them."""
MEMBER_WAIT_S = 1.0
"""How long discovery waits for unresponsive members."""


class NoCurrentNode(OlderNode, ConnectFailed):
    """An address is served either by a node that is too old or by another gRPC service. The client cannot tell which,
    so this error has both types."""


async def find(session: ClientSession, addresses: list[str], deadline: float, *, identify: bool) -> None:
    """Fetches the member list from the first address that responds, and connects to the members. If they are
    unreachable, their addresses may be changing, so the list is fetched again.

    Raises ConnectFailed, or the error that a node returned. Raises InvalidAddress or ProtocolMismatch without waiting
    for the deadline if every address is wrong.

    Args:
        identify: probe an address that is not a node, to report what listens there (client/cluster/diagnose.py).
    """
    session.cluster.given = addresses
    error: DHTError = ConnectFailed(f"{addresses[0]} was not reached in time")
    last_errors: dict[str, DHTError] = {}
    found: dict[str, DHTError] = {}
    wrong: dict[str, DHTError] = {}
    while len(wrong) < len(set(addresses)):
        for address in addresses:
            if address in wrong:
                continue
            remaining = deadline - session.clock.monotonic()
            if remaining <= 0:
                raise error
            try:
                async with asyncio.timeout(remaining):
                    try:
                        greet_s = min(CONNECT_TIMEOUT_S, remaining * (1 if address in found else HANDSHAKE_SHARE))
                        await session.topology.learn(address, greet_s)
                    except (ConnectFailed, LinkClosed) as failure:
                        if identify and address not in found and not address.startswith(SCHEME):
                            last_errors[address] = found[address] = failure  # A fallback, in case the probe times out.
                            found[address] = await diagnose_address(address) or failure
                        # The same error object may be raised repeatedly, and its traceback would grow each time.
                        raise found.get(address, failure).with_traceback(None) from None
            except TimeoutError:
                # The deadline interrupted this attempt, so an earlier error is more informative.
                error = last_errors.get(address) or ConnectFailed(f"{address} did not answer in time")
            except OlderNode as failure:
                error = wrong[address] = NoCurrentNode(failure.message)
            except (InvalidAddress, ProtocolMismatch) as failure:  # Another address may still work.
                error = wrong[address] = failure
            except DHTError as failure:
                if not failure.retryable or isinstance(failure, StorageError):
                    raise
                last_errors[address] = error = failure
            else:
                if await _wait_for_links(session, deadline):
                    session.start()
                    return
                error = _unreachable_error(address, session.connections.failure())
            if session.closed:
                raise ClientClosed("the client was closed while connecting")
        await asyncio.sleep(min(0.1, max(0.0, deadline - session.clock.monotonic())))
    raise error


def _unreachable_error(address: str, why: Exception | None) -> DHTError:
    if isinstance(why, Overloaded):  # The nodes are up, but at their connection limit.
        return why
    return ConnectFailed(f"the members listed by {address} could not be reached" + (f": {why}" if why else ""))


async def _wait_for_links(session: ClientSession, deadline: float) -> bool:
    """Waits for the first links to come up. Skips nodes that fail, and waits only briefly for unresponsive ones."""
    clock = session.clock
    wait_until = min(deadline, clock.monotonic() + MEMBER_WAIT_S)
    while clock.monotonic() < wait_until and not session.closed:
        session.connections.link_enough()
        if session.cluster.up and session.connections.all_tried:
            return True
        await asyncio.sleep(0.005)
    return bool(session.cluster.up)
