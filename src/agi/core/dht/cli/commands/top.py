"""`agi-dht top`: a live view of a cluster's health and load."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import click

from agi.core.dht import system
from agi.core.dht.cli import options, output
from agi.core.dht.cli.connection import cluster_options, connected
from agi.core.dht.errors import DHTError, InvalidRequest
from agi.core.dht.observability.cluster_state import headline, summarize_topology, verdict_of

if TYPE_CHECKING:
    from agi.core.dht.client import SyncDHTClient

INTERVAL_S_MIN = 0.5
INTERVAL_S_MAX = 3600.0
REASONS_MAX = 6
NAMES_MAX = 3
KEYS = "s, S: sort by the next or previous column   r: reverse   q: quit"
COLUMNS = {
    "node": "node_id",
    "state": "state",
    "ops/s": "operations_s",
    "p99 ms": "p99_ms",
    "CPU": "cpu",
    "memory": "rss_bytes",
    "disk free": "disk_free_bytes",
    "hints": "hints",
    "lag s": "lag_s",
    "keys": "keys",
    "version": "version",
}
"""Maps each column heading of the `top` table to the field of a node's statistics that it shows."""


@click.command()
@click.option("--once", is_flag=True, help="Print everything once.")
@click.option("--interval", type=float, default=2.0, metavar="SECONDS", help="The refresh interval.")
@click.option(
    "--sort",
    type=click.Choice([name.replace(" ", "-") for name in COLUMNS]),
    default="node",
    help="Sort by this column.",
)
@cluster_options()
def top(once: bool, interval: float, sort: str) -> None:
    """Monitor the cluster's health and load.

    The first line says how many more nodes can fail, followed by anything that reduces this number. Reads and writes
    are client calls, with the latency that callers saw. In the table, `ops/s` counts the keys that a node reads and
    writes as a replica, `p99 ms` is its own share of the latency, and `lag s` is the age of the oldest write that it
    knows a replica is missing.

    Rates are averaged over the last 10 to 20 seconds. "-" means unknown, or a latency without requests. The summary
    names the nodes that did not answer, whose load it leaves out. On a terminal, ~ marks an estimated key count.

    Press s or S to sort by the next or previous column, r to reverse the order, and q to quit. If stdout is not a
    terminal, and on Windows, each refresh prints one line.

    --json prints one document per refresh: {"whole", "missing": [reasons], "failures_tolerated",
    "violating": [nodes at which a safety check has failed],
    "host_failures_tolerated": null unless nodes share hosts, "can_spread", "lag_s", "reads_s", "writes_s",
    "read_keys_s", "write_keys_s", "failed_s", "read_p50_ms", "read_p99_ms", "write_p50_ms", "write_p99_ms",
    "unanswered": [nodes that these figures lack], "nodes": [{"node_id", "address", "state", "error", "operations_s",
    "p99_ms", "cpu", "rss_bytes", "disk_free_bytes", "disk_bytes", "hints", "lag_s", "keys", "keys_exact", "bytes",
    "version"}]}. Unknown values are null or omitted.

    Examples:

        agi-dht top

        agi-dht top --once --json | jq .failures_tolerated
    """
    if not INTERVAL_S_MIN <= interval <= INTERVAL_S_MAX:
        raise InvalidRequest(f"--interval must be {INTERVAL_S_MIN:g} to {INTERVAL_S_MAX:g} seconds; got {interval:g}")
    column = list(COLUMNS).index(sort.replace("-", " "))
    is_live_table = not (once or output.as_json())
    is_full_screen = is_live_table and _is_terminal() and "the full-screen view" not in system.UNSUPPORTED
    if once:
        options.warn_unused("--interval", when="with --once")
    if output.as_json() or not (once or is_full_screen):
        options.warn_unused("--sort", when="without a table")
    with connected() as client:
        if not is_full_screen:
            for found in _poll(client, interval, 1 if once else None):
                if output.as_json():
                    output.document(found)
                elif once:
                    _print(found, column)
                else:
                    output.line("   ".join((time.strftime("%H:%M:%S"), headline(found), *_load(found))))
                output.flush()
        else:
            _follow(client, interval, column)


def _is_terminal() -> bool:
    return sys.stdin.isatty() and sys.stdout.isatty() and os.environ.get("TERM", "dumb") != "dumb"


def _poll(client: SyncDHTClient, interval: float, count: int | None) -> Iterator[dict[str, Any]]:
    """Polls the cluster's state every `interval` seconds, or only once if `count` is given."""
    collect = _StatsCollector(client)
    while True:
        due = time.monotonic() + interval
        yield collect()
        if count is not None:
            return
        time.sleep(max(0.0, due - time.monotonic()))  # noqa: TID251  # On Windows, Ctrl-C interrupts no other wait.


class _StatsCollector:
    """Collects statistics from all nodes, using the last known membership if the topology is unavailable."""

    def __init__(self, client: SyncDHTClient) -> None:
        self._client = client
        self._topology: Mapping[str, Any] = {}

    def __call__(self) -> dict[str, Any]:
        try:
            self._topology = self._client.topology()
        except DHTError:
            if not self._topology:
                raise
        return summarize_topology(self._topology, self._client.stats())


def _follow(client: SyncDHTClient, interval: float, column: int) -> None:
    from agi.core.dht.cli.screen import Screen

    collect = _StatsCollector(client)
    reverse = False
    found = collect()
    due = time.monotonic() + interval
    with Screen() as screen:
        while True:
            size = os.get_terminal_size(sys.stdout.fileno())
            screen.draw(_page(found, column, reverse, size.columns, size.lines))
            try:
                pressed = screen.key(due - time.monotonic())
            except EOFError:
                return
            for key in pressed:
                if key in "qQ\x04":
                    return
                if key in "sS":
                    column = (column + (1 if key == "s" else -1)) % len(COLUMNS)
                    reverse = False
                elif key == "r":
                    reverse = not reverse
            if time.monotonic() >= due:
                found = collect()
                due = time.monotonic() + interval


def _page(found: Mapping[str, Any], column: int, reverse: bool, width: int, height: int) -> list[str]:
    """Renders one screen of `top` as lines: the cluster's health, its load, and the table of nodes sorted by
    `column`."""
    from rich.cells import cell_len, set_cell_size

    def cut(text: str) -> str:
        shown = output.printable(text, keep_backslash=True)
        return shown if cell_len(shown) <= width else set_cell_size(shown, width - 1) + "…"

    verdict = verdict_of(found)
    reasons = [f"  {reason}" for reason in found["missing"]]
    if len(reasons) > REASONS_MAX:
        reasons[REASONS_MAX:] = [f"  and {output.count_text(len(reasons) - REASONS_MAX, 'more reason')}"]
    lines = [
        output.coloured(cut(verdict.text), verdict.tone),
        *map(cut, reasons),
        *map(cut, _folded(_load(found), width)),
        "",
    ]
    rows = _sorted(_for_terminal(found["nodes"]), column, reverse)
    room = max(1, height - len(lines) - 3)
    names = [name + (" ^" if reverse else " v") * (place == column) for place, name in enumerate(COLUMNS)]
    tones = [{"ready": "", "down": "bad"}.get(row["state"], "warn") for row in rows[:room]]
    numbers = range(2, len(COLUMNS))
    table, left_out = output.table_lines(names, map(_cells, rows[:room]), tones, kept=[column], numbers=numbers)
    lines += table
    if len(rows) > room:
        lines.append(cut(f"nodes not shown: {len(rows) - room}. Sort, or enlarge the window"))
    elif left_out:
        lines.append(cut(f"widen the window to also see: {', '.join(left_out)}"))
    return [*lines, *[""] * (height - len(lines) - 1), KEYS[:width]]


def _folded(parts: Sequence[str], width: int) -> list[str]:
    """Joins text fragments into lines of at most this width."""
    lines = [parts[0]]
    for part in parts[1:]:
        if len(lines[-1]) + 3 + len(part) <= width:
            lines[-1] += f"   {part}"
        else:
            lines.append(part)
    return lines


def _print(found: Mapping[str, Any], column: int) -> None:
    people = sys.stdout.isatty()
    output.line(verdict_of(found).text if people else headline(found))
    for reason in found["missing"]:
        output.sentence(reason, "  ")
    for line in _folded(_load(found), output.width()):
        output.line(line)
    rows = _for_terminal(found["nodes"]) if people else found["nodes"]
    output.table(list(COLUMNS), [_cells(row) for row in _sorted(rows, column, False)])


def _for_terminal(rows: Sequence[Mapping[str, Any]]) -> list[Mapping[str, Any]]:
    return [
        {**row, "state": "stopped" if row["stopped"] else row["state"], "estimated": row.get("keys_exact") is False}
        for row in rows
    ]


def _load(found: Mapping[str, Any]) -> list[str]:
    """Formats the cluster's request rates, latencies and replication lag as separate phrases, for the summary line of
    `top`."""
    if found["reads_s"] is None:
        return ["load and lag unknown"]
    parts = []
    for name in ("read", "write"):
        median = found[f"{name}_p50_ms"]
        late = found[f"{name}_p99_ms"]
        times = "" if median is None else f" (p50 {_number(median)} ms, p99 {_number(late)} ms)"
        keys = found[f"{name}_keys_s"]
        many = f" of {keys:,.0f} keys" if keys > 1.01 * found[f"{name}s_s"] + 1 else ""
        parts.append(f"{found[f'{name}s_s']:,.0f} {name}s/s{many}{times}")
    parts += f"{found['failed_s']:,.1f} failed/s", f"lag {_number(found['lag_s'])} s"
    if names := found["unanswered"]:
        parts.append(f"not counting {', '.join(names) if len(names) <= NAMES_MAX else f'{len(names)} nodes'}")
    return parts


def _sorted(rows: Sequence[Mapping[str, Any]], column: int, reverse: bool) -> list[Mapping[str, Any]]:
    """Sorts the rows of the node table by one column: text in ascending and numbers in descending order, unless
    `reverse` is set. Nodes without a value come last."""
    field = list(COLUMNS.values())[column]
    known = [row for row in rows if row.get(field) is not None]
    names = column < 2 or field == "version"
    known.sort(key=lambda row: row[field], reverse=names == reverse)
    return known + [row for row in rows if row.get(field) is None]


def _cells(row: Mapping[str, Any]) -> list[str]:
    cells = []
    for field in COLUMNS.values():
        value = row.get(field)
        if value is None or (field == "disk_free_bytes" and not row.get("disk_bytes")):
            cells.append("-")
        elif field.endswith("_bytes"):
            cells.append(output.size_text(value))
        elif field == "keys" and row.get("estimated"):
            cells.append(f"~{_number(value)}")
        elif field == "cpu":
            cells.append(f"{value:.0%}")
        else:
            cells.append(value if isinstance(value, str) else _number(value))
    return cells


def _number(value: float) -> str:
    """Formats small numbers with three digits, and large ones as integers.

    >>> _number(0.1234), _number(12.34), _number(12345.6), _number(0)
    ('0.12', '12.3', '12,346', '0')
    """
    if isinstance(value, int) or value >= 100 or value == 0:
        return f"{value:,.0f}"
    return f"{value:.1f}" if value >= 10 else f"{value:.2f}"
