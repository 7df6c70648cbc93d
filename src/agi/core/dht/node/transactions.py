"""Runs the client side of the commit protocol in a node, for its gRPC callers and its console."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Collection
from contextlib import suppress

from agi.core.dht.coordinator.consensus import decided
from agi.core.dht.errors import StorageFull, TimedOut, VersionConflict
from agi.core.dht.node.components import NodeComponents
from agi.core.dht.protocol.registers.commit_all import DECLINED
from agi.core.dht.protocol.registers.consensus import COMMIT_ALL, READ_NAME, READ_VALUE
from agi.core.dht.protocol.registers.transaction_terms import NewValue, ReadValue
from agi.core.dht.protocol.wire.messages import Op, OpResult
from agi.core.dht.transactions.attempt import RESOLVE_TIMEOUT_S, Attempt
from agi.core.dht.transactions.steps import Conflict, ValidationTimeout, forget, ignore_errors

VALIDATE_S = 0.1
"""The time allowed for validating keys that were read but not written."""


class NodeSteps:
    """Gives a transaction access to the replicas through this node's coordinator."""

    def __init__(self, node: NodeComponents, receipt_key: bytes | None = None) -> None:
        self._node = node
        self._receipt_key = receipt_key
        self._proposer = node.ready_coordinator().proposer

    def monotonic(self) -> float:
        return self._node.clock.monotonic()

    async def operate(self, op: Op, seconds: float) -> OpResult:
        # A fencing token would keep the receipt's tombstone from being reclaimed (L5).
        if op.fence is not None and self._receipt_key is not None:
            if op.kind == COMMIT_ALL:
                return DECLINED
            if op.key == self._receipt_key:
                op.fence = None
        return await self._proposer.operate(op, seconds)

    async def read(self, keys: list[bytes], seconds: float) -> list[bytes | None]:
        results = await asyncio.gather(*(self.operate(Op(READ_NAME, key, READ_VALUE), seconds) for key in keys))
        return [decided(result).record for result in results]

    async def read_summaries(self, keys: list[bytes], seconds: float) -> list[bytes | None]:
        return await self.read(keys, seconds)

    async def read_together(self, keys: list[bytes], seconds: float) -> tuple[list[bytes | None], bool]:
        return await self.read(keys, seconds), False

    async def last_version(self, key: bytes, seconds: float) -> tuple[int, bool]:
        result = decided(await self.operate(Op(READ_NAME, key, READ_VALUE), seconds))
        return result.version, result.record is not None

    def one_round_replica_count(self, keys: list[bytes]) -> int:
        return len(self._proposer.requests.replicas(keys[0]))  # Its own coordinator declines the rest at no cost.

    def share_coordinator(self, keys: list[bytes]) -> bool:
        return True  # This node coordinates every step.

    def later(self, steps: Awaitable[object]) -> None:
        self._node.own(ignore_errors(steps), "transaction")

    def on_intents_resolved(self, anchor: bytes, name: bytes) -> None:
        self.later(self.operate(forget(anchor, [name]), RESOLVE_TIMEOUT_S))


async def commit_if_unchanged(
    node: NodeComponents,
    reads: dict[bytes, int],
    writes: dict[bytes, NewValue],
    timeout_s: float,
    fence: tuple[bytes, int] | None = None,
    receipt_key: bytes | None = None,
    *,
    is_resumed: bool = False,
) -> None:
    """Atomically applies the writes if every key of `reads` still has that version. Raises VersionConflict or another
    DHTError.

    Args:
        receipt_key: the key among them that records the outcome of a gRPC call.
        is_resumed: whether an earlier attempt may have left its intents.
    """
    since = node.hlc.tick(node.clock.wall_ms())
    steps = NodeSteps(node, receipt_key)
    until = steps.monotonic() + timeout_s

    async def commit(
        min_since: int, locked: Collection[bytes], validate_s: float = VALIDATE_S, loads: bool = False
    ) -> None:
        attempt = Attempt(steps, max(since, min_since), until, validate_s, fence)
        if loads:
            await attempt.load([key for key in writes if reads.get(key)])
        await attempt.lock_keys(locked)

        for key, version in reads.items():
            if attempt.seen.setdefault(key, ReadValue(version, None)).version != version:
                attempt.release()
                raise Conflict

        try:
            await attempt.finish(writes)
        except ValidationTimeout as timeout:  # The caller could only send the same request again.
            if timeout.__cause__ is not None and not isinstance(timeout.__cause__, TimeoutError):
                raise timeout.__cause__ from None
            if attempt.left_s <= 0 or not writes:
                raise TimedOut("the transaction timed out; nothing was written") from None
            # Lock the reads too, or transactions that read each other's written keys would deadlock again (X8).
            await commit(min_since, {*reads, *writes}, 4 * validate_s)
        except StorageFull:  # Without their old values, the keys that the caller has read count as new data (S3).
            if loads or locked:
                raise
            await commit(min_since, (), loads=True)

    try:
        try:
            await commit(0, ())
        except Conflict as conflict:
            has_blind_writes = not writes.keys() <= reads.keys()
            if not has_blind_writes and conflict.min_since <= since and not is_resumed:
                raise
            # The caller's reads may all be current: the conflict may concern another key, a `since` that is too low for
            # an absent key, or an earlier attempt's intent. Such a write waits for its turn instead.
            await commit(conflict.min_since, writes)
    except Conflict:
        if fence is not None:  # The caller learns something about the keys, so fence them as a read would (L3).
            reader = Attempt(steps, since, until, VALIDATE_S, fence)
            reader.seen = {key: ReadValue(reads.get(key, 0), None) for key in reads | writes if key != receipt_key}
            with suppress(Conflict):
                await reader.finish({})
        raise VersionConflict("the transaction conflicted with a concurrent write; read the keys again") from None
