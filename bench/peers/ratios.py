"""Computes the ratio of our throughput to each peer's in the same run.

Each peer is compared with our variant that has the closest guarantees (`Facts.against`).
"""

from __future__ import annotations

from bench.peers.loads import SMALL
from bench.peers.results import Named, Results, values
from bench.peers.stats import ratio

COLUMNS = {
    f"a/{SMALL}/1": "1 caller",
    f"a/{SMALL}/32": "32 callers",
    f"a/{SMALL}/256": "256 callers",
    f"batch_put/{SMALL}/1": "batch put",
    f"batch_get/{SMALL}/1": "batch get",
}
"""Maps the cells of the ratio tables to the heads of their columns."""


def ratios(results: Results, name: str) -> list[float | None]:
    """Returns our throughput divided by the peer's for each of COLUMNS, or None where either was not measured."""
    peer = results.peers[name]
    ours = results.peers.get(peer.against)
    if ours is None:
        return [None] * len(COLUMNS)
    return [ratio(values(ours, cell, "ops_per_s"), values(peer, cell, "ops_per_s")) for cell in COLUMNS]


def fastest(results: Results, ours: str, cell: str) -> tuple[Named, float] | None:
    """Returns the replicated peer with the highest throughput among those that are compared with one of our variants,
    and our throughput divided by its own."""
    mine = values(results.peers[ours], cell, "ops_per_s")
    ratios = [
        (peer, ratio(mine, values(peer, cell, "ops_per_s")))
        for name, peer in results.peers.items()
        if name != ours and peer.against == ours and peer.replicated
    ]
    found = [(peer, value) for peer, value in ratios if value is not None]
    return min(found, key=lambda each: each[1], default=None)


def wins(results: Results, name: str) -> dict[str, float]:
    """Returns the ratio of each cell in which a peer does more operations per second than ours."""
    peer = results.peers[name]
    ours = results.peers.get(peer.against)
    if ours is None or ours is peer:
        return {}
    found = {cell: ratio(values(ours, cell, "ops_per_s"), values(peer, cell, "ops_per_s")) for cell in peer.cells}
    return {cell: value for cell, value in found.items() if value is not None and value < 1}
