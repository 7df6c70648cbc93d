"""The Markdown report: a table for each dimension."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from statistics import median
from typing import TypeAlias

from bench.growth.plan import DIMENSIONS
from bench.growth.runner import Point, Results
from bench.peers.stats import number

FIGURES: dict[str, Callable[[Point], list[float]]] = {
    "get CPU": lambda point: [sample.cpu_us for sample in point.get],
    "put CPU": lambda point: [sample.cpu_us for sample in point.put],
    "get p99": lambda point: [sample.p99_ms for sample in point.get],
    "put p99": lambda point: [sample.p99_ms for sample in point.put],
    "memory of a node": lambda point: [float(rss) for rss in point.rss_bytes],
    "disk of all nodes": lambda point: [float(disk) for disk in point.disk_bytes],
    "start, ready": lambda point: [start.ready_s for start in point.starts],
    "start after kill -9, ready": lambda point: [start.ready_s for start in point.killed],
    "start, trees built": lambda point: [start.trees_s for start in point.starts if start.trees_s is not None],
}
"""The metrics that are plotted, each as a function that returns one value per round."""
Row: TypeAlias = tuple[str, Callable[[Point], str]]


def _middle(of: Callable[[Point], Sequence[float]]) -> Callable[[Point], str]:
    def cell(point: Point) -> str:
        figures = of(point)
        return number(median(figures)) if figures else ""

    return cell


def _per_key(of: Callable[[Point], Sequence[float]], copies: Callable[[Point], int]) -> Callable[[Point], str]:
    def cell(point: Point) -> str:
        figures = of(point)
        return number(median(figures) / (point.keys_held * copies(point))) if figures else ""

    return cell


def _memory(point: Point) -> list[float]:
    """Memory of a node, without that of an empty one."""
    empty = median(filled.empty_rss_bytes for filled in point.filled) if point.filled else 0
    return [max(0.0, rss - empty) for rss in point.rss_bytes]


def _refused(point: Point) -> str:
    found: Counter[str] = Counter()
    for sample in [*point.get, *point.put]:
        found.update(sample.refused)
    return ", ".join(f"{count:,} {error}" for error, count in sorted(found.items())) or "0"


CALLS: tuple[Row, ...] = (
    ("get, operations per second", _middle(lambda point: [sample.ops_per_s for sample in point.get])),
    ("get, p50, ms", _middle(lambda point: [sample.p50_ms for sample in point.get])),
    ("get, p99, ms", _middle(lambda point: [sample.p99_ms for sample in point.get])),
    ("get, CPU of the nodes, us", _middle(lambda point: [sample.node_cpu_us for sample in point.get])),
    ("get, CPU of the client, us", _middle(lambda point: [sample.client_cpu_us for sample in point.get])),
    ("put, operations per second", _middle(lambda point: [sample.ops_per_s for sample in point.put])),
    ("put, p50, ms", _middle(lambda point: [sample.p50_ms for sample in point.put])),
    ("put, p99, ms", _middle(lambda point: [sample.p99_ms for sample in point.put])),
    ("put, CPU of the nodes, us", _middle(lambda point: [sample.node_cpu_us for sample in point.put])),
    ("put, CPU of the client, us", _middle(lambda point: [sample.client_cpu_us for sample in point.put])),
    ("refused, all rounds", _refused),
)


def _with_cores(of: Callable[[Point], Sequence[float]]) -> Callable[[Point], str]:
    """Estimates operations per second if each node had a dedicated core."""
    return _middle(lambda point: [point.nodes * 1e6 / cpu_us for cpu_us in of(point)])


PER_HOST: tuple[Row, ...] = (
    ("get, per second with one core per node", _with_cores(lambda point: [sample.node_cpu_us for sample in point.get])),
    ("put, per second with one core per node", _with_cores(lambda point: [sample.node_cpu_us for sample in point.put])),
)
STORED: tuple[Row, ...] = (
    ("largest node, MiB", _middle(lambda point: [rss / (1 << 20) for rss in point.rss_bytes])),
    ("memory per key, above an empty node, bytes", _per_key(_memory, lambda point: 1)),
)
KEPT: tuple[Row, ...] = (
    ("disk per key and replica, bytes", _per_key(FIGURES["disk of all nodes"], lambda point: point.factor)),
    ("start: listens, s", _middle(lambda point: [start.listens_s for start in point.starts])),
    ("start: ready, s", _middle(FIGURES["start, ready"])),
    ("start: Merkle trees built, s", _middle(FIGURES["start, trees built"])),
    ("start after kill -9: ready, s", _middle(FIGURES["start after kill -9, ready"])),
    ("initial load, keys per second", _middle(lambda point: [each.keys / each.seconds for each in point.filled])),
)
ROWS: dict[str, tuple[Row, ...]] = {
    "keys": CALLS + STORED + KEPT,
    "memory": STORED,
    "per-host": PER_HOST + CALLS,
    "values": (*CALLS, ("keys", lambda point: f"{point.keys:,}")),
}


def text(results: Results) -> str:
    """Returns the whole report."""
    lines = [
        f"{results.provenance} The load average was {results.load} at the start.",
        f"Medians of {results.rounds} round{'s' if results.rounds != 1 else ''} of {results.seconds:g} s per point"
        f"{', a quick run' if results.quick else ''}; the run took {results.took_s / 60:.0f} minutes. Baseline: "
        f"{results.nodes} nodes, {results.factor} replicas, {results.value_bytes} B values, {results.callers} callers, "
        f"{results.keys:,} keys, RocksDB, `wal_sync: group`, QUORUM.",
        "",
    ]
    for dimension, points in results.dimensions.items():
        head = [DIMENSIONS[dimension], *(f"{point.x:,}" for point in points)]
        rows = [[label, *(cell(point) for point in points)] for label, cell in ROWS.get(dimension, CALLS)]
        lines += [f"### {_title(dimension)}", "", *_table(head, rows), ""]
    return "\n".join(lines).rstrip()


def _title(dimension: str) -> str:
    name = DIMENSIONS[dimension]
    return {"nodes-scaled": "Nodes, callers in proportion", "per-host": "Several nodes on one host"}.get(
        dimension, name[0].upper() + name[1:]
    )


def _table(head: list[str], rows: list[list[str]]) -> list[str]:
    widths = [max(len(row[i]) for row in [head, *rows]) for i in range(len(head))]
    rule = ["-" * widths[0], *("-" * (width - 1) + ":" for width in widths[1:])]

    def line(cells: list[str]) -> str:
        padded = [cells[0].ljust(widths[0]), *(c.rjust(w) for c, w in zip(cells[1:], widths[1:], strict=True))]
        return f"| {' | '.join(padded)} |"

    return [line(head), line(rule), *(line(row) for row in rows)]
