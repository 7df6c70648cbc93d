"""Plain use of the client changes nothing in its process. docs/reference/api.md lists what other calls change."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
from cluster import ThreadedCluster
from waiting import HANG_S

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
    if os.path.isdir(sys.argv[1]):
        with SyncDHTClient.open(sys.argv[1], read_only=True) as reader:
            assert reader.get("k") == b"49"
    after = state()
print([name for name in after if (name in before or name[0] == "$") and before.get(name) != after[name]])
"""
NODE = """
import os, sys

def report(event, arguments):
    if event == "import" and arguments[0] == "grpc":
        print(*sorted(name for name in os.environ if name.startswith("GRPC_")), flush=True)
        os._exit(0)

sys.addaudithook(report)
import agi.core.dht.server
"""


def _environment() -> dict[str, str]:
    return {name: value for name, value in os.environ.items() if not name.startswith("GRPC_")}


@pytest.mark.parametrize("is_local", [False, True], ids=["cluster", "local mode"])
def test_importing_connecting_reading_and_writing_change_nothing(is_local: bool, tmp_path: Path) -> None:
    nodes = ThreadedCluster(1)
    try:
        command = [sys.executable, "-c", PROGRAM, tmp_path if is_local else nodes.cluster.addresses[0]]
        done = subprocess.run(command, env=_environment(), capture_output=True, text=True, timeout=60)
    finally:
        nodes.stop()
    assert done.stdout == "[]\n", done.stderr


def test_a_node_configures_grpc_before_importing_it() -> None:
    command = [sys.executable, "-c", NODE]
    printed = subprocess.check_output(command, env=_environment(), text=True, timeout=HANG_S)
    assert printed.split() == ["GRPC_ENABLE_FORK_SUPPORT", "GRPC_VERBOSITY"]
