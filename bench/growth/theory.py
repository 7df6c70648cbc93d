"""Cost models that say how each metric may grow, and the comparison of measurements with them.

A model gives the work at each point: copies of a write, bytes of a value, or 1 if nothing should grow. A metric is
expected to be `fixed + share x work`, where both terms are fitted and non-negative.

A point's strain is its measured value divided by the fitted one. A metric grows faster than its model if the strain
rises from any point to a later one by more than both a tolerance and the variation between rounds.

    work      1    2    3    5        measured  12   22   32   52:  2 + 10 x work, no strain: matches the model
    work      1    2    3    5        measured  12   24   48  130:  strain rises by 1.9: faster
    work      1    1    1             measured  50   51   80:       strain rises by 1.6: faster
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import pairwise
from statistics import fmean, median
from typing import TypeAlias

from bench.growth.plan import KEY_BYTES, KEYS_MIN, RECORD_HEADER_BYTES, Base

Work: TypeAlias = Callable[[int, Base], float]
TOLERANCE = 1.3
TAIL_TOLERANCE = 2.0
"""The allowed rise of the strain: for costs, and for p99s and starts, which scatter more."""

BOUNDED_BYTES = (64 + 24) << 20
"""The default caches and write buffers of RocksDB (docs/reference/limits.md)."""
ENTRY_BYTES = 210
TREE_BYTES = 2
"""The memory of a cached record besides its bytes, and of a key in the Merkle trees."""


def constant(x: int, base: Base) -> float:
    return 1.0


def itself(x: int, base: Base) -> float:
    return float(x)


def quorum(copies: int) -> int:
    return copies // 2 + 1


def kept_in_memory(x: int, base: Base) -> float:
    """Returns the memory that a node with RocksDB may use for this many keys. Records count until caches and buffers
    are full, and Merkle trees always."""
    records = x * (base.value_bytes + KEY_BYTES + RECORD_HEADER_BYTES + ENTRY_BYTES)
    return min(records, BOUNDED_BYTES) + TREE_BYTES * x


def copies_of_nodes(x: int, base: Base) -> float:
    return float(min(x, base.factor))


def quorum_of_nodes(x: int, base: Base) -> float:
    return float(quorum(min(x, base.factor)))


def quorum_of_copies(x: int, base: Base) -> float:
    return float(quorum(x))


@dataclass(frozen=True, slots=True)
class Rule:
    """The cost model for one metric of a dimension. With `thinned` it may grow further, because the same callers spread
    over more nodes put fewer keys in each frame. The callers dimension shows how much that costs."""

    figure: str
    work: Work
    tolerance: float = TOLERANCE
    thinned: bool = False


def _both(
    get: Work, put: Work, *, get_tail: Work | None = None, put_tail: Work | None = None, thinned: bool = False
) -> tuple[Rule, ...]:
    return (
        Rule("get CPU", get, thinned=thinned),
        Rule("put CPU", put, thinned=thinned),
        Rule("get p99", get_tail or get, TAIL_TOLERANCE, thinned),
        Rule("put p99", put_tail or put, TAIL_TOLERANCE, thinned),
    )


SENTENCES = {
    "nodes": "An operation costs its copies, at most 3. From 3 nodes on that is constant, but the same callers fill "
    "fewer keys into each frame.",
    "nodes-scaled": "With callers in proportion to the nodes, frames stay full, and from 3 nodes on an operation costs "
    "the same.",
    "per-host": "With one replica per key, the nodes on a host share its work, and an operation costs the same. A "
    "host with enough cores serves in proportion to its nodes.",
    "replicas": "A put costs a fixed part, and a write for each replica. A get costs a fixed part, and a read for each "
    "replica of a quorum: 1, 2, 2, 3, 3.",
    "keys": "An operation costs the same among more keys, and so does a key's disk. Memory is a fixed part and 2 bytes "
    "per key. Startup time is constant, but the Merkle trees are built afterwards, at a constant rate.",
    "keys-in-use": f"An operation on one of {KEYS_MIN:,} keys costs the same however many others are stored.",
    "memory": "The memory store takes the same memory for each key.",
    "values": "An operation costs a fixed part, and a constant part for each byte of its value.",
    "callers": "An operation costs no more with more callers, since they share frames and syncs. Its p99 is a fixed "
    "part, and a constant part for each caller.",
}
RULES: dict[str, tuple[Rule, ...]] = {
    "nodes": _both(quorum_of_nodes, copies_of_nodes, thinned=True),
    "nodes-scaled": _both(quorum_of_nodes, copies_of_nodes, get_tail=itself, put_tail=itself),
    "per-host": _both(constant, constant, get_tail=itself, put_tail=itself),
    "replicas": _both(quorum_of_copies, itself),
    "keys": (
        *_both(constant, constant),
        Rule("memory of a node", kept_in_memory),
        Rule("disk of all nodes", itself),
        Rule("start, ready", constant, TAIL_TOLERANCE),
        Rule("start after kill -9, ready", constant, TAIL_TOLERANCE),
        Rule("start, trees built", itself, TAIL_TOLERANCE),
    ),
    "keys-in-use": _both(constant, constant),
    "memory": (Rule("memory of a node", itself),),
    "values": _both(itself, itself),
    "callers": _both(constant, constant, get_tail=itself, put_tail=itself),
}


@dataclass(frozen=True, slots=True)
class Fit:
    """`fixed + share x work`."""

    fixed: float
    share: float

    def at(self, work: float) -> float:
        return self.fixed + self.share * work


def fit(works: Sequence[float], figures: Sequence[float]) -> Fit:
    """Returns the non-negative least-squares fit of the relative errors. All values must be positive."""
    if len(works) != len(figures) or not works or min(figures) <= 0:
        raise ValueError("a fit needs as many works as measurements, and all measurements must be positive")
    # This minimises sum((fixed * u + share * v - 1)^2) with u = 1 / figure, v = work / figure.
    u = [1 / figure for figure in figures]
    v = [work / figure for work, figure in zip(works, figures, strict=True)]
    uu, vv, uv = (sum(a * b for a, b in zip(p, q, strict=True)) for p, q in ((u, u), (v, v), (u, v)))
    su = sum(u)
    sv = sum(v)
    determinant = uu * vv - uv * uv
    if determinant > 1e-12 * uu * vv:
        both = Fit((su * vv - sv * uv) / determinant, (sv * uu - su * uv) / determinant)
        if both.fixed >= 0 and both.share >= 0:
            return both
    alone = [Fit(su / uu, 0.0), *([Fit(0.0, sv / vv)] if vv else [])]
    return min(alone, key=lambda each: sum((each.at(w) / f - 1) ** 2 for w, f in zip(works, figures, strict=True)))


def slope(xs: Sequence[float], figures: Sequence[float]) -> float:
    """Returns the slope of the straight line through the logarithms: 0 is constant, 1 is proportional, 2 is
    quadratic."""
    logs = [math.log(x) for x in xs]
    values = [math.log(figure) for figure in figures]
    middle = fmean(logs)
    level = fmean(values)
    width = sum((x - middle) ** 2 for x in logs)
    if not width:
        raise ValueError("a slope needs two different points")
    return sum((x - middle) * (y - level) for x, y in zip(logs, values, strict=True)) / width


def interpolate(x: float, points: Sequence[tuple[float, float]]) -> float:
    """Interpolates between ascending points, linearly in the logarithms. Outside them it returns the nearest point's
    value."""
    if x <= points[0][0]:
        return points[0][1]
    for (x0, y0), (x1, y1) in pairwise(points):
        if x <= x1:
            part = math.log(x / x0) / math.log(x1 / x0)
            return y0 * math.exp(part * math.log(y1 / y0))
    return points[-1][1]


@dataclass(frozen=True, slots=True)
class Verdict:
    """The comparison of one metric with its model.

    `strain` is its largest rise relative to the fit, between the two points in `where`. `factor` and `theory` are the
    ratio of the last point to the first, as measured and as fitted.
    """

    figure: str
    factor: float
    theory: float
    slope: float
    theory_slope: float
    strain: float
    where: tuple[int, int]
    faster: bool
    fitted: tuple[float, ...]


def judge(
    rule: Rule, base: Base, rounds: Sequence[tuple[int, Sequence[float]]], thinning: Callable[[int], float] | None
) -> Verdict | None:
    """Compares one metric with its model. `rounds` has ascending points with one value per round. Returns None if fewer
    than two points have only positive values."""
    usable = [(x, figures) for x, figures in rounds if figures and min(figures) > 0]
    if len(usable) < 2 or (rule.thinned and thinning is None):
        return None
    xs = [x for x, _ in usable]
    extra = [thinning(x) if rule.thinned and thinning is not None else 1.0 for x in xs]
    middles = [median(figures) for _, figures in usable]
    found = fit([rule.work(x, base) for x in xs], [y / more for y, more in zip(middles, extra, strict=True)])
    fitted = [found.at(rule.work(x, base)) * more for x, more in zip(xs, extra, strict=True)]
    worst = 1.0
    where = (xs[0], xs[0])
    faster = False
    for later in range(1, len(xs)):
        for sooner in range(later):
            expected = fitted[later] / fitted[sooner]
            strain = middles[later] / middles[sooner] / expected
            least = min(usable[later][1]) / max(usable[sooner][1]) / expected
            faster |= strain > rule.tolerance and least > 1
            if strain > worst:
                worst = strain
                where = (xs[sooner], xs[later])
    return Verdict(
        rule.figure,
        middles[-1] / middles[0],
        fitted[-1] / fitted[0],
        slope(xs, middles),
        slope(xs, fitted),
        worst,
        where,
        faster,
        tuple(fitted),
    )
