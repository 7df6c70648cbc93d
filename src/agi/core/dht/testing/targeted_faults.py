"""Fault patterns that target one feature: locks, caches or watches. FaultPlan.draw generates the general mix."""

from __future__ import annotations

import random
from collections.abc import Iterator
from dataclasses import replace

from agi.core.dht.testing.faults import Fault, FaultKind, FaultPlan
from agi.core.dht.testing.workload import Locking

SET_BACK_MS_MAX = 3_600_000
_STOP_EVERY_S = 0.8
_SET_EVERY_S = 1.5
"""Mean time between pauses of a lock contender's host, and between jumps of its clock."""
READERS = ("reader1", "reader2")
"""The names of the simulated hosts whose clients read through a cache, in scenarios that test client-side caching."""
SOWER = "sower"
WATCHERS = ("watcher0", "watcher1")
"""The host that writes each key once, and the hosts that watch the keys (lab/workloads/watches.py)."""


# --- all nodes


def blackout(rng: random.Random, nodes: tuple[str, ...], at_s: float, end_s: float) -> list[Fault]:
    return [Fault(at_s, min(rng.uniform(0.1, 0.5), end_s - at_s), FaultKind.CRASH, (name,), 1) for name in nodes]


# --- locks


def with_lock_faults(plan: FaultPlan, locking: Locking | None, rng: random.Random) -> FaultPlan:
    if locking is None:
        return plan
    stops = [fault for name in locking.hosts for fault in _stops(rng, name, locking.lease_s, plan.safety_s)]
    return replace(plan, faults=tuple(sorted([*plan.faults, *stops], key=lambda fault: fault.at_s)))


def _stops(rng: random.Random, name: str, lease_s: float, end_s: float) -> Iterator[Fault]:
    """Yields pauses and clock jumps for a lock contender's host.

    Each pause is longer than a lease. The wall clock may freeze with the host, as in a VM migration, and is corrected
    one lease later. It also jumps at other times.
    """
    at_s = rng.expovariate(1.0 / _STOP_EVERY_S)
    while at_s < end_s:
        for_s = min(lease_s * rng.uniform(1.0, 3.0), end_s - at_s)
        yield Fault(at_s, for_s, FaultKind.PAUSE, (name,))
        if rng.getrandbits(1):
            yield Fault(at_s, min(for_s + lease_s, end_s - at_s), FaultKind.CLOCK_JUMP, (name,), -int(for_s * 1000))
        at_s += for_s + rng.expovariate(1.0 / _STOP_EVERY_S)
    at_s = rng.expovariate(1.0 / _SET_EVERY_S)
    while at_s < end_s:
        for_s = min(lease_s * rng.uniform(0.3, 2.5), end_s - at_s)
        by_ms = rng.choice((5_000, SET_BACK_MS_MAX))
        yield Fault(at_s, for_s, FaultKind.CLOCK_JUMP, (name,), rng.randint(-by_ms, by_ms))
        at_s += for_s + rng.expovariate(1.0 / _SET_EVERY_S)


# --- caches


def reader_partitions(rng: random.Random, nodes: tuple[str, ...], end_s: float, *, late: bool) -> Iterator[Fault]:
    """Yields network partitions that isolate the clients that read through a cache, alone or together with two nodes.
    The other nodes soon forget a client that is unreachable.

    With `late` this happens once, at the end, and always with two nodes.
    """
    at_s = end_s - rng.uniform(2.5, 3.5) if late else rng.uniform(0.5, 3.0)
    while at_s < end_s:
        for_s = end_s - at_s if late else min(rng.uniform(0.5, 3.5), end_s - at_s)
        near = rng.sample(nodes, 2 if late else rng.choice((0, 2)))
        yield Fault(at_s, for_s, FaultKind.PARTITION, (*READERS, *near))
        at_s += for_s + rng.uniform(0.5, 2.0)


# --- watches


def _intervals(rng: random.Random, end_s: float, least_s: float, most_s: float) -> Iterator[tuple[float, float]]:
    """Splits the run into random intervals, and yields the start and length of each."""
    at_s = 0.0
    while at_s < end_s:
        for_s = min(rng.uniform(least_s, most_s), end_s - at_s)
        yield at_s, for_s
        at_s += for_s


def missed_writes(rng: random.Random, nodes: tuple[str, ...], end_s: float) -> Iterator[Fault]:
    """Yields faults that make one random node at a time miss all writes, so that it cannot report them to watching
    clients."""
    for at_s, for_s in _intervals(rng, end_s, 0.3, 3.0):
        name = rng.choice(nodes)
        yield Fault(at_s, for_s, FaultKind.CUT, (SOWER, name))
        yield Fault(at_s, for_s, FaultKind.DEAF, (name,), 100)


def deaths(rng: random.Random, nodes: tuple[str, ...], end_s: float) -> Iterator[Fault]:
    """Yields faults that repeatedly crash one node before it has reported its last writes to watching clients. Each of
    those clients is also cut off from one other node."""
    for at_s, for_s in _intervals(rng, end_s, 1.0, 2.5):
        yield Fault(at_s + for_s / 2, min(0.1, for_s / 2), FaultKind.CRASH, nodes[:1])
    for host in WATCHERS:
        yield Fault(0.0, end_s, FaultKind.FAR, (nodes[0], host), 150)
        for at_s, for_s in _intervals(rng, end_s, 3.0, 6.0):
            yield Fault(at_s, for_s, FaultKind.CUT, (host, rng.choice(nodes[1:])))


def gaps(rng: random.Random, nodes: tuple[str, ...], end_s: float) -> Iterator[Fault]:
    """Yields faults that disconnect each watching client for so long that the nodes discard its subscription, while
    tombstones are garbage-collected."""
    for host in WATCHERS:
        for at_s, for_s in _intervals(rng, end_s, 3.0, 6.0):
            yield Fault(at_s, for_s * rng.uniform(0.5, 0.9), FaultKind.CUT, (host, *nodes))


def losses(rng: random.Random, nodes: tuple[str, ...], end_s: float) -> Iterator[Fault]:
    """Yields faults that drop most messages sent by the clients that watch keys, and occasionally disconnect those
    clients."""
    for host in WATCHERS:
        for at_s, for_s in _intervals(rng, end_s, 3.0, 6.0):
            yield Fault(at_s, for_s, FaultKind.LOSSY, (host,), 70)
            if rng.getrandbits(1):
                yield Fault(at_s, for_s * rng.uniform(0.5, 0.8), FaultKind.CUT, (host, *nodes))


def distances(rng: random.Random, nodes: tuple[str, ...], end_s: float) -> Iterator[Fault]:
    """Adds latency to random links, so that a read may miss a write that a watcher is notified of in the meantime."""
    pairs = [(one, other) for one in (SOWER, *nodes) for other in (*WATCHERS, *nodes) if one != other]
    for at_s, for_s in _intervals(rng, end_s, 1.0, 4.0):
        for pair in pairs:
            if rng.getrandbits(1):
                yield Fault(at_s, for_s, FaultKind.FAR, pair, rng.randint(50, 350))


WATCH_FAULTS = (deaths, gaps, losses, distances)
"""The fault generators for scenarios that test watches. Each scenario uses one of them."""
