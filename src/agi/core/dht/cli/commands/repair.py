"""`agi-dht repair`: runs anti-entropy repair on demand."""

from __future__ import annotations

import time
from typing import Any

import click

from agi.core.dht.cli import output
from agi.core.dht.cli.connection import cluster_options, connected
from agi.core.dht.cli.node_names import node_id
from agi.core.dht.errors import BatchError, InvalidRequest
from agi.core.dht.observability.humanize import rebuild_text, repair_text

TOKENS = 1 << 64
PROGRESS_S = 2.0
"""The minimum interval between progress lines."""
_SUMS = (
    "ranges", "differing_ranges", "differences", "young",
    "keys_sent", "keys_received", "bytes_sent", "bytes_received",
)  # fmt: skip


@click.command()
@click.option("--node", metavar="NODE", help="Only keys of this node, given by id or address.")
@click.option(
    "--range",
    "tokens",
    metavar="FIRST-LAST",
    help="Only keys with these tokens (`locate` shows a key's), decimal or 0x.",
)
@click.option("--lose-data", is_flag=True, help="Discard the damaged records that cannot be restored.")
@cluster_options()
def repair(node: str | None, tokens: str | None, lose_data: bool = False) -> None:
    """Run anti-entropy repair on all replicas now.

    Nodes repair automatically every `repair.interval_ms`. This command starts a repair immediately, one node at a time,
    and shows the result. Replicas that are in sync cost almost nothing. Keys with writes in flight are counted as
    "young" and left for the next round. Exit code 0: every range was compared and repaired. Exit code 26: some were
    not, because a node is down or did not respond, or because a membership change is moving them.

    With --lose-data, each node instead verifies its data, and discards the damaged records that it cannot restore. Such
    a key gets the newest reachable copy, which may be out of date, or is dropped if there is none. The command lists
    those keys. Exit code 26: damage remains, or a node did not respond.

    --json prints {"complete", "seconds", "ranges", "differing_ranges", "differences", "young", "keys_sent",
    "keys_received", "bytes_sent", "bytes_received", "nodes": [{"node_id", "error", and if reachable the same counters,
    "peers", "done", "failed": {peer: reason}}]}. With --lose-data, nodes also have "given_up" (a count), and "dropped"
    and "replaced" (keys).

    Examples:

        agi-dht repair

        agi-dht repair --node node2 --range 0-0x7fffffffffffffff
    """
    bounds = None if tokens is None else _bounds(tokens)
    progress = _Progress()
    began = time.monotonic()
    with connected() as client:
        states = client.repair(
            node and node_id(client, node), bounds, None if lose_data else progress.show, lose_data=lose_data
        )
    seconds = time.monotonic() - began
    rows: list[dict[str, Any]] = [
        {"node_id": name, "error": state.get("error"), **state} for name, state in sorted(states.items())
    ]
    sums = {what: sum(row.get(what, 0) for row in rows) for what in _SUMS}
    complete = all(row["error"] is None and not row["failed"] for row in rows)
    if output.as_json():
        output.document({"complete": complete, "seconds": round(seconds, 3), **sums, "nodes": rows})
    elif lose_data:
        _show_losses(rows)
    else:
        columns = ("node", "peers", "ranges", "differing", "differences", "sent", "received", "bytes")
        output.table(columns, [_row(row) for row in rows])
        for row in rows:
            for peer, why in {row["node_id"]: row["error"]}.items() if row["error"] else row["failed"].items():
                output.line(f"{row['node_id']}{'' if peer == row['node_id'] else ' with ' + peer}: {why}")
        young = f", {output.keys_text(sums['young'])} skipped because of writes in flight" if sums["young"] else ""
        output.line(f"{output.count_text(sums['differences'], 'difference')} found in {seconds:.1f} s{young}")
    if not complete:
        raise click.exceptions.Exit(BatchError.exit_code)


class _Progress:
    """Prints the repair's progress on stderr, rate-limited."""

    def __init__(self) -> None:
        self._next = time.monotonic() + PROGRESS_S

    def show(self, node: str, state: dict[str, Any]) -> None:
        if time.monotonic() >= self._next:
            self._next = time.monotonic() + PROGRESS_S
            differences = output.count_text(state["differences"], "difference")
            what = f"{state['done']} of {output.count_text(state['peers'], 'peer')}, {differences} so far"
            progress = state.get("progress")
            doing = f"; {repair_text(progress)}" if progress else ""
            for name, done in state.get("rebuilding", {}).items():
                doing += f"; {rebuild_text(name, done)}"
            output.note(f"{node}: {what}{doing}")


def _show_losses(rows: list[dict[str, Any]]) -> None:
    for row in rows:
        name = row["node_id"]
        listed = 0
        for field, what in (("dropped", "dropped"), ("replaced", "replaced with a copy that may be older")):
            for key in row.get(field, ()):
                output.line(f"{name}: {what}: {key}")
                listed += 1
        if "given_up" in row:
            unlisted = f"; the first {listed} are listed" if listed < row["given_up"] else ""
            output.line(f"{name}: {output.count_text(row['given_up'], 'damaged record')} discarded{unlisted}")
        for why in [row["error"]] if row["error"] else row["failed"].values():
            output.line(f"{name}: {why}")


def _row(row: dict[str, Any]) -> tuple[str, ...]:
    if row["error"] is not None:
        return row["node_id"], "", "", "", "", "", "", ""
    counters = ("ranges", "differing_ranges", "differences", "keys_sent", "keys_received")
    peers = f"{row['done'] - len(row['failed'].keys() - {row['node_id']})}/{row['peers']}"
    size = output.size_text(row["bytes_sent"] + row["bytes_received"])
    return row["node_id"], peers, *(str(row[name]) for name in counters), size


def _bounds(text: str) -> tuple[int, int]:
    first, dash, last = text.replace('"', "").partition("-")
    try:
        bounds = int(first, 0), int(last, 0)
    except ValueError:
        bounds = 1, 0
    if not dash or not 0 <= bounds[0] <= bounds[1] < TOKENS:
        raise InvalidRequest(f"--range must be FIRST-LAST, with tokens from 0 to {TOKENS - 1}; got {text!r}")
    return bounds
