"""Writes the results into the documentation: the resources of a node, and how the cost of a call grows."""

from __future__ import annotations

from pathlib import Path
from statistics import median

from bench import pages
from bench.growth.report import FIGURES
from bench.growth.runner import Results

from lab.plots import Plot
from lab.plots import write as write_plots

MIB = 1 << 20
REQUESTS_PER_S = 10_000
PANELS = {
    "keys": {"keys": "all keys in use", "keys-in-use": "10,000 keys in use"},
    "nodes": {"nodes": "32 callers", "nodes-scaled": "callers in proportion"},
}
"""Maps the unit of each table and panel to the dimensions that it shows."""
NEEDED = (*PANELS["keys"], *PANELS["nodes"], "memory")


def write(results: Results, root: Path) -> None:
    """Writes the blocks and the plot. Raises ValueError if a dimension is missing, and PlotsUnavailable."""
    if missing := [name for name in NEEDED if name not in results.dimensions]:
        raise ValueError(f"the documentation needs the dimensions {', '.join(NEEDED)}; got no {', '.join(missing)}")
    (plot,) = write_plots({"growth": (len(PANELS), _draw)}, results, root / pages.PLOTS, salt="growth")
    pages.write(root, "capacity", _capacity(results), results.provenance)
    pages.write(root, "growth", _growth(results), results.provenance, ("CPU time per call by keys and nodes", plot))


def _capacity(results: Results) -> str:
    rows = []
    for point in results.dimensions["keys"]:
        disk_bytes = median(point.disk_bytes) / point.nodes
        node_us = sum(median(each.node_cpu_us for each in calls) for calls in (point.get, point.put)) / 2 / point.nodes
        rows.append(
            [
                f"{point.keys:,}",
                f"{median(point.rss_bytes) / MIB:.0f} MiB",
                f"{pages.rounded(disk_bytes / MIB)} MiB",
                f"{disk_bytes / point.keys:.0f} bytes",
                f"{node_us * REQUESTS_PER_S / 1e6:.2f}",
                f"{median(start.ready_s for start in point.killed):.1f} s",
            ]
        )
    head = [
        "keys",
        "memory",
        "disk",
        "disk per key",
        f"cores at {REQUESTS_PER_S:,} requests/s",
        "restart after a crash",
    ]
    largest = results.dimensions["memory"][-1]
    empty_bytes = median(filled.empty_rss_bytes for filled in largest.filled)
    return pages.table(head, rows) + (
        f"\nWith `--storage memory`, a node takes {empty_bytes / MIB:.0f} MiB plus"
        f" {(median(largest.rss_bytes) - empty_bytes) / largest.keys:.0f} bytes for each of {largest.keys:,} such keys."
    )


def _series(results: Results, unit: str) -> dict[str, list[float]]:
    return {
        f"{call}, {title}": [median(FIGURES[f"{call} CPU"](point)) for point in results.dimensions[dimension]]
        for call in ("get", "put")
        for dimension, title in PANELS[unit].items()
    }


def _growth(results: Results) -> str:
    return "\n".join(
        pages.table(
            [f"CPU us per call, by {unit}", *(f"{point.x:,}" for point in results.dimensions[unit])],
            [[name, *map(pages.rounded, costs)] for name, costs in _series(results, unit).items()],
        )
        for unit in PANELS
    )


def _draw(plot: Plot, results: Results) -> None:
    for panel, unit in enumerate(PANELS):
        xs = [point.x for point in results.dimensions[unit]]
        axes = plot.axes(panel, f"CPU time per call, by {unit}", unit, "us")
        axes.set_xscale("log")
        axes.set_xticks(xs, [f"{x:,}" for x in xs])
        axes.xaxis.minorticks_off()
        for number, (name, costs) in enumerate(_series(results, unit).items()):
            plot.line(axes, f"{unit}-{number}", name, xs, costs, again=number % 2 == 1)
        axes.set_ylim(bottom=0)
        plot.legend(axes)
