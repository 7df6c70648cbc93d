"""Measures failure detection, the topology and the ring for clusters too large to run for real: 10 to 5000 members.

    python -m lab scale                                  10, 100, 1000, 5000
    python -m lab scale --sizes 10,100 --result r.json   other sizes, with the results as JSON
    python -m lab scale --read r.json --plots DIR        table and plots from stored results

lab/scale/members.py measures detection time, gossip, traffic and stalls in virtual time, so a seed gives the same
results on every machine. lab/scale/ring.py measures the ring and the topology, and its timings depend on the machine.
docs/reference/growth.md describes the method.
"""

from __future__ import annotations

import argparse
import gc
import os
import platform
import sys
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import product
from pathlib import Path
from typing import TypeAlias

import msgspec

from agi.core.dht.config import load_config
from agi.core.dht.config.schema import PRESETS
from agi.core.dht.protocol.swim.detector import Pace
from lab.scale import plots as scale_plots
from lab.scale.members import STALLS_S, Detection, Stalls, measure_detection, measure_stalls, stalls_of
from lab.scale.results import Scale, ScaleResult
from lab.scale.ring import RingResults, Shape, measure_ring
from lab.workers import in_processes

SIZES = (10, 100, 1000, 5000)
MEMBERS_MIN = 3
MEMBERS_MAX = 20_000


@dataclass(frozen=True, slots=True)
class _Work:
    """A part of a run that one process measures. Only stalls use `still_s` and `lifeguard`."""

    members: int
    what: str
    pace: Pace
    shape: Shape
    seed: int
    still_s: tuple[float, float] = (0.0, 0.0)
    lifeguard: bool = True

    def __str__(self) -> str:
        kind = f" of {span(self.still_s)}, {guard(self.lifeguard)}" if self.what == "stalls" else ""
        return f"{self.members} members, {self.what}{kind}"


_Part: TypeAlias = Detection | Stalls | RingResults


def span(still_s: tuple[float, float]) -> str:
    """Formats a range of stall durations."""
    return f"{still_s[0]:g} to {still_s[1]:g} s"


def guard(lifeguard: bool) -> str:
    """Returns the failure detector's display name."""
    return "Lifeguard" if lifeguard else "plain SWIM"


def _works(members: int, pace: Pace, shape: Shape, seed: int) -> list[_Work]:
    """Returns the measurements to run for one size, longest first."""
    stalls = [
        _Work(members, "stalls", pace, shape, seed, still_s, lifeguard)
        for still_s, lifeguard in product(stalls_of(members), (True, False))
    ]
    return [*stalls, *(_Work(members, what, pace, shape, seed) for what in ("detection", "ring"))]


def _do(work: _Work) -> tuple[_Work, _Part, float]:
    """Runs one measurement and logs it to stderr. Returns the work item, its result and its CPU seconds."""
    began = time.process_time()
    enabled = gc.isenabled()
    gc.disable()  # Nothing becomes garbage before the end, and collecting would double the run time.
    try:
        part: _Part
        if work.what == "detection":
            part = measure_detection(work.members, work.pace, work.seed)
        elif work.what == "stalls":
            part = measure_stalls(work.members, work.pace, work.seed, work.still_s, lifeguard=work.lifeguard)
        else:
            part = measure_ring(work.members, work.shape)
    finally:
        if enabled:
            gc.enable()
    took_s = time.process_time() - began
    sys.stderr.write(f"{work}: {took_s:.1f} s\n")
    return work, part, took_s


def measure(sizes: Iterable[int], pace: Pace, shape: Shape, seed: int, jobs: int) -> list[Scale]:
    """Runs all measurements for these sizes in `jobs` parallel processes, or in this process if `jobs` is 0."""
    ordered = sorted(set(sizes))
    works = [work for size in reversed(ordered) for work in _works(size, pace, shape, seed)]
    if jobs == 0:
        found = list(map(_do, works))
    else:  # Each part has its own process, since the memory of an earlier part would slow it down.
        found = list(in_processes(_do, works, jobs))
    return [_gathered(size, [each for each in found if each[0].members == size]) for size in ordered]


def _gathered(members: int, found: Sequence[tuple[_Work, _Part, float]]) -> Scale:
    parts = [part for _, part, _ in found]
    return Scale(
        members=members,
        detection=next(part for part in parts if isinstance(part, Detection)),
        stalls=sorted(
            (part for part in parts if isinstance(part, Stalls)),
            key=lambda stalls: (stalls.still_s, not stalls.lifeguard),
        ),
        ring=next(part for part in parts if isinstance(part, RingResults)),
        took_s=sum(took_s for _, _, took_s in found),
    )


# --- the table

Row: TypeAlias = tuple[str, Callable[[Scale], str]]


def _mib(size: int) -> str:
    return f"{size / (1 << 20):.1f}"


def _percent(share: float) -> str:
    return f"{100 * share:.3g}"


MEMBER_ROWS: tuple[Row, ...] = (
    ("failure: first detection, s", lambda s: f"{s.detection.first_s:.2f}"),
    ("failure: detection by a member, p50, s", lambda s: f"{s.detection.p50_s:.2f}"),
    ("failure: detection by a member, p99, s", lambda s: f"{s.detection.p99_s:.2f}"),
    ("failure: detection by all, worst, s", lambda s: f"{s.detection.all_s:.2f}"),
    ("failure: expected detection, s", lambda s: f"{s.detection.expected_s:.2f}"),
    ("failures tested", lambda s: f"{s.detection.deaths}"),
    ("update: reaches a member, p50, s", lambda s: f"{s.detection.news_p50_s:.2f}"),
    ("update: reaches a member, p99, s", lambda s: f"{s.detection.news_p99_s:.2f}"),
    ("update: reaches all, worst, s", lambda s: f"{s.detection.news_all_s:.2f}"),
    ("leave: reaches all, s", lambda s: f"{s.detection.leave_all_s:.2f}"),
    ("steady state: messages/s per member", lambda s: f"{s.detection.messages:.2f}"),
    ("steady state: bytes/s per member", lambda s: f"{s.detection.bytes:.0f}"),
    ("failure: extra messages per member", lambda s: f"{s.detection.death_messages:.1f}"),
    ("failure: extra bytes per member", lambda s: f"{s.detection.death_bytes:.0f}"),
    ("largest message, bytes", lambda s: f"{s.detection.largest_bytes}"),
)

RING_ROWS: tuple[Row, ...] = (
    ("ring: points", lambda s: f"{s.ring.points}"),
    ("ring: build, s", lambda s: f"{s.ring.build_s:.3f}"),
    ("ring: all replica sets, s", lambda s: f"{s.ring.fill_s:.3f}"),
    ("ring: replica lookup, us", lambda s: f"{s.ring.lookup_us:.2f}"),
    ("ring: memory as built, MiB", lambda s: _mib(s.ring.built_bytes)),
    ("ring: memory with all replica sets, MiB", lambda s: _mib(s.ring.filled_bytes)),
    ("fullest node / mean, as first replica", lambda s: f"{s.ring.primary_max:.2f}"),
    ("emptiest / mean, as first replica", lambda s: f"{s.ring.primary_min:.2f}"),
    ("fullest / mean, all replicas", lambda s: f"{s.ring.held_max:.2f}"),
    ("emptiest / mean, all replicas", lambda s: f"{s.ring.held_min:.2f}"),
    ("joins tested", lambda s: f"{s.ring.joins}"),
    ("join: stored data that moves, mean, %", lambda s: _percent(s.ring.moved)),
    ("join: stored data that moves, max, %", lambda s: _percent(s.ring.moved_max)),
    ("join: ideal, 1 / (n + 1), %", lambda s: _percent(s.ring.moved_ideal)),
    ("join: data moved between existing nodes, %", lambda s: _percent(s.ring.moved_else)),
    ("join: keys whose first replica changes, %", lambda s: _percent(s.ring.primary_moved)),
    ("topology, encoded, KiB", lambda s: f"{s.ring.topology_bytes / 1024:.1f}"),
    ("join: applying its start (both rings), s", lambda s: f"{s.ring.adopt_s:.3f}"),
    ("join: applying its end, s", lambda s: f"{s.ring.final_s:.3f}"),
    ("join: memory of both rings, MiB", lambda s: _mib(s.ring.joint_bytes)),
)


def _false_deaths(still_s: tuple[float, float], lifeguard: bool, kind: int, scale: Scale) -> str:
    stalls = scale.stalled(still_s, lifeguard)
    if stalls is None:
        return ""
    return f"{(stalls.false_sound, stalls.false_stalled)[kind]} ({stalls.rates(scale.members)[kind]:.3g})"


def _stall_bytes(still_s: tuple[float, float], lifeguard: bool, scale: Scale) -> str:
    stalls = scale.stalled(still_s, lifeguard)
    return "" if stalls is None else f"{stalls.bytes:.0f}"


def stall_rows() -> list[Row]:
    """Returns rows for each stall duration and detector: total false positives, with the rate per member-hour in
    brackets."""
    rows: list[Row] = [
        ("members that stall", lambda s: f"{s.stalls[0].stalled}"),
        ("duration, virtual s", lambda s: f"{s.stalls[0].seconds:.0f}"),
    ]
    for still_s, lifeguard in product(STALLS_S, (True, False)):
        name = f"{span(still_s)}, {guard(lifeguard)}"
        rows += [
            (f"{name}: healthy members declared dead", partial(_false_deaths, still_s, lifeguard, 0)),
            (f"{name}: stalled members declared dead", partial(_false_deaths, still_s, lifeguard, 1)),
            (f"{name}: bytes/s per member", partial(_stall_bytes, still_s, lifeguard)),
        ]
    return rows


def table(scales: Sequence[Scale]) -> str:
    """Formats the results as Markdown, with one column per size."""
    sections = (
        ("failure detection; members", MEMBER_ROWS),
        ("5 % stall; members", stall_rows()),
        ("ring; members", RING_ROWS),
    )
    return "\n\n".join(_section(title, rows, scales) for title, rows in sections)


def _section(title: str, rows: Sequence[Row], scales: Sequence[Scale]) -> str:
    lines = [[title, *(f"{scale.members}" for scale in scales)], *([name, *map(show, scales)] for name, show in rows)]
    widths = [max(len(line[column]) for line in lines) for column in range(len(lines[0]))]
    shown = [
        [line[0].ljust(widths[0]), *(cell.rjust(width) for cell, width in zip(line[1:], widths[1:], strict=True))]
        for line in lines
    ]
    rule = ["-" * widths[0], *("-" * (width - 1) + ":" for width in widths[1:])]
    return "\n".join(f"| {' | '.join(line)} |" for line in (shown[0], rule, *shown[1:]))


# --- the command


def _sizes(text: str) -> list[int]:
    sizes = [int(part) for part in text.split(",")]
    if not all(MEMBERS_MIN <= size <= MEMBERS_MAX for size in sizes):
        raise ValueError(text)
    return sizes


def main(argv: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m lab scale", description=__doc__.split("\n")[0])
    parser.add_argument(
        "--sizes", type=_sizes, default=list(SIZES), help=f"members, each {MEMBERS_MIN} to {MEMBERS_MAX}"
    )
    parser.add_argument("--preset", choices=PRESETS, default="lan", help="settings of the failure detector")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument(
        "--jobs", type=int, default=os.cpu_count() or 1, help="processes at a time (default: all processors); 0: none"
    )
    parser.add_argument("--result", type=Path, help="write the results to this file as JSON")
    parser.add_argument("--plots", type=Path, help="write SVG plots to this directory; needs matplotlib")
    parser.add_argument("--read", type=Path, help="show the results stored in this file instead of measuring")
    given = parser.parse_args(argv)
    if given.plots is not None:
        try:
            scale_plots.check()  # Checked first, since a run takes a quarter of an hour.
        except scale_plots.PlotsUnavailable as error:
            parser.error(str(error))
    if given.read is not None:
        result = msgspec.json.decode(given.read.read_bytes(), type=ScaleResult)
    else:
        config = load_config(None, {}, {"health.preset": given.preset})
        shape = Shape(config.replication.factor, config.ring.virtual_nodes, config.ring.hash_algorithm)
        scales = measure(given.sizes, config.pace(), shape, given.seed, given.jobs)
        result = ScaleResult(given.preset, given.seed, platform.python_version(), config.pace(), shape, scales)
    sys.stdout.write(table(result.sizes) + "\n")
    if given.result is not None:
        given.result.write_bytes(msgspec.json.format(msgspec.json.encode(result), indent=1) + b"\n")
    if given.plots is not None:
        scale_plots.write(result.sizes, given.plots)
    return 0


if __name__ == "__main__":
    sys.exit(main())
