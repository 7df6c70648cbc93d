"""Recognizes an earlier launch's cluster by the contents of its directories, which may have been moved or renamed."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence
from functools import partial
from operator import attrgetter
from pathlib import Path

import xxhash

from agi.core.dht.config import pairs_of
from agi.core.dht.errors import ConfigError, FolderMismatch, StorageError
from agi.core.dht.launch.messages import LaunchCommand, MemberPlace, node_id
from agi.core.dht.launch.placement import grown
from agi.core.dht.replica.identity import stored_cluster
from agi.core.dht.ring.topology import JOINING, Topology
from agi.core.dht.ring.transition import majority
from agi.core.dht.security.authority import certified_cluster
from agi.core.dht.storage.directory_kinds import LAUNCHED_NODE_PREFIX, launched_nodes

DIRECTORIES_TO_READ = 3
"""How many nodes' directories are read. One is not enough, because its node may have missed a membership change."""


class StoredCluster:
    """The cluster whose data is stored in the nodes' directories below `--path`.

    Attributes:
        name: the cluster's name, or "" if there is no data yet.
    """

    def __init__(self, path: str) -> None:
        self._path = path
        self.name = ""
        topologies: list[Topology] = []
        for directory in launched_nodes(Path(path)) if path else ():
            from agi.core.dht.storage.rocksdb.meta import read_meta  # A launch without data needs no RocksDB.

            with contextlib.suppress(StorageError):  # The directory's own node reports the error.
                name, topology = stored_cluster(partial(read_meta, directory))
                self.name = self.name or name
                topologies += [topology] if topology is not None else []
            if len(topologies) == DIRECTORIES_TO_READ:
                break
        self._topology = max(topologies, key=attrgetter("order"), default=None)

    @property
    def node_count(self) -> int:
        return 0 if self._topology is None else len(self._topology.members)

    def zones(self, places: Sequence[MemberPlace], proposed: Mapping[str, str]) -> dict[str, str]:
        """Returns the nodes' zones, by node id. Only a new cluster gets those that are `proposed` for its hosts."""
        if self._topology is None:
            return {each.node_id: proposed[each.host] for each in places if each.host in proposed}
        zones = {each.node_id: each.zone for each in self._topology.members}
        zones = grown(zones, {each.node_id: each.host for each in places}, self._topology.factor, prefers_new=False)
        return {name: zone for name, zone in zones.items() if zone}

    def racks(self, places: Sequence[MemberPlace]) -> dict[str, str]:
        """Returns the racks of a stored cluster's nodes, by node id."""
        if self._topology is None:
            return {}
        racks = {each.node_id: "" if each.has_host_label else each.rack for each in self._topology.members}
        return grown(racks, {each.node_id: each.host for each in places}, self._topology.factor, prefers_new=True)

    def check_node_count(self, count: int) -> str:
        """Raises FolderMismatch if `count` nodes cannot serve all of the data. Returns a warning if they can, but are
        fewer than the cluster's members, and otherwise ""."""
        if self._topology is None:
            return ""
        members = {each.node_id for each in self._topology.members if each.state != JOINING}
        launched = {name for name in members if name.removeprefix(LAUNCHED_NODE_PREFIX).isdigit()}
        missing = launched - {node_id(rank) for rank in range(count)}
        needed = 1 + max((int(name.removeprefix(LAUNCHED_NODE_PREFIX)) for name in launched), default=0)
        found = f"{self._path} has the data of {_nodes(needed)}, but this launch starts {count}"
        replicas = self._topology.replica_count
        if len(missing) > replicas - majority(replicas) or (len(members) == 1 and count > 1):
            raise FolderMismatch(
                f"{found}: start {_nodes(needed)} (hosts times --per-host). To change the number, run `agi-dht "
                "snapshot --to BACKUP` in such a launch, and then `agi-dht launch --path NEW -- agi-dht restore "
                "BACKUP`"
            )
        return f"{found}, so the cluster runs without {', '.join(sorted(missing))}" if missing else ""

    def check_hosts(self, places: Sequence[MemberPlace]) -> str:
        """Checks how this launch spreads the stored cluster's nodes over hosts. Returns a warning if two replicas of a
        key may share a host, and otherwise "". A launch on a single host gets no warning. Replicas are placed by rack,
        and a node's rack is the host on which it first joined."""
        if self._topology is None:
            return ""
        racks = {each.node_id: each.rack for each in self._topology.members}
        hosts = {each.node_id: each.host for each in places if each.node_id in racks}
        pairs = {(host, racks[name]) for name, host in hosts.items()}
        host_count = len({*hosts.values()})
        rack_count = len({racks[name] for name in hosts})
        replicas = self._topology.replica_count
        if host_count in (1, len(hosts)) or replicas == 1:
            return ""
        if len(pairs) == host_count and rack_count >= min(host_count, replicas):  # Each host is within one rack.
            return ""
        return (
            f"the nodes of {self._path} were grouped differently on the hosts of its first launch, so one host may "
            "store several replicas of a key, and its failure may make that key unavailable. Use the first launch's "
            "--per-host, or restore a snapshot into a new --path"
        )


def cluster_name(command: LaunchCommand, stored: str, job: str) -> str:
    """Returns the name of the cluster to start. Raises ConfigError if its data, certificates and settings disagree.

    Without any of them, each launch gets the unique name `job`, so that no node joins another launch by mistake.
    """
    certs = "" if command.private else command.certs
    settings = {key.removeprefix("dht."): value for key, value in pairs_of(command.settings).items()}
    names = {
        f"the data in {command.path} belongs to": stored,
        f"the certificates in {certs} belong to": certified_cluster(Path(certs)) if certs else "",
        "--set cluster.name names": settings.get("cluster.name", ""),
    }
    given = {source: name for source, name in names.items() if name}
    if len({*given.values()}) > 1:
        raise ConfigError(", but ".join(f"{source} cluster {name}" for source, name in given.items()))
    # The launcher may not see the nodes' directories, so the same path must always give the same name.
    kept = command.path or certs
    return next(iter(given.values()), f"files-{xxhash.xxh3_64_hexdigest(kept.encode())}" if kept else job)


def _nodes(count: int) -> str:
    return "1 node" if count == 1 else f"{count} nodes"
