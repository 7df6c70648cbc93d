"""`agi-dht status`: the state of every node, as a summary on a terminal or as columns for scripts."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import TYPE_CHECKING

import click

from agi.core.dht.cli import options, output
from agi.core.dht.cli.connection import (
    FIND_TIMEOUT_S,
    addresses,
    cluster_options,
    connect_hint,
    connection_options,
    request_timeout_s,
)
from agi.core.dht.errors import DHTError, InvalidAddress, NotReady

if TYPE_CHECKING:
    from agi.core.dht.observability.cluster_state import ClusterState

COLUMNS = {
    "node": "node_id", "address": "address", "state": "state", "storage": "storage", "keys": "keys", "bytes": "bytes",
    "epoch": "epoch", "boot": "boot", "hints": "hints", "repaired": "compared", "tombstones": "deleted",
    "peers": "peers",
}  # fmt: skip
FOR_PEOPLE = {
    title: COLUMNS[title]
    for title in (
        "node", "address", "state", "keys", "bytes", "storage", "hints", "repaired", "tombstones", "epoch", "boot",
    )
}  # fmt: skip
WIDE_TERMINAL_COLUMNS = 130
"""The minimum terminal width for showing the data directory column."""


@click.command()
@cluster_options()
def status() -> None:
    """Show the state of every node.

    Each node is queried directly, so this works while nodes are down and before the cluster has formed.

    Exit code 0: all nodes are ready, although data may be under-replicated (see `wait-healthy`). Exit code 13: some
    nodes are not ready or do not respond. Exit code 23: no node responds.

    The summary says how many more nodes and hosts can fail before some keys lose their quorum, and why data is
    under-replicated. `wait-healthy` waits for those causes to clear, except for nodes that you have yet to add. A
    terminal gets plain language and the columns that fit; a pipe gets every column.

    A key count marked ~ or "about" is an estimate that includes deleted keys. "hints" counts the writes that the node
    holds for replicas that missed them. "repaired" is the time since the node last completed anti-entropy repair with
    all its peers. "tombstones" counts deleted and expired keys that still use space, and first appears about a minute
    after startup. "boot" counts the node's starts. "-" or an empty cell means unknown. Further lines report failed
    safety checks, garbage collection that has stopped or is behind, and background work that is an hour overdue.

    --json prints {"ready", "cluster", "epoch", "failures_tolerated": negative if some keys have no quorum now, null
    before the cluster has formed, "host_failures_tolerated", "missing": [reasons for under-replication], "unchecked":
    [nodes whose repair.interval_ms is 0], "nodes": [{"node_id", "address", "reachable", "error", and if reachable
    "ready", "waiting_for", "missing_peers": [configured addresses that have not responded yet], "serves", "storage",
    "data_folder", "sealed": {"key": id, "whole": no plaintext values remain} or {}, "security": {"tls": off, optional
    or required, "exposed": whether unauthenticated remote clients can use the node, "plaintext_connections": those that
    only optional TLS admits, "certificate_until", "authority_until": Unix time in seconds or null}, "faster":
    {"shared_memory": {"open", "values": served to local clients}, "ucx": {"open", "bytes": sent and received}}, each
    only if enabled, "audit_trouble", "violations": {safety rule: failed checks}, "keys", "keys_exact",
    "bytes", "generation", "epoch", "boot", "hints": {node id: hints stored for it}, "hints_lost": {node id: dropped
    hints that it has not been notified of}, "repair": {"last_round_s", "unknown_ranges", "pending_keys", "checked",
    "not_compared": [node ids], "progress": {"peer", "done": 0 to 1, "keys", "steps", "left_s"} during a long repair,
    or null, "rebuild": {"done", "keys", "left_s"} while it builds its Merkle trees, or null},
    "change": {"note", "ready", "arcs", "arcs_done", "keys", "bytes", "left_s"}, "reclaim":
    {"floor_age_s", "tombstones", "oldest_tombstone_s": both null before the first count, "reclaimed", "retired",
    "stopped_by": [down nodes that block garbage collection], "failure": why its rounds keep failing,
    "slowing_writers", "overdue_s": {background task: how late it is}}, "peers": {node id: {"connected", "status",
    "error"}}}]}. A peer's status is ALIVE, SUSPECT, DEAD or LEFT.

    Examples:

        agi-dht status

        agi-dht status --connect node1:7000,node2:7000 --json
    """
    from agi.core.dht.cli.node_queries import survey
    from agi.core.dht.observability.cluster_state import ClusterState

    connect = connection_options().connect
    wait_s = request_timeout_s() or FIND_TIMEOUT_S
    with connect_hint(connect):
        found = survey(addresses(connect), wait_s)
    states = {name: {"error": str(each)} if isinstance(each, DHTError) else each for name, each in found.states.items()}
    silent = {address: str(error) for address, error in found.silent.items()}
    state = ClusterState(found.topology or {}, states, silent, connect if options.given_options("--connect") else None)
    if found.topology is not None:
        for address, error in found.silent.items():
            output.note(str(error) if isinstance(error, InvalidAddress) else f"no response from {address}: {error}")
    if output.as_json():
        output.document(state.document())
    else:
        show(state)
    if not state.ready:
        raise click.exceptions.Exit(NotReady.exit_code)


def show(state: ClusterState) -> None:
    """Prints a summary and the columns that fit on a terminal, or every column otherwise."""
    people = sys.stdout.isatty()
    columns = FOR_PEOPLE if people else COLUMNS
    if output.width() >= WIDE_TERMINAL_COLUMNS and (people or any(node.get("data_folder") for node in state.nodes)):
        columns = columns | {"data directory": "data_folder"}
    rows = [state.cells(node, people=people) for node in state.nodes]
    if people and all(row.get("hints", "0") == "0" for row in rows):
        columns = {title: field for title, field in columns.items() if field != "hints"}
    cells = [[row.get(field, "") for field in columns.values()] for row in rows]
    if not people:
        output.table(list(columns), cells)
        for line in state.lines():
            output.line(line)
        return
    replicated = "The cluster is fully replicated. " if state.is_fully_replicated else ""
    output.styled(replicated + state.verdict.text, state.verdict.tone)
    output.line("")
    tones = [_tone(node) for node in state.nodes]
    output.table(list(columns), cells, tones)
    lines = list(state.advice())
    if lines:
        output.line("")
    for line in lines:
        output.sentence(line)


def _tone(node: Mapping[str, object]) -> str:
    if node.get("ready"):
        return "good"
    return "warn" if node["reachable"] else "bad"
