"""Chooses the hosts of a launch, and their failure domains, from the network switch of each host."""

from __future__ import annotations

import itertools
import math
from collections import Counter
from collections.abc import Collection, Mapping, Sequence

TOLERATED_LOAD = 1.15
"""How much data zones may put on a node, relative to an even share. The fullest node limits the store's capacity."""


def choose_hosts(hosts: Sequence[str], most: int | None, switches: Mapping[str, str]) -> list[str]:
    """Returns at most `most` hosts, in their given order, taking one from each switch in turn."""
    hosts = list(dict.fromkeys(hosts))
    groups: dict[str, list[str]] = {}
    for host in hosts:
        groups.setdefault(switches.get(host, ""), []).append(host)
    turns = [host for turn in itertools.zip_longest(*groups.values()) for host in turn if host is not None]
    chosen = set(turns[:most])
    return [host for host in hosts if host in chosen]


def balanced_zones(hosts: Collection[str], switches: Mapping[str, str], replicas: int) -> dict[str, str]:
    """Returns each host's switch as its zone, or nothing unless the replicas of a key can be on different switches
    without unbalancing the data. With three switches, for example, a host that is alone on one would store every
    key."""
    if replicas < 2 or not all(host in switches for host in hosts):
        return {}
    zones = {host: switches[host] for host in hosts}
    sizes = Counter(zones.values()).values()
    return zones if len(sizes) >= replicas and highest_load(sizes, replicas) <= TOLERATED_LOAD else {}


def highest_load(sizes: Collection[int], replicas: int) -> float:
    """Estimates the data on a host of the smallest zone, relative to an even share.

    The ring samples zones by their size, without replacement. In Rosén's approximation, a zone is then chosen with
    probability 1 - exp(-t * size), where t makes these probabilities add up to the number of replicas.
    """
    low, high = 0.0, 64.0
    for _ in range(48):
        t = (low + high) / 2
        low, high = (t, high) if sum(1 - math.exp(-t * size) for size in sizes) < replicas else (low, t)
    return (1 - math.exp(-high * min(sizes))) / min(sizes) * sum(sizes) / replicas
