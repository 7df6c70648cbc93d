"""Decides where a launch starts its nodes: on a Slurm job's hosts, over a remote shell, or locally."""

from __future__ import annotations

import os
import shlex
import socket
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

import msgspec

from agi.core.dht.errors import ConfigError
from agi.core.dht.launch import slurm
from agi.core.dht.launch.messages import MEMBER, NEIGHBOURS, LaunchCommand, Seat
from agi.core.dht.launch.placement import balanced_zones, choose_hosts
from agi.core.dht.launch.stored import StoredCluster
from agi.core.dht.runtime.inherited_variables import without_inherited

REMOTE_SHELL = "ssh -o BatchMode=yes"
SHOWN = 4
_TASKS = {"SLURM_STEP_NUM_TASKS": "srun", "PMI_SIZE": "mpiexec", "OMPI_COMM_WORLD_SIZE": "mpiexec"}
"""Variables that hold the number of tasks started by a parallel launcher."""


@dataclass(frozen=True, slots=True)
class LaunchPlan:
    """The commands, such as `srun` or `ssh`, with which `agi-dht launch` starts its nodes on their hosts.

    Attributes:
        where: a human-readable description of the hosts.
        job: a cluster name that is unique among running launches.
        commands: the command lines. Each starts one or more nodes, whose supervisor processes all receive its stdin.
        orders: the node configuration to write to each command's stdin.
        count: the total number of nodes.
        zones: the zone of each host, if a new cluster is to have zones.
        omits_hosts: whether the job has hosts without a node, whose programs must reach the nodes too.
    """

    where: str
    job: str
    commands: list[list[str]]
    orders: list[LaunchCommand]
    environment: dict[str, str]
    count: int
    zones: dict[str, str] = field(default_factory=dict)
    omits_hosts: bool = False


def find_places(
    order: LaunchCommand,
    per_host: int,
    environ: Mapping[str, str] = os.environ,
    *,
    max_hosts: int | None = None,
    replicas: int = 3,
) -> LaunchPlan:
    """Returns the commands that start `per_host` nodes on up to `max_hosts` hosts of the current Slurm job, or on this
    host outside a job. Raises ConfigError if `srun` is missing, or this process is one of several parallel tasks."""
    environ = without_inherited(environ)
    _check_started_once(environ)
    number = environ.get("SLURM_JOB_ID")
    if not number:
        places = on_hosts([socket.gethostname()], order, per_host, "", environ)
        return replace(places, where="on this host (no Slurm job)")
    srun = slurm.srun_command(environ)
    parts = slurm.components(environ)
    switches = slurm.switches(environ)
    if len(parts) > 1 and not max_hosts and StoredCluster(order.path).node_count == parts[0].size * per_host:
        parts = parts[:1]  # Versions before 0.12.0 used only the first component, and their stores keep that size.
    chosen = set(choose_hosts([host for part in parts for host in part.hosts], max_hosts, switches))
    left = set(chosen)  # Components may share a host.
    commands = []
    orders = []
    count = 0
    for part in parts:
        hosts = [host for host in part.hosts if host in left]
        left.difference_update(hosts)
        if size := min(len(hosts) if part.hosts else max_hosts or part.size, part.size):
            layout = [f"--nodes={size}", f"--ntasks={size * per_host}", f"--ntasks-per-node={per_host}"]
            layout += [f"--nodelist={','.join(hosts[:size])}"] if hosts != part.hosts else []
            commands.append([*srun, *part.options, *layout, *MEMBER])
            orders.append(msgspec.structs.replace(order, first_rank=count, environment=order.environment | part.memory))
            count += size * per_host
    environment = slurm.srun_environment(environ)
    zones = balanced_zones(chosen, switches, replicas)
    omits = max_hosts is not None and max_hosts < (
        len({host for part in parts for host in part.hosts}) or parts[0].size
    )
    return LaunchPlan(f"in Slurm job {number}", f"job-{number}", commands, orders, environment, count, zones, omits)


def _check_started_once(environ: Mapping[str, str]) -> None:
    shell_variables = []
    if slurm.is_in_interactive_shell(environ):  # Slurm's own PMI plugin sets PMI_JOBID, and PMI_SIZE for the shell.
        is_slurms = "PMI_JOBID" in environ and environ.get("PMI_RANK") == "0"
        shell_variables = ["SLURM_STEP_NUM_TASKS", *(["PMI_SIZE"] if is_slurms else [])]
    for variable, launcher in _TASKS.items():
        if variable not in shell_variables and int(environ.get(variable) or 1) > 1:
            raise ConfigError(f"{launcher} has started this command several times: run it once, without {launcher}")


def on_hosts(
    hosts: Sequence[str],
    command: LaunchCommand,
    per_host: int,
    remote_shell: str,
    environ: Mapping[str, str] = os.environ,
    *,
    max_hosts: int | None = None,
) -> LaunchPlan:
    """Returns the commands that start `per_host` nodes on each of the first `max_hosts` of `hosts`, through a remote
    shell such as `ssh`. If `remote_shell` is empty, all nodes start on this host."""
    try:
        shell = shlex.split(remote_shell)
    except ValueError as error:
        raise ConfigError(f"--rsh must be a command; got {remote_shell!r}: {error}") from None
    here = socket.gethostname()
    chosen = hosts[:max_hosts]
    commands = []
    orders = []
    per_command = per_host if shell else 1
    for place, host in enumerate(chosen):
        others = [*hosts[place + 1 :], *hosts[:place]][:NEIGHBOURS]
        others += [here] if shell and here not in hosts else []  # The program runs here and must reach the nodes.
        for local in range(0, per_host, per_command):
            # A remote shell re-parses its arguments, so quote them.
            commands.append([*shell, host, *map(shlex.quote, MEMBER)] if shell else list(MEMBER))
            seat = Seat(place * per_host + local, local, host, others)
            orders.append(msgspec.structs.replace(command, seat=seat, nodes=per_command))
    where = f"on {', '.join(chosen)}" if len(chosen) <= SHOWN else f"on {len(chosen)} hosts"
    job = f"{here[:40]}-{os.getpid()}"
    count = len(chosen) * per_host
    return LaunchPlan(where, job, commands, orders, dict(environ), count, omits_hosts=len(chosen) < len(hosts))
