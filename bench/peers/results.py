"""The results of a run, as they are stored and reported."""

from __future__ import annotations

import msgspec
from bench.peers.cells import Sample


class Named(msgspec.Struct):
    """One peer's description and results."""

    title: str
    guarantee: str
    durability: str
    against: str
    note: str
    versions: list[str]
    cells: dict[str, list[Sample]] = {}
    """One sample a round for each cell."""
    lacks: dict[str, str] = {}
    """The reason for each missing cell."""
    replicated: bool = True


class Results(msgspec.Struct):
    """A run."""

    provenance: str
    """Our version, the date and the machine."""
    load_per_core: float
    """The load of other programs before the run."""
    command: str
    rounds: int
    seconds: float
    keys: int
    cells: list[str]
    took_s: float = 0.0
    peers: dict[str, Named] = {}
    skipped: dict[str, str] = {}
    """Why each skipped peer has no results."""
    failed: dict[str, list[str]] = {}
    """The errors of each peer in single turns."""
    bare: dict[str, dict[str, list[float]]] = {}
    """The bare loop's operations per second: store -> section -> one value per round."""


def values(peer: Named, cell: str, field: str) -> list[float]:
    """Returns one field of a cell's samples, with one value per round, or an empty list if it was not measured."""
    return [float(getattr(sample, field)) for sample in peer.cells.get(cell, [])]
