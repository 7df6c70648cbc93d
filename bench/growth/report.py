"""The Markdown report: a table for each dimension, and a comparison of each metric with its cost model."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from statistics import median
from typing import TypeAlias

from bench.growth.plan import DIMENSIONS, Base
from bench.growth.runner import Point, Results
from bench.growth.theory import RULES, SENTENCES, Verdict, interpolate, judge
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
"""The metrics that have cost models, each as a function that returns one value per round."""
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


def base_of(results: Results) -> Base:
    return Base(results.nodes, results.factor, results.value_bytes, results.callers, results.keys)


def thinning(results: Results, figure: str) -> Callable[[int], float] | None:
    """Returns a function from the number of nodes to the factor by which a call's cost grows because each node serves
    fewer callers, and so batches less. The costs come from the callers dimension; returns None if that was not
    measured."""
    of = FIGURES[figure.replace("p99", "CPU")]
    points = [(float(point.x), median(of(point))) for point in results.dimensions.get("callers", []) if of(point)]
    if len(points) < 2:
        return None
    base = base_of(results)
    at_base = interpolate(base.callers, points)
    return lambda nodes: max(1.0, interpolate(base.callers * base.nodes / nodes, points) / at_base)


def verdicts(results: Results, dimension: str) -> list[Verdict]:
    """Compares each metric of a dimension with its model, if there are enough points."""
    found = []
    for rule in RULES[dimension]:
        rounds = [(point.x, FIGURES[rule.figure](point)) for point in results.dimensions[dimension]]
        verdict = judge(rule, base_of(results), rounds, thinning(results, rule.figure) if rule.thinned else None)
        if verdict is not None:
            found.append(verdict)
    return found


def faster(results: Results) -> list[str]:
    """Lists the metrics that grow faster than their models predict."""
    return [
        f"{dimension}: {each.figure} from {each.where[0]:,} to {each.where[1]:,}, {each.strain:.2f} times the model"
        for dimension in results.dimensions
        for each in verdicts(results, dimension)
        if each.faster
    ]


def text(results: Results) -> str:
    """Returns the whole report."""
    base = base_of(results)
    lines = [
        f"{results.provenance} The load average was {results.load} at the start.",
        f"Medians of {results.rounds} round{'s' if results.rounds != 1 else ''} of {results.seconds:g} s per point"
        f"{', a quick run' if results.quick else ''}; the run took {results.took_s / 60:.0f} minutes. Baseline: "
        f"{base.nodes} nodes, {base.factor} replicas, {base.value_bytes} B values, {base.callers} callers, "
        f"{base.keys:,} keys, RocksDB, `wal_sync: group`, QUORUM.",
        "",
    ]
    found = faster(results)
    if found:
        lines += ["**Growing faster than the model:**", "", *(f"- {each}" for each in found), ""]
    else:
        lines += ["No metric grows faster than its model.", ""]
    for dimension, points in results.dimensions.items():
        head = [DIMENSIONS[dimension], *(f"{point.x:,}" for point in points)]
        rows = [[label, *(cell(point) for point in points)] for label, cell in ROWS.get(dimension, CALLS)]
        lines += [f"### {_title(dimension)}", "", SENTENCES[dimension], ""]
        lines += [*_table(head, rows), ""]
        judged = verdicts(results, dimension)
        if judged:
            head = ["last point / first", "measured", "model", "slope", "model slope", "strain", "verdict"]
            lines += [*_table(head, [_verdict(each) for each in judged]), ""]
    return "\n".join(lines).rstrip()


def _title(dimension: str) -> str:
    name = DIMENSIONS[dimension]
    return {"nodes-scaled": "Nodes, callers in proportion", "per-host": "Several nodes on one host"}.get(
        dimension, name[0].upper() + name[1:]
    )


def _verdict(each: Verdict) -> list[str]:
    judgement = "matches the model"
    if each.faster:
        judgement = f"**faster**, {each.where[0]:,} to {each.where[1]:,}"
    return [
        each.figure,
        number(each.factor),
        number(each.theory),
        f"{each.slope:.2f}",
        f"{each.theory_slope:.2f}",
        f"{each.strain:.2f}",
        judgement,
    ]


def _table(head: list[str], rows: list[list[str]]) -> list[str]:
    widths = [max(len(row[i]) for row in [head, *rows]) for i in range(len(head))]
    rule = ["-" * widths[0], *("-" * (width - 1) + ":" for width in widths[1:])]

    def line(cells: list[str]) -> str:
        padded = [cells[0].ljust(widths[0]), *(c.rjust(w) for c, w in zip(cells[1:], widths[1:], strict=True))]
        return f"| {' | '.join(padded)} |"

    return [line(head), line(rule), *(line(row) for row in rows)]
