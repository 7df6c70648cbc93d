"""What a launch needs to know of Slurm: the job's hosts, their switches, and how to run `srun`."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from agi.core.dht.errors import ConfigError
from agi.core.dht.launch.host_lists import expand
from agi.core.dht.runtime.memory_limit import JOB_MEMORY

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
QUERY_S = 5.0
_ENDED = {"COMPLETING", "COMPLETED", "CANCELLED", "FAILED", "TIMEOUT", "PREEMPTED", "DEADLINE", "NODE_FAIL"}
_SRUN_OPTIONS = re.compile(
    r"SRUN_\w+|SLURMD_DEBUG|SLURM_(?!(CLUSTER|CONF|HET|JOB|JWT|NNODES|NODE|PACK|SACK|SPANK|WORKING_CLUSTER))\w+"
)
"""Matches the environment variables that pass options to `srun`, such as SLURM_LABELIO. They are meant for the user's
program, and would break the launcher's pipes to its nodes, so they are removed. Variables that identify the job do not
match."""
_LEAF = re.compile(r"^(?:SwitchName|BlockName)=(\S+) (?:Level=0|BlockIndex=\d+) .*?\bNodes=(\S+)", re.MULTILINE)


class Component(NamedTuple):
    """An ordinary job, or one part of a heterogeneous job.

    Attributes:
        size: the number of its hosts.
        hosts: their names, unless the environment lacks them.
        options: the options of `srun` that select this component.
        memory: the variables with its memory limit, where they differ from the launcher's.
    """

    size: int
    hosts: list[str]
    options: list[str]
    memory: dict[str, str]


def components(environ: Mapping[str, str]) -> list[Component]:
    found = []
    for group in range(int(environ.get("SLURM_HET_SIZE") or 0)):
        if hosts := expand(environ.get(f"SLURM_JOB_NODELIST_HET_GROUP_{group}", "")):
            memory = {name: environ.get(f"{name}_HET_GROUP_{group}", "") for name in JOB_MEMORY}
            found.append(Component(len(hosts), hosts, [f"--het-group={group}"], memory))
    count = int(environ.get("SLURM_JOB_NUM_NODES") or environ.get("SLURM_NNODES") or 1)
    return found or [Component(count, expand(environ.get("SLURM_JOB_NODELIST", "")), [], {})]


def srun_command(environ: Mapping[str, str]) -> list[str]:
    """Returns `srun` with the options for a step of nodes. Raises ConfigError."""
    srun = shutil.which("srun", path=environ.get("PATH"))
    if srun is None:
        number = environ["SLURM_JOB_ID"]
        raise ConfigError(f"`srun` was not found in Slurm job {number}: list the job's hosts with --hosts")
    # Some sites kill a whole step if one task runs out of memory. Older versions reject the option against that.
    return [srun, *(["--oom-kill-step=0"] if "--oom-kill-step" in _output([srun, "--help"], environ) else []), *SRUN]


def srun_environment(environ: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in environ.items() if not _SRUN_OPTIONS.fullmatch(name)}


def switches(environ: Mapping[str, str]) -> dict[str, str]:
    """Returns the leaf switch or block of each host, as far as the site has described its topology."""
    leaves = _LEAF.findall(_output(["scontrol", "show", "topology"], environ))
    return {host: name for name, hosts in leaves for host in expand(hosts)}


def has_ended(environ: Mapping[str, str]) -> bool:
    """Whether Slurm is ending this job. Returns False if it does not say."""
    job = environ["SLURM_JOB_ID"]
    own = {name: value for name, value in environ.items() if not name.startswith("SQUEUE_")}
    found = _output(["squeue", "--noheader", "--states=all", "--format=%A %T", f"--jobs={job}"], own)
    return any(f"{job} {state}" in found.splitlines() for state in _ENDED)  # It also lists the other jobs of an array.


def _output(command: list[str], environ: Mapping[str, str]) -> str:
    try:
        return subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, text=True, env=environ, timeout=QUERY_S, check=False
        ).stdout
    except (OSError, subprocess.TimeoutExpired):
        return ""


def is_in_interactive_shell(environ: Mapping[str, str]) -> bool:
    """Whether the first task of `srun --pty` has started this process. No other task has the terminal."""
    is_task = environ.get("SLURM_TASK_PID") == str(os.getpid())
    return "SLURM_PTY_PORT" in environ and environ.get("SLURM_PROCID") == "0" and not is_task


def exporting(names: Iterable[str], environ: Mapping[str, str]) -> dict[str, str]:
    """Returns the changes to the environment that make the program's `srun` pass these variables to its tasks. It
    inherits the job's --export, which may be NONE or a list."""
    changes = {}
    added = sorted(names)
    for variable in ("SLURM_EXPORT_ENV", "SRUN_EXPORT_ENV"):
        value = environ.get(variable) or "ALL"
        if "ALL" not in value.upper().split(","):
            changes[variable] = ",".join(added if value.upper() in ("NONE", "NIL") else [*added, value])
    return changes
