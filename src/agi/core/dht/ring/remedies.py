"""The commands that restore full replication if dead members never return.

`agi-dht status`, the console and the nodes' errors all take their advice from here. Each branch mirrors a check with
which membership/changes.py would refuse another command.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from agi.core.dht.ring.hosts import by_host, hosts_down
from agi.core.dht.ring.topology import JOINING, LEAVING, Topology
from agi.core.dht.ring.transition import has_all_quorums, has_quorum
from agi.core.dht.system.shell import quote

CANCEL = "cancel"


class Remedy(NamedTuple):
    """What an operator has to run.

    Attributes:
        commands: the arguments of each `agi-dht` command, in order. Empty if the change in progress will do.
        loses_data: whether writes that only the dead members held are given up.
    """

    commands: tuple[str, ...] = ()
    loses_data: bool = False

    def command_line(self, options: str = "") -> str:
        return " && ".join(f"agi-dht {command}{options}" for command in self.commands)


def remedy_for(topology: Topology, dead: Collection[str]) -> Remedy:
    """Returns what to run if these members are permanently lost."""
    members = [member for member in topology.members if member.node_id in dead]
    if not members:
        return Remedy()
    up = frozenset(topology.by_id.keys() - dead)
    if topology.voters and not has_quorum(topology.voters, up):
        lost = ",".join(member.node_id for member in members if member.state != JOINING)
        return Remedy((f"topology recover --lost {quote(lost)}",), loses_data=True)
    if topology.in_transition and not topology.recovering:
        return _remedy_during_change(topology, dead)

    names = quote(*(member.node_id for member in members))
    force = " --force" if len(up) < topology.factor else ""
    if topology.recovering or not has_all_quorums(topology.ring(), up):
        return Remedy((f"remove {names} --lose-data{force}",), loses_data=True)
    if host := only_dead_host(topology, dead):
        return Remedy((f"replace --host {quote(host)}",))
    if force and len(members) == 1:
        return Remedy((f"replace {names}",))
    return Remedy((f"remove {names}{force}",))


def _remedy_during_change(topology: Topology, dead: Collection[str]) -> Remedy:
    before = topology.undone(0)
    afterwards = remedy_for(before, {*dead, *(member.node_id for member in topology.lost)})
    are_all_leaving = all(member.state == LEAVING for member in topology.members if member.node_id in dead)
    if are_all_leaving and not afterwards.loses_data:
        return Remedy()
    return Remedy((CANCEL, *afterwards.commands), afterwards.loses_data)


def only_dead_host(topology: Topology, dead: Collection[str]) -> str:
    """Returns the host whose several members are exactly the dead ones, or "" if there is none or no other host."""
    if len(by_host(topology.members)) < 2:
        return ""
    hosts = hosts_down(topology.members, dead)
    return next((host for host, names in hosts.items() if len(names) == len(dead)), "")
