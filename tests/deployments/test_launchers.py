"""Two jobs of each real launcher use one store and one name at the same time, and each gathers only its own values."""

from __future__ import annotations

import contextlib
import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest
from waiting import HANG_S

from agi.core.dht import SyncDHTClient
from lab.releases import ROOT

LAUNCHERS = ROOT / "dist/launchers"
FRAMEWORKS = ROOT / "dist/frameworks/bin/python"
RANK = """
import os, sys
from agi.core.dht import SyncDHTClient, TimedOut
store, job = sys.argv[-2:]
rank = next(os.environ[name] for name in ("PMI_RANK", "OMPI_COMM_WORLD_RANK", "RANK") if name in os.environ)
with SyncDHTClient.open(store) as client:
    # The ranks arrive in this order, so that each first meets the other job's.
    turn = ["a0", "b1", "b0", "a1"].index(job + rank)
    if turn:
        client.wait_for(f"turn {turn}", timeout=120)
    try:
        values = client.all_gather("values", job.encode(), timeout=1)
    except TimedOut:
        values = None
    client.put(f"turn {turn + 1}", b"")
    values = values or client.all_gather("values", job.encode(), timeout=120)
    client.put(f"gathered {job}{rank}", b"".join(values))
"""


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]


COMMANDS = {
    "Intel MPI": lambda: f"{LAUNCHERS}/impi_rt/bin/mpiexec -bootstrap fork -hosts 127.0.0.1 -n 2 {sys.executable}",
    "MPICH": lambda: f"{LAUNCHERS}/mpich/bin/mpiexec -n 2 {sys.executable}",
    "Open MPI": lambda: f"{LAUNCHERS}/openmpi/bin/mpiexec --allow-run-as-root --oversubscribe -n 2 {sys.executable}",
    "torchrun": lambda: (
        f"{FRAMEWORKS} -m torch.distributed.run --nproc-per-node=2 --rdzv-id=reused --rdzv-backend=c10d "
        f"--rdzv-endpoint=127.0.0.1:{free_port()} --local-addr=127.0.0.1"
    ),
    "DeepSpeed": lambda: f"{FRAMEWORKS} -m deepspeed.launcher.runner --num_gpus=2 --hostfile=none",
}


@pytest.mark.parametrize("launcher", COMMANDS)
def test_concurrent_jobs_gather_their_own_values(tmp_path: Path, launcher: str) -> None:
    (tmp_path / "rank.py").write_text(RANK)
    store = tmp_path / "store"
    environment = os.environ | {"HOME": str(tmp_path), "I_MPI_ROOT": str(LAUNCHERS / "impi_rt")}
    if launcher == "DeepSpeed":
        environment |= {"PYTHONPATH": str(LAUNCHERS / "deepspeed"), "DS_ACCELERATOR": "cpu"}
    with SyncDHTClient.open(store) as client, contextlib.ExitStack() as stack:
        commands = [[*COMMANDS[launcher]().split(), "rank.py", store, job] for job in "ab"]
        jobs = [stack.enter_context(subprocess.Popen(each, cwd=tmp_path, env=environment)) for each in commands]
        for job in jobs:
            stack.callback(job.terminate)
        assert [job.wait(4 * HANG_S) for job in jobs] == [0, 0]
        assert [client.get(f"gathered {name}") for name in ("a0", "a1", "b0", "b1")] == [b"aa", b"aa", b"bb", b"bb"]
