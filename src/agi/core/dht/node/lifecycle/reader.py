"""Serves a read-only data directory inside the client's process: `open("./state", read_only=True)`.

The node's request handlers run on the client's event loop, over an in-memory transport and a snapshot of the directory.
There is no process, socket or lock, and no second implementation of the read rules.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import os
import random
from collections.abc import Callable
from pathlib import Path

from agi.core.dht import system
from agi.core.dht.config import Config, load_config
from agi.core.dht.errors import FolderUnusable
from agi.core.dht.node.node import ClusterNode
from agi.core.dht.observability.logs import library_logging
from agi.core.dht.replica.identity import Ledger, stored_settings
from agi.core.dht.ring import token_bytes
from agi.core.dht.runtime.clock import SystemClock
from agi.core.dht.runtime.native_threads import NativeExecutor
from agi.core.dht.runtime.tasks import cancel_all
from agi.core.dht.runtime.working_directory import expand_home
from agi.core.dht.storage.base import STORE_TIMEOUT_S, RecordStore
from agi.core.dht.storage.directory_kinds import Purpose, check_directory, is_launch
from agi.core.dht.storage.rocksdb.snapshot import SnapshotStore
from agi.core.dht.transport.memory import MemoryNetwork, MemoryTransport

_log = logging.getLogger("agi.core.dht.node.lifecycle.reader")

KEY_FILE_VARIABLE = "DHT_STORAGE_KEY_FILE"
_TIMER_TASK = "tick"
"""The only background task that reads need. The others maintain replicas and reclaim space."""


class DirectoryReader:
    """A directory that is open for reading.

    Attributes:
        wire: the transport on which `address` reaches it.
        stored: returns a key's record to any thread, if the store supports that.
        on_outdated: called once nothing more can be read, because a launch has deleted the snapshot's files.
    """

    address = "unix:reader"

    def __init__(self) -> None:
        # Neither end can fail alone, so the links never time out.
        self.wire = MemoryTransport(MemoryNetwork(), "localhost", idle_timeout_s=math.inf)
        self.stored: Callable[[bytes], bytes | None] | None = None
        self.on_outdated: Callable[[FolderUnusable], None] = lambda error: None
        self._cleanup = contextlib.AsyncExitStack()

    async def open(self, directory: str) -> None:
        """Raises FolderUnusable, StorageCorrupt, KeyFileUnusable."""
        check_directory(directory, Purpose.READ_ONLY)
        async with contextlib.AsyncExitStack() as cleanup:
            cleanup.enter_context(library_logging())
            load = self._load_launch if is_launch(directory) else self._load
            node = await load(directory, cleanup)
            node.chores.enabled = False
            await node.start()
            cleanup.push_async_callback(node.stop)
            async with asyncio.timeout(STORE_TIMEOUT_S):
                await node.formed.wait()
            await cancel_all([task for task in node.tasks if task.get_name() != _TIMER_TASK])
            self._cleanup = cleanup.pop_all()

    async def _load(self, directory: str, cleanup: contextlib.AsyncExitStack) -> ClusterNode:
        defaults = load_config(None, {}, {})
        cache_mb = defaults.bytes_max("dht.storage.cache_size_mb") >> 20
        algorithm = defaults.ring.hash_algorithm

        while True:  # The store needs the hash algorithm, which is itself stored there.
            store = SnapshotStore(Path(directory), token_bytes(algorithm), cache_mb)
            await store.open()
            cleanup.push_async_callback(store.close)
            self.stored = store.stored

            ledger = Ledger(store)
            topology = await ledger.topology.load()
            if await ledger.restored_snapshot_name():
                return await self._restored_node(store, defaults)

            if topology is None:
                await ledger.check_copy(defaults)
                raise FolderUnusable(f"{directory} is not initialized yet: open it once without read_only")
            if topology.hash_algorithm == algorithm:
                break
            algorithm = topology.hash_algorithm
            await store.close()

        if len(topology.members) > 1:
            raise FolderUnusable(
                f"{directory} belongs to a cluster of {len(topology.members)} nodes, so it may lack some writes and "
                "cannot be read alone: start its nodes with `agi-dht serve`, and connect to them"
            )
        config = load_config(None, {}, stored_settings(topology))
        return self._node(store, config, await ledger.owner(), topology.members[0].address)

    async def _load_launch(self, directory: str, cleanup: contextlib.AsyncExitStack) -> ClusterNode:
        """Serves a stopped launch as if it had been restored into one directory."""
        from agi.core.dht.backup.merged_store import MergedStore  # Most readers need neither.
        from agi.core.dht.backup.stopped import StoppedStore

        stopped = StoppedStore(Path(directory), lambda error: self.on_outdated(error))  # The client sets it later.
        await asyncio.get_running_loop().run_in_executor(NativeExecutor(), stopped.check_stopped)
        snapshot = cleanup.enter_context(stopped.open())
        if stopped.lacks_open_files:
            _log.warning(
                "reads of %s will be slow, because it has too many nodes for the limit of open files: raise "
                "`ulimit -Hn`, or copy it with `agi-dht restore %s --into NEW`",
                directory,
                system.quote(directory),
            )
        key_files = [expand_home(name) for name in [os.environ.get(KEY_FILE_VARIABLE)] if name and snapshot.encrypted]
        snapshot.unlock(key_files, f"set {KEY_FILE_VARIABLE} to its file")

        store = MergedStore(snapshot, stopped.explaining_errors)
        await store.open()
        cleanup.push_async_callback(store.close)
        await Ledger(store).mark_restored(snapshot.info, snapshot.roles())
        return await self._restored_node(store, load_config(None, {}, {}))

    async def _restored_node(self, store: RecordStore, config: Config) -> ClusterNode:
        """Returns a node that forms its cluster in memory."""
        ledger = Ledger(store)
        node_id = await ledger.owner() or "restored"
        # The disk id decides which cluster that is, and it must be the same for every reader.
        await ledger.open(node_id, config, random.Random(await ledger.restored_snapshot_name()))
        return self._node(store, config, node_id, "127.0.0.1:1")

    def _node(self, store: RecordStore, config: Config, node_id: str, address: str) -> ClusterNode:
        return ClusterNode(
            config,
            node_id=node_id,
            address=address,
            store=store,
            wire=self.wire,
            listen=[self.address],
            clock=SystemClock(),
            rng=random.SystemRandom(),
            on_fatal=lambda error: None,  # The node logs it, and refuses further requests with it.
        )

    async def close(self) -> None:
        await self._cleanup.aclose()
