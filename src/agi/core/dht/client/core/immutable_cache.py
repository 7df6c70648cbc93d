"""The cache for write-once keys. Their values are immutable until they expire, so the cache needs no invalidation.

A client caches the values it has read (`once=`). A node on the same host may also publish values in shared memory
(transport/shm_table.py).
"""

from __future__ import annotations

import logging
from collections import OrderedDict
from collections.abc import Iterable
from pathlib import Path

from agi.core.dht.client.arguments import prefixes_of
from agi.core.dht.client.cluster.remote_node import Remote
from agi.core.dht.errors import InvalidRequest
from agi.core.dht.parts.reassembly import MANIFESTS
from agi.core.dht.protocol.formats.record import HEADER, expires_ms_of
from agi.core.dht.runtime.clock import Clock
from agi.core.dht.transport.shm_table import TableReader, run_number
from agi.core.dht.types import whole_number

_log = logging.getLogger("agi.core.dht.client")

ENTRY_BYTES = 250
"""The memory overhead of a cache entry, excluding its key and value."""


class WriteOnceCache:
    """A client's cache of write-once values. `get` may be called from any thread.

    Attributes:
        prefixes: the prefixes of all write-once keys; empty if there are none.
        node: the node whose shared-memory table is in use. It adds the values that it reads for clients to that table.
    """

    def __init__(self, prefixes: Iterable[str], bytes_max: int, clock: Clock) -> None:
        self._cached_prefixes = prefixes_of(prefixes)
        self.prefixes = self._cached_prefixes
        size = whole_number(bytes_max)
        if size is None or size < 0:
            raise InvalidRequest(f"once_bytes must be a non-negative integer; got {bytes_max!r:.40}")
        self.node: Remote | None = None
        self._reader: TableReader | None = None
        self._bytes_max = size
        self._bytes = 0
        self._clock = clock
        # A plain dict is slow to find its oldest entry.
        self._values: OrderedDict[bytes, tuple[bytes, float]] = OrderedDict()

    def get(self, key: bytes) -> bytes | None:
        """Returns the cached value, or None on a miss."""
        entry = self._values.get(key)
        if entry is not None:
            value, until = entry
            if not until or self._clock.boottime() < until:
                return value
        reader = self._reader
        kept = self._cached_prefixes
        if reader is None or (kept and key.startswith(kept)):  # The in-process cache is faster once filled.
            return None
        shared = reader.get(key)
        return None if shared is None or shared.startswith(MANIFESTS) else shared

    def reader_of(self, key: bytes) -> Remote | None:
        """Returns the node on this host that should coordinate a read of this write-once key, because it then publishes
        the value in shared memory. Returns None if any node will do."""
        return self.node if self._reader is not None and key.startswith(self._reader.prefixes) else None

    def keep(self, key: bytes, record: bytes, now_ms: int) -> None:
        """Caches a value confirmed by a quorum. `now_ms` is the time by the nodes' clocks, or 0 if unknown."""
        if not key.startswith(self._cached_prefixes) or len(record) > self._bytes_max:
            return
        until = 0.0
        if expires_ms := expires_ms_of(record):
            if not now_ms:
                return
            until = self._clock.boottime() + (expires_ms - now_ms) / 1000
        self._drop(key)
        self._values[key] = record[HEADER:], until
        self._bytes += len(key) + len(record) + ENTRY_BYTES
        while self._bytes > self._bytes_max:
            self._drop(next(iter(self._values)))

    def _drop(self, key: bytes) -> None:
        entry = self._values.pop(key, None)
        if entry is not None:
            self._bytes -= len(key) + HEADER + len(entry[0]) + ENTRY_BYTES

    def close(self) -> None:
        self._cached_prefixes = ()
        self._values.clear()
        self._bytes = 0
        self.close_table()

    # --- a node's shared-memory table

    def node_up(self, node: Remote) -> None:
        """Opens the shared-memory table of a newly connected node, unless another node's table is in use."""
        if not node.hello.host_table or self.node not in (None, node):
            return
        try:
            reader = TableReader(Path(node.hello.host_table), run_number(node.run_id))
        except (OSError, ValueError) as error:  # The node is on another host, or access is denied.
            _log.debug("the shared memory of %s cannot be used: %s", node.node_id, error)
            return
        self._reader = reader
        self.node = node
        self.prefixes = (*self._cached_prefixes, *reader.prefixes)

    def node_lost(self, node: Remote, others: Iterable[Remote]) -> None:
        """Switches to another local node's shared-memory table, if the table in use belonged to the node that
        disconnected."""
        if node is self.node:
            self.close_table()
            for other in others:
                self.node_up(other)

    def close_table(self) -> None:
        self._reader = None
        self.node = None
        self.prefixes = self._cached_prefixes
