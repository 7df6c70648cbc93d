"""Plots a run as an SVG file. The same results give an identical file."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from pathlib import Path
from statistics import median

from bench.peers.loads import SMALL
from bench.peers.results import Results, values

from lab.plots import COLOURS, MARKERS, Plot
from lab.plots import write as write_plots

CLASSES = {"ours-group": "Synced before the acknowledgement", "ours-interval": "Synced later"}
"""Each panel has one of our variants, and the peers with the closest durability."""
CALLERS = (1, 32, 256)


def write(results: Results, titles: Mapping[str, str], directory: Path) -> list[Path]:
    """Plots the throughput of the peers in `titles` by number of callers. Raises PlotsUnavailable."""
    return write_plots({"callers": (len(CLASSES), partial(_callers, titles))}, results, directory, salt="peers")


def _callers(titles: Mapping[str, str], plot: Plot, results: Results) -> None:
    for panel, (ours, title) in enumerate(CLASSES.items()):
        axes = plot.axes(panel, title, "callers", "" if panel else "operations per second")
        axes.set_xscale("log", base=2)
        axes.set_yscale("log")
        axes.set_xticks(CALLERS, [str(callers) for callers in CALLERS])
        axes.yaxis.set_major_formatter("{x:,.0f}")
        axes.yaxis.set_minor_formatter("")
        if panel:
            axes.sharey(plot.panels[0])
        for number, name in enumerate(name for name in titles if results.peers[name].against == ours):
            axes.plot(
                CALLERS,
                [median(values(results.peers[name], f"a/{SMALL}/{callers}", "ops_per_s")) for callers in CALLERS],
                label=titles[name],
                gid=f"{plot.name}-{name}",
                color=COLOURS[number and 1 + (number - 1) % (len(COLOURS) - 1)],  # The first colour is only ours.
                linestyle="-" if number < len(COLOURS) else "--",
                marker=MARKERS[number % len(MARKERS)],
                markerfacecolor="none",
                linewidth=2.8 if name == ours else 1.2,
            )
        axes.legend(loc="upper left", bbox_to_anchor=(0, -0.2))
