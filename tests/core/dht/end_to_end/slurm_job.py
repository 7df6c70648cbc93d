"""The Slurm job of test_slurm.py. It kills a node and waits for it to return."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
from pathlib import Path

from agi.core.dht import SyncDHTClient

KEYS = [f"k{i}" for i in range(50)]


def process_of(node_id: str) -> Path:
    """A node's directory in /proc. The test hosts share one process namespace."""
    for folder in Path("/proc").glob("[0-9]*"):
        try:
            words = (folder / "cmdline").read_text().split("\0")
        except (FileNotFoundError, ProcessLookupError):  # The process has just ended.
            continue
        if "agi.core.dht.server" in words and node_id in words:
            return folder
    raise AssertionError(f"{node_id} does not run")


def memory_mb_of(node: Path) -> int:
    """The memory limit that a process with this node's environment derives."""
    environment = dict(each.split("=", 1) for each in (node / "environ").read_text().split("\0") if each)
    program = "from agi.core.dht.runtime.memory_limit import private_bytes; print(private_bytes() >> 20)"
    return int(subprocess.check_output([sys.executable, "-c", program], env=environment))


def main() -> None:
    with SyncDHTClient(timeout=10, retry_unknown=True) as client:
        client.connect()
        host = {each["node_id"]: each["rack"] for each in client.topology()["members"]}
        client.put_many(dict.fromkeys(KEYS, b"1"))
        replicas = [[host[node_id] for node_id in client.locate(key)["replicas"]] for key in KEYS]
        assert all(sorted(hosts) == ["n1", "n2", "n3"] for hosts in replicas), replicas
        node = process_of("dht-3")
        assert memory_mb_of(node) == int(sys.argv[1]), "a node takes no more than its part of the job's memory"
        os.kill(int(node.name), signal.SIGKILL)
        client.put_many(dict.fromkeys(KEYS, b"2"))
        assert set(client.get_many(KEYS).values()) == {b"2"}
        while not all(state.get("ready") for state in client.status().values()):
            threading.Event().wait(0.1)
        print(f"all {len(host)} nodes serve again")


if __name__ == "__main__":
    main()
