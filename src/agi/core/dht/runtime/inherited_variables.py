"""Tells the variables of this process's launchers from those that its Slurm job has inherited.

`sbatch` and `srun` export the whole environment of their caller, and Slurm overwrites only its own variables. A job
that a rank has submitted would therefore take itself for that rank.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

DEEPSPEED_LAUNCHER = "deepspeed.launcher.launch"
HYDRA_PROXY = "hydra_pmi_proxy"
TORCH_MARKS = "TORCHELASTIC_RUN_ID", "TORCHELASTIC_ERROR_FILE", "CROSS_RANK", "RAY_RAYLET_PID"
"""Variables of torchrun, DeepSpeed and Ray. Unlike RANK and WORLD_SIZE, no script sets them by hand."""
_STEP_PREFIXES = "SLURM_STEP", "SLURM_PTY_"
_HETEROGENEOUS = re.compile(r"SLURM_(HET_SIZE|PACK_SIZE|\w+_(HET|PACK)_GROUP_\d+)")


class _Family(NamedTuple):
    """Launchers that set the same variables.

    Attributes:
        marks: the variables that only these launchers set.
        programs: how a word on a launcher's command line ends. A second launch may repeat all values of the first.
    """

    marks: tuple[str, ...]
    programs: tuple[str, ...] = ()


_TORCH = _Family(TORCH_MARKS, ("torchrun", "torch.distributed.run", DEEPSPEED_LAUNCHER, "raylet"))
_OPEN_MPI = _Family(("OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE", "PMIX_NAMESPACE"), ("orted", "prted", "prterun"))
_FLUX = _Family(("FLUX_JOB_ID", "FLUX_JOB_ID_PATH", "FLUX_ENCLOSING_ID"))
_PMI = _Family(("PMI_RANK", "PMI_SIZE", "PMI_JOBID", "I_MPI_HYDRA_UUID", "PALS_APID"), (HYDRA_PROXY, "flux-shell"))


def without_inherited(environ: Mapping[str, str]) -> Mapping[str, str]:
    """Leaves out the variables of the launchers, steps and jobs outside this Slurm task or batch script."""
    inherited = {*_of_outer_launches(environ), *_of_other_components(environ)}
    return {name: value for name, value in environ.items() if name not in inherited} if inherited else environ


def _of_other_components(environ: Mapping[str, str]) -> list[str]:
    """Returns the names that describe a heterogeneous job, unless this job is one of its components."""
    if "SLURM_JOB_ID_HET_GROUP_0" not in environ:
        return []
    components = [value for name, value in environ.items() if name.startswith("SLURM_JOB_ID_HET_GROUP_")]
    if environ.get("SLURM_JOB_ID") in components:
        return []
    return [name for name in environ if _HETEROGENEOUS.fullmatch(name)]


def _of_outer_launches(environ: Mapping[str, str]) -> list[str]:
    """A launcher's ranks are its children, so it is outside the task if the task's own process has started with its
    variables. Returns no names if /proc does not show that process."""
    task = environ.get("SLURM_TASK_PID", "")
    at_start = _environment_of(int(task)) if task.isdecimal() else {}
    if not at_start or any(at_start.get(name) != environ.get(name) for name in ("SLURM_JOB_ID", "SLURM_TASK_PID")):
        return []

    def are_unchanged(*names: str) -> bool:
        return all(environ.get(name) == at_start.get(name) for name in names)

    def is_outside(family: _Family) -> bool:
        return are_unchanged(*family.marks) and not _descends_from(family.programs)

    inherited: list[str] = []
    if _is_batch_script(int(task)):
        inherited += [name for name in environ if name.startswith(_STEP_PREFIXES) and are_unchanged(name)]
    is_slurms_pmi = environ.get("PMI_JOBID") == f"{environ.get('SLURM_JOB_ID')}.{environ.get('SLURM_STEP_ID')}"
    for family in (_OPEN_MPI, _FLUX) if is_slurms_pmi else (_OPEN_MPI, _FLUX, _PMI):
        if _has_any(environ, family.marks) and is_outside(family):
            inherited += family.marks
    if "RANK" in environ and is_outside(_TORCH):
        inherited += [*TORCH_MARKS, *filter(are_unchanged, ["LOCAL_WORLD_SIZE"])]
        # Without a launcher's marks, the task's own wrapper may have set them before its `exec`.
        if _has_any(environ, TORCH_MARKS) and are_unchanged("RANK", "WORLD_SIZE"):
            inherited += ["RANK", "WORLD_SIZE"]
    return inherited


def ancestors() -> list[tuple[int, list[str]]]:
    """Returns the ids and command lines of this process's ancestors, parent first, or nothing without /proc."""
    found = []
    pid = os.getppid()
    with suppress(OSError):
        while pid:
            found.append((pid, _words_of(pid)))
            pid = _parent_of(pid)
    return found


def _has_any(environ: Mapping[str, str], names: tuple[str, ...]) -> bool:
    return any(name in environ for name in names)


def _descends_from(programs: tuple[str, ...]) -> bool:
    return any(word.endswith(programs) for _, words in ancestors() for word in words)


def _is_batch_script(pid: int) -> bool:
    """No variable says so, but the title of its parent is "slurmstepd: [JOB.batch]"."""
    with suppress(OSError):
        return ".batch]" in " ".join(_words_of(_parent_of(pid)))
    return False


def _environment_of(pid: int) -> dict[str, str]:
    """Returns the variables with which a process has started, or none if they cannot be read."""
    with suppress(OSError):
        entries = os.fsdecode(Path(f"/proc/{pid}/environ").read_bytes()).split("\0")
        return {name: value for name, _, value in (entry.partition("=") for entry in entries) if name}
    return {}


def _words_of(pid: int) -> list[str]:
    return Path(f"/proc/{pid}/cmdline").read_text(errors="replace").split("\0")


def _parent_of(pid: int) -> int:
    return int(Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[1])
