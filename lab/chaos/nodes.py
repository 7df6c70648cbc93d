"""The node processes of a run. A single task, `supervise`, starts the nodes that should be running and handles their
exits.

Faults only declare the desired state (`kill`, `release`) and never start a process, so several can hit one node without
a race. With setpriv, the kernel kills all nodes, even frozen ones, when this process dies.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import shutil
import signal
import socket
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from agi.core.dht.protocol.invariants import LOG_EVENT
from lab.chaos.disk import Disk
from lab.chaos.network import Network
from lab.chaos.skew import SkewedClock

START_TIMEOUT_S = 40.0
STOP_TIMEOUT_S = 30.0
LOOK_S = 0.1
REFUSALS_MAX = 20
"""Stop restarting a node after this many consecutive failed starts."""
FULL_S = 10.0
"""A node may still exit for lack of space until this long after its disk was freed."""
LOG_TAIL_BYTES = 1500
PORT = 7000
SERVER = ("-X", "faulthandler", "-m", "agi.core.dht.server")
"""Arguments of the Python interpreter."""
SETTINGS = {
    "replication.factor": "3",
    "network.unix_socket": "",
    "reclaim.interval_ms": "4000",  # Far shorter than the default, so that rounds overlap all faults.
    "reclaim.lag_ms": "1000",
}


@dataclass(eq=False)
class ChaosNode:
    """One node and its process.

    Attributes:
        wanted: whether it should be running when no fault keeps it down.
        held: number of faults that currently keep it down.
        frozen: number of faults that currently keep it frozen.
        killed: whether a fault is responsible for the current process's exit.
        started_s: when its process was last started, on the loop's clock.
        refusals: number of consecutive failed starts.
        disk: the run's own disk that stores its data, if any.
        clock: its wall clock, if that can be skewed.
    """

    name: str
    address: str
    path: Path
    log: Path
    disk: Disk | None = None
    clock: SkewedClock | None = None
    wanted: bool = False
    held: int = 0
    frozen: int = 0
    killed: bool = False
    started_s: float = 0.0
    refusals: int = 0
    process: asyncio.subprocess.Process | None = None
    announced: dict[str, Any] | None = None
    held_port: socket.socket | None = None

    @property
    def runs(self) -> bool:
        return self.process is not None and self.process.returncode is None

    @property
    def listens(self) -> bool:
        return self.runs and self.announced is not None


class ChaosNodes:
    """All nodes of a run.

    Args:
        directory: the directory for data and logs.
        network: None to use free ports on loopback.
        on_died: called with (node, description) when a node exits unexpectedly.
        on_event: called with (node, description) when a node exits for a valid reason.
        disk_of: creates a node's disk without opening it, or returns None for a plain directory.
        clocks: whether wall clocks can be skewed.
    """

    def __init__(
        self,
        directory: Path,
        network: Network | None,
        on_died: Callable[[str, str], None],
        on_event: Callable[[str, str], None],
        disk_of: Callable[[str], Disk | None] = lambda name: None,
        *,
        clocks: bool = False,
    ) -> None:
        self.all: dict[str, ChaosNode] = {}
        self.first: list[str] = []
        """Addresses of the nodes that form the cluster. Every node gets them as its peers."""
        self._directory = directory
        self._network = network
        self._on_died = on_died
        self._on_event = on_event
        self._disk_of = disk_of
        self._clocks = clocks

    async def add(self, name: str) -> ChaosNode:
        """Adds a node with an address. It does not run yet."""
        held_port = None
        if self._network is None:
            held_port = _held_port()
            address = f"127.0.0.1:{held_port.getsockname()[1]}"
        else:
            address = f"{await self._network.attach(name)}:{PORT}"
        disk = self._disk_of(name)
        path = (disk.folder if disk is not None else self._directory) / f"data-{name}"
        clock = SkewedClock(self._directory / f"clock-{name}") if self._clocks else None
        node = ChaosNode(name, address, path, self._directory / f"{name}.log", disk, clock, held_port=held_port)
        self.all[name] = node
        if disk is not None:
            await disk.open()
        return node

    def command(self, node: ChaosNode) -> list[str]:
        settings = dict(SETTINGS)
        inside: list[str] = []
        if self._network is None:
            settings |= {"network.reuse_port": "true"}
        else:
            inside = self._network.inside(node.name)
        host, _, port = node.address.rpartition(":")
        peers = ",".join(address for address in self.first if address != node.address)
        clock = node.clock.before() if node.clock is not None else []
        words = [*inside, *guard(), *clock, sys.executable, *SERVER, "--stop-with-stdin"]
        words += ["--host", host, "--port", port, "--peers", peers, "--node-id", node.name, "--path", str(node.path)]
        for key, value in settings.items():
            words += ["--set", f"{key}={value}"]
        return words

    def wanted(self) -> list[str]:
        """Addresses of the nodes that should run."""
        return [node.address for node in self.all.values() if node.wanted]

    # --- used by faults

    def kill(self, node: ChaosNode) -> None:
        """Kills the node with SIGKILL. It stays down until every `kill` and `hold` has its `release`."""
        self.hold(node)
        self._signal(node, signal.SIGKILL)

    def hold(self, node: ChaosNode) -> None:
        """Keeps the node down after it exits, until every `hold` has its `release`. Any exit now counts as the
        fault's."""
        node.held += 1
        node.killed = node.killed or node.runs

    async def gone(self, node: ChaosNode) -> None:
        """Kills the node in any state, and waits until its process is gone. The node must be held."""
        self._signal(node, signal.SIGKILL)
        process = node.process
        if process is not None:
            async with asyncio.timeout(STOP_TIMEOUT_S):
                await process.wait()

    def release(self, node: ChaosNode) -> None:
        node.held -= 1

    def freeze(self, node: ChaosNode) -> None:
        node.frozen += 1
        self._signal(node, signal.SIGSTOP)

    def thaw(self, node: ChaosNode) -> None:
        node.frozen -= 1
        if not node.frozen:
            self._signal(node, signal.SIGCONT)

    def _signal(self, node: ChaosNode, number: signal.Signals) -> None:
        if node.process is not None and node.runs:
            node.process.send_signal(number)

    def running(self) -> list[ChaosNode]:
        """Returns the nodes that are listening, and neither killed nor frozen by a fault."""
        return [node for node in self.all.values() if node.listens and not node.held and not node.frozen]

    # --- processes

    async def supervise(self) -> None:
        """Runs until it is cancelled."""
        while True:
            for node in self.all.values():
                if node.process is not None and not node.runs:
                    self._ended(node, node.process.returncode or 0)
            absent = [node for node in self.all.values() if node.wanted and not node.held and node.process is None]
            await asyncio.gather(*(self._start(node) for node in absent))
            await asyncio.sleep(LOOK_S)

    async def _start(self, node: ChaosNode) -> None:
        environment = {name: value for name, value in os.environ.items() if not name.startswith("DHT_")}
        node.killed = False
        node.announced = None
        node.started_s = asyncio.get_running_loop().time()
        with node.log.open("ab") as log:
            node.process = await asyncio.create_subprocess_exec(
                *self.command(node),
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                stderr=log,
                env=environment,
                start_new_session=True,  # A Ctrl-C at the terminal must reach this process alone.
            )
        if node.held:  # A fault hit while the process was being spawned.
            node.killed = True
            node.process.send_signal(signal.SIGKILL)
        if node.frozen:
            node.process.send_signal(signal.SIGSTOP)
        assert node.process.stdout is not None
        try:
            async with asyncio.timeout(START_TIMEOUT_S):
                line = await node.process.stdout.readline()
        except TimeoutError:
            self._on_died(node.name, f"announced nothing within {START_TIMEOUT_S:g} s")
            return
        if line:
            node.announced = json.loads(line)
            node.refusals = 0
        else:
            await node.process.wait()

    def _ended(self, node: ChaosNode, code: int) -> None:
        """Records a process's exit, caused by a fault, removal from the cluster (exit code 0), a full disk or a bug."""
        was_announced = node.announced is not None
        node.process = None
        node.announced = None
        if node.killed or not node.wanted:
            return
        if code == 0 and was_announced:
            node.wanted = False
            self._on_event(node.name, "was removed")
            return
        what = f"{'ended' if was_announced else 'did not start'}, exit code {code}: {self.tail(node)}"
        node.refusals += 1
        since_s = asyncio.get_running_loop().time() - FULL_S if was_announced else node.started_s
        if node.disk is not None and node.disk.was_full_since(since_s):
            self._on_event(node.name, f"{what} (its disk was full)")
        else:
            self._on_died(node.name, what)
        if node.refusals >= REFUSALS_MAX:
            node.wanted = False

    def tail(self, node: ChaosNode) -> str:
        """The error at the end of the node's log, or else the last part of the log."""
        text = node.log.read_bytes()[-LOG_TAIL_BYTES:].decode(errors="replace").strip()
        errors = [line for line in text.splitlines() if line.startswith("error: ")]
        return errors[-1] if errors else text

    async def stop(self) -> dict[str, int]:
        """Shuts all processes down gracefully; call it after `supervise` has stopped. Returns the nonzero exit codes,
        with -6 for a process that did not exit in time."""
        codes = await asyncio.gather(*(self._stop(node, signal.SIGTERM) for node in self.all.values()))
        return {name: code for name, code in zip(self.all, codes, strict=True) if code}

    async def kill_all(self) -> None:
        """Kills every process at once, in any state, and removes their disks."""
        await asyncio.gather(*(self._stop(node, signal.SIGKILL) for node in self.all.values()))
        for node in self.all.values():
            if node.held_port is not None:
                node.held_port.close()
            if node.disk is not None:
                await node.disk.close()

    async def _stop(self, node: ChaosNode, how: signal.Signals) -> int:
        process = node.process
        if process is None:
            return 0
        node.wanted = False
        with contextlib.suppress(ProcessLookupError):
            process.send_signal(how)
            process.send_signal(signal.SIGCONT)
        if process.stdin is not None:
            process.stdin.close()
        try:
            async with asyncio.timeout(STOP_TIMEOUT_S):
                code = await process.wait()
        except TimeoutError:
            process.send_signal(signal.SIGABRT)  # Its log then shows where it hangs.
            code = await process.wait()
        node.process = None
        return 0 if how is signal.SIGKILL else code


def violated_invariants(log: Path) -> list[str]:
    """Returns the lines of a node's log that report a violated invariant."""
    if not log.exists():  # The node never started.
        return []
    with log.open(encoding="utf-8", errors="replace") as lines:
        return [line.strip() for line in lines if LOG_EVENT in line]


def guard() -> list[str]:
    """Returns the command prefix that makes a command die with this process."""
    return ["setpriv", "--pdeathsig", "KILL"] if shutil.which("setpriv") else []


def _held_port() -> socket.socket:
    """A free port that stays reserved for a node with `network.reuse_port`. No other program can take it."""
    held = socket.socket()
    held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
    held.bind(("127.0.0.1", 0))
    return held
