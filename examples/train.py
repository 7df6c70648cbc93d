"""Elastic training with torchrun that survives host failures: rendezvous and checkpoints are stored in the cluster.

Run `python examples/train.py` with the `torchrun` extra installed. It starts a three-node cluster and two agents,
and kills a node and an agent. In a batch job each host starts one agent:

    torchrun --nnodes=2:4 --nproc-per-node=1 --max-restarts=9 --rdzv-id=$SLURM_JOB_ID --rdzv-backend=dht \\
      --rdzv-endpoint=localhost:7000 examples/train.py
"""

import io
import os
import signal
import subprocess
import sys
import threading
from pathlib import Path

import torch
import torch.distributed as dist

from agi.core.dht import SyncDHTClient
from agi.core.dht.local import LocalCluster

STEPS = int(os.environ.get("STEPS", "1000"))
SAVE_EVERY = 20
pause = threading.Event()


def train() -> None:
    """One worker, started by torchrun. It learns that y = 3x."""
    job = os.environ["TORCHELASTIC_RUN_ID"]
    if job == "none":
        sys.exit("start torchrun with an --rdzv-id, under which the job finds its checkpoints again")
    dist.init_process_group("gloo")
    rank, world = dist.get_rank(), dist.get_world_size()
    name = f"checkpoint:{job}"
    weight = torch.zeros(1, requires_grad=True)
    step = 0
    with SyncDHTClient() as client:
        client.connect()  # Connects to the cluster in AGI_DHT_CONNECT.
        if saved := client.get(name, consistency="LINEARIZABLE"):  # All ranks must read the same checkpoint.
            step, weight.data = torch.load(io.BytesIO(saved), weights_only=True)
        print(f"rank {rank} of {world} begins at step {step}", flush=True)
        while step < STEPS:
            x = torch.rand(8)
            ((weight - 3) * x).square().mean().backward()
            dist.all_reduce(weight.grad)
            weight.data -= 0.05 * weight.grad / world
            weight.grad = None
            step += 1
            if rank == 0 and step % SAVE_EVERY == 0:
                torch.save((step, weight.data), data := io.BytesIO())
                client.put(name, data.getvalue(), consistency="LINEARIZABLE")
                print(f"saved step {step}", flush=True)
    print(f"rank {rank} finished with weight {weight.item():.2f}", flush=True)
    dist.destroy_process_group()


def start_agent() -> subprocess.Popen[bytes]:
    options = ["--nnodes=2", "--nproc-per-node=1", "--max-restarts=3", "--rdzv-id=1", "--rdzv-backend=dht"]
    options += ["--rdzv-conf=keep_alive_interval=1,last_call_timeout=1", "--local-addr=127.0.0.1"]
    command = [sys.executable, "-m", "torch.distributed.run", *options, __file__]
    return subprocess.Popen(command, stderr=subprocess.DEVNULL)


def kill(agent: subprocess.Popen[bytes]) -> None:
    """Kills an agent and its workers, as a host failure would."""
    workers = " ".join(each.read_text() for each in Path(f"/proc/{agent.pid}/task").glob("*/children"))
    for process in (agent.pid, *map(int, workers.split())):
        os.kill(process, signal.SIGKILL)
    agent.wait()


def main() -> None:
    with LocalCluster(3) as cluster:
        os.environ["AGI_DHT_CONNECT"] = ",".join(cluster.addresses)
        agents = [start_agent(), start_agent()]
        while not cluster.client().exists("checkpoint:1"):
            pause.wait(0.1)
        cluster.kill(0)
        kill(agents.pop(0))
        print("a node of the cluster and a host of the job were killed", flush=True)
        agents.append(start_agent())
        for agent in agents:
            agent.wait()


if __name__ == "__main__":
    if "TORCHELASTIC_RUN_ID" in os.environ:
        train()
    else:
        main()
