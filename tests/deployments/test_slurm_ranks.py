"""With a real Slurm, ranks meet those of their own launch, whatever runs beside it and whoever has submitted it."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from end_to_end.slurm_support import WAIT, in_lab

from lab.releases import ROOT

TORCHRUN = (
    f"{ROOT}/dist/frameworks/bin/python -m torch.distributed.run --master-addr=127.0.0.1 --no-python --nproc-per-node"
)
OPEN_MPI = f"{ROOT}/dist/launchers/openmpi/bin/mpiexec --allow-run-as-root"
MPICH = f"{ROOT}/dist/launchers/mpich/bin/mpiexec -launcher fork"
PACKED = "sbatch -Q -o out0 -n2 --mem=200 --wrap 'for x in {}; do srun -n1 --exact --mem=100 {} $x & done; wait'"
STORE = """
python -c 'import time, agi.core.dht as d; c = d.SyncDHTClient.open("./state"); open("ready", "w"); time.sleep(200)' &
until [ -e ready ]; do sleep 0.1; done
"""
EXPERIMENT = """
import sys
from concurrent.futures import ThreadPoolExecutor
from agi.core.dht import SyncDHTClient, TimedOut

def rank(number):
    with SyncDHTClient.open("./state", timeout=30) as client:
        # The ranks arrive in this order, so that each first meets the other experiment's.
        turn = ["a0", "b1", "b0", "a1"].index(f"{sys.argv[1]}{number}")
        if turn:
            client.wait_for(f"turn {turn}", timeout=120)
        try:
            values = client.all_gather("loss", sys.argv[1].encode(), rank=number, size=2, timeout=2)
        except TimedOut:
            values = None
        client.put(f"turn {turn + 1}", b"")
        values = values or client.all_gather("loss", sys.argv[1].encode(), rank=number, size=2, timeout=120)
    return f"gathered={b''.join(values).decode()}"

print(*ThreadPoolExecutor().map(rank, range(2)))
"""
GATHER = """
import logging, os, sys
from agi.core.dht import SyncDHTClient, TimedOut
logging.basicConfig()
given = {"rank": int(sys.argv[1]), "size": 2, "timeout": float(sys.argv[2])} if sys.argv[1:] else {"timeout": 60}
with SyncDHTClient.open("./state", timeout=30) as client:
    try:
        print(f"gathered={len(client.all_gather('scores', b'', **given))}")
    except TimedOut:
        print("gathered=nothing")
"""


def gathered(said: str) -> list[str]:
    return sorted(re.findall(r"gathered=(\w+)", said))


@pytest.mark.parametrize(
    "start",
    [
        PACKED.format("a b", "python run.py"),
        "sbatch -Q -o out%a --array=0-1 --mem=100 --wrap 'python run.py $(echo $SLURM_ARRAY_TASK_ID | tr 01 ab)'",
    ],
    ids=["steps", "array elements"],
)
def test_two_experiments_that_start_their_own_ranks_gather_their_own_values(tmp_path: Path, start: str) -> None:
    (tmp_path / "run.py").write_text(EXPERIMENT)
    said = in_lab(tmp_path, f"{STORE}{start}; {WAIT}; cat out*")
    assert gathered(said) == ["aa", "aa", "bb", "bb"], said


@pytest.mark.parametrize(
    "start",
    [
        PACKED.format("0 1", "sh rank"),
        "sbatch -Q -o out%a --array=0-1 --mem=100 --wrap 'sh rank $SLURM_ARRAY_TASK_ID'",
    ],
    ids=["steps", "array elements"],
)
def test_a_wider_group_waits_and_is_told_a_value_with_which_it_meets(tmp_path: Path, start: str) -> None:
    (tmp_path / "gather.py").write_text(GATHER)
    script = f"""{STORE}
        echo 'python gather.py $1 10' >rank
        {start}; {WAIT}; cat out*
        setting=$(grep -oh 'AGI_DHT_JOB=[$A-Za-z_:]*' out* | sort -u)
        echo "$setting" 'python gather.py $1 60' >rank
        {start}; {WAIT}; cat out*"""
    said = in_lab(tmp_path, script)
    assert gathered(said) == ["2", "2", "nothing", "nothing"], said


@pytest.mark.parametrize(
    ("options", "value"),
    [("", "within:$SLURM_JOB_ID"), ("--array=0", "within:$SLURM_JOB_ID:$SLURM_ARRAY_JOB_ID")],
    ids=["job", "array"],
)
def test_two_jobs_that_inherit_the_advised_value_do_not_mix(tmp_path: Path, options: str, value: str) -> None:
    (tmp_path / "run.py").write_text(EXPERIMENT)
    (tmp_path / "submit").write_text(f"""#!/bin/sh
        export AGI_DHT_JOB={value}
        for x in a b; do sbatch -Q -o out$x --mem=100 --wrap "python run.py $x"; done""")
    said = in_lab(tmp_path, f"{STORE}sbatch -Q -o out {options} --mem=100 submit; {WAIT}; cat out*")
    assert gathered(said) == ["aa", "aa", "bb", "bb"], said


@pytest.mark.parametrize(
    ("submitter", "follower", "size"),
    [
        pytest.param(f"{TORCHRUN}=1", "-N2 --wrap 'srun python gather.py'", 2, id="tasks after torchrun"),
        pytest.param("srun -n1 --mpi=pmi2", "-N2 -n2 --wrap 'srun python gather.py'", 2, id="tasks after pmi2"),
        pytest.param(f"{TORCHRUN}=3", f"-n1 --wrap 'srun {TORCHRUN}=3 python gather.py'", 3, id="torchrun again"),
        pytest.param(f"{OPEN_MPI} -n 1", "-N2 --wrap 'srun python gather.py'", 2, id="tasks after Open MPI"),
        pytest.param(f"{MPICH} -n 1", "-N2 --wrap 'srun python gather.py'", 2, id="tasks after MPICH"),
        pytest.param(f"{MPICH} -n 3", f"-n1 --wrap '{MPICH} -n 3 python gather.py'", 3, id="MPICH again"),
    ],
)
def test_the_ranks_of_a_submitted_job_are_its_own(tmp_path: Path, submitter: str, follower: str, size: int) -> None:
    (tmp_path / "gather.py").write_text(GATHER)
    (tmp_path / "submit").write_text(
        f'[ "${{RANK:-${{PMI_RANK:-0}}}}" != 0 ] || sbatch -Q --begin=now+3 -o out {follower}'
    )
    said = in_lab(tmp_path, f"{STORE}{submitter} sh submit; {WAIT}; cat out")
    assert gathered(said) == [str(size)] * size, said


@pytest.mark.parametrize(
    "submitter",
    ["srun -N2 --mpi=pmi2 sh submit", "salloc -Q -N1 --mem=100 : -N1 --mem=100 sh submit"],
    ids=["task", "heterogeneous job"],
)
def test_a_submitted_job_launches_on_its_own_hosts(tmp_path: Path, submitter: str) -> None:
    follower = "sbatch -Q -N3 -n3 -o out --wrap 'agi-dht launch -- true'"
    (tmp_path / "submit").write_text(f'[ "${{SLURM_PROCID:-0}}" != 0 ] || {follower}')
    said = in_lab(tmp_path, f"{submitter}; {WAIT}; cat out")
    assert "3 nodes serve" in said, said


def test_a_launch_on_every_task_is_still_refused(tmp_path: Path) -> None:
    said = in_lab(tmp_path, f"sbatch -Q -N2 -o out --wrap 'srun agi-dht launch -- true'; {WAIT}; cat out")
    assert "srun has started this command several times" in said, said
