"""The state of hinted handoff: acknowledged writes that a replica missed, kept by the coordinator until it returns.

A hint is one encoded record for one target, which is a node id and a disk id (D4). A node that returns with a different
disk gets no hints. Each target has a queue in write order, which keeps only the newest record of each key, at the end.
Queues are bounded by size and age, and drop their oldest hints first. Read repair and anti-entropy repair cover what is
dropped.

The target merges a hint like any repair, so a stale or duplicate hint is harmless, and persisting hints may lag.
`take_unsaved` returns what to store and remove, and `saved` or `not_saved` reports the result. The backlog stays
bounded however long the store refuses writes.

>>> hints = Hints(bytes_max=1 << 20, age_max_ms=1000)
>>> hints.add("n2", "disk", 1, [b"k"], [b"1"], now_ms=5); hints.add("n2", "disk", 1, [b"k"], [b"2"], now_ms=6)
>>> [hint.record for hint in hints.batch("n2", 1 << 20, 10)]
[b'2']

Rule numbers such as D4 refer to design/protocol.md.
"""

from __future__ import annotations

import enum
from collections import OrderedDict
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import TypeAlias

import msgspec
import xxhash

from agi.core.dht.errors import UNREADABLE, StorageCorrupt

HINT_OVERHEAD_BYTES = 400
"""The estimated memory that a hint uses beyond its key and record, for Python objects and bookkeeping."""
_CHECKSUM_BYTES = 8
_Row: TypeAlias = tuple[str, str, int, int, int, bytes, bytes]
_row = msgspec.msgpack.Decoder(_Row).decode


class Dropped(enum.StrEnum):
    """Why a hint was dropped."""

    FULL = "full"
    """The hints waiting for the same replica exceeded their size limit, so the oldest were dropped."""
    OLD = "old"
    OTHER_DISK = "other_disk"
    """The node returned with a different disk, which receives all of its data by streaming instead."""
    NO_MEMBER = "no_member"
    DAMAGED = "damaged"
    """The stored hint failed its checksum."""
    TOPOLOGY = "topology"
    """After a membership change, the node that missed the write is no longer a replica of the key."""


class Hint(msgspec.Struct):
    """A write that the replica `node` missed, kept to be replayed when it returns (hinted handoff). `number` orders a
    coordinator's hints across restarts, and `epoch` is the topology's sequence number at the time of the write."""

    node: str
    disk: str
    epoch: int
    number: int
    since_ms: int
    key: bytes
    record: bytes
    saved: bool = False
    """Whether this hint, or an older one for the same key and target replica, has been persisted."""

    @property
    def name(self) -> bytes:
        """The key under which the hint is persisted. Hints for the same replica and user key share it, so a newer hint
        overwrites an older one."""
        return target_tag(self.node, self.disk) + self.key

    @property
    def cost(self) -> int:
        return HINT_OVERHEAD_BYTES + len(self.key) + len(self.record)


def target_tag(node: str, disk: str) -> bytes:
    """Returns a 16-byte hash of a replica's node id and disk id. It prefixes the storage keys of that replica's
    hints."""
    return xxhash.xxh3_128_digest(msgspec.msgpack.encode((node, disk)))


def pack_hint(hint: Hint) -> bytes:
    """Encodes a hint for storage: a checksum, followed by its fields."""
    row: _Row = (hint.node, hint.disk, hint.epoch, hint.number, hint.since_ms, hint.key, hint.record)
    body = msgspec.msgpack.encode(row)
    return xxhash.xxh3_64_digest(body) + body


def unpack_hint(name: bytes, packed: bytes) -> Hint:
    """Decodes a stored hint. Raises StorageCorrupt if it is damaged or does not belong under this storage key."""
    body = packed[_CHECKSUM_BYTES:]
    if xxhash.xxh3_64_digest(body) != packed[:_CHECKSUM_BYTES]:
        raise StorageCorrupt(f"the hint of key {name[16:80]!r} fails its checksum")
    try:
        hint = Hint(*_row(body))
    except UNREADABLE as error:
        raise StorageCorrupt(f"the hint of key {name[16:80]!r} cannot be read: {error}") from None
    if hint.name != name:
        raise StorageCorrupt(
            f"the hint of key {name[16:80]!r} is misplaced: it is for {hint.key[:64]!r} on {hint.node}"
        )
    return hint


@dataclass(frozen=True, slots=True)
class Pending:
    """A summary of the missed writes (hints) that are waiting to be replayed to one replica: their number and size."""

    node: str
    disk: str
    hints: int
    bytes: int
    oldest_ms: int
    """When the oldest hint that is waiting for this replica was created."""


@dataclass(frozen=True, slots=True)
class HintChanges:
    """A batch of changes to the persisted hints: write `hints`, replacing older ones with the same storage keys, and
    delete the storage keys in `gone`."""

    hints: list[Hint]
    gone: list[bytes]


class _Queue:
    __slots__ = ("bytes", "disk", "hints", "node", "replaced", "tag")

    def __init__(self, node: str, disk: str) -> None:
        self.node = node
        self.disk = disk
        self.tag = target_tag(node, disk)
        self.hints: OrderedDict[bytes, Hint] = OrderedDict()
        self.bytes = 0
        self.replaced: tuple[int, bytes] | None = None
        """The time and key of the oldest write whose hint a newer one has replaced, while that one is waiting."""

    @property
    def oldest(self) -> Hint:
        """The first hint. The queue must not be empty."""
        return next(iter(self.hints.values()))

    @property
    def missing_since_ms(self) -> int:
        """The time of the oldest missed write. The queue must not be empty."""
        first_ms = self.oldest.since_ms
        return first_ms if self.replaced is None else min(first_ms, self.replaced[0])


class Hints:
    """The writes that replicas missed (hints), which one coordinator keeps in a queue per replica to replay later.

    Args:
        bytes_max: maximum size of one replica's queue, counting HINT_OVERHEAD_BYTES per hint.
        age_max_ms: how long a hint is kept.

    Attributes:
        stored, replayed: how many hints were added, and how many were delivered and acknowledged.
        dropped: how many were dropped, by reason.
        lost: for each replica, how many writes it missed that have no hint, and that it has not been notified of.
        lost_since_ms: for each replica in `lost`, the time of the oldest of those writes.
    """

    def __init__(self, bytes_max: int, age_max_ms: int) -> None:
        self.stored = 0
        self.replayed = 0
        self.dropped: dict[Dropped, int] = dict.fromkeys(Dropped, 0)
        self.lost: dict[str, int] = {}
        self.lost_since_ms: dict[str, int] = {}
        self._bytes_max = bytes_max
        self._age_max_ms = age_max_ms
        self._number = 0
        self._queues: dict[str, _Queue] = {}
        self._unsaved: dict[bytes, Hint | None] = {}
        """The changes to persist, by storage key. None stands for a removal."""
        self._taken: dict[bytes, Hint | None] = {}
        """The changes that `take_unsaved` has returned, until their result is reported."""

    # --- events

    def add(
        self, node: str, disk: str, epoch: int, keys: Iterable[bytes], records: Iterable[bytes], now_ms: int
    ) -> None:
        """Adds hints for records that a node missed."""
        queue = self._queue_of(node, disk)
        held = queue.hints
        unsaved = self._unsaved
        tag = queue.tag
        number = self._number

        for key, record in zip(keys, records, strict=True):
            before = held.get(key)
            if before is not None:
                if before.record >= record:
                    continue
                del held[key]
                if queue.replaced is None or before.since_ms < queue.replaced[0]:
                    queue.replaced = before.since_ms, key

            number += 1
            name = tag + key
            if before is None:
                # A pending removal means that the store still has an older hint.
                saved = name in unsaved and unsaved[name] is None
            else:
                saved = before.saved
                queue.bytes -= before.cost
            hint = Hint(node, disk, epoch, number, now_ms, key, record, saved)
            held[key] = hint
            unsaved[name] = hint
            queue.bytes += hint.cost

        self.stored += number - self._number
        self._number = number
        self._trim(queue, now_ms)

    def restore(self, hints: Iterable[Hint]) -> None:
        """Loads the stored hints after a restart. Call it before adding any others."""
        for hint in sorted(hints, key=lambda hint: hint.number):
            hint.saved = True
            queue = self._queue_of(hint.node, hint.disk)
            before = queue.hints.pop(hint.key, None)
            if before is not None:
                queue.bytes -= before.cost
            queue.hints[hint.key] = hint
            queue.bytes += hint.cost
            self._number = hint.number
        for queue in list(self._queues.values()):
            self._trim(queue, 0)

    def delivered(self, hints: Iterable[Hint]) -> None:
        """Removes hints that their replica has acknowledged. If a newer hint for the same key was added meanwhile, it
        stays."""
        for hint in hints:
            queue = self._queues.get(hint.node)
            if queue is not None and queue.hints.get(hint.key) is hint:
                self._remove(queue, hint)
                self.replayed += 1

    def expire(self, now_ms: int) -> None:
        """Drops hints that are too old."""
        for queue in list(self._queues.values()):
            self._trim(queue, now_ms)

    def keep(self, disks: Mapping[str, str]) -> None:
        """Drops the hints for nodes that have left the cluster or have a new disk. `disks` maps the current members to
        their disk ids."""
        for queue in list(self._queues.values()):
            disk = disks.get(queue.node)
            if disk != queue.disk:
                why = Dropped.NO_MEMBER if disk is None else Dropped.OTHER_DISK
                self._drop_hints(queue, list(queue.hints.values()), why)
        self.lost = {node: count for node, count in self.lost.items() if node in disks}
        self.lost_since_ms = {node: since_ms for node, since_ms in self.lost_since_ms.items() if node in disks}

    def lose(self, node: str, count: int, since_ms: int) -> None:
        """Counts records that a node missed and for which no hint is kept. The oldest was written at `since_ms`."""
        self.lost[node] = self.lost.get(node, 0) + count
        self.lost_since_ms[node] = min(since_ms, self.lost_since_ms.get(node, since_ms))

    def lost_reported(self, node: str, count: int) -> None:
        """Records that a replica was notified of `count` missed writes that have no hint, so that it repairs them by
        anti-entropy instead."""
        if self.lost.get(node, 0) <= count:
            self.lost.pop(node, None)
            self.lost_since_ms.pop(node, None)
        else:
            self.lost[node] -= count

    def drop(self, condition: Callable[[Hint], bool]) -> int:
        """Drops the hints that match the condition, and returns how many there were."""
        count = 0
        for queue in list(self._queues.values()):
            matching = [hint for hint in queue.hints.values() if condition(hint)]
            count += len(matching)
            self._drop_hints(queue, matching, Dropped.TOPOLOGY)
        return count

    # --- queries

    def batch(self, node: str, bytes_max: int, hints_max: int) -> list[Hint]:
        """Returns the oldest hints for a node, up to these limits, but at least one if it has any."""
        found: list[Hint] = []
        size = 0
        queue = self._queues.get(node)
        if queue is not None:
            for hint in queue.hints.values():
                size += len(hint.key) + len(hint.record)
                if found and (size > bytes_max or len(found) >= hints_max):
                    break
                found.append(hint)
        return found

    def count_for(self, node: str) -> int:
        """Returns how many hints wait for a replica."""
        return sum(target.hints for target in self.pending() if target.node == node)

    def pending(self) -> list[Pending]:
        """Returns a summary of the waiting hints for each replica that has any, sorted by node id."""
        return [
            Pending(queue.node, queue.disk, len(queue.hints), queue.bytes, queue.oldest.since_ms)
            for _, queue in sorted(self._queues.items())
        ]

    @property
    def missing_since_ms(self) -> int | None:
        """The time of the oldest write that any replica is known to have missed, whether or not a hint is kept for it.
        None if there is no such write."""
        times = [*self.lost_since_ms.values(), *(queue.missing_since_ms for queue in self._queues.values())]
        return min(times, default=None)

    def __len__(self) -> int:
        return sum(len(queue.hints) for queue in self._queues.values())

    # --- persistence

    def take_unsaved(self, changes_max: int, bytes_max: int) -> HintChanges:
        """Returns a batch of hints to write to disk or delete from it. Report the result with `saved` or `not_saved`
        before the next call."""
        hints: list[Hint] = []
        gone: list[bytes] = []
        size = 0
        while self._unsaved and len(self._taken) < changes_max and size < bytes_max:
            name, hint = self._unsaved.popitem()
            self._taken[name] = hint
            if hint is None:
                gone.append(name)
                size += len(name)
            else:
                hints.append(hint)
                size += len(hint.key) + len(hint.record)
        return HintChanges(hints, gone)

    def saved(self) -> None:
        """Reports that the batch of hints from the last `take_unsaved` call was written to disk."""
        for hint in self._taken.values():
            if hint is not None:
                hint.saved = True
        self._taken = {}

    def not_saved(self) -> None:
        """Reports that the batch of hints from the last `take_unsaved` call could not be written to disk. Its changes
        are queued again, unless newer ones have replaced them."""
        for name, hint in self._taken.items():
            self._unsaved.setdefault(name, hint)
        self._taken = {}

    def forget(self, names: Iterable[bytes]) -> None:
        """Schedules the deletion of stored hints that cannot be decoded."""
        for name in names:
            self._unsaved.setdefault(name, None)
            self.dropped[Dropped.DAMAGED] += 1

    # --- helpers

    def _queue_of(self, node: str, disk: str) -> _Queue:
        queue = self._queues.get(node)
        if queue is not None and queue.disk != disk:
            self._drop_hints(queue, list(queue.hints.values()), Dropped.OTHER_DISK)
            queue = None
        if queue is None:
            queue = _Queue(node, disk)
            self._queues[node] = queue
        return queue

    def _trim(self, queue: _Queue, now_ms: int) -> None:
        """Drops the oldest hints until the queue is within its limits of size and age."""
        full: list[Hint] = []
        old: list[Hint] = []
        size = queue.bytes
        oldest_ms = queue.missing_since_ms if queue.hints else 0
        for hint in queue.hints.values():
            if size > self._bytes_max:
                full.append(hint)
            elif hint.since_ms + self._age_max_ms <= now_ms:
                old.append(hint)
            else:
                break
            size -= hint.cost
        self._drop_hints(queue, full, Dropped.FULL)
        self._drop_hints(queue, old, Dropped.OLD)
        if full or old:
            self.lose(queue.node, len(full) + len(old), oldest_ms)
        if not queue.hints:
            self._queues.pop(queue.node, None)

    def _drop_hints(self, queue: _Queue, hints: Iterable[Hint], why: Dropped) -> None:
        for hint in hints:
            self._remove(queue, hint)
            self.dropped[why] += 1

    def _remove(self, queue: _Queue, hint: Hint) -> None:
        del queue.hints[hint.key]
        queue.bytes -= hint.cost
        if queue.replaced is not None and queue.replaced[1] == hint.key:
            queue.replaced = None
        name = queue.tag + hint.key
        if hint.saved or name in self._taken:
            self._unsaved[name] = None
        else:
            self._unsaved.pop(name, None)
        if not queue.hints:
            self._queues.pop(queue.node, None)
