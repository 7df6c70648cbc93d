"""Maintains the shared-memory table from which clients on this host read directly (transport/shm_table.py).

The table is for write-once keys. The node fills it from the quorum reads that it coordinates, so writes cost nothing
extra and the table can also hold keys whose replicas are on other nodes.
"""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Callable
from pathlib import Path

import structlog
import xxhash

from agi.core.dht import system
from agi.core.dht.protocol.formats.record import HEADER, expires_ms_of
from agi.core.dht.protocol.wire.messages import Get, GetReply
from agi.core.dht.replica.node_state import NodeBase
from agi.core.dht.runtime.memory_limit import shareable_bytes
from agi.core.dht.transport.shm_table import TableWriter, boot_ns, run_number
from agi.core.dht.types import Consistency

_log = structlog.get_logger("agi.core.dht.node.shm_table")

FOLDER = Path("/dev/shm")
CONFIRM_S = 0.1
MODES = {"owner": 0o600, "group": 0o640, "all": 0o644}


class HostTable:
    """A cache of write-once values in shared memory, which the node fills and clients on the same host read without a
    request.

    Args:
        is_ready: returns whether the node can reach quorums. If not, clients must not trust the cached values.
    """

    def __init__(self, node: NodeBase, is_ready: Callable[[], bool]) -> None:
        self._node = node
        self._is_ready = is_ready
        self._prefixes = tuple(prefix.encode() for prefix in node.config.shared.prefixes)
        self._writer: TableWriter | None = None
        self.published = 0
        """The number of values added to the table."""

    def open(self) -> None:
        """Creates the shared-memory file and starts maintaining it. If there is not enough shared memory, the node runs
        without it."""
        node = self._node
        shared = self._node.config.shared
        name = xxhash.xxh3_64_hexdigest(f"{system.user_id()} {node.config.cluster.name} {node.node_id}".encode())
        path = FOLDER / f"agi-dht-{name}"
        run = run_number(node.identity.run_id)
        size = shared.size_mb << 20

        try:
            if size > shareable_bytes():  # Reserving this much would get the process killed.
                raise OSError(
                    errno.ENOMEM, f"the memory limit leaves only {shareable_bytes() >> 20} MiB for shared memory"
                )
            self._writer = TableWriter(path, run, shared.prefixes, size, MODES[shared.readers])
        except OSError as error:
            _log.warning(
                "no_shared_memory",
                error=error.strerror or str(error),
                size_mb=shared.size_mb,
                advice="local clients will query the nodes instead; lower shared.size_mb, or enlarge /dev/shm",
            )
            return

        node.host_table = str(path)
        node.own(self._keep(self._writer), "shared memory")

    async def _keep(self, writer: TableWriter) -> None:
        try:
            while True:
                writer.confirm(self._is_ready())
                await asyncio.sleep(CONFIRM_S)
        finally:
            self._writer = None
            writer.close()

    @property
    def is_open(self) -> bool:
        return self._writer is not None

    def publish(self, request: Get, reply: GetReply) -> None:
        """Copies the values of a successful quorum read into the shared-memory table, where local clients can read
        them."""
        writer = self._writer
        if writer is None or reply.error is not None or request.consistency < Consistency.QUORUM:
            return
        now_ms = self._node.replica.now_ms()
        for key, record in zip(request.keys, reply.records, strict=False):
            if record is not None and key.startswith(self._prefixes):
                expires_ms = expires_ms_of(record)
                expires_ns = boot_ns() + (expires_ms - now_ms) * 1_000_000 if expires_ms else 0
                writer.put(key, record[HEADER:], expires_ns)
                self.published += 1
