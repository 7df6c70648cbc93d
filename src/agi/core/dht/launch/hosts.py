"""Decides where a launch starts its nodes: on a Slurm job's hosts, over a remote shell, or locally."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import socket
import subprocess
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec

from agi.core.dht.errors import ConfigError
from agi.core.dht.launch.messages import LaunchCommand, Seat
from agi.core.dht.runtime.byte_order_mark import without_byte_order_mark
from agi.core.dht.runtime.working_directory import module_command

MEMBER = tuple(module_command("agi.core.dht.launch.member"))
REMOTE_SHELL = "ssh -o BatchMode=yes"
SRUN = (
    "--quiet",
    "--job-name=agi-dht",
    "--export=ALL",
    # Leave the CPUs, memory and GPUs available to the program's own job steps.
    "--overlap", "--overcommit", "--mem=0", "--gres=none", "--cpu-bind=none",
    # Keep the other nodes running if one node or its host fails.
    "--kill-on-bad-exit=0", "--no-kill", "--wait=0", "--mpi=none",
    "--distribution=block",
)  # fmt: skip
NEIGHBOURS = 3
"""How many other hosts each node looks up a route to, in order to find its own IP address. One is not enough, because
it may be down."""
SHOWN = 4
HELP_S = 5.0
_HOST = re.compile(r"\w[\w.-]*")
_SLOTS = re.compile(r":\d+$")
_OPTION = re.compile(r"\s[\w-]+\s*=\s*\S*")
_SRUN_OPTIONS = re.compile(
    r"SRUN_\w+|SLURMD_DEBUG|SLURM_(?!(CLUSTER|CONF|HET|JOB|JWT|NNODES|NODE|PACK|SACK|SPANK|WORKING_CLUSTER))\w+"
)
"""Matches the environment variables that pass options to `srun`, such as SLURM_LABELIO. They are meant for the user's
program, and would break the launcher's pipes to its nodes, so they are removed. Variables that identify the job do not
match."""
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
    """

    where: str
    job: str
    commands: list[list[str]]
    orders: list[LaunchCommand]
    environment: dict[str, str]
    count: int


def find_places(order: LaunchCommand, per_host: int, environ: Mapping[str, str] = os.environ) -> LaunchPlan:
    """Returns the commands that start `per_host` nodes on each host of the current Slurm job, or on this host outside a
    job. Raises ConfigError if `srun` is missing, or this process is one of several parallel tasks."""
    for variable, launcher in _TASKS.items():
        if int(environ.get(variable) or 1) > 1:
            raise ConfigError(f"{launcher} has started this command several times: run it once, without {launcher}")
    number = environ.get("SLURM_JOB_ID")
    if not number:
        places = on_hosts([socket.gethostname()], order, per_host, "", environ)
        return replace(places, where="on this host (no Slurm job)")
    srun = shutil.which("srun", path=environ.get("PATH"))
    if srun is None:
        raise ConfigError(f"`srun` was not found in Slurm job {number}: list the job's hosts with --hosts")
    hosts = int(environ.get("SLURM_JOB_NUM_NODES") or environ.get("SLURM_NNODES") or 1)
    count = hosts * per_host
    command = [srun, *SRUN, f"--nodes={hosts}", f"--ntasks={count}", f"--ntasks-per-node={per_host}", *MEMBER]
    if "--oom-kill-step" in _help(srun):  # Some sites kill a whole step if one task runs out of memory.
        command.insert(1, "--oom-kill-step=0")
    cleaned = {name: value for name, value in environ.items() if not _SRUN_OPTIONS.fullmatch(name)}
    return LaunchPlan(f"in Slurm job {number}", f"job-{number}", [command], [order], cleaned, count)


def _help(srun: str) -> str:
    """Returns `srun --help`, to detect supported options: older versions reject unknown ones."""
    try:
        return subprocess.run(
            [srun, "--help"], stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=HELP_S, check=False
        ).stdout
    except (OSError, subprocess.TimeoutExpired):
        return ""


def on_hosts(
    hosts: Sequence[str],
    command: LaunchCommand,
    per_host: int,
    remote_shell: str,
    environ: Mapping[str, str] = os.environ,
) -> LaunchPlan:
    """Returns the commands that start `per_host` nodes on each of `hosts` through a remote shell such as `ssh`. If
    `remote_shell` is empty, all nodes start on this host."""
    try:
        shell = shlex.split(remote_shell)
    except ValueError as error:
        raise ConfigError(f"--rsh must be a command; got {remote_shell!r}: {error}") from None
    here = socket.gethostname()
    commands, orders = [], []
    for place, host in enumerate(hosts):
        others = [*hosts[place + 1 :], *hosts[:place]][:NEIGHBOURS]
        others += [here] if shell and here not in hosts else []  # The program runs here and must reach the nodes.
        for local in range(per_host):
            # A remote shell re-parses its arguments, so quote them.
            commands.append([*shell, host, *map(shlex.quote, MEMBER)] if shell else list(MEMBER))
            seat = Seat(place * per_host + local, local, host, others)
            orders.append(msgspec.structs.replace(command, seat=seat))
    where = f"on {', '.join(hosts)}" if len(hosts) <= SHOWN else f"on {len(hosts)} hosts"
    return LaunchPlan(where, f"{here[:40]}-{os.getpid()}", commands, orders, dict(environ), len(orders))


def hosts_named(text: str) -> list[str]:
    """Parses a comma-separated host list, or an `mpirun`-style host file. Raises ConfigError."""
    try:
        lines = without_byte_order_mark(Path(text).read_bytes()).splitlines()
        names = [name for line in lines for name in _hosts_in(line.partition(b"#")[0].decode(errors="replace"))]
    except OSError as error:
        if "/" in text or isinstance(error, PermissionError):
            raise ConfigError(f"--hosts: cannot read {text}: {error.strerror}") from None
        names = [name.strip() for name in text.split(",")]
    for name in names:
        if not _HOST.fullmatch(name):
            raise ConfigError(f"--hosts must be comma-separated host names or a host file; got {name!r}")
    if not names:
        raise ConfigError(f"--hosts: {text} lists no hosts")
    return list(dict.fromkeys(names))


def _hosts_in(line: str) -> list[str]:
    """Returns the hosts on one line of a host file, without their slot counts and options."""
    words = _OPTION.sub("", line).replace(",", " ").split()
    is_row = len(words) > 1 and words[1].isdigit()  # Grid Engine writes the host, its slots, the queue and more.
    return [_SLOTS.sub("", word) for word in (words[:1] if is_row else words)]
