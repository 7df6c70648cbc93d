"""A node's periodic work: request deadlines, abandoned consensus rounds, unacknowledged watches and statistics.

It runs every TICK_S while there is traffic. An idle node wakes only when work is due, because it may share its cores
with a computation that every wake-up disturbs.
"""

from __future__ import annotations

import asyncio

from agi.core.dht.node.components import NodeComponents
from agi.core.dht.node.isolation import IsolationWatch
from agi.core.dht.node.stats import NodeStats
from agi.core.dht.protocol.timers import TICK_S

IDLE_S = 1.0
"""The longest that an idle node sleeps between runs of its periodic work. It is shorter than the time after which an
unfinished consensus round counts as abandoned (replica/acceptor.py)."""
LATE_S = 0.001
"""A margin added to each sleep, because event loop timers can fire slightly early."""


class PeriodicTasks:
    def __init__(self, node: NodeComponents, stats: NodeStats, isolation: IsolationWatch) -> None:
        self._node = node
        self._stats = stats
        self._nap: asyncio.Future[None] | None = None
        self._requests = -1
        self._isolation = isolation

    async def run(self) -> None:
        """Runs the node's periodic work, such as timing out requests and sampling statistics, until cancelled."""
        node = self._node
        now = self._node.clock.monotonic()
        while True:
            due = max(now, self._due(now)) + LATE_S  # A timer slot may already have started.
            await self._sleep(due - now)
            now = node.clock.monotonic()
            node.metrics.loop_lag.observe(max(0.0, now - due))
            node.stall.sample(now)
            self._stats.tick(now)
            self._isolation.tick(now)
            node.feeds.tick(now)
            node.indexes.tick(now)
            if node.coordinator is not None:
                node.coordinator.advance(now)
                node.coordinator.proposer.finish_abandoned()

    def _due(self, now: float) -> float:
        """Returns the monotonic time at which the periodic work should next run: soon if the node has traffic,
        otherwise when the next deadline or statistics snapshot is due."""
        node = self._node
        metrics = self._node.metrics
        before = self._requests
        self._requests = metrics.replica_reads + metrics.replica_writes
        if self._requests != before or node.acceptor.promises or self._isolation.is_in_doubt:
            return now + TICK_S
        until = min(now + IDLE_S, max(now, self._stats.due))
        return until if node.coordinator is None else node.coordinator.sleep(until, self._wake)

    async def _sleep(self, seconds: float) -> None:
        loop = asyncio.get_running_loop()
        nap = self._nap = loop.create_future()
        timer = loop.call_later(max(0.0, seconds), self._wake)
        try:
            await nap
        finally:
            timer.cancel()

    def _wake(self) -> None:
        if self._nap is not None and not self._nap.done():
            self._nap.set_result(None)
