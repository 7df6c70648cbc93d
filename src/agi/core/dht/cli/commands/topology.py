"""`agi-dht topology`: shows the epoch history, and recovers a cluster that has lost a majority of its voters."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any

import click

from agi.core.dht import system
from agi.core.dht.cli import options, output
from agi.core.dht.cli.commands.membership import (
    WHILE_PROGRESSING,
    ChangeProgress,
    show_moves,
    show_topology,
    wait_option,
)
from agi.core.dht.cli.connection import FIND_TIMEOUT_S, cluster_options, connected, request_timeout_s
from agi.core.dht.cli.node_names import node_ids
from agi.core.dht.types import MemberStatus, status_word

if TYPE_CHECKING:
    from agi.core.dht.results import ChangePlan, PastEpoch


@click.group(invoke_without_command=True)
@cluster_options()
@click.pass_context
def topology(context: click.Context) -> None:
    """Show the current topology, its voters and its history.

    Each epoch lists the members that own the keys. It also designates 1, 3 or 5 of them as voters, which decide the
    next epoch by majority. `agi-dht topology recover` starts a new generation. The history includes every epoch known
    to any reachable member; a member knows only the epochs since it joined.

    --json prints {"cluster", "generation", "epoch", "digest", "voters", "factor", "in_transition", "lost": [nodes
    declared lost by the change in progress], "members": [{"node_id", "address", "state", "status", "voter"}],
    "history": [{"generation", "epoch", "digest", "note", "decided_ms", "voters"}]}.

    Example:

        agi-dht topology
    """
    if context.invoked_subcommand is not None:
        return
    from agi.core.dht.cli.node_queries import histories
    from agi.core.dht.ring.topology import describe_note

    with connected() as client:
        found = client.topology()
        history = client.history()
    reachable = [member["address"] for member in found["members"] if member["reachable"]]
    history = histories(reachable, request_timeout_s() or FIND_TIMEOUT_S, history)
    voters = set(found["voters"])
    members: list[dict[str, Any]] = [
        {name: member[name] for name in ("node_id", "address", "state", "status")}
        | {"voter": member["node_id"] in voters}
        for member in found["members"]
    ]
    if output.as_json():
        shown = {
            name: found[name]
            for name in ("cluster", "generation", "epoch", "digest", "voters", "factor", "in_transition", "lost")
        }
        output.document({**shown, "members": members, "history": history})
        return
    epoch = f"epoch {found['epoch']} of generation {found['generation']}"
    output.line(f"cluster {found['cluster']}, {epoch}, {output.count_text(found['factor'], 'replica')}")
    columns = ("node", "address", "state", "status", "voter")
    if sys.stdout.isatty():
        members = [{**member, "status": status_word(MemberStatus[member["status"]])} for member in members]
    rows = [(m["node_id"], m["address"], m["state"], m["status"], "yes" if m["voter"] else "") for m in members]
    output.table(columns, rows)
    output.table(
        ("epoch", "decided", "what changed"),
        [(str(past["epoch"]), _decided(past), describe_note(past["note"])) for past in reversed(history)],
    )
    if history and history[0]["epoch"] > 1:
        output.line(f"no reachable node has a record of the epochs before {history[0]['epoch']}")


def _decided(past: PastEpoch) -> str:
    """Formats the time at which a version (epoch) of the cluster topology was agreed. The first version has no
    timestamp, because every node computes it independently and must get identical bytes."""
    return output.time_text(past["decided_ms"]) if past["decided_ms"] else "at formation"


@topology.command()
@click.option("--lost", required=True, metavar="NODE,...", help="The permanently lost nodes, by id or address.")
@click.option("--confirm", metavar="CLUSTER", help="The cluster's name, to confirm and start the recovery.")
@wait_option(None, WHILE_PROGRESSING)
@cluster_options(timeout=False)
def recover(lost: str, confirm: str | None, wait: float | None) -> None:
    """Recover from the permanent loss of a majority of the voters.

    THIS IS A LAST RESORT: data may be lost. Acknowledged writes that only the lost nodes held are gone, as is every key
    with no replica left. If a majority of the voters can be restarted, do that instead. If a majority is reachable, use
    `agi-dht remove` for the dead nodes.

    --lost must list every node that will never return. All other nodes must be up, because each one records its consent
    before the new generation takes effect. The lost nodes then cease to be members, and the remaining data is
    re-replicated. A recovery cannot be cancelled. If a lost node does start again, it retires its old data and joins as
    a new member.

    Without --confirm, the command only previews the result. After exit code 12 or 15, run it again against any node,
    with the lost nodes' ids, to complete the recovery. Never let two halves of a cluster declare each other lost: the
    nodes of both halves stop when they reconnect.

    --json prints the new topology, as `leave` does. Without --confirm it prints {"cluster", "generation", "epoch",
    "lost", "survivors", "voters", "gone_share", "doubtful_share", "note", "arcs", "moves", "shares"}. Shares are from 0
    to 1.

    Examples:

        agi-dht topology recover --lost node3,node4,node5

        agi-dht topology recover --lost node3,node4,node5 --confirm dht
    """
    from agi.core.dht.ring.topology import recovered_without

    names = [name.strip() for name in lost.split(",") if name.strip()]
    with connected() as client:
        # An earlier run of the recovery has already removed these.
        gone = set(names).intersection(recovered_without(client.topology()["note"]))
        names = [*sorted(gone), *node_ids(client, [name for name in names if name not in gone])]
        if confirm is not None:
            after = client.recover(names, confirm=confirm, timeout=wait, on_progress=ChangeProgress().show)
            show_topology(after)
            return
        plan = client.plan("recover", lost=names)
    options.warn_unused("--wait", when="without --confirm")
    if output.as_json():
        output.document(plan)
    else:
        _show_recovery(plan)
    output.note(f"nothing was changed. To begin the recovery, add --confirm {system.quote(plan['cluster'])}")


def _show_recovery(plan: ChangePlan) -> None:
    output.line(f"cluster {plan['cluster']} would move to generation {plan['generation']}, epoch {plan['epoch']}")
    output.line(f"permanently lost: {', '.join(plan['lost'])}")
    output.line(f"survivors, which must all consent: {', '.join(plan['survivors'])}")
    output.line(f"new voters: {', '.join(plan['voters'])}")
    output.line(f"{plan['gone_share']:.1%} of the keys have no replica left: they are gone")
    output.line(
        f"{plan['doubtful_share']:.1%} have lost a majority of their replicas: data that only lost nodes held is gone"
    )
    show_moves(plan)
