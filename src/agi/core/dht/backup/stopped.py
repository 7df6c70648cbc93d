"""Opens the data directories of a stopped launch, or a closed local store, as a snapshot.

A snapshot is what a power loss of all nodes leaves, and so are these directories. Unlike a snapshot, they may be in the
middle of a membership change, and some may be outdated (B8).
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import xxhash

from agi.core.dht import system
from agi.core.dht.backup.directory import file_errors
from agi.core.dht.backup.reader import CheckpointReader, OpenDatabases, OpenSnapshot
from agi.core.dht.errors import FolderUnusable, StorageCorrupt, StorageError
from agi.core.dht.local_mode.lock_files import holder_of
from agi.core.dht.protocol.wire.snapshots import ReplicaSets, SnapshotInfo
from agi.core.dht.replica.identity import StoppedNode, stopped_node
from agi.core.dht.ring.topology import Topology
from agi.core.dht.runtime.nfs import refresh_directory
from agi.core.dht.storage.dir_lock import used_directories
from agi.core.dht.storage.directory_kinds import has_store, launched_nodes
from agi.core.dht.storage.rocksdb.manifest import manifest_of
from agi.core.dht.storage.rocksdb.wal_check import wal_files


class StoppedStore:
    """The directories below `path`, or that directory itself if it has a store.

    Args:
        on_outdated: called if a read fails because a node has used the directories since they were opened.
    """

    def __init__(self, path: Path, on_outdated: Callable[[FolderUnusable], None] = lambda error: None) -> None:
        self._path = path
        self._on_outdated = on_outdated
        root = path.resolve()  # All files must be of one version, even if a symbolic link is switched meanwhile.
        self._directories = [root] if has_store(root) else launched_nodes(root)
        self._states: dict[Path, object] = {}
        self._databases: OpenDatabases | None = None

    def check_stopped(self) -> None:
        """Raises FolderUnusable if a node has one of the directories open. Blocks until the leases of crashed hosts
        have expired."""
        used = used_directories(self._directories)
        if not used:
            return
        addresses = [holder["address"] for holder in (holder_of(str(each)) for each in used) if "address" in holder]
        if not addresses and used != [self._path.resolve()]:
            raise FolderUnusable(f"the nodes of {self._path} are starting or stopping: try again")
        connect = system.quote(",".join(addresses[:3]) or self._path.absolute())
        raise FolderUnusable(
            f"{self._path} is in use. Connect to its running store with `--connect {connect}`, which "
            "`agi-dht snapshot --to BACKUP` also accepts"
        )

    @contextlib.contextmanager
    def open(self) -> Iterator[OpenSnapshot]:
        """Yields the directories as a snapshot. `check_stopped` must have passed. Raises StorageError kinds."""
        self._states = {directory: _state_of(directory) for directory in self._directories}
        with contextlib.ExitStack() as cleanup, self.explaining_errors():
            snapshot = self._open_snapshot(cleanup)
            self.check_stopped()
            for directory in self._directories:
                self._check_unchanged(directory)
            yield snapshot

    @property
    def lacks_open_files(self) -> bool:
        """Whether the open directories have to take turns, which makes reads in key order very slow."""
        return self._databases is not None and self._databases.has_closed_any

    @contextlib.contextmanager
    def explaining_errors(self) -> Iterator[None]:
        """A node that has started meanwhile deletes files, which would otherwise be reported as damage."""
        try:
            yield
        except StorageError:
            for directory in self._directories:
                self._check_unchanged(directory)
            raise

    def _check_unchanged(self, directory: Path) -> None:
        if _state_of(directory) != self._states[directory]:
            error = FolderUnusable(f"{self._path} was started or changed while it was being read: open it again")
            self._on_outdated(error)
            raise error

    def _open_snapshot(self, cleanup: contextlib.ExitStack) -> OpenSnapshot:
        databases = self._databases = OpenDatabases(
            len(self._directories), after_crash=True, on_open=self._check_unchanged
        )
        found: dict[Path, tuple[CheckpointReader, StoppedNode]] = {}
        damaged: dict[str, str] = {}
        for directory in self._directories:
            try:
                reader = CheckpointReader(directory, databases, cleanup)
                found[directory] = reader, stopped_node(reader.read_meta)
            except StorageError as error:
                damaged[directory.name] = error.message

        nodes = [node for _, node in found.values()]
        topology = self._newest_topology(nodes, damaged)
        readers = {}
        for reader, node in found.values():
            member = topology.by_id.get(node.node_id)
            if member is None or member.disk_id != node.disk_id:  # It was removed or replaced.
                continue
            if node.is_restoring:
                raise FolderUnusable(f"a restore into {self._path} has not finished: run it again")
            if node.is_damaged:
                damaged[node.node_id] = "it has lost records, which were not repaired yet"
            elif any(map(node.is_older_than_known_by, nodes)):
                damaged[node.node_id] = "it is an older copy of the node's directory"
            else:
                readers[node.node_id] = reader
        self._check_quorum(topology, readers, damaged)

        # A node first stores the time after it has run for some seconds.
        taken_ms = max(node.stored_ms for node in nodes) or max(map(_modified_ms, found))
        info = SnapshotInfo(self._name(topology, taken_ms), taken_ms, topology.packed, sorted(readers))
        return OpenSnapshot(info, readers, damaged)

    def _newest_topology(self, nodes: list[StoppedNode], damaged: dict[str, str]) -> Topology:
        topologies = [node.topology for node in nodes if node.topology is not None]
        if not topologies and damaged:
            raise StorageCorrupt(f"{self._path} cannot be read: {'; '.join(damaged.values())}")
        if not topologies:
            raise FolderUnusable(f"{self._path} has no data, because its cluster has never formed")
        if len({topology.origin for topology in topologies}) > 1:
            raise FolderUnusable(f"{self._path} has the directories of several clusters: keep those of only one")
        return max(topologies, key=lambda topology: topology.order)

    def _check_quorum(self, topology: Topology, readers: dict[str, CheckpointReader], damaged: dict[str, str]) -> None:
        if ReplicaSets(topology).have_quorum(readers):
            return
        absent = [name for name in topology.by_id if name not in readers and name not in damaged]
        problems = [f"the data of {name} is damaged ({reason})" for name, reason in damaged.items()]
        if absent:
            problems.append(f"the data of {', '.join(absent)} is missing, or this user may not read it")
        kind = StorageCorrupt if damaged else FolderUnusable
        raise kind(f"{self._path} lacks a majority of the replicas of some keys: {'; '.join(problems)}")

    def _name(self, topology: Topology, taken_ms: int) -> str:
        """Returns a snapshot's name that lasts until a node starts, so that an interrupted restore can be repeated."""
        digest = xxhash.xxh32_hexdigest(repr([topology.digest, *self._states.values()]).encode())
        return f"{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime(taken_ms // 1000))}-{digest}"


def _modified_ms(directory: Path) -> int:
    with file_errors(f"cannot read {directory}"):
        return manifest_of(directory).stat().st_mtime_ns // 1_000_000


def _state_of(directory: Path) -> object:
    """Returns a value that changes when a node opens the directory, and with each of its writes."""
    refresh_directory(directory)
    with contextlib.suppress(StorageError), file_errors(""):  # Opening the directory reports it.
        return [(path.name, path.stat().st_size) for path in (manifest_of(directory), *wal_files(directory))]
    return None
