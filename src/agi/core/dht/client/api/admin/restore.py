"""Loads the records of a snapshot into a running, empty cluster (node/restore_target.py).

The records keep their versions, so fencing tokens and expiry times stay valid. Every replica must store them, because
anti-entropy repair ignores versions below the garbage collection watermarks (B7).

Rules such as (B7) are in design/protocol.md.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import Any, Literal

import msgspec

from agi.core.dht.client.api.admin.snapshots import STEP_S, node_error, query_members, stable_topology
from agi.core.dht.client.core.base import ClientCore
from agi.core.dht.errors import DHTError, FolderUnusable
from agi.core.dht.protocol.formats.record import FLAGS, SHRUNK, TOMBSTONE
from agi.core.dht.protocol.registers.consensus import is_register, state_of
from agi.core.dht.protocol.wire.snapshots import RESTORE, RESTORE_RECORDS, RestoreCommand, RestoredRecords
from agi.core.dht.ring.topology import Topology
from agi.core.dht.runtime.tasks import all_of, cancel_all
from agi.core.dht.types import BATCH_BYTES_MAX

BATCH_RECORDS = 4000


def batches(records: Iterable[tuple[bytes, bytes]]) -> Iterator[dict[bytes, bytes]]:
    """Groups records for `ClusterRestore.send`. An empty cluster needs no tombstones, except for those with a fence."""
    batch = dict[bytes, bytes]()
    size = 0
    for key, record in records:
        if record[FLAGS] & (TOMBSTONE | SHRUNK) and not (is_register(record) and state_of(record).fence):
            continue
        batch[key] = record
        size += len(key) + len(record)
        if size >= BATCH_BYTES_MAX or len(batch) >= BATCH_RECORDS:
            yield batch
            batch = {}
            size = 0
    if batch:
        yield batch


class ClusterRestore:
    """One restore of the snapshot `name`: `begin`, `send` for each batch, `finish`, and in any case `close`."""

    def __init__(self, core: ClientCore, name: str) -> None:
        self._core = core
        self._name = name
        self._digest = ""
        self._sending: list[asyncio.Task[object]] = []
        self._failed = "the restore failed, and changed nothing"

    async def begin(self) -> bool:
        """Makes the cluster refuse other clients. Returns False if an interrupted restore has sent all records. Raises
        FolderUnusable if the cluster has data, and Unavailable unless all nodes reply."""
        reply = await stable_topology(self._core)
        self._topology = Topology.from_reply(reply)
        self._digest = reply["digest"]
        states = await self._order("check")
        restoring = {state["restoring"] for state in states.values()} - {""}
        if others := restoring - {self._name}:
            raise FolderUnusable(f"the cluster has an unfinished restore of snapshot {min(others)}: restore that one")
        if not restoring:
            used = sorted(node for node, state in states.items() if not state["empty"])
            if used:
                raise FolderUnusable(
                    f"a restore needs a new cluster, but there are keys, deleted keys or roles on {', '.join(used)}"
                )
        self._failed = "the restore is unfinished, and the cluster serves no data until you run it again"
        is_sent = not all(state["empty"] for state in states.values())  # `finished` may be from an earlier restore.
        if restoring and is_sent and any(state["finished"] == self._name for state in states.values()):
            return False
        await self._order("begin")
        return True

    async def send(self, batch: dict[bytes, bytes]) -> None:
        """Waits for the previous batch and starts sending this one, so the caller can prepare the next meanwhile."""
        replicas = self._topology.ring().replicas
        by_set: defaultdict[tuple[str, ...], list[bytes]] = defaultdict(list)
        for key in batch:
            by_set[replicas(key)].append(key)
        by_node: defaultdict[str, list[bytes]] = defaultdict(list)
        for nodes, keys in by_set.items():
            for node in nodes:
                by_node[node] += keys
        await self._drain()
        sends = [self._send_to(node, keys, [*map(batch.__getitem__, keys)]) for node, keys in by_node.items()]
        self._sending.append(asyncio.create_task(all_of(sends)))

    async def _send_to(self, node: str, keys: list[bytes], records: list[bytes]) -> None:
        packed = msgspec.msgpack.encode(RestoredRecords(self._name, self._digest, keys, records))
        try:
            await self._core.live().query(node, RESTORE_RECORDS, packed, STEP_S)
        except DHTError as error:
            raise node_error(self._failed, {node: error}) from error

    async def _drain(self) -> None:
        while self._sending:
            await self._sending.pop()

    async def finish(self, roles: bytes) -> None:
        """Installs the encoded role table, and lets the cluster serve again."""
        await self._drain()
        await self._order("finish", roles)

    async def close(self) -> None:
        await cancel_all(self._sending)

    async def _order(self, step: Literal["check", "begin", "finish"], roles: bytes = b"") -> dict[str, Any]:
        packed = msgspec.msgpack.encode(RestoreCommand(step, self._name, self._digest, roles))
        replies, errors = await query_members(self._core.live(), self._topology.by_id, RESTORE, packed, STEP_S)
        if errors:
            raise node_error(self._failed, errors)
        return replies
