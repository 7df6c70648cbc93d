"""Idempotency keys, with which a gRPC caller may repeat a write at any node.

The cluster keeps a *receipt* for each key: a register under a reserved key, which expires. An attempt claims the
receipt before it writes, and stores its result there before it replies. A retry therefore finds one of three states:

- No receipt. Nothing has run, so this is the first attempt.
- A result, which it returns.
- A claim. It takes the receipt over, so that the earlier attempt can no longer store a result, and resumes the write.

A resumed write must not take effect twice. Operations on keys have the same ids in each attempt, and the receipt keeps
their lower version bound (R4). A transaction writes the receipt's result as one of its keys.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Awaitable, Callable
from functools import partial

import msgspec
import xxhash
from google.protobuf.message import Message

from agi.core.dht.coordinator.consensus import decided
from agi.core.dht.errors import DHTError, InvalidRequest, TimedOut, Unavailable, VersionConflict, to_wire
from agi.core.dht.node.node import ClusterNode
from agi.core.dht.proto import dht_pb2 as pb
from agi.core.dht.protocol.formats.record import HEADER
from agi.core.dht.protocol.hlc import physical_ms
from agi.core.dht.protocol.registers.consensus import (
    IF_ABSENT,
    IF_VERSION,
    MOVE_AFTER_S,
    NAME_BYTES,
    PUT,
    READ_NAME,
    READ_VALUE,
    REMOVE,
    name_of,
)
from agi.core.dht.protocol.registers.slot_table import Slot
from agi.core.dht.protocol.space import DELETE_RECEIPT_MARK, RECEIPT_PREFIX
from agi.core.dht.protocol.wire.messages import Op, OpResult, WireError
from agi.core.dht.runtime.decoders import msgpack_decoder
from agi.core.dht.types import Consistency

RECEIPT_TTL_MS = 600_000
"""How long after an attempt its retries are still recognized."""
IDEMPOTENCY_KEY_BYTES_MAX = 128
PROBE_INTERVAL_S = 0.01
"""The interval between a resumed write's probes. Fewer than HISTORY_OPS other operations may run on a key in this time,
or they hide the write's outcome."""
_NO_VERSION = 1
"""A version that no key has."""


class Receipt(msgspec.Struct, array_like=True):
    """The stored state of an idempotency key.

    Attributes:
        digest: a hash of the request, to detect a key that is reused for another.
        since: a lower bound on the versions of all the request's writes.
        response: the type name and the bytes of the response, once the write has succeeded.
        refusal: the error and the key's version, once the write has been definitively refused.
        mark: DELETE_RECEIPT_MARK if the request only deletes, so that a full store accepts the receipt.
        slot: the slot in which every attempt adds the request's jobs (node/grpc/additions.py).
    """

    digest: bytes
    since: int
    response: tuple[str, bytes] | None = None
    refusal: tuple[WireError, int] | None = None
    mark: bytes = b""
    slot: Slot | None = None

    @property
    def is_final(self) -> bool:
        return self.response is not None or self.refusal is not None

    def replay(self) -> Message:
        """Returns the stored response, or raises the stored error."""
        if self.refusal is not None:
            decided(OpResult(self.refusal[1], error=self.refusal[0]))
        assert self.response is not None
        response: Message = getattr(pb, self.response[0]).FromString(self.response[1])
        return response


_decode = msgpack_decoder(Receipt)


class Claim:
    """One attempt's claim on the receipt of an idempotency key.

    Attributes:
        version: the receipt's version when this attempt claimed it.
        resumed: whether an earlier attempt had claimed it, and so may have written.
        began_us: a time before the claim, on the node's `boottime_us` clock.
    """

    def __init__(
        self,
        node: ClusterNode,
        user: str,
        idempotency_key: str,
        digest: bytes,
        timeout_ms: int,
        *,
        deletes: bool = False,
        slot: Slot | None = None,
    ) -> None:
        if (size := len(idempotency_key.encode())) > IDEMPOTENCY_KEY_BYTES_MAX:
            raise InvalidRequest(f"idempotency_key must be at most {IDEMPOTENCY_KEY_BYTES_MAX} bytes; got {size}")
        self._node = node
        self._id = xxhash.xxh3_128_hexdigest(msgspec.msgpack.encode((user, idempotency_key)))
        self._until = node.clock.monotonic() + timeout_ms / 1000
        self.key = RECEIPT_PREFIX + self._id.encode()
        mark = DELETE_RECEIPT_MARK if deletes else b""
        self.receipt = Receipt(digest, node.hlc.tick(node.clock.wall_ms()), mark=mark, slot=slot)
        self.version = 0
        self.resumed = False
        self.began_us = int(node.clock.boottime() * 1e6)

    @property
    def left_ms(self) -> int:
        return max(1, int(1000 * (self._until - self._node.clock.monotonic())))

    @property
    def age_s(self) -> float:
        """An upper bound on the time since the first attempt began, on any node's clock."""
        age_ms = self._node.clock.wall_ms() - physical_ms(self.receipt.since)
        return (age_ms + self._node.config.versions.max_clock_skew_ms) / 1000

    async def is_only_attempt(self) -> bool:
        """Returns whether no other attempt has claimed the receipt so far."""
        return not self.resumed and await self._is_held()

    async def _is_held(self) -> bool:
        return (await self._operate(Op(READ_NAME, self.key, READ_VALUE))).version == self.version

    def name(self, place: int) -> bytes:
        """Returns the id of the request's operation at index `place`. All attempts get the same id until the receipt
        expires."""
        return name_of(self._id, self.receipt.since, place)

    async def take(self) -> None:
        """Claims the receipt, unless it already has a result. Raises InvalidRequest if it belongs to another
        request."""
        new = self.receipt
        while self._node.clock.monotonic() < self._until:
            try:
                self.version = await self._store(self.receipt, RECEIPT_TTL_MS + self.left_ms)
                return
            except VersionConflict:
                found = await self._operate(Op(READ_NAME, self.key, READ_VALUE))
            self.resumed = found.record is not None
            self.receipt, self.version = (_decode(found.record[HEADER:]), found.version) if found.record else (new, 0)
            if self.receipt.digest != new.digest:
                raise InvalidRequest("this idempotency_key belongs to another request: use a new key for each write")
            if self.receipt.is_final:
                return
        raise TimedOut("timed out claiming the idempotency key")

    def final_receipt(self, response: Message) -> Receipt:
        """Returns the final receipt for this response."""
        return msgspec.structs.replace(self.receipt, response=(response.DESCRIPTOR.name, response.SerializeToString()))

    def refused(self, error: DHTError) -> Receipt:
        """Returns the final receipt for an error which proves that no attempt has written."""
        version = error.version if isinstance(error, VersionConflict) else 0
        return msgspec.structs.replace(self.receipt, refusal=(to_wire(error), version))

    async def finish(self, final: Receipt) -> bool:
        """Stores the result. Returns False if that failed, or if a later attempt has taken over."""
        if not self.receipt.is_final:
            try:
                await self._store(final, RECEIPT_TTL_MS)
            except DHTError:
                return False
        # Throttle, so that garbage collection keeps up with receipts.
        if (coordinator := self._node.coordinator) is not None:
            await asyncio.sleep(coordinator.updates.delay_s([Op(b"", self.key, PUT)], self.left_ms / 2000))
        return True

    async def apply(self, ops: list[Op], run: Callable[[list[Op]], Awaitable[list[OpResult]]]) -> list[OpResult]:
        """Runs operations and returns their results. Each takes effect at most once across all attempts."""
        for place, op in enumerate(ops):
            op.name = self.name(place)
            op.since = self.receipt.since
            op.retry = self.resumed
        results = await self._wait_out_first_attempt(ops, run) if self.resumed else {}
        if left := [op for op in ops if op.name not in results]:
            results.update(zip([op.name for op in left], await run(left), strict=True))
        return [results[op.name] for op in ops]

    async def remove(self, versions: dict[bytes, int], timeout_ms: int) -> int:
        """Deletes keys that this attempt has listed with these versions, and returns how many existed. Raises DHTError.

        A retry may list other keys, so operation ids would not help. Instead, each delete is conditional on a version
        that the key had while this attempt still had the claim. So it cannot delete a value written after a retry.
        """
        proposer = self._node.ready_coordinator().proposer
        removed = 0
        self._until = self._node.clock.monotonic() + timeout_ms / 1000
        needs_all = self._node.config.replication.write_consistency == Consistency.ALL

        while versions:
            if not await self._is_held():
                raise Unavailable("a later attempt has taken over")

            ops = [
                Op(secrets.token_bytes(NAME_BYTES), key, REMOVE, IF_VERSION, b"", at, needs_all=needs_all)
                for key, at in versions.items()
            ]
            results = await asyncio.gather(*(proposer.operate(op, self.left_ms / 1000) for op in ops))

            versions = {}
            for op, result in zip(ops, results, strict=True):
                try:
                    removed += decided(result).number
                except VersionConflict as conflict:
                    if conflict.version:
                        versions[op.key] = conflict.version
        return removed

    async def _wait_out_first_attempt(
        self, ops: list[Op], run: Callable[[list[Op]], Awaitable[list[OpResult]]]
    ) -> dict[bytes, OpResult]:
        """Waits until the request's first attempt can no longer start its operations without checking for a retry
        (MOVE_AFTER_S). Returns the results of the operations that the first attempt has executed, by id.

        Meanwhile it polls with probes: writes that have an operation's id and a false condition. A probe returns either
        the operation's recorded result or a conflict with the key's version. After a conflict, even a recorded one, the
        operation can only take effect above that version. So `op.since` is raised to that version, which keeps other
        writes during the wait from hiding the operation's outcome.
        """
        node = self._node
        results = dict[bytes, OpResult]()
        age_ms = node.clock.wall_ms() - physical_ms(self.receipt.since) - node.config.versions.max_clock_skew_ms
        until = node.clock.boottime() + MOVE_AFTER_S - max(0, age_ms) / 1000
        while ops and node.clock.boottime() < until:
            if node.clock.monotonic() >= self._until:
                raise TimedOut("timed out waiting for an earlier attempt")
            probe = partial(Op, kind=PUT, condition=IF_VERSION, version=_NO_VERSION, retry=True)
            probes = [probe(op.name, op.key, since=op.since, needs_all=op.needs_all) for op in ops]
            for op, result in zip(ops, await run(probes), strict=True):
                if result.error is not None and result.error[0] == VersionConflict.code:
                    op.since = max(op.since, result.version)
                else:
                    results[op.name] = result
            if ops := [op for op in ops if op.name not in results]:
                await asyncio.sleep(PROBE_INTERVAL_S)
        return results

    async def _store(self, receipt: Receipt, ttl_ms: int) -> int:
        condition = IF_VERSION if self.version else IF_ABSENT
        value = msgspec.msgpack.encode(receipt)
        op = Op(secrets.token_bytes(NAME_BYTES), self.key, PUT, condition, value, self.version, ttl_ms=ttl_ms)
        return (await self._operate(op)).version

    async def _operate(self, op: Op) -> OpResult:
        return decided(await self._node.ready_coordinator().proposer.operate(op, self.left_ms / 1000))
