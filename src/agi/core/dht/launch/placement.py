"""Chooses the hosts of a launch, and their failure domains, from the network switch of each host."""

from __future__ import annotations

import itertools
import math
import re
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


def label_of(name: str) -> str:
    return re.sub(r"[^A-Za-z0-9._-]", "_", name)[-64:]


def grown(labels: Mapping[str, str], hosts: Mapping[str, str], replicas: int, *, prefers_new: bool) -> dict[str, str]:
    """Extends the racks or zones of a stored cluster to all nodes in `hosts`. Both are by node id.

    A node joins the other nodes of its host. New hosts either get labels of their own, or join the smallest ones. The
    stored labels describe the hosts of an earlier launch, so an even load comes before the preference, unless the
    failure of a host would then cost a quorum.
    """

    def plan(is_new: bool) -> dict[str, str]:
        found = dict(labels)
        sizes = Counter(labels.values())
        by_host = {host: labels[name] for name, host in hosts.items() if name in labels}
        for name, host in hosts.items():
            if name not in found:
                own = label_of(f"{host}.{name}" if label_of(host) in sizes else host)
                found[name] = by_host.setdefault(host, own if is_new else min(sizes, key=sizes.__getitem__))
                sizes[found[name]] += 1
        return found

    plans = plan(prefers_new), plan(not prefers_new)
    if prefers_new and len({*hosts.values()}) < len(hosts):  # Only racks keep the nodes of a host apart.
        return plans[0]
    return min(plans, key=lambda each: max(TOLERATED_LOAD, highest_load(Counter(each.values()).values(), replicas)))


def highest_load(sizes: Collection[int], replicas: int) -> float:
    """Estimates the data on a host of the smallest zone, relative to an even share.

    The ring samples zones by their size, without replacement. In Rosén's approximation, a zone is then chosen with
    probability 1 - exp(-t * size), where t makes these probabilities add up to the number of replicas.
    """
    low = 0.0
    high = 64.0
    for _ in range(48):
        t = (low + high) / 2
        low, high = (t, high) if sum(1 - math.exp(-t * size) for size in sizes) < replicas else (low, t)
    return (1 - math.exp(-high * min(sizes))) / min(sizes) * sum(sizes) / replicas
