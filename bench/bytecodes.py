"""Counts the Python bytecodes of a small put and get, in a blocking client and its three nodes.

Unlike CPU time, the counts hardly depend on the machine or its load. Linux only.
"""

from __future__ import annotations

import contextlib
import json
import os
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable
from pathlib import Path

CALLS = 300
SETTLE_S = 0.5
TIMEOUT_S = 300
VALUE = bytes(range(100))


def bytecodes_per_call(checkout: Path) -> dict[str, float]:
    """Returns the counts of a checkout's package, by call and by side."""
    with tempfile.TemporaryDirectory() as probes:
        path = os.pathsep.join([str(Path(__file__).with_name("bytecode_probe")), str(checkout / "src")])
        environment = {**os.environ, "PYTHONPATH": path, "BYTECODE_PROBES": probes}
        command = [sys.executable, "-P", __file__]
        printed = subprocess.run(command, env=environment, stdout=subprocess.PIPE, check=True, timeout=TIMEOUT_S)
    counts: dict[str, float] = json.loads(printed.stdout)
    return counts


def _switch_probe(pid: int, *, on: bool) -> int:
    with socket.socket(socket.AF_UNIX) as link:
        link.connect(f"{os.environ['BYTECODE_PROBES']}/{pid}")
        link.sendall(b"1" if on else b"0")
        return int(link.recv(32))


def _count(call: Callable[[str], object], keys: list[str], pids: list[int]) -> list[float]:
    """Returns the bytecodes per call in each of these processes."""
    for pid in pids:
        _switch_probe(pid, on=True)
    threading.Event().wait(SETTLE_S)
    for key in keys:
        call(key)
    threading.Event().wait(SETTLE_S)  # The slowest replica may still be working.
    return [_switch_probe(pid, on=False) / len(keys) for pid in pids]


def main() -> None:
    from agi.core.dht.local import LocalCluster

    keys = [f"key:{number}" for number in range(CALLS)]
    counts = {}
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        nodes = LocalCluster(3, folder)
        client = stack.enter_context(nodes).client(timeout=30)
        pids = [os.getpid(), *(nodes.node(number).process.pid for number in range(3))]
        for name, call in (("put", lambda key: client.put(key, VALUE)), ("get", client.get)):
            for key in keys:  # The first calls open connections and fill caches.
                call(key)
            in_client, *in_nodes = _count(call, keys, pids)
            counts[f"{name}, client"] = in_client
            counts[f"{name}, nodes"] = sum(in_nodes)
    print(json.dumps(counts))


if __name__ == "__main__":
    main()
