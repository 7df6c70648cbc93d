"""Plain use of the client changes nothing in its process. docs/api.md lists what other calls change."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
from cluster import ThreadedCluster

pytestmark = pytest.mark.real_time

PROGRAM = """
import _signal, asyncio, gc, logging, os, signal, socket, ssl, sys, threading, warnings
import typing_extensions  # It patches `typing`, whoever imports it.

def state():
    modules = {name: module for name, module in sys.modules.items() if name in LIBRARIES}
    functions = {
        f"{name}.{attribute}": value
        for name, module in modules.items() for attribute, value in vars(module).items() if callable(value)
    }
    return {
        **functions,
        **{f"${name}": value for name, value in os.environ.items()},
        **{f"signal {number}": _signal.getsignal(number) for number in signal.valid_signals()},
        "collector": (gc.isenabled(), gc.get_threshold(), gc.get_freeze_count()),
        "logging": (logging.root.level, logging.root.handlers[:]),
        "event loop policy": type(asyncio.get_event_loop_policy()),
        "interpreter": (sys.getswitchinterval(), sys.getrecursionlimit(), sys.path[:], os.getcwd()),
        "warning filters": warnings.filters[:],
    }

async def use_asyncio(place):
    async with DHTClient.open(place) as client:
        assert await client.get("k") == b"49"

signal.signal(signal.SIGTERM, lambda *_: None)
LIBRARIES = set(sys.modules) - {"__main__"}
before = state()
from agi.core.dht import DHTClient, SyncDHTClient

with SyncDHTClient.open(sys.argv[1]) as client:
    for number in range(50):
        client.put("k", b"%d" % number)
        assert client.get("k") and client.incr("n") and [*client.iterate("k")]
    asyncio.run(use_asyncio(sys.argv[1]))
    after = state()
print([name for name in after if (name in before or name[0] == "$") and before.get(name) != after[name]])
"""


@pytest.mark.parametrize("is_local", [False, True], ids=["cluster", "local mode"])
def test_importing_connecting_reading_and_writing_change_nothing(is_local: bool, tmp_path: Path) -> None:
    nodes = ThreadedCluster(1)
    try:
        command = [sys.executable, "-c", PROGRAM, tmp_path if is_local else nodes.cluster.addresses[0]]
        environment = {name: value for name, value in os.environ.items() if not name.startswith("GRPC_")}
        done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60)
    finally:
        nodes.stop()
    assert done.stdout == "[]\n", done.stderr
