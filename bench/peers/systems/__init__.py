"""All peers of the comparison, ours first. A module of `systems` imports its client only when it runs."""

from __future__ import annotations

from bench.peers.base import Peer
from bench.peers.systems import etcd, nats, ours, redis, tarantool

PEERS: tuple[Peer, ...] = (
    *ours.PEERS,
    *redis.PEERS,
    *tarantool.PEERS,
    *etcd.PEERS,
    *nats.PEERS,
)


def chosen(names: str) -> tuple[Peer, ...]:
    """Returns the peers that these names mean, and the variants of ours with which they are compared. Commas or blanks
    separate names. The beginning of a name means all such peers. Raises ValueError for an unknown name."""

    def means(wanted: str, name: str) -> bool:
        return name == wanted or name.startswith(f"{wanted}-")

    wanted = names.replace(",", " ").split()
    known = [peer.facts.name for peer in PEERS]
    if unknown := [each for each in wanted if not any(means(each, name) for name in known)]:
        raise ValueError(f"unknown: {', '.join(unknown)}; there are {', '.join(known)}")
    found = [peer.facts for peer in PEERS if any(means(each, peer.facts.name) for each in wanted)]
    all_names = {name for facts in found for name in (facts.name, facts.against)}
    return tuple(peer for peer in PEERS if peer.facts.name in all_names)
