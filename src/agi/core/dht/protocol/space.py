"""Decides which writes a full store admits (S1).

Every write is reduced to a `SpaceDemand`, whatever path it takes, and `admit` alone judges it:

    the write                                     needs
    frees space, and stores little or nothing     nothing
    replaces or moves data                        room in the part of the reserve that deletes can spare
    adds data                                     room below the store's limit

A write is judged by the work that it belongs to. A worker's lease, for example, is a new key, but no job can be
completed without it. The writes of a transaction are judged by their sum.

Rule numbers such as S1 refer to design/protocol.md.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import NamedTuple, Protocol

from msgspec.structs import replace

from agi.core.dht.errors import UNREADABLE, StorageCorrupt
from agi.core.dht.protocol.formats.chunked_list import is_moved
from agi.core.dht.protocol.formats.record import FLAGS, HELD, SHRUNK, TOMBSTONE
from agi.core.dht.protocol.formats.vectors import DEFINITIONS, definition_of
from agi.core.dht.protocol.registers.consensus import (
    FORGET,
    PROBE,
    QUEUE,
    RATE_LIMIT,
    READ_VALUE,
    REMOVE,
    RESOLVE,
    STREAM,
    TRY_ABORT,
    State,
    is_register,
    state_of,
)
from agi.core.dht.protocol.registers.operations import apply
from agi.core.dht.protocol.registers.queues import CHECK_ROOM, GROUPS_MARK, adds_inline_jobs, job_of, pack
from agi.core.dht.protocol.registers.streams import is_trimming
from agi.core.dht.protocol.wire.messages import Op
from agi.core.dht.types import LOCK_PREFIX

RECEIPT_PREFIX = b"\xffreceipt:"
"""The start of the reserved keys that store the results of gRPC writes (node/grpc/receipts.py)."""
DELETE_RECEIPT_MARK = b"\0deletes\0"
"""Occurs in the receipt of a delete."""
KEY_OVERHEAD = 240
"""The bytes that a key takes besides its name and its value."""
SMALL_BYTES = 4096
"""The most that a write may store and still count as freeing space. A disk regains the old space only later, so a
larger write counts as moving data."""
IGNORED_GROWTH_BYTES = 16
"""A value that grows by no more than this, as a counter does, counts as replaced."""
_CHECK_ROOM = pack(CHECK_ROOM)
"""The command by which a queue asks whether its store is full."""
_CHECKED_ROOM = 5 * 1024 * 1024
"""That command's demand: a little more than the largest job."""

_QUEUE_KEY = re.compile(
    rb"queue:[^:]+:(?:~(?:high|normal|low):)?(head\Z|~tickets\Z|~paused\Z|~poller\Z|~?[a-z-]+(?=:))"
)
_COMPLETION_MARK = re.compile(rb"queue:[^:]+:job-done:")
_WORKER_KEY_KINDS = frozenset(
    b"worker worker-bell job-done job-failed job-relay job-retry job-spared ~claim ~paused ~poller ~tickets".split()
)
"""The kinds of key that are written to take, finish and hold back jobs (queues/keys.py)."""
_REDIS_PART_PREFIXES = (b"resp:node:", b"resp:piece:")
"""The keys of a large Redis collection's parts begin with one of these."""
_REDIS_MANIFEST = re.compile(rb"\0agi\.dht\.redis\x01[HSZLx]")
"""The start of a large Redis collection's manifest (parts/redis_trees.py)."""


class SpaceDemand(NamedTuple):
    """What a write asks of a store.

    Attributes:
        growth: the bytes by which the data grows, once the work that the write belongs to is done.
        size: the bytes that the write stores now. On a disk they take new space even if the data shrinks.
    """

    growth: int
    size: int

    @property
    def frees_space(self) -> bool:
        return self.growth < 0 and self.size <= SMALL_BYTES

    @property
    def adds(self) -> bool:
        return self.growth > IGNORED_GROWTH_BYTES

    def without(self, stored: SpaceDemand) -> SpaceDemand:
        """Returns what is left of a transaction's demand once the part `stored` has been written. If the whole
        transaction adds data, the remainder also counts as adding data, so that both are admitted by the same rule."""
        growth = self.growth
        if self.adds:
            remaining = self.growth - max(stored.growth, 0)
            growth = max(remaining, IGNORED_GROWTH_BYTES + 1)
        return SpaceDemand(growth, self.size - stored.size)


FREES_SPACE = SpaceDemand(-1, 0)
"""The demand of a write that counts as freeing space, whatever its size."""


class SpaceLimits(Protocol):
    """The two checks of a store that `admit` uses (storage/base.py). Each raises StorageFull."""

    def check_room(self, growth: int) -> None: ...

    def check_reserve(self, growth: int, size: int) -> None: ...


def admit(store: SpaceLimits, demands: Iterable[SpaceDemand], *, are_copies: bool = False, queued: int = 0) -> None:
    """Raises StorageFull unless the store admits all of these writes.

    Args:
        are_copies: the cluster has already admitted the writes, and this replica must store them to agree with the
            others. They may use the reserve even if they add data.
        queued: the bytes that were admitted earlier, and have not reached the store yet.
    """
    limited = [demand for demand in demands if not demand.frees_space]
    if not limited:
        return
    growth, size = _sum(limited)
    if not are_copies and any(demand.adds for demand in limited):
        store.check_room(max(growth, 1) + queued)
    else:
        store.check_reserve(growth, size + queued)


def _sum(demands: list[SpaceDemand]) -> SpaceDemand:
    return SpaceDemand(sum(demand.growth for demand in demands), sum(demand.size for demand in demands))


def demand_of_change(key: bytes, old: bytes | None, new: bytes | None) -> SpaceDemand:
    """Returns the demand of changing a key's value. None stands for an absent key."""
    if new is None:
        return FREES_SPACE if old is None else SpaceDemand(-_stored_bytes(key, old), 0)

    size = _stored_bytes(key, new)
    if (queue_key := _QUEUE_KEY.match(key)) is not None:
        kind = queue_key[1]
        # Only producers create a head record or an idempotency key, and workers then record their progress there.
        records_progress = kind in (b"head", b"job-key") and old is not None
        if kind in _WORKER_KEY_KINDS or records_progress:
            return FREES_SPACE
        if kind == b"~state" and old is not None and size <= SMALL_BYTES:
            return FREES_SPACE  # A submitted job starts, ends or is cancelled.
        if kind == b"~state" and old is not None and is_moved(new.removeprefix(GROUPS_MARK)):
            return SpaceDemand(-1, size)  # A large join ends, and its origin replaces its gate (J21).
        if kind == b"~edge":
            return SpaceDemand(0, size)  # It belongs to a job that was admitted.
        if _moves_jobs(kind, new):
            return SpaceDemand(-1, size)
    elif key.startswith(RECEIPT_PREFIX) and (old is not None or DELETE_RECEIPT_MARK in new):
        return FREES_SPACE  # It belongs to a delete, or records the result of a write that was admitted.
    elif key.startswith(DEFINITIONS) and old is not None and _drops_collection(new):
        return FREES_SPACE
    elif key.startswith(LOCK_PREFIX):
        return SpaceDemand(0, size)  # A lock is temporary, and its holder may be about to delete.
    elif key.startswith(_REDIS_PART_PREFIXES) and is_moved(new):
        # One removal may rewrite many parts, so none counts as small.
        return SpaceDemand(-1, max(size, SMALL_BYTES + 1))
    elif old is not None and _is_moved_manifest(new):
        return SpaceDemand(min(len(new) - len(old), -1), size)  # It records which members were removed or delivered.

    growth = size if old is None else len(new) - len(old)
    return SpaceDemand(growth, size)


def _is_moved_manifest(value: bytes) -> bool:
    """Whether a value is the manifest of a large Redis collection, and is marked as adding no data."""
    manifest = _REDIS_MANIFEST.match(value)
    return manifest is not None and is_moved(value[manifest.end() :])


def _stored_bytes(key: bytes, value: bytes) -> int:
    return KEY_OVERHEAD + len(key) + len(value)


def _drops_collection(definition: bytes) -> bool:
    try:
        return definition_of(definition).dropping
    except StorageCorrupt:
        return False


def _moves_jobs(kind: bytes, value: bytes) -> bool:
    """Whether a write to a queue's key only moves jobs from other keys, which are deleted next (Q3). `kind` is the part
    of the key that says what it stores."""
    if kind == b"job-later":
        try:
            return is_moved(value) or job_of(value).tries > 0  # A retry, as opposed to a new job with a delay.
        except UNREADABLE:
            return False
    return kind in (b"job-cancelled", b"job-dead", b"~closed") or (
        kind in (b"piece", b"job-outbox") and is_moved(value)
    )


def demand_of_transaction(changes: Iterable[tuple[bytes, bytes | None, bytes | None]]) -> SpaceDemand:
    """Returns the demand of changes that are committed together, each given as (key, old value, new value)."""
    demands = {key: demand_of_change(key, old, new) for key, old, new in changes}
    growth, size = _sum(list(demands.values()))
    if any(demand.adds for demand in demands.values()):
        return SpaceDemand(growth, size)
    # Several counters may each gain a digit. Completing a job frees more than that.
    completes_job = any(_COMPLETION_MARK.match(key) for key in demands)
    growth_max = -1 if completes_job else IGNORED_GROWTH_BYTES
    return SpaceDemand(min(growth, growth_max), size)


def demand_of_record(key: bytes, stored: bytes | None, record: bytes) -> SpaceDemand:
    """Returns the demand of replacing a stored record with another. Raises StorageCorrupt."""
    if is_deletion(record):
        return FREES_SPACE
    before = state_of(stored)
    after = state_of(record)
    new = _values(after)
    if is_register(record):  # Reads and the later steps of a transaction write the same values again.
        new = [value for value in new if value not in _values(before)]
    if not new:
        return FREES_SPACE
    return demand_of_change(key, before.value, max(new, key=len))


def is_deletion(record: bytes) -> bool:
    """Whether a record contains no value, not even in a write intent."""
    return bool(record[FLAGS] & (TOMBSTONE | SHRUNK)) and not record[FLAGS] & HELD


def _values(state: State) -> list[bytes]:
    """Returns all values that a state stores: the current one, its intent's, and the one that a rollback restores."""
    values = [state.value]
    if state.intent is not None:
        values.append(state.intent.value)
    if state.link is not None and state.link.undo is not None:
        values.append(state.link.undo.value)
    return [value for value in values if value is not None]


def growth_bound(op: Op) -> int:
    """Returns, without reading the key, the most that an operation can add. It is 0 if it stores no value."""
    if op.kind in (READ_VALUE, REMOVE, RESOLVE, TRY_ABORT, FORGET, PROBE):
        return 0
    if op.tx is not None and op.tx.demand is not None:
        return max(op.tx.demand)
    if op.kind == QUEUE and op.value == _CHECK_ROOM:
        return _CHECKED_ROOM
    return _stored_bytes(op.key, op.value)


def demand_of_op(op: Op, stored: bytes | None, now_ms: int) -> SpaceDemand:
    """Returns the demand of a consensus operation, were it applied to this record. Raises StorageCorrupt."""
    if op.kind == QUEUE:
        size = growth_bound(op)
        needs_room = op.value == _CHECK_ROOM or adds_inline_jobs(op.value)
        return SpaceDemand(size, size) if needs_room else FREES_SPACE
    if op.kind == RATE_LIMIT:  # Its key is temporary, as a lock is, and jobs may need it to finish.
        return SpaceDemand(0, growth_bound(op))
    before = replace(state_of(stored), intent=None, link=None)
    if op.tx is None:
        after, _ = apply(op, op.key, before, now_ms, lambda above: above + 1)
        demand = demand_of_change(op.key, before.value, after.value)
        if op.kind == STREAM and before.value and after.value and is_trimming(before.value, after.value):
            return SpaceDemand(min(demand.growth, -1), demand.size)
        return demand
    if op.tx.demand is not None:
        return SpaceDemand(*op.tx.demand)
    if op.tx.keeps or op.tx.deletes:
        return FREES_SPACE
    return demand_of_change(op.key, before.value, op.value)
