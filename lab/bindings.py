"""Passes a directory and its backup back and forth between two interpreters: python -m lab.bindings PYTHON PYTHON

In its turn, each reads all earlier data, restores the last snapshot, writes, takes a snapshot and writes again. It ends
with SIGKILL or with a clean close.
"""

from __future__ import annotations

import random
import subprocess
import sys
import tempfile
from pathlib import Path

from agi.core.dht import SyncDHTClient
from agi.core.dht.local import LocalCluster
from agi.core.dht.storage.rocksdb.library import describe_binding

ENDINGS = ("killed", "killed", "closed", "closed", "closed")
TIMEOUT_S = 120


def batch(number: int) -> dict[str, bytes]:
    """Returns values that compress, of which some go to value files."""
    rng = random.Random(number)
    return {f"{number}/{key}": rng.randbytes(50 if key % 100 else 20_000) * 2 for key in range(1000)}


def check(client: SyncDHTClient, batches: int) -> None:
    expected = {key: value for number in range(batches) for key, value in batch(number).items()}
    assert {entry.key: entry.value for entry in client.iterate()} == expected


def take_turn(root: Path, turn: int) -> None:
    backup = root / "backup"
    (root / "nodes").mkdir(exist_ok=True)
    if turn:
        restored = root / f"restored{turn}"
        restore = [sys.executable, "-m", "agi.core.dht.cli", "restore", str(backup), "--into", str(restored)]
        subprocess.run(restore, check=True, stdout=subprocess.DEVNULL, timeout=TIMEOUT_S)
        for directory, batches in (restored, 2 * turn - 1), (root / "nodes" / "n0", 2 * turn):
            with SyncDHTClient.open(directory, read_only=True, timeout=TIMEOUT_S) as reader:
                check(reader, batches)

    with LocalCluster(1, root / "nodes") as cluster:
        client = cluster.client(timeout=TIMEOUT_S)
        check(client, 2 * turn)
        client.put_many(batch(2 * turn))
        client.snapshot(backup)
        client.put_many(batch(2 * turn + 1))
        if ENDINGS[turn] == "killed":
            cluster.kill(0)
    print(f"{describe_binding()}: read everything, and was {ENDINGS[turn]}")


def main(first: str, second: str) -> None:
    if second.isdigit():
        take_turn(Path(first), int(second))
        return
    with tempfile.TemporaryDirectory() as root:
        for turn in range(len(ENDINGS)):
            python = second if turn % 2 else first
            subprocess.run([python, "-m", "lab.bindings", root, str(turn)], check=True, timeout=TIMEOUT_S)


if __name__ == "__main__":
    main(*sys.argv[1:])
