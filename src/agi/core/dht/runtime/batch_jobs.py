"""Finds the batch job in which this process runs."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple


class BatchJob(NamedTuple):
    """A job of a batch system. In a job array, that is one element.

    Attributes:
        id: the job's id, which is equal on all of its hosts.
        id_expression: how a shell script writes that id.
        array_expression: how a shell script writes the id of the job's array, or "" outside an array.
    """

    id: str
    id_expression: str
    array_expression: str = ""


def batch_job(environ: Mapping[str, str]) -> BatchJob | None:
    """Returns the job of Flux, Slurm, PBS, LSF or Grid Engine, or None outside a job."""
    if flux_id := flux_job(environ):  # Flux often runs inside another system's job.
        return BatchJob(flux_id, "$FLUX_JOB_ID")
    if number := environ.get("FLUX_ENCLOSING_ID"):  # The script of `flux batch` has only this.
        return BatchJob(number, "$FLUX_ENCLOSING_ID")
    if number := environ.get("SLURM_JOB_ID"):
        return BatchJob(number, "$SLURM_JOB_ID", "$SLURM_ARRAY_JOB_ID" if environ.get("SLURM_ARRAY_JOB_ID") else "")
    if number := environ.get("PBS_JOBID"):  # An element of an array has an id such as 70[3].server.
        return BatchJob(number, "$PBS_JOBID", "${PBS_JOBID%%[*}" if "[" in number else "")
    if environ.get("LSB_JOBID"):
        return _indexed_job("LSB_JOBID", "LSB_JOBINDEX", environ)
    if environ.get("JOB_ID") and "SGE_TASK_ID" in environ:
        return _indexed_job("JOB_ID", "SGE_TASK_ID", environ)
    return None


def enclosing_ids(environ: Mapping[str, str]) -> set[str]:
    """Returns the ids of the batch jobs around this process, with all components of a heterogeneous job."""
    if (batch := batch_job(environ)) is None:
        return set()
    names = "FLUX_JOB_ID", "FLUX_ENCLOSING_ID", "SLURM_JOB_ID"
    others = (value for name, value in environ.items() if name in names or name.startswith("SLURM_JOB_ID_HET_GROUP_"))
    return {batch.id, *others}


def flux_job(environ: Mapping[str, str]) -> str:
    """Returns the id of a Flux job, or "". The id alone is unique only within one of Flux's nested instances."""
    return environ.get("FLUX_JOB_ID_PATH") or environ.get("FLUX_JOB_ID", "")


def _indexed_job(number: str, index: str, environ: Mapping[str, str]) -> BatchJob:
    """Returns the job of a system whose array elements share their job number. The arguments name the variables."""
    if environ.get(index, "0") in ("0", "undefined"):
        return BatchJob(environ[number], f"${number}")
    return BatchJob(f"{environ[number]}.{environ[index]}", f"${number}.${index}", f"${number}")
