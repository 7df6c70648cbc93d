"""Finds a process's rank in the variables of the launcher that has started it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from agi.core.dht.errors import InvalidRequest
from agi.core.dht.types import whole_number

JOB_VARIABLE = "AGI_DHT_JOB"
"""Overrides the launcher's id of the job."""


class Rank(NamedTuple):
    """A process's number among `size`. `job` is the launcher's id for them all, or empty."""

    number: int
    size: int
    job: str = ""


class _Launcher(NamedTuple):
    rank: str
    size: str
    job: tuple[str, ...]


_TORCH = _Launcher("RANK", "WORLD_SIZE", ("SLURM_JOB_ID", "TORCHELASTIC_RUN_ID"))
_SLURM = _Launcher("SLURM_PROCID", "SLURM_NTASKS", ("SLURM_JOB_ID", "SLURM_STEP_ID"))
_MPI = (
    _Launcher("OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE", ("SLURM_JOB_ID", "PMIX_NAMESPACE")),
    _Launcher("PMI_RANK", "PMI_SIZE", ("SLURM_JOB_ID", "PMI_JOBID")),
)


def rank_of(rank: object, size: object, environ: Mapping[str, str]) -> Rank:
    """Validates a call's arguments, and takes those that are None from the environment. Raises InvalidRequest."""
    job = ""
    if rank is None or size is None:
        found = _from_launcher(environ)
        rank = found.number if rank is None else rank
        size = found.size if size is None else size
        job = found.job
    number = whole_number(rank)
    count = whole_number(size)
    if number is None or count is None or not 0 <= number < count:
        raise InvalidRequest(f"rank must be an integer from 0 to size - 1; got rank={rank!r:.40}, size={size!r:.40}")
    return Rank(number, count, environ.get(JOB_VARIABLE) or job)


def _from_launcher(environ: Mapping[str, str]) -> Rank:
    found = [each for each in (*_MPI, _SLURM, _TORCH) if environ.get(each.rank) and environ.get(each.size)]
    # The workers of torchrun and mpirun inherit the variables of the Slurm task that has started them.
    if _TORCH in found and "TORCHELASTIC_RUN_ID" in environ:
        found = [_TORCH]
    elif _SLURM in found and found[0] in _MPI:
        found.remove(_SLURM)
    if not found:
        raise InvalidRequest("no variable of torchrun, MPI or Slurm gives this process a rank: pass rank= and size=")
    (rank, size), *others = {(environ[each.rank], environ[each.size]) for each in found}
    if others or not (rank.isdecimal() and size.isdecimal()):
        given = ", ".join(f"{name}={environ[name]:.20}" for each in found for name in (each.rank, each.size))
        raise InvalidRequest(f"the environment must give one rank and size; got {given}: pass rank= and size=")
    return Rank(int(rank), int(size), ".".join(filter(None, map(environ.get, found[0].job))))
