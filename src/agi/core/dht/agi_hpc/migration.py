"""Moves entries between stores when a node joins or leaves an application-managed ring.

    migrator = DataMigrator(ring, stores["a"], stores=stores)
    await migrator.on_node_join(Node("b", "10.0.0.2", 7000))

This package's clusters rebalance automatically (membership/migration.py). `ClusterBackend` presents such a cluster as a
store, so an application can also migrate into one.
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
import hashlib
import logging
import secrets
from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass

import msgspec

from agi.core.dht.agi_hpc.entries import NewEntry, copy_of
from agi.core.dht.agi_hpc.storage_backends import StorageBackend
from agi.core.dht.client import DHTClient
from agi.core.dht.errors import InvalidRequest, StorageError, VersionConflict
from agi.core.dht.parts.reserved import is_internal
from agi.core.dht.protocol.entry import DHTEntry
from agi.core.dht.ring import HashRing, Node
from agi.core.dht.runtime.clock import SystemClock
from agi.core.dht.runtime.decoders import msgpack_decoder

__all__ = ["ClusterBackend", "DataMigrator", "MigrationPlan"]

STORE_TIMEOUT_S = 30.0
"""The timeout for moving one entry. Exceeding it aborts the migration, which another call can resume."""
_log = logging.getLogger("agi.core.dht.migration")

INTENT_PREFIX = "agi-dht-migration:"
"""The prefix of the intent records in a source store. Only an interrupted migration leaves one behind."""


class _CopyIntent(msgspec.Struct, array_like=True):
    """A write-ahead record of a copy, with the digests of the value that is sent and of the value that it replaces.

    It lets a resumed migration tell its own copy from an application's write. Versions and timestamps cannot, because a
    cluster assigns its own, and an application may change a value without changing either.
    """

    key: str
    sent: bytes
    replaced: bytes


@dataclass
class MigrationPlan:
    """The data that moves from one node to another.

    Attributes:
        key_ranges: (start, end) pairs for the hashes start < h <= end. A range that wraps past 0 has start >= end.
        estimated_keys: the number of entries in these ranges in the migrator's store.
    """

    source_node: Node
    target_node: Node
    key_ranges: list[tuple[int, int]]
    estimated_keys: int


class ClusterBackend(StorageBackend):
    """Presents a cluster as a `StorageBackend`. The cluster assigns its own version and timestamps to each write."""

    def __init__(self, client: DHTClient) -> None:
        self._client = client

    async def open(self) -> None:
        """Does nothing, because the application connects the client."""

    async def close(self) -> None:
        """Does nothing, because the application closes the client."""

    async def get(self, key: str) -> DHTEntry | None:
        found = await self._client.get_entry(key)
        if found is None:
            return None
        ttl_seconds = (found.expires_ms - found.updated_ms) / 1000 if found.expires_ms else 0
        times = found.created_ms / 1000, found.updated_ms / 1000
        return NewEntry(key, found.value, found.version, ttl_seconds, *times)

    async def put(self, entry: DHTEntry) -> bool:
        """Stores the value with its remaining TTL. Returns False if the entry has already expired."""
        left_s = _seconds_left(entry)
        if left_s != 0:
            await self._client.put(entry.key, entry.value, left_s or 0)
        return left_s != 0

    async def delete(self, key: str) -> bool:
        return await self._client.delete(key)

    async def _delete_unchanged(self, entry: DHTEntry) -> bool:
        try:
            return await self._client.delete(entry.key, if_version=entry.version)
        except VersionConflict:
            return False

    async def scan(self, prefix: str, limit: int) -> list[DHTEntry]:
        return [copy_of(entry) for entry in await self._client.scan(prefix, limit)]

    async def count(self) -> int:
        return await self._client.count_keys()

    async def pages(self, size: int) -> AsyncIterator[list[DHTEntry]]:
        """Yields the application's entries. Chunks, locks and queues work only in the cluster that has made them."""
        page: list[DHTEntry] = []
        left = 0
        async for entry in self._client.iterate(""):
            if not is_internal(entry.key, entry.value) or entry.key.startswith(("resp:db", "vectors:")):
                page.append(copy_of(entry))
            elif entry.key.startswith(("queue:", "journal:", "stream:")):
                left += 1
            if len(page) == size:
                yield page
                page = []
        if left:
            _log.warning(
                "%d keys of queues, streams and conversations stay in their cluster: copy them with agi-dht dump", left
            )
        yield page


class DataMigrator:
    """Moves exactly the entries whose owner changes, preserving their versions, timestamps and TTLs.

    An entry is deleted from the source once the target has it. If the application modifies it in the meantime, it is
    copied again. After an error or a crash, repeat the call to resume. Run one migration per source at a time.

    - The application may go on writing to the source. Before each copy, the migrator stores an intent record there,
      under `agi-dht-migration:`. A resumed migration therefore recognizes its own copy and replaces it, and deletes the
      records that the interruption left behind. A key that is written after the migration has passed it stays in the
      source, so repeat the call once those writes have stopped.
    - If the application has written a key to both stores, the higher version wins, and then the later `updated_at`. A
      cluster gives entries new versions, so if one store is a cluster, only `updated_at` counts and the clocks must
      agree. Do not write a key to the target while that key is being copied.
    - A key that is created again in the source after its move may have a lower version than the older copy. Both
      entries then stay, and a warning names the key. Delete the one that you do not want, and repeat the call.
    - This package's backends check atomically that an entry is unchanged when they delete it. Your own gets a `get` and
      then a `delete`, and loses a write that comes between them.
    - A delete leaves no tombstone. While a migration is interrupted, delete a key from both stores.

    Args:
        ring: determines which node owns a key. It may or may not include the joining or leaving node.
        storage: the source store.
        batch_size: how many entries are read at a time.
        stores: the other nodes' stores by node id. An unlisted node is assumed to belong to a cluster, and receives its
            entries through a client.
    """

    def __init__(
        self,
        ring: HashRing,
        storage: StorageBackend,
        batch_size: int = 1000,
        *,
        stores: Mapping[str, StorageBackend] | None = None,
    ) -> None:
        if batch_size < 1:
            raise InvalidRequest(f"batch_size must be at least 1; got {batch_size}")
        self.ring = ring
        self.storage = storage
        self.batch_size = batch_size
        self.stores = {} if stores is None else stores

    async def on_node_join(self, new_node: Node) -> int:
        """Moves the entries that the new node now owns, and returns their number."""
        return await self._move(self.storage, self._with(new_node), new_node.node_id)

    async def on_node_leave(self, leaving_node: Node) -> int:
        """Moves the leaving node's entries to their new owners, and returns their number. They are read from that
        node's own store if `stores` lists it."""
        source = self.stores.get(leaving_node.node_id, self.storage)
        return await self._move(source, self._without(leaving_node))

    async def plan_join(self, new_node: Node) -> list[MigrationPlan]:
        """Returns the migration plans for a join, one for each node that gives up data."""
        return await self._plan(self._without(new_node), self._with(new_node))

    async def plan_leave(self, leaving_node: Node) -> list[MigrationPlan]:
        """Returns the migration plans for a leave, one for each node that receives data."""
        return await self._plan(self._with(leaving_node), self._without(leaving_node))

    def _with(self, node: Node) -> HashRing:
        ring = self.ring.copy()
        ring.add_node(node)
        return ring

    def _without(self, node: Node) -> HashRing:
        ring = self.ring.copy()
        ring.remove_node(node.node_id)
        return ring

    async def _plan(self, before: HashRing, after: HashRing) -> list[MigrationPlan]:
        if not before.node_count or not after.node_count:
            return []
        nodes = {node.node_id: node for node in (*before.nodes, *after.nodes)}
        plans: dict[tuple[str, str], MigrationPlan] = {}
        for arc in max(before, after, key=lambda ring: ring.vnode_count).ring.partitions():
            source, target = (ring.ring.partition_at(arc.last).replicas[0] for ring in (before, after))
            if source != target:
                plan = plans.setdefault((source, target), MigrationPlan(nodes[source], nodes[target], [], 0))
                plan.key_ranges.append(((arc.first - 1) % HashRing.HASH_SPACE, arc.last))
        async for page in self.storage.pages(self.batch_size):
            for entry in page:
                pair = before.get_node(entry.key).node_id, after.get_node(entry.key).node_id
                if pair in plans and not entry.key.startswith(INTENT_PREFIX):
                    plans[pair].estimated_keys += 1
        return list(plans.values())

    async def _move(self, source: StorageBackend, after: HashRing, taker: str | None = None) -> int:
        """Moves the entries that the node `taker` now owns out of the source store, or all entries if it is None.
        Returns their number."""
        if not after.node_count:
            raise InvalidRequest("the last node of a ring cannot leave: its entries would have no owner")
        moved = 0
        async with contextlib.AsyncExitStack() as clients:
            opened: dict[str, StorageBackend] = {}
            is_source: dict[str, bool] = {}
            async for page in source.pages(self.batch_size):
                for entry in page:
                    if entry.key.startswith(INTENT_PREFIX):
                        await _drop_intent_if_finished(entry, source)
                        continue
                    node = after.get_node(entry.key)
                    if taker not in (None, node.node_id):
                        continue
                    target = self.stores.get(node.node_id, opened.get(node.node_id))
                    if target is None:
                        client = await clients.enter_async_context(DHTClient())
                        await client.connect([node.endpoint])
                        target = opened[node.node_id] = ClusterBackend(client)
                    if node.node_id not in is_source:
                        is_source[node.node_id] = target is source or await _are_same_store(source, target)
                    if not is_source[node.node_id]:
                        moved += await _move_one(entry, source, target)
        return moved


async def _are_same_store(source: StorageBackend, target: StorageBackend) -> bool:
    """Whether two objects are handles of one store, such as two clients of a cluster. Moving an entry between them
    would delete its only copy."""
    key = INTENT_PREFIX + secrets.token_hex(16)
    async with asyncio.timeout(STORE_TIMEOUT_S):
        # The next migration drops it as the intent of a finished move, if this one is interrupted.
        await _put(source, NewEntry(key, msgspec.msgpack.encode(_CopyIntent(key + "-", b"", b""))))
        found = await target.get(key)
        await source.delete(key)
    return found is not None


async def _move_one(entry: DHTEntry, source: StorageBackend, target: StorageBackend) -> bool:
    """Moves one entry: copies it to the target and deletes it from the source, and repeats that if it has changed
    meanwhile. It is safe to interrupt at any step. Returns False if the entry has to stay."""
    key = entry.key
    intent_key = INTENT_PREFIX + _digest(key.encode()).hex()
    clustered = isinstance(source, ClusterBackend) or isinstance(target, ClusterBackend)
    async with asyncio.timeout(STORE_TIMEOUT_S):
        now: DHTEntry | None = entry
        stored = await source.get(intent_key)
        intent = None if stored is None else msgpack_decoder(_CopyIntent)(stored.value)
        while now is not None:
            entry = copy.copy(now)  # A store may return its own object, which the application can edit.
            there = await target.get(key)
            if there is None or _supersedes_target_entry(entry, there, intent, by_time=clustered):
                intent = _CopyIntent(key, _digest(entry.value), b"" if there is None else _digest(there.value))
                await _put(source, NewEntry(intent_key, msgspec.msgpack.encode(intent)))
                await _put(target, copy.copy(entry))
            elif _may_be_newer(entry, there, intent):
                _log.warning("%.80r stays in the source: the target has an earlier write with a higher version", key)
                return False
            if await source._delete_unchanged(entry):  # noqa: SLF001  # Its class is in this module.
                break
            now = await source.get(key)
        else:  # The entry was deleted or has expired, so its copy must go too.
            there = await target.get(key)
            if there is not None and intent is not None and _digest(there.value) == intent.sent:
                await target.delete(key)
        if intent is not None:
            await source.delete(intent_key)
    return True


def _supersedes_target_entry(entry: DHTEntry, there: DHTEntry, intent: _CopyIntent | None, *, by_time: bool) -> bool:
    """Whether the source's entry is newer than the target's. `by_time` means that their versions are not comparable."""
    if intent is not None:
        if _digest(there.value) in (intent.sent, intent.replaced):
            return True  # The application has not written to the target since the last copy.
        if _digest(entry.value) == intent.sent:
            return False  # It has written only to the target.
    if by_time:
        return there.updated_at < entry.updated_at
    return (there.version, there.updated_at) < (entry.version, entry.updated_at)


def _may_be_newer(entry: DHTEntry, there: DHTEntry, intent: _CopyIntent | None) -> bool:
    """Whether the source's entry was created after the target's last write, so its versions may have started over."""
    was_copied = entry.value == there.value or (intent is not None and _digest(entry.value) == intent.sent)
    return not was_copied and min(entry.created_at, entry.updated_at) > there.updated_at > 0


async def _put(store: StorageBackend, entry: DHTEntry) -> None:
    if await store.put(entry) is not False:
        return
    if _seconds_left(entry) != 0:
        raise StorageError(f"{type(store).__name__}.put must store {entry.key!r:.80}; got False")
    await store.delete(entry.key)  # An older value must not outlive the expired one.


async def _drop_intent_if_finished(record: DHTEntry, source: StorageBackend) -> None:
    """Deletes a copy's write-ahead record (`_CopyIntent`) if its entry is no longer in the source store."""
    async with asyncio.timeout(STORE_TIMEOUT_S):
        if await source.get(msgpack_decoder(_CopyIntent)(record.value).key) is None:
            await source.delete(record.key)


def _seconds_left(entry: DHTEntry) -> float | None:
    """Returns an entry's remaining TTL: 0 if it has expired, and None if it never does."""
    if not entry.ttl_seconds:
        return None
    now = SystemClock().wall_ms() / 1000
    return max(0.0, (entry.updated_at or now) + entry.ttl_seconds - now)


def _digest(data: bytes) -> bytes:
    return hashlib.sha256(data).digest()[:16]
