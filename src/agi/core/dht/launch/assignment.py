"""Decides which host runs which node of a stored cluster, whatever the number of hosts."""

from __future__ import annotations

import itertools
from collections.abc import Collection, Mapping, Sequence

from agi.core.dht.launch.messages import node_id, rank_of
from agi.core.dht.ring.topology import Topology
from agi.core.dht.ring.transition import JointSet

Groups = dict[str, list[int]]
"""The ranks of the nodes that each host runs."""


def assign(topology: Topology, planned: Groups, visible: Mapping[str, Collection[int]]) -> Groups:
    """Returns `planned` if that starts every member that a host can see, and none without its directory. Otherwise it
    returns groups that do.

    Args:
        planned: one node for each place of the launch, in the order of the ranks.
        visible: the ranks whose directories each host can see.
    """
    members = {rank for member in topology.members if (rank := rank_of(member.node_id)) is not None}
    hosts_of = {rank: [host for host in planned if rank in visible[host]] for rank in sorted(members)}
    startable = [rank for rank, hosts in hosts_of.items() if hosts]
    seated = {rank: host for host, ranks in planned.items() for rank in ranks}
    if all(seated.get(rank) in hosts if hosts else rank not in seated for rank, hosts in hosts_of.items()):
        return planned

    if all(len(hosts_of[rank]) == len(planned) for rank in startable):
        groups = dict(zip(planned, _spread(topology, startable, len(planned)), strict=True))
    else:  # The directories are on the hosts' own disks.
        groups = {host: [] for host in planned}
        for rank in sorted(startable, key=lambda rank: len(hosts_of[rank])):
            groups[min(hosts_of[rank], key=lambda host: len(groups[host]))].append(rank)

    if len(startable) == len(members):  # A join needs every member.
        joiners = [rank for rank in seated if rank not in members]
        for rank in joiners[: max(0, len(seated) - len(members))]:
            min(groups.values(), key=len).append(rank)
    return groups


def shares_a_host(topology: Topology, groups: Groups) -> bool:
    """Whether a host runs two replicas of some key."""
    neighbours = _neighbours(topology)
    names = [{*map(node_id, ranks)} for ranks in groups.values()]
    return any(neighbours.get(name, set()) & group for group in names for name in group)


def _spread(topology: Topology, ranks: Sequence[int], count: int) -> list[list[int]]:
    """Divides nodes into `count` groups, so that no group has two replicas of a key. If that is impossible, the groups
    are equally large."""
    neighbours = _neighbours(topology)

    def domain(rank: int) -> tuple[str, str]:
        member = topology.by_id[node_id(rank)]
        return member.zone, member.rack

    ordered = sorted(ranks, key=domain)
    groups: list[list[int]] = []
    for rank in ordered:  # Greedy colouring, which is optimal if the nodes of a rack or zone follow each other.
        fitting = [group for group in groups if neighbours[node_id(rank)].isdisjoint(map(node_id, group))]
        if fitting:
            fitting[0].append(rank)
        else:
            groups.append([rank])

    if len(groups) > count:
        return [ordered[len(ordered) * at // count : len(ordered) * (at + 1) // count] for at in range(count)]
    while len(groups) < count:
        largest = max(groups, key=len, default=[])
        half = (len(largest) + 1) // 2
        groups.append(largest[half:])
        del largest[half:]
    return groups


def _neighbours(topology: Topology) -> dict[str, set[str]]:
    """Returns the other nodes with which each node shares a key."""
    found: dict[str, set[str]] = {name: set() for name in topology.by_id}
    for replicas in {part.replicas for part in topology.ring().partitions()}:
        for one, other in itertools.permutations(replicas.new if isinstance(replicas, JointSet) else replicas, 2):
            found[one].add(other)
    return found
