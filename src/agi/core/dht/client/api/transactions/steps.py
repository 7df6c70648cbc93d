"""Sends the steps of a client's transactions, and cleans up after them."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Awaitable

from agi.core.dht.client.core import record_reads
from agi.core.dht.client.core.base import ClientCore
from agi.core.dht.protocol.registers import step_ops
from agi.core.dht.protocol.registers.consensus import COMMIT_ALL
from agi.core.dht.protocol.wire.messages import Op, OpResult
from agi.core.dht.runtime.call_clock import CallClock, LateTimers
from agi.core.dht.transactions.attempt import RESOLVE_TIMEOUT_S, Attempt
from agi.core.dht.transactions.groups import GroupQueue
from agi.core.dht.transactions.known_versions import KnownVersions
from agi.core.dht.transactions.steps import forget, ignore_errors

FORGET_S = 0.05
"""Commit records are removed after this delay, so that one operation can remove several."""
DEFERRED_S = 0.5
DEFERRED_RECORDS = 8
"""With `defers_cleanup` the client waits this much longer, unless an anchor has gathered this many records."""
CLOSING_S = 1.0
VALIDATE_S = 0.03
"""The time allowed for validating read-only keys, or ten times the write latency if that is longer."""


class ClientSteps:
    """Connects transaction attempts (transactions/attempt.py) to the cluster, and owns their background cleanup."""

    def __init__(self, core: ClientCore) -> None:
        self._core = core
        self.monotonic = core.clock.monotonic
        self.late_timers = LateTimers()
        self._cleanup_tasks: set[asyncio.Future[None]] = set()
        """Cleanup tasks of transactions that have already returned to their callers."""
        self._resolved: dict[bytes, list[bytes]] = {}
        """The transactions whose intents are all resolved, by anchor key."""
        self._must_forget = asyncio.Event()
        self._known = KnownVersions()
        self.groups = GroupQueue(self, self.new_attempt, locks_at_once=core.adapter_options.groups_lock_at_once)

    def new_attempt(
        self, min_since: int, until: float, clock: CallClock | None = None, fence: tuple[bytes, int] | None = None
    ) -> Attempt:
        now, write_s = self._core.pace()
        return Attempt(self, max(min_since, now), until, max(VALIDATE_S, 10 * write_s), fence, self._known, clock)

    def operate(self, op: Op, seconds: float) -> Awaitable[OpResult]:
        if op.kind != COMMIT_ALL or op.tx is None:
            return self._core.try_execute(op, _round_down(seconds), counted=False)
        return self._commit_all(op, step_ops.written_keys_of(op), seconds)

    async def _commit_all(self, op: Op, written: list[bytes], seconds: float) -> OpResult:
        try:
            return await self._core.try_execute(op, _round_down(seconds), counted=False)
        finally:
            for cache in self._core.caches:  # The batch names only the anchor (C1).
                cache.wrote(written)

    def read(self, keys: list[bytes], seconds: float) -> Awaitable[list[bytes | None]]:
        return self._core.read_quorum_many(keys, _round_down(seconds), counted=False)

    async def read_summaries(self, keys: list[bytes], seconds: float) -> list[bytes | None]:
        return await record_reads.read_quorum_summaries(self._core, keys, _round_down(seconds))

    def read_together(self, keys: list[bytes], seconds: float) -> Awaitable[tuple[list[bytes | None], bool]]:
        return record_reads.read_together(self._core, keys, _round_down(seconds), is_step=True)

    async def last_version(self, key: bytes, seconds: float) -> tuple[int, bool]:
        return await record_reads.last_version(self._core, key, _round_down(seconds), counted=False)

    def one_round_replica_count(self, keys: list[bytes]) -> int:
        cluster = self._core.live().cluster
        if not cluster.steady:
            return 0
        if cluster.ring is not None and len({frozenset(cluster.ring.replicas(key)) for key in keys}) > 1:
            return 0
        return cluster.replica_count

    def share_coordinator(self, keys: list[bytes]) -> bool:
        cluster = self._core.live().cluster
        return cluster.ring is None or len({*map(cluster.decider, keys)}) == 1

    def later(self, steps: Awaitable[None]) -> asyncio.Future[None]:
        task = asyncio.ensure_future(ignore_errors(steps))
        self._cleanup_tasks.add(task)
        task.add_done_callback(self._cleanup_tasks.discard)
        return task

    def on_intents_resolved(self, anchor: bytes, name: bytes) -> None:
        if not self._resolved:
            self.later(self._forget_resolved())
        self._resolved.setdefault(anchor, []).append(name)
        if len(self._resolved[anchor]) >= DEFERRED_RECORDS:
            self._must_forget.set()

    async def _forget_resolved(self) -> None:
        await asyncio.sleep(FORGET_S)
        if self._core.adapter_options.defers_cleanup:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(DEFERRED_S):
                    await self._must_forget.wait()
        self._must_forget.clear()
        past = self._resolved
        self._resolved = {}
        await asyncio.gather(
            *(self.operate(forget(anchor, names), RESOLVE_TIMEOUT_S) for anchor, names in past.items())
        )

    async def close(self) -> None:
        """Waits briefly for recent transactions to resolve their intents. The nodes resolve any that remain."""
        self._must_forget.set()
        if self._cleanup_tasks:
            await asyncio.wait(self._cleanup_tasks, timeout=CLOSING_S)
        for task in self._cleanup_tasks:
            task.get_loop().call_soon(task.cancel)  # A group that is cancelled before it starts would tell no member.


def _round_down(seconds: float) -> float:
    """Shortens a timeout by at most a ninth, because only calls with equal timeouts share a batch."""
    fraction, exponent = math.frexp(seconds)
    return math.ldexp(math.floor(fraction * 16) / 16, exponent)
