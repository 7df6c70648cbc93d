"""Recognizes an earlier launch's cluster by the contents of its directories, which may have been moved or renamed."""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Mapping, Sequence
from functools import partial
from operator import attrgetter
from pathlib import Path

import xxhash

from agi.core.dht.config import pairs_of
from agi.core.dht.errors import ConfigError, FolderMismatch, StorageError
from agi.core.dht.launch.assignment import Groups, assign, shares_a_host
from agi.core.dht.launch.messages import LaunchCommand, MemberPlace, rank_of
from agi.core.dht.launch.placement import grown
from agi.core.dht.replica.identity import stopped_node, stored_cluster
from agi.core.dht.ring.topology import JOINING, Topology
from agi.core.dht.ring.transition import majority
from agi.core.dht.security.authority import certified_cluster
from agi.core.dht.storage.directory_kinds import has_store, is_stopped_store, launched_nodes


class NeedsNewStore(FolderMismatch):
    """The stored cluster cannot run on these hosts, but a copy of its data can."""


class StoredCluster:
    """The cluster whose data is stored in the nodes' directories below `--path`.

    Attributes:
        name: the cluster's name, or "" if there is no data yet.
    """

    def __init__(self, path: str) -> None:
        self._path = path
        self.name = ""
        self._topology: Topology | None = None
        unread = {each.name: each for each in launched_nodes(Path(path))} if path else {}
        while unread:
            # Any directory may be outdated, but the voters of its topology have the next one.
            wanted = unread if self._topology is None else [name for name in self._topology.voters if name in unread]
            if not wanted:
                break
            self._read(unread.pop(next(iter(wanted))))

    def _read(self, directory: Path) -> None:
        from agi.core.dht.storage.rocksdb.meta import read_meta  # A launch without data needs no RocksDB.

        with contextlib.suppress(StorageError):  # The directory's own node reports the error.
            name, topology = stored_cluster(partial(read_meta, directory))
            self.name = self.name or name
            self._topology = max(filter(None, [self._topology, topology]), key=attrgetter("order"), default=None)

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

    def regrouped(self, places: Sequence[MemberPlace]) -> Groups | None:
        """Returns which nodes each host must run instead of those in `places`, or None if these suit the stored
        cluster. Raises NeedsNewStore."""
        if self._topology is None:
            return None
        planned = _groups_of(places)
        if len(self._topology.members) == 1 and len(places) > 1:
            raise NeedsNewStore(f"{self._path} has the data of 1 node, but this launch starts {len(places)}")
        groups = assign(self._topology, planned, {each.host: each.visible for each in places})
        self.check_members([rank for ranks in groups.values() for rank in ranks])
        for place in places:
            if len(groups[place.host]) > max(place.nodes_max, len(planned[place.host])):
                raise NeedsNewStore(
                    f"{self._path} has the data of {len(self._topology.members)} nodes, of which {place.host} would "
                    f"have to run {len(groups[place.host])}, but the job's memory there suffices for {place.nodes_max}"
                )
        return None if groups == planned else groups

    def check_members(self, ranks: Collection[int]) -> str:
        """Raises FolderMismatch if these nodes cannot serve all of the data. Returns a warning if they can, but lack a
        member, and otherwise ""."""
        if self._topology is None:
            return ""
        members = {each.node_id for each in self._topology.members if each.state != JOINING}
        missing = sorted(name for name in members if rank_of(name) not in (None, *ranks))
        found = f"no host of this launch can see the data of {', '.join(missing)} in {self._path}"
        replicas = self._topology.replica_count
        if len(missing) > replicas - majority(replicas):
            raise FolderMismatch(f"{found}, and the other nodes lack a quorum: launch on the hosts that have that data")
        return f"{found}, so the cluster runs without {', '.join(missing)}" if missing else ""

    def check_hosts(self, places: Sequence[MemberPlace]) -> str:
        """Returns a warning if two replicas of a key share a host although they did not before, and otherwise ""."""
        topology = self._topology
        if topology is None or not shares_a_host(topology, _groups_of(places)):
            return ""
        hosts = len({each.host for each in places})
        if len({each.rack for each in topology.members}) <= hosts < topology.replica_count:
            return ""
        return (
            f"the {len(topology.members)} nodes of {self._path} run on {hosts} of this launch's hosts, so one host "
            "stores several replicas of a key, and its failure may make that key unavailable"
        )


def _groups_of(places: Sequence[MemberPlace]) -> Groups:
    groups: Groups = {}
    for place in places:
        groups.setdefault(place.host, []).append(place.rank)
    return groups


def is_whole_store(path: str) -> bool:
    """Whether this is the data directory of a cluster's only node, which a restore can copy."""
    if not has_store(path) or not is_stopped_store(path):
        return False
    from agi.core.dht.storage.rocksdb.meta import read_meta  # A launch without data needs no RocksDB.

    with contextlib.suppress(StorageError):  # `agi-dht serve` explains it.
        node = stopped_node(partial(read_meta, Path(path)))
        return node.topology is not None and len(node.topology.members) == 1 and not node.is_restoring
    return False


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
