"""On-demand anti-entropy repair. The client starts a repair on one node at a time and polls its progress."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Sequence
from typing import TYPE_CHECKING, Any, cast

from agi.core.dht.client.core.session import ClientSession
from agi.core.dht.errors import DHTError, InvalidRequest, Overloaded

if TYPE_CHECKING:
    from agi.core.dht.results import RepairReport

POLL_S = 0.1
POLL_FAILURES_MAX = 20
"""The client gives up on a node after this many consecutive failed polls."""
TOKENS = 1 << 64


async def run_repairs(
    session: ClientSession,
    names: Sequence[str],
    tokens: tuple[int, int] | None,
    on_progress: Callable[[str, dict[str, Any]], object] | None,
    lose_data: bool,
) -> dict[str, RepairReport]:
    """Repairs the nodes one at a time and returns the final report of each. Raises InvalidRequest."""
    key = b""
    if tokens is not None:
        first, last = tokens
        if not 0 <= first <= last < TOKENS:
            raise InvalidRequest(f"a token range must satisfy 0 <= first <= last < 2^64; got {first}-{last}")
        key = first.to_bytes(8, "big") + last.to_bytes(8, "big")
    unknown = sorted(set(names) - session.cluster.nodes.keys())
    if unknown:
        raise InvalidRequest(f"there is no node {unknown[0]!r} in the cluster")
    states: dict[str, RepairReport] = {}
    for name in names:
        try:
            states[name] = await _repair(session, name, "give_up" if lose_data else "repair", key, on_progress)
        except DHTError as error:
            states[name] = {"error": str(error)}
    return states


async def _repair(
    session: ClientSession,
    name: str,
    what: str,
    key: bytes,
    on_progress: Callable[[str, dict[str, Any]], object] | None,
) -> RepairReport:
    async for state in poll_states(session, name, what, key, "repair_state"):
        if on_progress is not None:
            on_progress(name, state)
    return cast("RepairReport", state)


async def poll_states(
    session: ClientSession, name: str, what: str, key: bytes, poll: str
) -> AsyncGenerator[dict[str, Any]]:
    """Starts a long job on a node with the query `what`, polls it with the query `poll`, and yields each state until
    the job is no longer running. Raises DHTError."""
    state: dict[str, Any] = await session.query(name, what, key)
    yield state
    failures = 0
    while state["running"]:
        await asyncio.sleep(POLL_S)
        try:
            state = await session.query(name, poll)
        except Overloaded:
            continue
        except DHTError:
            failures += 1
            if failures >= POLL_FAILURES_MAX:
                raise
        else:
            failures = 0
            yield state
