"""Commands that plan, make and cancel membership changes, and `wait-healthy`."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import click

from agi.core.dht import system
from agi.core.dht.cli import options, output
from agi.core.dht.cli.argument import argument
from agi.core.dht.cli.connection import addresses, cluster_options, connected, connection_options, with_early_fallback
from agi.core.dht.cli.node_names import node_id
from agi.core.dht.errors import DHTError, InvalidRequest
from agi.core.dht.observability.humanize import left_text
from agi.core.dht.types import parse_address

if TYPE_CHECKING:
    from agi.core.dht.client import SyncDHTClient
    from agi.core.dht.results import ChangePlan, ClusterTopology, MemberInfo

POLL_S = 0.2
PROGRESS_S = 2.0
"""The minimum interval between progress lines."""
QUIET_S = 10.0
"""`wait-healthy` prints no progress for this long, since most waits are over by then."""

node_argument = argument("node", help="Node id, as `status` shows it, or address.")
force_option = click.option("--force", is_flag=True, help="Proceed even if fewer nodes than replicas remain.")
host_option = click.option("--host", is_flag=True, help="Apply to all nodes on NODE's host. NODE may name the host.")
dry_run_option = click.option("--dry-run", is_flag=True, help="Only show how much data would move.")
WHILE_PROGRESSING = "How long to wait for completion. Default: for as long as there is progress."


def wait_option(default: float | None, text: str = "How long to wait for completion.") -> Callable[[Any], Any]:
    return click.option(
        "--wait",
        "--timeout",
        "wait",
        type=float,
        default=default,
        metavar="SECONDS",
        callback=with_early_fallback,
        help=text,
    )


@click.command()
@node_argument
@host_option
@force_option
@dry_run_option
@wait_option(None, WHILE_PROGRESSING)
@cluster_options(timeout=False)
def leave(node: str, force: bool, dry_run: bool, wait: float | None, host: bool = False) -> None:
    """Decommission a running node.

    Its data is streamed to the new owners while requests continue. Its process then exits, or stays up outside the
    cluster if cluster.stay_out is set. Progress is printed on stderr. The command is refused while another membership
    change is in progress, and, without --force, if fewer nodes than replicas would remain. `agi-dht serve --leave` does
    the same on shutdown.

    Exit code 0: the node has left. Exit code 17: it is still a member, because the change was refused, cancelled or
    superseded by a recovery, or because a required node was down or stalled for migration.join_timeout_ms.

    --json prints the new topology: {"epoch", "note", "members": [{"node_id", "state", ...}], ...}. With --dry-run it
    prints {"note", "arcs", "moves": {node: {"arcs", "share", "keys", "bytes"}}, "shares": {node: {"before", "after",
    "ideal"}}}. Keys and bytes are estimates.

    Examples:

        agi-dht leave node4

        agi-dht leave --host dht-4
    """
    with connected() as client:
        node = _resolve(client, node, host)
        if dry_run:
            show_plan(client.plan("leave", node, force=force, host=host))
        else:
            show_topology(client.leave(node, force=force, host=host, timeout=wait, on_progress=ChangeProgress().show))


@click.command()
@node_argument
@argument("more", nargs=-1, help="Additional dead nodes.")
@host_option
@force_option
@click.option("--lose-data", is_flag=True, help="Accept losing data that only dead nodes held. Cannot be cancelled.")
@dry_run_option
@wait_option(None, WHILE_PROGRESSING)
@cluster_options(timeout=False)
def remove(
    node: str,
    force: bool,
    lose_data: bool,
    dry_run: bool,
    wait: float | None,
    host: bool = False,
    more: tuple[str, ...] = (),
) -> None:
    """Remove dead nodes from the cluster.

    The remaining replicas stream their data to other nodes. The command is refused if a listed node is alive. If a node
    is restarted later, it retires its old data and joins as a new member. If it was only partitioned, and the removal
    has completed, it exits when it reconnects. Exit codes are the same as for `leave`.

    The command is also refused if some keys have lost a majority of their replicas. In that case, restart one of the
    dead nodes. If that is impossible, --lose-data proceeds with the remaining replicas, and acknowledged writes that
    only dead nodes held are lost.

    A membership change needs every remaining member, so list all dead nodes in one command.

    --json prints the new topology, as `leave` does.

    Examples:

        agi-dht remove node4 node5

        agi-dht remove node4 --lose-data
    """
    with connected() as client:
        nodes = [_resolve(client, each, host) for each in (node, *more)]
        if dry_run:
            show_plan(client.plan("remove", nodes, force=force, lose_data=lose_data, host=host))
        else:
            after = client.remove(
                nodes, force=force, lose_data=lose_data, host=host, timeout=wait, on_progress=ChangeProgress().show
            )
            show_topology(after)


@click.command()
@node_argument
@argument("weight", type=float, help="A node with weight 2 holds twice as much as one with 1.")
@dry_run_option
@wait_option(None, WHILE_PROGRESSING)
@cluster_options(timeout=False)
def weight(node: str, weight: float, dry_run: bool, wait: float | None) -> None:
    """Change a node's share of the data.

    Only keys whose owner changes are moved, and requests continue meanwhile. The cluster stores the weight; the node's
    own `node.weight` setting applies only when it joins. If there are as many nodes as replicas, every node holds every
    key regardless of its weight. Exit code 17: the weight is unchanged, because the change was refused or rolled back
    as in `leave`.

    --json prints the new topology, as `leave` does, or the plan with --dry-run.

    Examples:

        agi-dht weight node4 2 --dry-run

        agi-dht weight node4 2
    """
    with connected() as client:
        node = node_id(client, node)
        if dry_run:
            show_plan(client.plan("weight", node, weight=weight))
        else:
            show_topology(client.set_weight(node, weight, timeout=wait, on_progress=ChangeProgress().show))


@click.command()
@dry_run_option
@wait_option(None, WHILE_PROGRESSING)
@cluster_options(timeout=False)
def spread(dry_run: bool, wait: float | None) -> None:
    """Move replicas that share a host to different hosts.

    `status` suggests this command for a cluster that places replicas without regard to hosts. All but one node of each
    host leave, and then rejoin automatically, while requests continue. In between, one node per host holds all of that
    host's data. Each node that rejoins retires its old data directory, which you can delete afterwards.

    Exit code 17: there are fewer hosts than replicas, nodes have a node.rack, a node is down, or the change was
    rolled back as in `leave`.

    --json prints the new topology, as `leave` does. With --dry-run it prints the plan for the nodes that leave.

    Example:

        agi-dht spread
    """
    with connected() as client:
        if dry_run:
            show_plan(client.plan("spread"))
        else:
            show_topology(client.spread(timeout=wait, on_progress=ChangeProgress().show))


@click.command()
@node_argument
@host_option
@wait_option(0.0, "Wait at most this long for the replacement to join. Default: do not wait.")
@dry_run_option
@cluster_options(timeout=False)
def replace(node: str, wait: float, dry_run: bool, host: bool = False) -> None:
    """Show how to replace a dead node, or wait for its replacement.

    Replacing a node moves the data once, whereas removing it and adding another moves it twice. You start the
    replacement with `agi-dht serve --replace NODE`. This command checks that the old node is dead, and shows how much
    data would move and which command to run. The new node may reuse the old id if the old data directory is permanently
    lost.

    Exit code 17: the old node is not dead or, with --wait, the change was rolled back.

    --json prints the plan, as `plan` does, plus "command": the command as a list of arguments. --dry-run omits
    "command". With --wait it prints the new topology, as `leave` does.

    Examples:

        agi-dht replace node4 --dry-run

        agi-dht replace node4 --wait 600
    """
    from agi.core.dht.ring.topology import HOST_LABEL

    with connected() as client:
        node = _resolve(client, node, host)
        topology = client.topology()
        dead = _members_named(node, host, topology)
        going = [each["node_id"] for each in dead if each["state"] == "leaving" or each["node_id"] in topology["lost"]]
        if wait and going and not dry_run:  # The replacement was started first.
            show_topology(client.wait_replaced(going[0], timeout=wait, on_progress=ChangeProgress().show))
            return
        plan = client.plan("replace", node, host=host)
        if dry_run:
            show_plan(plan)
            return
        peers = ",".join(member["address"] for member in topology["members"] if member not in dead)
        _, port = parse_address(dead[0]["address"])  # This port is free even on the old node's machine.
        names = ",".join(member["node_id"] for member in dead)
        command = ["agi-dht", "serve", "--replace", names, "--peers", peers, "--port", str(port)]
        command += ["--per-host", str(len(dead))] if len(dead) > 1 else []
        first = dead[0]
        labels = (("weight", first["weight"], 1.0), ("rack", first["rack"], ""), ("zone", first["zone"], ""))
        for label, value, usual in labels:
            if value != usual and not str(value).startswith(HOST_LABEL):
                command += ["--set", f"node.{label}={value}"]
        command += _shared_settings(topology)
        if not wait:
            if output.as_json():
                output.document({**plan, "command": command})
                return
            show_plan(plan)
            output.line("start the new node, with its own port and data directory:")
            output.line(f"    {system.quote(*command)}")
            return
        output.note(f"waiting for {system.quote(*command)}")
        end = time.monotonic() + wait
        left = wait
        for member in dead:
            if member["disk_id"] in {each["disk_id"] for each in topology["members"]}:
                topology = client.wait_replaced(member["node_id"], timeout=left, on_progress=ChangeProgress().show)
                left = max(0.1, round(end - time.monotonic(), 1))
        show_topology(topology)


def _shared_settings(topology: ClusterTopology) -> list[str]:
    """Returns the options for the settings that a new node must share with the cluster, unless they are defaults."""
    from agi.core.dht.config import load_config

    usual = load_config(None, {}, {})
    settings = (
        ("cluster.name", topology["cluster"], usual.cluster.name),
        ("replication.factor", topology["factor"], usual.replication.factor),
        ("ring.virtual_nodes", topology["virtual_nodes"], usual.ring.virtual_nodes),
        ("ring.hash_algorithm", topology["hash_algorithm"], usual.ring.hash_algorithm),
    )
    return [word for name, value, default in settings if value != default for word in ("--set", f"{name}={value}")]


def _resolve(client: SyncDHTClient, given: str, host: bool) -> str:
    """Returns the node id that an argument refers to. With `host`, the name of a member's host is accepted too."""
    return given if host and _members_named(given, host, client.topology()) else node_id(client, given)


def _members_named(name: str, host: bool, topology: ClusterTopology) -> list[MemberInfo]:
    """Returns the member `name`, or with `host` all members on that host in the order of their ports."""
    from agi.core.dht.client.api.admin.membership import host_named

    if not host:
        return [member for member in topology["members"] if member["node_id"] == name]
    wanted = host_named(name, topology)
    members = [member for member in topology["members"] if host_named(member["node_id"], topology) == wanted]
    return sorted(members, key=lambda member: parse_address(member["address"])[1])


@click.command()
@click.option("--weight", type=float, default=1.0, metavar="W", help="Share of the ring relative to the other nodes.")
@click.option("--rack", default="", metavar="RACK", help="Replicas are spread over racks.")
@click.option("--zone", default="", metavar="ZONE", help="Replicas are spread over zones first, then over racks.")
@cluster_options(timeout=False)
def plan(weight: float, rack: str, zone: str) -> None:
    """Preview the data movement for adding a node.

    This changes nothing. To add a node, start it with `agi-dht serve --peers ...`. The estimates vary slightly with the
    new node's id, which is not known yet.

    --json prints {"note", "arcs", "moves": {node: {"arcs", "share", "keys", "bytes"}}, "shares": {node: {"before",
    "after", "ideal"}}}. Arcs are token ranges, and shares are fractions of the ring from 0 to 1. Keys and bytes are
    estimates.

    Examples:

        agi-dht plan

        agi-dht plan --weight 2 --rack r7
    """
    if not weight > 0:  # The nodes would treat 0 as "not given".
        raise InvalidRequest(f"weight must be above 0; got {weight:g}")
    with connected() as client:
        show_plan(client.plan("join", weight=weight, rack=rack, zone=zone))


@click.command()
@wait_option(60.0)
@cluster_options(timeout=False)
def cancel(wait: float) -> None:
    """Roll back the membership change in progress.

    The previous membership is restored. A node that was joining retires its data and exits. A command that is waiting
    for the change exits with code 17. A recovery cannot be cancelled. If no change is in progress, the command says so
    and exits with code 0.

    --json prints the new topology, as `leave` does.

    Example:

        agi-dht cancel
    """
    with connected() as client:
        before = client.topology()
        after = client.cancel_change(timeout=wait)
    if not before["in_transition"] and after["epoch"] == before["epoch"]:
        output.note("no membership change is in progress; nothing to cancel")
    show_topology(after)


@click.command()
@wait_option(None, WHILE_PROGRESSING)
@cluster_options(timeout=False)
def wait_healthy(wait: float | None) -> None:
    """Wait until the cluster is fully replicated.

    This means that every member is ready and connected to the others, no membership change is in progress, and no hints
    are pending. Each node must also have completed anti-entropy repair with its peers since one of them last returned
    or a hint was dropped, which takes a few seconds after a restart. The command also waits for nodes that are not up
    yet or have not formed a cluster. During a long rebuild, rebalancing or repair, it prints the progress and the
    estimated time left on stderr. It gives up after the timeout, or else after 60 s without progress, and reports what
    is missing.

    If the cluster has fewer nodes than replicas, the command first waits for as many as --connect lists, for up to
    half of the timeout. It succeeds once every node has every key, and reports on stderr how many nodes to add.

    Nodes with repair.interval_ms set to 0 run no anti-entropy repair, so they may silently lack writes. They are listed
    on stderr.

    --json prints {"healthy": true, "unchecked": [ids of such nodes], "too_few": [a message if more nodes are needed]}.

    Example:

        agi-dht wait-healthy --timeout 120
    """
    from agi.core.dht.client.api.admin.membership import HEALING_STALL_S
    from agi.core.dht.observability.cluster_state import NOT_CHECKED, too_few
    from agi.core.dht.observability.humanize import shows_progress

    is_fixed = wait is not None
    if wait is None:
        wait = HEALING_STALL_S
    if not wait > 0:
        raise InvalidRequest(f"--timeout must be greater than 0; got {wait:g}")
    end = time.monotonic() + wait
    show_at = time.monotonic() + QUIET_S

    def show(lines: list[str]) -> None:
        nonlocal show_at
        if time.monotonic() < show_at:
            return
        if estimates := [line for line in lines if shows_progress(line)]:
            show_at = time.monotonic() + PROGRESS_S
            output.note("; ".join(estimates))

    with connected(create=True, find_timeout=wait) as client:
        _await_listed_nodes(client, end)
        left = round(end - time.monotonic(), 1)
        # Allow time for one check even if connecting used up the timeout.
        timeout = max(left, min(wait, 1.0)) if is_fixed else None
        unchecked = client.wait_healthy(timeout, on_progress=show)
        lacking = too_few(client.topology())
    for line in lacking:
        output.note(line)
    if unchecked:
        output.note(NOT_CHECKED + ", ".join(unchecked))
    output.result(
        {"healthy": True, "unchecked": unchecked, "too_few": lacking},
        "each node has every key, but there are too few nodes" if lacking else "fully replicated",
    )


def _await_listed_nodes(client: SyncDHTClient, end: float) -> None:
    """If the cluster has fewer members than replicas, waits until it has as many as --connect lists, because they may
    still be starting. Uses at most half of the time until `end`, so that the rest is left to check their data."""
    listed = len(set(addresses(connection_options().connect, create=True)))
    now = time.monotonic()
    until = now + (end - now) / 2
    while listed > 1 and time.monotonic() < until:
        with contextlib.suppress(DHTError):  # The check reports it.
            topology = client.topology()
            if len(topology["members"]) >= min(listed, topology["factor"]):
                return
        threading.Event().wait(POLL_S)


class ChangeProgress:
    """Prints a membership change's progress on stderr, rate-limited."""

    def __init__(self) -> None:
        self._began = time.monotonic()
        self._next = self._began
        self._damage: list[str] = []

    def show(self, state: dict[str, Any]) -> None:
        from agi.core.dht.ring.topology import describe_note

        now = time.monotonic()
        if now < self._next:
            return
        self._next = now + PROGRESS_S
        known = self._damage
        self._damage = state.get("damage", [])
        for line in self._damage:
            if line not in known:
                output.note(line)
        note = describe_note(state["note"])
        if not state["arcs"]:
            output.note(note)
            return
        rate = output.size_text(round(state["bytes"] / max(now - self._began, 0.001)))
        brought = f"{output.keys_text(state['keys'])}, {output.size_text(state['bytes'])}, {rate}/s"
        brought += left_text(state["left_s"])
        output.note(f"{note}: {state['arcs_done']} of {state['arcs']} token ranges, {brought}")


def show_plan(plan: ChangePlan) -> None:
    from agi.core.dht.ring.topology import describe_note

    if options.given_options("--dry-run"):
        options.warn_unused("--wait", when="with --dry-run")
    if output.as_json():
        output.document(plan)
        return
    output.line(f"{describe_note(plan['note'])}: {output.count_text(plan['arcs'], 'token range')} would move")
    show_moves(plan)
    rows = [
        (name, *(f"{share[when]:.1%}" for when in ("before", "after", "ideal")))
        for name, share in plan["shares"].items()
    ]
    output.table(("node", "share now", "after", "ideal"), rows)


def show_moves(plan: ChangePlan) -> None:
    rows = [
        (name, str(move["arcs"]), f"{move['share']:.1%}", str(move["keys"]), output.size_text(move["bytes"]))
        for name, move in plan["moves"].items()
    ]
    output.table(("receiving node", "ranges", "of the ring", "est. keys", "est. bytes"), rows)


def show_topology(topology: ClusterTopology) -> None:
    from agi.core.dht.ring.topology import describe_note

    if output.as_json():
        output.document(topology)
        return
    output.line(f"epoch {topology['epoch']}: {describe_note(topology['note'])}")
    rows = [
        (member["node_id"], member["address"], member["state"], f"{member['weight']:g}")
        for member in topology["members"]
    ]
    output.table(("node", "address", "state", "weight"), rows)
