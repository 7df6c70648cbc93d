"""Draws reproducible SVG plots for the documentation: the same data gives the same file.

Only this module needs matplotlib, and imports it lazily. The caller passes a mapping of file name -> (panels,
function), and each function draws its data into a `Plot`:

    write({"growth": (1, draw)}, figures, folder, salt="growth")
"""

from __future__ import annotations

import importlib.util
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

T = TypeVar("T")

COLOURS = ("#0072b2", "#d55e00", "#009e73", "#cc79a7", "#e69f00", "#56b4e9")
"""A colour-blind-safe palette (Okabe and Ito, "Color Universal Design")."""
INK = "#777e87"
"""The colour of text and axes. Plots have no background, and this grey is legible on both white and dark pages."""
MARKERS = ("o", "s", "^", "D", "v", "P")
WIDTH_IN = 4.6
HEIGHT_IN = 4.2
"""The size of one panel."""
POINTS_MARKED_MAX = 12
"""A line with more points has no markers."""
STYLE: dict[str, Any] = {
    "svg.fonttype": "none",  # Text stays text, which takes a tenth of the bytes and can be searched.
    "savefig.transparent": True,
    **dict.fromkeys(
        ("text.color", "axes.labelcolor", "axes.edgecolor", "xtick.color", "ytick.color", "grid.color"), INK
    ),
    "font.size": 10,
    "axes.grid": True,
    "grid.alpha": 0.3,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "legend.frameon": False,
    "legend.fontsize": 9,
}
NO_METADATA = {"Date": None, "Creator": None, "Format": None, "Type": None}


class PlotsUnavailable(RuntimeError):
    """matplotlib is not installed."""


def check() -> None:
    """Raises PlotsUnavailable if plots cannot be drawn."""
    if importlib.util.find_spec("matplotlib") is None:
        raise PlotsUnavailable("plots need matplotlib 3.10 or newer: pip install 'matplotlib>=3.10'")


def write(
    plots: Mapping[str, tuple[int, Callable[[Plot, T], None]]], figures: T, directory: Path, *, salt: str
) -> list[Path]:
    """Writes an SVG file for each plot, creating the directory if needed. Raises PlotsUnavailable.

    Each series is an SVG group whose id joins the plot's name and its own, such as `detection-p99`. Other ids are
    derived from `salt`, because they would otherwise be random.
    """
    check()
    import matplotlib.style
    from matplotlib.figure import Figure

    directory.mkdir(parents=True, exist_ok=True)
    written = []
    for name, (panels, draw) in plots.items():
        path = directory / f"{name}.svg"
        with matplotlib.style.context({"svg.hashsalt": salt, **STYLE}):
            figure = Figure(figsize=(WIDTH_IN * panels, HEIGHT_IN), layout="constrained")
            draw(Plot(name, figure, panels), figures)
            figure.savefig(path, format="svg", metadata=NO_METADATA)
        written.append(path)
    return written


class Plot:
    """One file with its panels."""

    def __init__(self, name: str, figure: Figure, panels: int) -> None:
        self.name = name
        self.panels: list[Axes] = list(figure.subplots(1, panels, squeeze=False)[0])
        self._count = dict.fromkeys(self.panels, 0)

    def axes(self, panel: int, title: str, x: str, y: str) -> Axes:
        axes = self.panels[panel]
        axes.set_title(title, loc="left", fontsize=11)
        axes.set_xlabel(x)
        axes.set_ylabel(y)
        return axes

    def line(
        self,
        axes: Axes,
        series: str,
        label: str,
        x: Sequence[float],
        y: Sequence[float],
        *,
        dashed: bool = False,
        again: bool = False,
    ) -> None:
        """Adds a series. `dashed` draws it as a reference line, and `again` reuses the previous series' colour for
        related data."""
        self._count[axes] += not again
        number = (self._count[axes] - 1) % len(COLOURS)
        axes.plot(
            x,
            y,
            label=label,
            gid=f"{self.name}-{series}",
            color=INK if dashed else COLOURS[number],
            linestyle="--" if dashed else ":" if again else "-",
            linewidth=1.5,
            marker="" if dashed or len(x) > POINTS_MARKED_MAX else MARKERS[number],
            markersize=6,
            markerfacecolor="none",  # No marker hides another.
            clip_on=False,
        )

    def legend(self, axes: Axes) -> None:
        """Puts the legend below the panel, where it hides nothing."""
        if axes.lines:
            axes.legend(loc="upper left", bbox_to_anchor=(-0.1, -0.14), ncols=2)
