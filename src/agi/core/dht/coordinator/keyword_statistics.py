"""Collects the statistics by which a keyword search weighs its terms. Each arc of the ring counts once (M14)."""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Awaitable, Callable, Sequence
from functools import lru_cache
from itertools import chain
from typing import NamedTuple, TypeAlias

from agi.core.dht.coordinator.ring_coverage import FINAL, TIMEOUT_MIN_S, RingCoverage, RingView
from agi.core.dht.errors import DHTError, StaleEpoch, StorageCorrupt, Unavailable
from agi.core.dht.ring.consistent import TOKENS
from agi.core.dht.ring.transition import JointRing
from agi.core.dht.runtime.tasks import all_of

ReplicaSet: TypeAlias = tuple[str, ...]
CountAt: TypeAlias = Callable[[str, bytes], Awaitable[bytes]]
"""Asks the named node for its totals in the encoded arcs."""


async def collect_totals(coverage: RingCoverage, view: RingView, timeout_s: float, ask: CountAt) -> list[bytes]:
    """Returns totals that together cover the ring once. It asks few nodes, this one first, and replaces any that fail
    or are late. Raises Unavailable, StaleEpoch, or a node's own error if retrying would not help."""
    peers = coverage.node.peers
    others = sorted((name for name in view.everyone if name in peers.usable), key=peers.is_tried_last)

    async def count(shares: list[_Share] | None, able: Sequence[str], error: DHTError) -> list[bytes]:
        if shares is None:
            if isinstance(error, FINAL):
                raise error
            raise Unavailable(f"some keys cannot be searched: {error}")
        totals = await all_of(count_at(share, able) for share in shares)
        return [*chain.from_iterable(totals)]

    async def count_at(share: _Share, able: Sequence[str]) -> list[bytes]:
        wait_s = max(TIMEOUT_MIN_S, timeout_s / 4) if share.has_substitutes else None
        try:
            async with asyncio.timeout(wait_s):
                return [await ask(share.name, share.arcs)]
        except StaleEpoch:
            raise
        except (TimeoutError, DHTError) as error:
            if isinstance(error, StorageCorrupt) and view.topology.replica_count == 1:
                raise
            why = Unavailable(f"{share.name} has not answered") if isinstance(error, TimeoutError) else error
            rest = [each for each in able if each != share.name]
            return await count(_divide(view, share.sets, rest), rest, why)

    able = coverage.me, *others
    return await count(_divide_ring(view, able), able, Unavailable("no replica is connected"))


class _Share(NamedTuple):
    """The replica sets that one node counts."""

    name: str
    sets: list[ReplicaSet]
    arcs: bytes
    has_substitutes: bool


def _divide(view: RingView, sets: Sequence[ReplicaSet], able: Sequence[str]) -> list[_Share] | None:
    """Gives each replica set to the first of its nodes in `able`. Returns None if a set has none."""
    ranks = {name: rank for rank, name in enumerate(able)}
    shares = dict[str, list[ReplicaSet]]()
    irreplaceable: set[str] = set()
    for replicas in sets:
        choices = [name for name in replicas if name in ranks]
        if not choices:
            return None
        shares.setdefault(min(choices, key=ranks.__getitem__), []).append(replicas)
        if len(choices) == 1:
            irreplaceable.add(choices[0])
    return [
        _Share(name, own, b"" if view.everywhere else _encoded_arcs(view, own), name not in irreplaceable)
        for name, own in shares.items()
    ]


@lru_cache(2)  # This visits every token range, and its arguments rarely change.
def _divide_ring(view: RingView, able: tuple[str, ...]) -> list[_Share] | None:
    return _divide(view, view.old, able)


def _encoded_arcs(view: RingView, sets: list[ReplicaSet]) -> bytes:
    arcs = _arcs_by_replicas(view)
    spans = sorted(span for replicas in sets for span in arcs[replicas])
    bounds = [*chain.from_iterable(spans)]
    return struct.pack(f"<{len(bounds)}Q", *bounds)


@lru_cache(1)
def _arcs_by_replicas(view: RingView) -> dict[ReplicaSet, list[tuple[int, int]]]:
    """During a membership change these are the arcs of the old ring, because new replicas may still lack items."""
    arcs: dict[ReplicaSet, list[tuple[int, int]]] = {}
    ring = view.ring.before if isinstance(view.ring, JointRing) else view.ring
    for part in ring.partitions():
        wraps_around = part.first > part.last
        spans = [(part.first, TOKENS - 1), (0, part.last)] if wraps_around else [(part.first, part.last)]
        arcs.setdefault(part.replicas, []).extend(spans)
    return arcs
