"""The host as the default failure domain (T15).

A member's host is the host part of its address. The ring knows only zones and racks, so a member without a rack gets
its host as one: a *host label*, such as `@10.0.0.7`. The label is part of the topology, so nodes and clients of every
version compute the same placement, and an address change moves no data.

Members get labels only once labels make a difference, and only if that moves none of their keys.

>>> members = [Member(f"n{i}", "d", address) for i, address in enumerate(("a:1", "b:1", "b:2"))]
>>> [member.rack for member in labelled([], members[:2])]
['', '']
>>> [member.rack for member in labelled(members[:2], members[2:])]
['@a', '@b', '@b']

Rule numbers such as T15 refer to design/protocol.md.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from functools import lru_cache
from itertools import accumulate

import msgspec

from agi.core.dht.ring import Ring
from agi.core.dht.ring.topology import HOST_LABEL, Member, Topology
from agi.core.dht.ring.transition import JointRing, JointSet, least_spare, majority

UNEVEN_LOAD = 1.3
_LOCALHOST = frozenset(("localhost", "127.0.0.1", "127.0.1.1", "::1"))


def host_of(address: str) -> str:
    """Returns the host of a HOST:PORT address. The usual names of the loopback interface count as one host."""
    host = address.rpartition(":")[0].strip("[]").lower()
    return "localhost" if host in _LOCALHOST else host


def by_host(members: Iterable[Member]) -> dict[str, list[Member]]:
    hosts: dict[str, list[Member]] = {}
    for member in members:
        hosts.setdefault(host_of(member.address), []).append(member)
    return hosts


def hosts_down(members: Iterable[Member], down: Collection[str]) -> dict[str, list[str]]:
    """Returns the hosts that run several members, all of which are `down`, with the ids of those members."""
    hosts = {host: [member.node_id for member in mates] for host, mates in by_host(members).items()}
    return {host: names for host, names in hosts.items() if len(names) > 1 and all(name in down for name in names)}


def labelled(members: Sequence[Member], joiners: Sequence[Member]) -> list[Member]:
    """Returns the members followed by the joiners, with host labels where they are due. The ring of `members` alone
    stays exactly as it is."""
    everyone = [*members, *joiners]
    if any(member.has_host_label for member in members):
        return [*members, *_with_labels(joiners, _labels(members))]
    if _labels_move_keys(everyone) and not _labels_move_keys(members):
        return _with_labels(everyone, {})
    return everyone


def _labels_move_keys(members: Sequence[Member]) -> bool:
    """Whether giving these members host labels may change a replica set. It cannot if the labels split no rack, or if
    they turn a cluster without racks into one with a rack per node."""
    if not any(member.rack for member in members) and len(by_host(members)) == len(members):
        return False
    unlabelled = {(member.zone, host_of(member.address)) for member in members if not member.rack}
    return len(unlabelled) > len({zone for zone, _ in unlabelled})


def _labels(members: Sequence[Member]) -> dict[str, str]:
    """Returns the label in use on each host. It differs from the host's name after an address change."""
    labels: dict[str, str] = {}
    for member in members:
        if member.has_host_label and member.rack not in labels.values():
            labels.setdefault(host_of(member.address), member.rack)
    return labels


def _with_labels(members: Sequence[Member], labels: dict[str, str]) -> list[Member]:
    def label(host: str) -> str:
        if host not in labels:
            free = HOST_LABEL + host
            while free in labels.values():  # Another host had this address before.
                free += "+"
            labels[host] = free
        return labels[host]

    return [m if m.rack else msgspec.structs.replace(m, rack=label(host_of(m.address))) for m in members]


def misplaced(members: Sequence[Member]) -> list[str]:
    """Returns the members that must leave and rejoin for replicas to be spread over hosts. Empty if they already are,
    or if the operator has assigned racks."""
    if any(member.rack and not member.has_host_label for member in members):
        return []
    if labels := _labels(members):
        return [member.node_id for member in members if member.rack != labels.get(host_of(member.address))]
    if not _labels_move_keys(members):
        return []
    return sorted(member.node_id for mates in by_host(members).values() for member in mates[1:])


@lru_cache(maxsize=1)
def can_spread(topology: Topology) -> bool:
    """Whether `agi-dht spread` has work to do, and enough hosts for it."""
    return (
        not topology.in_transition and bool(misplaced(topology.members)) and spread_hosts(topology) >= topology.factor
    )


def spread_hosts(topology: Topology) -> int:
    """Returns how many hosts hold the data while the misplaced members have left."""
    leaving = set(misplaced(topology.members))
    return len(by_host(member for member in topology.members if member.node_id not in leaving))


@lru_cache(maxsize=1)
def overloaded(topology: Topology) -> dict[str, float]:
    """Returns the members on which racks or zones of unequal size put too much data, relative to an even share."""
    members = topology.members
    sizes = Counter(m.zone for m in members), Counter((m.zone, m.rack) for m in members)
    if topology.in_transition or all(len({*each.values()}) == 1 for each in sizes):
        return {}
    shares = topology.ring_of_all().ownership(topology.replica_count)
    even = sum(shares.values()) / sum(m.weight for m in members)
    return {m.node_id: load for m in members if (load := shares[m.node_id] / m.weight / even) > UNEVEN_LOAD}


def shares_hosts(topology: Topology) -> bool:
    """Whether some host runs several members, unless the whole cluster is on loopback, as on a laptop."""
    hosts = by_host(topology.members)
    return len(hosts) < len(topology.members) and hosts.keys() != {"localhost"}


@lru_cache(maxsize=1)  # This may visit every token range, and its arguments rarely change.
def spare_hosts(topology: Topology, up: frozenset[str]) -> int:
    """Returns how many more hosts may fail before some key loses its quorum, given the members that are `up`."""
    hosts = {member.node_id: host_of(member.address) for member in topology.members if member.node_id in up}
    ring = topology.ring()
    ring = ring.after if topology.lost and isinstance(ring, JointRing) else ring
    halves = (ring.before, ring.after) if isinstance(ring, JointRing) else (ring,)
    is_in_racks = all(len({(m.zone, m.rack) for m in mates}) == 1 for mates in by_host(topology.members).values())
    if is_in_racks and all(isinstance(half, Ring) and half.has_distinct_racks for half in halves):
        return max(0, least_spare(ring, up))  # No host has two replicas of a key.
    sets: set[tuple[str, ...]] = set()
    for part in ring.partitions():
        replicas = part.replicas
        sets.update((replicas.old, replicas.new) if isinstance(replicas, JointSet) else (replicas,))

    def spare(replicas: tuple[str, ...]) -> int:
        counts = Counter(hosts[name] for name in replicas if name in hosts)
        may_fail = counts.total() - majority(len(replicas))
        return sum(failed <= may_fail for failed in accumulate(sorted(counts.values(), reverse=True)))

    return min(map(spare, sets))
