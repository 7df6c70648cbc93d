"""`DHTServer`: an in-process node for tests and notebooks.

It runs in the caller's event loop and leaves no tasks behind. A busy application delays the node, and a blocking call
stalls it, so production clusters should use `agi-dht serve`.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NoReturn

from agi.core.dht.agi_hpc.entries import copy_of
from agi.core.dht.agi_hpc.storage_backends import StoredEntries
from agi.core.dht.config import load_config
from agi.core.dht.errors import ConfigError, InvalidRequest, StorageClosed
from agi.core.dht.node.lifecycle.process import ShutdownRequests, keep_running
from agi.core.dht.observability.logs import library_logging
from agi.core.dht.protocol.access import RESERVED
from agi.core.dht.protocol.entry import DHTEntry, found
from agi.core.dht.protocol.formats.record import FLAGS, REGISTER, is_live
from agi.core.dht.protocol.registers.consensus import as_plain
from agi.core.dht.ring import HashRing
from agi.core.dht.ring import Node as Member
from agi.core.dht.ring.consistent import match_ring
from agi.core.dht.types import parse_address


@dataclass
class DHTServerConfig:
    """The settings of an in-process node.

    Attributes:
        address: the host that the node listens on and advertises.
        port: the node's port, or 0 for any free port.
        storage_path: the node's data directory.
        settings: any other settings by dotted key, such as `{"storage.backend": "memory"}`.
    """

    node_id: str
    address: str
    port: int
    storage_path: str = "/var/lib/agi/dht"
    replication_factor: int = 3
    virtual_nodes: int = 150
    settings: Mapping[str, object] = field(default_factory=dict)


class DHTServer:
    """A node that runs in the current event loop.

    Attributes:
        config: the node's settings.
        address: the host:port for clients and other nodes, or empty while the node is not running.
    """

    def __init__(self, config: DHTServerConfig) -> None:
        self.config = config
        self.address = ""
        self._stop_requests = ShutdownRequests()
        self._task: asyncio.Task[None] | None = None

    @property
    def node(self) -> Member:
        """This node as a member of a ring."""
        host, port = parse_address(self.address) if self.address else (self.config.address, self.config.port)
        return Member(self.config.node_id, host, port, virtual_nodes=self.config.virtual_nodes)

    @property
    def ring(self) -> HashRing:
        """A snapshot of this node's view of the ring; modifying it does not affect the cluster. It contains only this
        node until the node has formed or joined a cluster."""
        running = self._stop_requests.node
        if running is None or running.topology is None:
            return HashRing([self.node])
        ring = HashRing()
        match_ring(ring, running.topology.ring_before())
        return ring

    @property
    def storage(self) -> LocalEntries:
        """A read-only view of this node's local store. Raises StorageClosed if the node is not running."""
        if self._stop_requests.node is None:
            raise StorageClosed(f"{self.config.node_id} is not running")
        return LocalEntries(self._stop_requests.node.store)

    async def start(self, peers: Sequence[str] | str | None = None) -> None:
        """Starts the node, and returns once it is listening. It serves requests after forming or joining a cluster.

        Args:
            peers: addresses of other nodes. Without them, the node forms a single-node cluster that others can join.

        Raises ConfigError, ConnectFailed, StorageError.
        """
        if self._task is not None:
            raise InvalidRequest("the server is already running")
        given = self.config
        settings = {
            "node.id": given.node_id,
            "network.host": given.address,
            "network.port": given.port,
            "storage.path": given.storage_path,
            "replication.factor": given.replication_factor,
            "ring.virtual_nodes": given.virtual_nodes,
            "cluster.bootstrap_nodes": peers if peers is None or isinstance(peers, str) else ",".join(peers),
            **given.settings,
        }
        config = load_config(None, {}, {key: None if value is None else str(value) for key, value in settings.items()})
        if config.node.numa:
            raise ConfigError("dht.node.numa would bind the whole application: unset it, and use numactl instead")
        self._stop_requests = ShutdownRequests()
        listens = asyncio.Event()

        def listening(facts: Mapping[str, object], again: bool) -> None:
            self.address = str(facts["address"])
            listens.set()

        async def live() -> None:
            try:
                with library_logging():
                    await keep_running(config, self._stop_requests, listening)
            finally:
                self.address = ""
                listens.set()

        self._task = asyncio.create_task(live(), name=f"node {given.node_id}")
        try:
            await listens.wait()
        except BaseException:
            with contextlib.suppress(Exception):
                await self.stop()
            raise
        if not self.address:
            await self.stop()

    async def stop(self) -> None:
        """Stops the node and waits for its cleanup. Re-raises the error if the node had already failed. Idempotent."""
        task = self._task
        if task is None:
            return
        self._stop_requests.end()
        try:
            await asyncio.shield(task)  # The node stops even if the caller is cancelled.
        finally:
            if task.done():
                self._task = None


class LocalEntries(StoredEntries):
    """The live entries in a running node's local store. They may be stale compared with other replicas."""

    async def open(self) -> None:
        """Does nothing, because the node opens its own store."""

    async def _ensure_open(self) -> None:
        """Does nothing, so that a stopped node's store stays closed."""

    async def close(self) -> None:
        """Does nothing, because the node closes its own store."""

    async def put(self, entry: DHTEntry) -> NoReturn:
        raise _read_only_error()

    async def delete(self, key: str) -> NoReturn:
        raise _read_only_error()

    async def count(self) -> int:
        return sum([len(page) async for page in self.pages(1000)])

    def _entry(self, key: bytes, record: bytes) -> DHTEntry | None:
        if key >= RESERVED:  # The cluster's own records, such as its roles.
            return None
        plain = as_plain(key, record) if record[FLAGS] & REGISTER else record
        return copy_of(found(key, plain)) if plain is not None and is_live(plain, self._clock.wall_ms()) else None


def _read_only_error() -> InvalidRequest:
    return InvalidRequest("a node's local store is read-only: write through a client, which reaches all replicas")
