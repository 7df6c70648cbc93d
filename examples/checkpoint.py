"""A training job that checkpoints to dht://, loses a node, and resumes.

Run `python examples/checkpoint.py` with PyTorch and the `fsspec` extra installed. It launches three nodes on this host,
and kills one of them and the trainer. A batch job runs only the trainer:

    sbatch -N3 --wrap "agi-dht launch --path ~/run-1 -- python examples/checkpoint.py train"
"""

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import fsspec

CHECKPOINT = "dht://run-1/checkpoint.pt"  # The cluster is the one in AGI_DHT_CONNECT, which `agi-dht launch` sets.
STEPS, SAVE_EVERY = 100, 20


def train() -> None:
    """Learns that y = 3x, from the last checkpoint if there is one."""
    import torch

    model, step = torch.nn.Linear(600, 600, bias=False), 0
    optimizer = torch.optim.SGD(model.parameters(), lr=40, momentum=0.5)
    try:
        with fsspec.open(CHECKPOINT) as file:
            saved = torch.load(file)
    except FileNotFoundError:
        print("starting from scratch", flush=True)
    else:
        step = saved["step"]
        model.load_state_dict(saved["model"])
        optimizer.load_state_dict(saved["optimizer"])
        print(f"resuming at step {step}", flush=True)
    while step < STEPS:
        x = torch.randn(256, 600)
        optimizer.zero_grad()
        torch.nn.functional.mse_loss(model(x), 3 * x).backward()
        optimizer.step()
        step += 1
        if step % SAVE_EVERY == 0:
            with fsspec.open(CHECKPOINT, "wb") as file:  # A crash in this block leaves the previous checkpoint.
                torch.save({"step": step, "model": model.state_dict(), "optimizer": optimizer.state_dict()}, file)
            print(f"saved step {step}", flush=True)
    print(f"learned y = {model.weight.diagonal().mean():.1f}x")


def descendants(process: int) -> Iterator[int]:
    for children in Path(f"/proc/{process}/task").glob("*/children"):
        with contextlib.suppress(OSError):  # The thread has ended.
            for child in map(int, children.read_text().split()):
                yield child
                yield from descendants(child)


def fail_and_resume() -> None:
    """Runs under `agi-dht launch`, whose descendants are the nodes."""
    commands = {pid: Path(f"/proc/{pid}/cmdline").read_bytes() for pid in descendants(os.getppid())}
    node = next(pid for pid, command in commands.items() if b"agi.core.dht.server" in command)
    with subprocess.Popen([sys.executable, __file__, "train"], stdout=subprocess.PIPE, text=True) as trainer:
        for line in trainer.stdout:
            print(line, end="", flush=True)
            if line.startswith("saved"):
                break
        os.kill(node, signal.SIGKILL)
        trainer.kill()
    print("(a node and the trainer were killed)", flush=True)
    train()


if __name__ == "__main__":
    if sys.argv[1:] == ["train"]:
        train()
    elif sys.argv[1:] == ["fail"]:
        fail_and_resume()
    else:
        launch = [sys.executable, "-m", "agi.core.dht.cli", "launch", "--per-host", "3"]
        sys.exit(subprocess.call([*launch, "--", sys.executable, __file__, "fail"]))
