"""Which nodes a launch starts on which hosts, for many stored clusters and later jobs."""

from __future__ import annotations

import itertools
from pathlib import Path
from unittest import mock

import pytest

from agi.core.dht.errors import FolderMismatch
from agi.core.dht.launch import stored
from agi.core.dht.launch.assignment import assign, shares_a_host
from agi.core.dht.launch.messages import MemberPlace, node_id
from agi.core.dht.ring.topology import Member, Topology

pytestmark = pytest.mark.linux
RACKS = ["ab", "abc", "abcde", "aabbcc", "aaabbbccc", "a-cde", "aabb-cdd", "aaaa"]
"""The first host of each node. A hyphen stands for a node that has been removed."""


def topology_of(racks):
    nodes = [Member(node_id(at), f"disk {at}", f"n{at}:1", rack=rack) for at, rack in enumerate(racks) if rack != "-"]
    return Topology.first("lab", 3, 16, "xxh3", nodes)


def plan(hosts, per_host):
    return {f"h{host}": list(range(host * per_host, (host + 1) * per_host)) for host in range(hosts)}


def cluster_of(topologies):
    """Returns the cluster whose directories have these topologies, in the order of their ranks."""
    directories = {Path(node_id(rank)): topology for rank, topology in enumerate(topologies)}
    with (
        mock.patch.object(stored, "launched_nodes", return_value=list(directories)),
        mock.patch.object(stored, "stored_cluster", lambda read: ("lab", directories[read.args[0]])),
    ):
        return stored.StoredCluster("data")


def places(groups, visible, nodes_max=100):
    return [MemberPlace(rank, host, "", "", visible, nodes_max) for host, ranks in groups.items() for rank in ranks]


@pytest.mark.parametrize("racks", RACKS)
def test_every_visible_member_starts_once_where_its_directory_is(racks):
    topology = topology_of(racks)
    members = {rank for rank, rack in enumerate(racks) if rack != "-"}
    for hosts, per_host, lost, disks in itertools.product(
        range(1, 7), (1, 2), (None, 0, 2), ("shared", "own", "moved")
    ):
        planned = plan(hosts, per_host)
        owners = list(dict.fromkeys(racks))[:: -1 if disks == "moved" else 1]
        visible = {
            host: {
                at for at, rack in enumerate(racks) if at != lost and (disks == "shared" or [rack] == owners[i : i + 1])
            }
            for i, host in enumerate(planned)
        }
        groups = assign(topology, planned, visible)
        started = sorted(rank for ranks in groups.values() for rank in ranks)
        case = hosts, per_host, lost, disks, groups

        assert len(started) == len({*started}), case
        assert members.intersection(started) == members & set().union(*visible.values()), case
        assert all(members.intersection(ranks) <= visible[host] for host, ranks in groups.items()), case
        if members <= {*started}:
            assert len(started) == max(len(members), hosts * per_host), case
        if disks == "shared" and len(members) > hosts * per_host and hosts >= len({*racks} - {"-"}) >= 3:
            assert not shares_a_host(topology, groups), case


def test_hosts_that_started_the_cluster_before_keep_their_nodes():
    planned = plan(4, 1)
    assert assign(topology_of("abcde"), planned, {f"h{rank}": {rank} for rank in range(4)}) is planned
    planned = plan(7, 1)
    assert assign(topology_of("abcde"), planned, dict.fromkeys(planned, range(5))) is planned


def test_a_launch_is_refused_without_a_quorum_or_enough_memory():
    cluster = cluster_of([topology_of("abcde")] * 5)
    assert cluster.regrouped(places(plan(2, 1), range(5), nodes_max=3)) == {"h0": [0, 1], "h1": [2, 3, 4]}
    with pytest.raises(stored.NeedsNewStore, match="would have to run 3"):
        cluster.regrouped(places(plan(2, 1), range(5), nodes_max=2))
    assert "runs without dht-4" in cluster.check_members(range(4))
    with pytest.raises(FolderMismatch, match="data of dht-3, dht-4"):
        cluster.regrouped(places(plan(5, 1), range(3)))


def test_the_newest_topology_is_found_behind_outdated_directories():
    old = topology_of("abcde")
    new = old.next(topology_of("---defg").members, "", 1)
    assert cluster_of([old] * 3 + [new] * 4).node_count == 4
