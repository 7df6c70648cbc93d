"""Decides which incoming records a replica stores. A record never replaces a newer one (V2).

Records compare as bytes (V1), so the newer of two is the greater. Three rules reject even a newer record:

- V3: a new write's version must not be far ahead of this node's clock.
- G1: a record must not bring back a key that tombstone garbage collection has removed.
- R1: a key with an outstanding Paxos promise takes no plain record, and no register with a lower ballot.

For example, a replica that has version 7 of a key stores version 9, and acknowledges the same version 7 again without
writing. It answers version 5 with "superseded by 7", so that the coordinator can retry above 7.

Nothing here reads or writes the store. Rules such as (V2) are in design/protocol.md.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Collection, Iterable, Sequence
from operator import gt
from typing import Protocol, TypeAlias

import structlog

from agi.core.dht.errors import ClockSkew, StorageFull
from agi.core.dht.observability.metrics import Metrics
from agi.core.dht.protocol.formats.record import (
    FLAGS,
    HEADER,
    REGISTERED,
    THROUGH_CHECKSUM,
    TOMBSTONE,
    hlc_of,
    is_live,
    watermark_position,
)
from agi.core.dht.protocol.garbage.watermarks import Watermarks, is_dead_at
from agi.core.dht.protocol.hlc import HLC, from_ms, physical_ms
from agi.core.dht.protocol.registers.consensus import is_register, round_of
from agi.core.dht.protocol.wire.messages import FRESH, REPAIR
from agi.core.dht.runtime.clock import Clock
from agi.core.dht.runtime.throttle import Throttle

_log = structlog.get_logger("agi.core.dht.replica.merge")

LOWEST_REGISTER = REGISTERED.to_bytes(8, "big")
"""Records that were written through consensus (registers) sort above this, and plain records below."""

# Offsets in a record's header (protocol/formats/record.py).
_VERSION_END = 8
_FLAGS_END = 17


class OwnWrite(enum.Enum):
    """The kinds of write that this node initiates itself. Unlike other writes, they are accepted even below the
    tombstone garbage collection watermarks (G1)."""

    SWEEP = enum.auto()
    """Removes the values of expired records."""
    FILL = enum.auto()
    """Stores records streamed to this node during rebalancing. Unlike other writes, it is accepted even for a key with
    a Paxos round in progress (R1)."""


FETCHED_REPAIR = -1
"""The mode of a repair that this node requested after its last step of garbage collection, so that none of its records
has been reclaimed (G6). Peers cannot send it."""
REPAIR_MODES = (REPAIR, FETCHED_REPAIR)

Mode: TypeAlias = int | OwnWrite
"""The origin of a write to a replica: a new client write (FRESH), a repair (REPAIR, FETCHED_REPAIR), hinted handoff
(HINT), or the node itself (`OwnWrite`)."""
Superseded: TypeAlias = list[tuple[int, int]] | None
"""The index of each record that lost, and the version that a retry must exceed. None if no record lost."""


class MergeTarget(Protocol):
    """The state of a `Replica` that decides which records it may store."""

    promises: dict[bytes, bytes]
    watermarks: Watermarks
    token_of: Callable[[bytes], int]


class Merger:
    """Compares incoming records with those of one replica.

    Args:
        hlc: the node's hybrid logical clock. It observes every version that is merged.
        max_clock_skew_ms: how far a new version may be ahead of this node's clock (V3).
    """

    def __init__(self, replica: MergeTarget, hlc: HLC, clock: Clock, metrics: Metrics, max_clock_skew_ms: int) -> None:
        self._replica = replica
        self._hlc = hlc
        self._clock = clock
        self._metrics = metrics
        self._skew_ms = max_clock_skew_ms
        self._skew = from_ms(max_clock_skew_ms)
        self._skew_log_throttle = Throttle(1)

    def merge(
        self,
        mode: Mode,
        keys: list[bytes],
        records: list[bytes],
        headers: Sequence[bytes | None],
        want_live: bool,
    ) -> tuple[dict[bytes, bytes], list[bytes], Superseded, list[int] | None]:
        """Compares incoming records with the stored `headers`. Returns the records to store, the keys that are new, the
        records that lost to newer ones, and (if `want_live`) the indexes of keys that had a value. Raises ClockSkew,
        StorageFull."""
        if len(keys) == 1 and not want_live and not self._replica.promises:
            # Fast path: a plain record that is newer than the stored one, above the watermarks and within the skew.
            record = records[0]
            header = headers[0]
            is_newer = header is None or header < record[:_VERSION_END]
            if is_newer and self._replica.watermarks.mark <= record < LOWEST_REGISTER:
                newest = hlc_of(record)
                if newest <= self._hlc.last + self._skew:
                    self._hlc.observe(newest)
                    inserts = keys if header is None else []
                    return {keys[0]: record}, inserts, None, None

        # The clock observes the batch's newest version. A register has a ballot in that place, which is not a version.
        now_ms = self._clock.wall_ms()
        newest = hlc_of(max(records))
        has_registers = newest >= REGISTERED
        if has_registers:
            plain_records = (record for record in records if not is_register(record))
            newest = hlc_of(max(plain_records, default=b"\0" * HEADER))
        # Only a new write can be refused for its version (V3). Any other has been stored somewhere, and must spread.
        if mode == FRESH and newest > self._hlc.limit(now_ms, self._skew_ms):
            self._refuse_skew(records, headers, now_ms)
        self._hlc.observe(newest)

        live = None
        if want_live:
            live = [index for index, header in enumerate(headers) if is_live(header, now_ms)]

        # Some records are rejected even if they are newer: those below a watermark (G1) or a promise (R1).
        superseded: list[tuple[int, int]] = []
        rejected: Collection[int] = ()
        is_from_peer = isinstance(mode, int)
        if is_from_peer and (has_registers or min(records) < self._replica.watermarks.mark):
            rejected = self._below_watermarks(mode, keys, records, headers, superseded)
        promises = self._replica.promises
        if promises and mode is not OwnWrite.FILL and not promises.keys().isdisjoint(keys):
            rejected = self._below_promises(keys, records, superseded) | set(rejected)

        # Two common batches are stored whole, without a loop in Python. If a batch has a key twice, the last record
        # counts, provided that they are in order.
        merged = dict(zip(keys, records, strict=True))
        are_keys_distinct = len(merged) == len(keys)
        if not rejected and (are_keys_distinct or all(map(gt, records[1:], records))):
            if None not in headers:
                versions = [record[:_VERSION_END] for record in records]
                if all(map(gt, versions, headers)):  # type: ignore[arg-type]  # there is no None
                    return merged, [], None, live  # Every record has a higher version than the stored one.
            elif not any(headers):
                return merged, list(merged), None, live  # Every key is new.

        merged = {}
        inserts = []
        is_fresh = mode == FRESH
        for index, (key, record, header) in enumerate(zip(keys, records, headers, strict=True)):
            if index in rejected:
                continue
            current = merged.get(key, header)
            if current is None:
                inserts.append(key)
            elif current[THROUGH_CHECKSUM] == record[THROUGH_CHECKSUM]:
                continue  # The replica has this very record.
            elif is_fresh and current[:_FLAGS_END] == record[:_FLAGS_END]:
                continue  # A duplicate of the same write. Replicas may differ in a key's creation time.
            elif current > record or (is_fresh and current[:_VERSION_END] == record[:_VERSION_END]):
                # A tie loses too, because two writes must not share a version. The coordinator retries above it (V2).
                superseded.append((index, hlc_of(current)))
                continue
            merged[key] = record
        self._metrics.replica_superseded += len(superseded)
        return merged, inserts, superseded or None, live

    def _below_watermarks(
        self,
        mode: Mode,
        keys: list[bytes],
        records: list[bytes],
        headers: Sequence[bytes | None],
        superseded: list[tuple[int, int]],
    ) -> set[int]:
        """Returns the indexes of records that must be rejected because tombstone garbage collection has already passed
        their versions (protocol/garbage/watermarks.py). Adds those to retry to `superseded`. Raises StorageFull."""
        rejected = set()
        watermarks = self._replica.watermarks
        above_all_watermarks = watermarks.mark

        for index, (key, record, header) in enumerate(zip(keys, records, headers, strict=True)):
            if record >= above_all_watermarks and not is_register(record):
                continue

            watermark = watermarks.at(self._replica.token_of(key))
            version = watermark_position(hlc_of(record))
            if mode in REPAIR_MODES:
                # The close step itself needs repairs below `sealed`. Once closed, this replica had the record or a
                # newer one, so if the key is gone it was reclaimed. So was a register whose key is now plain.
                is_gone = header is None or (is_register(record) and not is_register(header))
                if not is_gone:
                    continue
                if version <= watermark.closed:
                    rejected.add(index)
                elif version <= watermark.reclaimed and mode == REPAIR:
                    # A value was either reclaimed or missed (G6). If it were ignored, it would count towards a quorum.
                    is_dead = record[FLAGS] & TOMBSTONE or is_dead_at(record, watermark.reclaimed)
                    if not is_dead:
                        raise StorageFull("a replica that was full has not fetched the values that it missed yet")
                    rejected.add(index)
            elif version <= watermark.sealed:
                rejected.add(index)
                # A hint is just dropped. A new write is retried above the watermark, unless it is already stored.
                is_stored = header is not None and header[:_FLAGS_END] == record[:_FLAGS_END]
                if mode == FRESH and not is_stored:
                    stored_version = 0 if header is None else hlc_of(header)
                    superseded.append((index, max(watermark.sealed, stored_version)))

        self._metrics.replica_below_floor += len(rejected)
        return rejected

    def _below_promises(self, keys: list[bytes], records: list[bytes], superseded: list[tuple[int, int]]) -> set[int]:
        """Returns the indexes of records that must be rejected because of an outstanding Paxos promise for their key:
        plain records, and consensus records with a lower ballot (R1, R2). Adds them to `superseded`."""
        rejected = set()
        for index, (key, record) in enumerate(zip(keys, records, strict=True)):
            promise = self._replica.promises.get(key, b"")
            if not promise:
                continue
            keeps_promise = is_register(record) and round_of(record) >= promise
            if not keeps_promise:
                superseded.append((index, hlc_of(promise)))  # A ballot sends the coordinator down the consensus path.
                rejected.add(index)
        return rejected

    def _refuse_skew(self, records: Iterable[bytes], headers: Iterable[bytes | None], now_ms: int) -> None:
        """Raises ClockSkew if a version is too far ahead both of this node's clock and of its key's stored version."""
        limit = self._hlc.limit(now_ms, self._skew_ms)
        for record, header in zip(records, headers, strict=True):
            version = hlc_of(record)
            if version <= limit:
                continue
            if header is not None and not is_register(header) and version <= hlc_of(header) + self._skew:
                continue  # The key's stored version is itself ahead of the clock.
            ahead_s = (physical_ms(version) - now_ms) / 1000
            if self._skew_log_throttle.allows(self._clock.monotonic()):
                _log.error("clock_skew_refused", ahead_s=ahead_s, max_clock_skew_ms=self._skew_ms)
            raise ClockSkew(
                f"the write's timestamp is {ahead_s:.1f} s ahead of this replica's clock; the limit is "
                f"{self._skew_ms} ms"
            )
