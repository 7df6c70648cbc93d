"""The rank and the job that a process derives from its launcher's variables. tests/deployments has real launchers."""

from __future__ import annotations

import itertools
import subprocess
import sys
from unittest import mock

import pytest

from agi.core.dht.client.ranks.environment import Rank, rank_of, spanning_advice
from agi.core.dht.errors import InvalidRequest

SLURM = "SLURM_PROCID=1 SLURM_NTASKS=2 SLURM_JOB_ID=7 SLURM_STEP_ID=0"
TORCH = "RANK={rank} WORLD_SIZE=2"
PMI = "PMI_RANK={rank} PMI_SIZE=2"
RAY = f"{TORCH} LOCAL_WORLD_SIZE=1 MASTER_ADDR=n MASTER_PORT={{job}}"
TASK = "SLURM_JOB_ID=7 SLURM_PROCID=0 SLURM_NTASKS=1"
LAUNCHES = [
    "SLURM_PROCID={rank} SLURM_NTASKS=2 SLURM_JOB_ID={job} SLURM_STEP_ID=0",
    "SLURM_PROCID={rank} SLURM_NTASKS=2 SLURM_JOB_ID=7 SLURM_STEP_ID={job}",
    "OMPI_COMM_WORLD_RANK={rank} OMPI_COMM_WORLD_SIZE=2 PMIX_NAMESPACE={job} {first}PBS_JOBID=7",
    f"{PMI} PMI_JOBID={{job}}",
    f"{PMI} MPI_LOCALNRANKS=1 I_MPI_HYDRA_UUID={{job}} PBS_JOBID=7",
    f"{PMI} FLUX_JOB_ID={{job}} SLURM_JOB_ID=7 SLURM_PROCID={{rank}} SLURM_NTASKS=9",
    f"{PMI} FLUX_JOB_ID=f1 FLUX_JOB_ID_PATH=/{{job}}/f1",
    f"{PMI} PBS_JOBID=7 PALS_APID={{job}}",
    f"{PMI} SLURM_JOB_ID=7 SLURM_STEP_ID={{job}} SLURM_PROCID={{rank}} SLURM_NTASKS=2",
    f"{TORCH} LSB_JOBID=7 LSB_JOBINDEX={{job}}",
    f"{TORCH} TORCHELASTIC_RUN_ID={{job}}",
    f"{TORCH} TORCHELASTIC_RUN_ID=reused MASTER_ADDR=n{{job}} MASTER_PORT=29500 {{first}}PBS_JOBID=7",
    f"{TORCH} TORCHELASTIC_RUN_ID=reused MASTER_ADDR=n MASTER_PORT={{job}}",
    f"{TORCH} TORCHELASTIC_RUN_ID=none MASTER_ADDR=h{{job}}0 {{first}}MASTER_ADDR=localhost HOST=h{{job}}{{rank}}",
    f"{TORCH} TORCHELASTIC_RUN_ID=none SLURM_JOB_ID=7 MASTER_ADDR=n MASTER_PORT={{job}}",
    f"{TORCH} LOCAL_WORLD_SIZE=2 MASTER_ADDR=localhost MASTER_PORT=29500 HOST=h{{job}}",
    f"{TORCH} LOCAL_SIZE=2 CROSS_RANK=0 MASTER_ADDR=127.0.0.1 MASTER_PORT=29500 HOST=h{{job}}",
    f"{TORCH} LOCAL_SIZE=2 CROSS_RANK=0 SLURM_JOB_ID={{job}} SLURM_PROCID=0 SLURM_NTASKS=1",
    f"{TORCH} TORCHELASTIC_RUN_ID={{job}} {TASK} SLURM_STEP_ID={{rank}}",
    f"{PMI} PMI_JOBID={{job}} {TASK} SLURM_STEP_ID={{rank}}",
    f"{RAY} {TASK} SLURM_STEP_ID={{rank}}",
    f"{RAY} RAY_RAYLET_PID=9{{rank}} SLURM_JOB_ID=7 SLURM_STEP_ID=0 SLURM_PROCID=0 SLURM_NTASKS=2",
    f"{RAY} MASTER_PORT=29500 SLURM_JOB_ID=7 SLURM_STEP_ID={{job}} SLURM_PROCID={{rank}} SLURM_NTASKS=2",
]
"""The variables of the ranks 0 and 1 of two jobs. Only the first host has those after `{first}`."""
SCRIPTS = [
    "SLURM_JOB_ID={job} SLURM_PROCID=0",
    f"{TASK} SLURM_STEP_ID={{job}}",
    f"{TASK} SLURM_STEP_ID={{job}} {TORCH}",
    f"{TASK} SLURM_STEP_ID=0 FLUX_JOB_ID={{job}}",
    f"{TASK} SLURM_JOB_ID={{job}} SLURM_ARRAY_JOB_ID=1",
    f"{TASK} SLURM_STEP_ID=0 {TORCH} OMPI_COMM_WORLD_RANK=0 OMPI_COMM_WORLD_SIZE=1 PMIX_NAMESPACE={{job}}",
    "PBS_JOBID=7[{job}].server",
    "PBS_JOBID=7 PALS_RANKID={rank} PALS_APID={job}",
    "PBS_JOBID={job}.server",
    "FLUX_ENCLOSING_ID={job} SLURM_JOB_ID=7",
    "LSB_JOBID={job} LSB_JOBINDEX=0",
    "JOB_ID={job} SGE_TASK_ID=undefined",
    "PMI_RANK=0 PMI_SIZE=1 FLUX_JOB_ID={job} SLURM_JOB_ID=7",
    "OMPI_COMM_WORLD_RANK=0 OMPI_COMM_WORLD_SIZE=1 PMIX_NAMESPACE={job}",
]
"""Those of jobs that start two processes by themselves."""


def environment(variables, **values):
    first = "elsewhere_" if values.get("rank") else ""
    return dict(each.split("=") for each in variables.format(first=first, **values).split())


@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        (SLURM, Rank(1, 2, "7.0")),
        (f"{SLURM} RANK=1 WORLD_SIZE=2", Rank(1, 2, "7.0")),
        (f"{SLURM} RANK=5 WORLD_SIZE=8 TORCHELASTIC_RUN_ID=x", Rank(5, 8, "7.x", may_span_jobs=True)),
        (f"{SLURM} OMPI_COMM_WORLD_RANK=5 OMPI_COMM_WORLD_SIZE=8 PMIX_NAMESPACE=n", Rank(5, 8, "7.n")),
        (f"{SLURM} RANK=5 WORLD_SIZE=8", None),
        ("RANK=first WORLD_SIZE=8", None),
        ("RANK=0", None),
    ],
)
def test_the_innermost_launcher_gives_the_rank(variables, expected):
    environ = environment(variables)
    if expected:
        assert rank_of(None, None, environ) == expected
    else:
        with pytest.raises(InvalidRequest, match="pass rank= and size="):
            rank_of(None, None, environ)


@pytest.mark.parametrize("variables", LAUNCHES + SCRIPTS)
def test_the_ranks_of_a_job_share_an_id_that_no_other_job_has(variables):
    ids = {1: set(), 2: set()}
    for job, rank in itertools.product(ids, range(2)):
        environ = environment(variables, job=job, rank=rank)
        with mock.patch("socket.gethostname", return_value=environ.get("HOST", "h")):
            ids[job] |= {rank_of(rank, size, environ).job for size in (2, 3, 1000)}
            if variables in LAUNCHES:
                ids[job].add(rank_of(None, None, environ).job)
            assert rank_of(rank, 2, environ).may_span_jobs
        assert rank_of(rank, 2, environ | {"AGI_DHT_JOB": "mine"}) == Rank(rank, 2, "mine")
    assert len(ids[1]) == len(ids[2]) == 1
    assert ids[1] != ids[2]


def test_without_a_launcher_the_arguments_suffice():
    assert rank_of(2, 9, {"JOB_ID": "of another program"}) == Rank(2, 9)


@pytest.mark.parametrize("variables", [PMI, TORCH, f"{PMI} PBS_JOBID=7", f"{PMI} SLURM_JOB_ID=7"])
@pytest.mark.parametrize("given", [(None, None), (1, 2)])
def test_a_launcher_without_an_id_is_refused_unless_its_rank_is_alone(variables, given):
    environ = environment(variables, rank=1)
    with pytest.raises(InvalidRequest, match="AGI_DHT_JOB"):
        rank_of(*given, environ)
    assert rank_of(0, 1, environ) == Rank(0, 1)


@pytest.mark.posix
@pytest.mark.real_time
@pytest.mark.parametrize(
    "variables",
    [
        "SLURM_JOB_ID={job}{rank} SLURM_ARRAY_JOB_ID={job} SLURM_PROCID=0 SLURM_NTASKS=1",
        "PBS_JOBID={job}[{rank}].server",
        "LSB_JOBID={job} LSB_JOBINDEX={rank}",
        "JOB_ID={job} SGE_TASK_ID={rank}",
    ],
)
def test_the_elements_of_an_array_are_told_a_value_that_they_share(variables):
    own, shared = set(), set()
    for job, element in itertools.product((7, 8), (1, 2)):
        environ = environment(variables, job=job, rank=element)
        own.add(rank_of(0, 2, environ).job)
        shared.update(advised_values(environ))
    assert shared == {"7", "8"}
    assert len(own) == 4


@pytest.mark.posix
@pytest.mark.real_time
@pytest.mark.parametrize(
    ("variables", "expected"),
    [(SLURM, ["7"]), (f"{SLURM} SLURM_ARRAY_JOB_ID=5", ["7", "5"]), ("PBS_JOBID=7 PALS_APID=1", ["7"]), (TASK, [])],
)
def test_a_launch_is_told_the_value_of_each_wider_job(variables, expected):
    assert advised_values(environment(variables)) == expected


def advised_values(environ):
    words = spanning_advice(rank_of(0, 2, environ).job, environ).split()
    settings = [word.removesuffix(".") for word in words if word.startswith("AGI_DHT_JOB=")]
    commands = [["sh", "-c", f"{setting}; printf $AGI_DHT_JOB"] for setting in settings]
    values = [subprocess.check_output(command, env=environ, text=True) for command in commands]
    return [rank_of(0, 2, environ | {"AGI_DHT_JOB": value}).job for value in values]


@pytest.mark.parametrize(("value", "job"), [("within:7", "7"), ("within:7:5", "5")])
@pytest.mark.parametrize(
    ("variables", "counts"),
    [
        ("SLURM_JOB_ID=7 SLURM_STEP_ID=1", True),
        ("SLURM_JOB_ID=8 SLURM_STEP_ID=1 SLURM_JOB_ID_HET_GROUP_0=7 SLURM_JOB_ID_HET_GROUP_1=8", True),
        ("FLUX_ENCLOSING_ID=7 FLUX_JOB_ID=f", True),
        ("SLURM_JOB_ID=7 FLUX_JOB_ID=f", True),
        ("HOME=/", True),
        ("SLURM_JOB_ID=9 SLURM_STEP_ID=1 SLURM_ARRAY_JOB_ID=5", False),
        ("SLURM_JOB_ID=9 SLURM_JOB_ID_HET_GROUP_0=7 SLURM_JOB_ID_HET_GROUP_1=8", False),
        ("LSB_JOBID=9", False),
    ],
)
def test_the_advised_value_counts_only_in_its_own_job_and_any_other_in_all(value, job, variables, counts):
    environ = environment(variables)
    assert rank_of(0, 2, environ | {"AGI_DHT_JOB": value}) == (Rank(0, 2, job) if counts else rank_of(0, 2, environ))
    assert rank_of(0, 2, environ | {"AGI_DHT_JOB": "7"}).job == "7"


TORCHRUN = "RANK=0 WORLD_SIZE=8 LOCAL_WORLD_SIZE=8 MASTER_PORT=1 TORCHELASTIC_RUN_ID=none TORCHELASTIC_ERROR_FILE=a"
OPEN_MPI = "OMPI_COMM_WORLD_RANK=0 OMPI_COMM_WORLD_SIZE=8 PMIX_NAMESPACE=a"
DEEPSPEED = "RANK=0 WORLD_SIZE=8 CROSS_RANK=0 MASTER_PORT=1"
BY_HAND = "RANK=0 WORLD_SIZE=8 LOCAL_WORLD_SIZE=8 MASTER_PORT=1"
OF_TASK = "1 2 7.0"


@pytest.mark.linux
@pytest.mark.real_time
@pytest.mark.parametrize(
    ("at_start", "set_later", "parent", "expected"),
    [
        (TORCHRUN, "", "sh", OF_TASK),
        (TORCHRUN, "RANK=1 WORLD_SIZE=2", "sh", OF_TASK),
        (f"{OPEN_MPI} {DEEPSPEED}", "", "sh", OF_TASK),
        (f"{BY_HAND} RAY_RAYLET_PID=9", "", "sh", OF_TASK),
        ("PMI_RANK=0 PMI_SIZE=8 PMI_JOBID=6.0 PALS_APID=a FLUX_JOB_ID=f", "", "sh", OF_TASK),
        (TORCHRUN, "TORCHELASTIC_ERROR_FILE=b", "sh", "0 8 "),
        (DEEPSPEED, "", "deepspeed.launcher.launch", "0 8 "),
        (f"{TORCHRUN} {OPEN_MPI}", "PMIX_NAMESPACE=b", "sh", "0 8 7.b"),
        ("", TORCHRUN, "sh", "0 8 "),
        (BY_HAND, "", "sh", "the environment must give one rank and size"),
    ],
)
def test_only_a_launcher_inside_the_slurm_task_counts(at_start, set_later, parent, expected):
    rank = f"""import os, {rank_of.__module__} as e
try: print(*e.rank_of(None, None, os.environ))
except e.InvalidRequest as error: print(error)"""
    task = f'{set_later} {sys.executable} -c "$PROGRAM"; true'
    command = ["/bin/sh", "-c", f"SLURM_TASK_PID=$$ exec /bin/sh -c '{task}' {parent}"]
    environ = environment(f"{SLURM} {at_start}") | {"PROGRAM": rank}
    assert subprocess.check_output(command, env=environ, text=True).startswith(expected)


@pytest.mark.linux
@pytest.mark.real_time
def test_the_id_of_an_mpich_job_is_the_address_of_its_mpiexec(tmp_path):
    proxy = tmp_path / "hydra_pmi_proxy"
    proxy.symlink_to("/bin/sh")
    rank = "import os, agi.core.dht.client.ranks.environment as e; print(e.rank_of(None, None, os.environ).job)"
    wrapper = f"(PMI_RANK=0 PMI_SIZE=2 MPI_LOCALNRANKS=2 {sys.executable} -c '{rank}'; true); true"
    output = subprocess.check_output([proxy, "-c", wrapper, "--control-port", "login:40931"], env={}, text=True)
    assert output == "login:40931\n"
