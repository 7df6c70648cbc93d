"""Sends a client's requests to the wait queues of locks, and ends those that wait at the wrong coordinator.

That is a coordinator that has stopped responding, or a substitute for one that is back. One task checks for all the
requests at a node, so a waiter needs no timer of its own for that.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any

from agi.core.dht.client.cluster.remote_node import Remote
from agi.core.dht.client.core.base import ClientCore
from agi.core.dht.client.core.session import ClientSession
from agi.core.dht.client.timing import LOCK_PING_S
from agi.core.dht.errors import DHTError, Unavailable, from_wire
from agi.core.dht.protocol.registers.locks import LEAVE_QUEUE
from agi.core.dht.protocol.timers import TICK_S
from agi.core.dht.protocol.wire.messages import LockWait, LockWaitReply
from agi.core.dht.transport.base import Link


@dataclass(slots=True, eq=False)
class _OpenRequest:
    request: LockWait
    limit: asyncio.Timeout
    ended_because: str = ""

    def end(self, reason: str) -> None:
        if not self.ended_because:
            self.ended_because = reason
            self.limit.reschedule(0)


class LockWaits:
    """The LockWait requests of one client.

    Args:
        spawn: runs a named task until it ends or the client closes.
    """

    def __init__(self, core: ClientCore, spawn: Callable[[Coroutine[Any, Any, None], str], object]) -> None:
        self._core = core
        self._spawn = spawn
        self._queued_at: dict[str, Link] = {}
        """The link over which each waiter last joined a wait queue."""
        self._open: dict[Remote, dict[bytes, dict[_OpenRequest, None]]] = {}
        """The unanswered requests, by coordinator and key. Each coordinator here has a task that checks it."""

    async def ask(self, request: LockWait, timeout: float) -> LockWaitReply:
        """Sends a request to its key's coordinator. Raises DHTError."""
        session = self._core.live()
        node = session.cluster.decider(request.key)
        if node is None:
            raise session.cluster.unreachable_error()
        link = node.links[0]
        if request.timeout_ms:
            self._queued_at[request.waiter] = link
        if node not in self._open:
            self._open[node] = {}
            self._spawn(self._check_coordinator(session, node), f"check {node.node_id}")

        by_key = self._open[node]
        waiting = _OpenRequest(request, asyncio.timeout(None))
        by_key.setdefault(request.key, {})[waiting] = None
        try:
            async with waiting.limit:
                reply = await session.requests.call(link, node.node_id, request, timeout)
        except TimeoutError:
            if not waiting.ended_because:
                raise
            raise Unavailable(f"the lock's coordinator, {node.node_id}, {waiting.ended_because}") from None
        finally:
            del by_key[request.key][waiting]
            if not by_key[request.key]:
                del by_key[request.key]

        assert isinstance(reply, LockWaitReply)
        if reply.error is not None:
            raise from_wire(*reply.error)
        return reply

    def leave(self, key: bytes, waiter: str) -> None:
        """Takes a waiter out of its wait queue."""
        link = self._queued_at.pop(waiter, None)
        if link is not None:
            with contextlib.suppress(DHTError):  # The node then skips this waiter when its turn has passed.
                link.send(LockWait(0, LEAVE_QUEUE, key, 0, waiter))

    def forget(self, waiter: str) -> None:
        """Forgets a waiter that has acquired its lock, which its coordinator has already removed."""
        self._queued_at.pop(waiter, None)

    async def _check_coordinator(self, session: ClientSession, node: Remote) -> None:
        clock = self._core.clock
        by_key = self._open[node]
        ping_at = clock.monotonic() + LOCK_PING_S
        try:
            while by_key:
                await asyncio.sleep(min(max(TICK_S, ping_at - clock.monotonic()), LOCK_PING_S))
                is_due = bool(by_key) and clock.monotonic() >= ping_at
                if is_due and session.dispatcher.liveness.should_leave(node, ping_at, patience_s=math.inf):
                    for requests in by_key.values():
                        for waiting in requests:
                            waiting.end("has stopped responding")
                self._end_misplaced(session, node)
                ping_at = max(ping_at, node.heard + LOCK_PING_S, node.busy_until)
        finally:
            del self._open[node]

    def _end_misplaced(self, session: ClientSession, node: Remote) -> None:
        """Ends the waits at a substitute whose coordinator is back, because only that one sees the releases."""
        keys = list(self._open[node])
        coordinators = session.cluster.coordinators()
        if not keys or node not in coordinators:  # At a node that is silent for a moment, waiters keep their places.
            return
        for decider, indexes in session.cluster.shares(keys, coordinators, decided=True).items():
            if decider is node:
                continue
            for index in indexes:
                for waiting in self._open[node][keys[index]]:
                    self.leave(keys[index], waiting.request.waiter)
                    waiting.end("has been replaced")
