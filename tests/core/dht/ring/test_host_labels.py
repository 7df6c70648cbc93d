"""Host labels and host fault tolerance, checked against brute force on random clusters."""

from __future__ import annotations

import random
from collections.abc import Sequence
from itertools import combinations

import pytest
from msgspec.structs import replace

from agi.core.dht.client.api.admin.membership import host_named
from agi.core.dht.ring.hosts import by_host, can_spread, host_of, labelled, misplaced, spare_hosts
from agi.core.dht.ring.topology import Member, Topology, choose_voters
from agi.core.dht.ring.transition import has_quorum


def on_hosts(hosts: str, first: int = 0) -> list[Member]:
    return [Member(f"n{i}", f"d{i}", f"{host}:{7000 + i}") for i, host in enumerate(hosts, first)]


def topology_of(members: Sequence[Member], factor: int = 3) -> Topology:
    return Topology.first("dht", factor, 8, "xxh3", members)


def replica_sets(members: Sequence[Member], factor: int = 3) -> list[tuple[str, ...]]:
    return [part.replicas for part in topology_of(members, factor).ring().partitions()]


def random_members(rng: random.Random) -> list[Member]:
    members = on_hosts("".join(rng.choices("abcdefg"[: rng.randint(1, 7)], k=rng.randint(2, 8))))
    zones = rng.choice([[""], ["y", "z"]])
    racks = rng.choice([[""], ["", "", "r", "s"]])
    return [replace(member, zone=rng.choice(zones), rack=rng.choice(racks)) for member in members]


def test_labelling_never_moves_the_keys_of_existing_members() -> None:
    rng = random.Random(1)
    relabelled = 0
    for _ in range(1000):
        members = random_members(rng)
        count = rng.randint(1, len(members) - 1)
        after = labelled(members[:count], members[count:])[:count]
        relabelled += after != members[:count]
        assert replica_sets(after) == replica_sets(members[:count])
    assert relabelled > 100


def test_host_fault_tolerance_matches_brute_force() -> None:
    rng = random.Random(2)
    for _ in range(200):
        members = labelled([], random_members(rng))
        factor = rng.choice((3, 5))
        up = frozenset(member.node_id for member in members if rng.random() < 0.9)
        hosts = by_host(members)
        sets = set(replica_sets(members, factor))
        fatal = min(
            count
            for count in range(len(hosts) + 1)
            for failed in combinations(hosts.values(), count)
            if not all(has_quorum(each, up - {m.node_id for mates in failed for m in mates}) for each in sets)
        )
        assert spare_hosts(topology_of(members, factor), up) == max(0, fatal - 1)


@pytest.mark.parametrize("hosts", ["aabbcc", "aaaabc", "abcabc", "aaabbbcd", "abcdd"])
@pytest.mark.parametrize("founders", [1, 3, 8])
def test_keys_and_voters_survive_the_loss_of_any_host_however_the_cluster_grew(hosts: str, founders: int) -> None:
    nodes = on_hosts(hosts)
    topology = topology_of(labelled([], nodes[:founders]))
    for joiner in nodes[founders:]:
        topology = topology.next(labelled(topology.members, [joiner]), "", 0)
    everyone = frozenset(topology.by_id)
    assert spare_hosts(topology, everyone) == 1
    assert not misplaced(topology.members)
    for mates in by_host(nodes).values():
        assert has_quorum(topology.voters, everyone - {member.node_id for member in mates})


@pytest.mark.parametrize("hosts", ["aaaaa", "abcde"])
def test_one_host_or_one_node_per_host_gets_no_labels(hosts: str) -> None:
    nodes = on_hosts(hosts)
    assert labelled([], nodes) == labelled(nodes[:3], nodes[3:]) == nodes
    assert not misplaced(nodes)
    assert choose_voters(nodes[:4], ("n1", "n2", "n3")) == ("n1", "n2", "n3")


def test_an_older_cluster_with_shared_hosts_stays_as_it_is_until_it_is_spread() -> None:
    nodes = on_hosts("aabbcc")
    assert labelled(nodes, on_hosts("d", 6)) == [*nodes, *on_hosts("d", 6)]
    assert misplaced(nodes) == ["n1", "n3", "n5"]
    assert can_spread(topology_of(nodes))
    assert not can_spread(topology_of(nodes[:4]))
    assert not can_spread(topology_of([replace(nodes[0], rack="r"), *nodes[1:]]))


def test_backup_restored_on_one_host_cannot_be_spread() -> None:
    members = labelled([], on_hosts("aaabbbccc"))
    assert not can_spread(topology_of([replace(member, address=f"z{member.address[1:]}") for member in members]))


def test_a_host_is_found_by_a_node_or_by_its_name_in_addresses_or_ids() -> None:
    places = {"dht-4:7000": "10.0.0.4:7000", "dht-4:7001": "10.0.0.4:7001", "a": "dht-5:7000", "dht-5:1": "10.0.0.6:1"}
    topology = {"members": [{"node_id": name, "address": address} for name, address in places.items()]}
    assert {host_named(name, topology) for name in ("dht-4", "DHT-4", "dht-4:7001", "10.0.0.4")} == {"10.0.0.4"}
    assert [host_named(name, topology) for name in ("a", "dht-5", "dht-9")] == ["dht-5", "dht-5", "dht-9"]


def test_a_label_stays_with_its_host_when_addresses_change() -> None:
    first, *others = labelled([], on_hosts("abcc"))
    moved = [replace(first, address="z:7000"), *others]
    assert [member.rack for member in labelled(moved, on_hosts("za", 4))[4:]] == ["@a", "@a+"]
    assert misplaced([replace(first, address="b:7000"), *others]) == ["n1"]


def test_loopback_names_count_as_one_host() -> None:
    assert {host_of(address) for address in ("LocalHost:1", "127.0.0.1:2", "[::1]:3")} == {"localhost"}
