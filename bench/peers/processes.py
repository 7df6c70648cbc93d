"""Starts and stops server processes on loopback, and measures their CPU time and memory."""

from __future__ import annotations

import asyncio
import contextlib
import os
import secrets
import shutil
import signal
import socket
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from bench.peers.base import PeerFailed, program
from bench.usage import rss_bytes, tree_cpu_s, with_descendants

START_TIMEOUT_S = 40.0
STOP_TIMEOUT_S = 10.0
PROBE_S = 0.05
PROBE_TIMEOUT_S = 2.0
LOG_TAIL_BYTES = 600
MARK = "BENCH_PEERS_TURN"
"""An environment variable that tags every process of a peer's turn, even a daemonized one."""
PORT_TRIES_MAX = 200
HOST = "127.0.0.1"


class Servers:
    """The processes of one turn.

    async with Servers(folder) as servers:
        await servers.spawn("etcd-0", "etcd", "--data-dir", ...)
        await servers.listening("etcd-0", port)
    """

    def __init__(self, directory: Path) -> None:
        self.folder = directory
        self.mark = secrets.token_hex(8)
        self._processes: dict[str, asyncio.subprocess.Process] = {}
        self._commands: dict[str, tuple[str | Path | int, ...]] = {}

    @property
    def pids(self) -> tuple[int, ...]:
        return tuple(process.pid for process in self._processes.values())

    async def spawn(
        self, name: str, *command: str | Path | int, env: Mapping[str, str] | None = None
    ) -> asyncio.subprocess.Process:
        """Starts a process whose output goes to NAME.log."""
        path = program(str(command[0])) or str(command[0])
        with (self.folder / f"{name}.log").open("ab") as log:
            process = await asyncio.create_subprocess_exec(
                *_ends_with_us(),
                path,
                *(str(part) for part in command[1:]),
                stdin=asyncio.subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=self.folder,
                env={**os.environ, **(env or {}), MARK: self.mark},
                start_new_session=True,  # Ctrl-C must reach only the harness, which stops its servers.
            )
        self._processes[name] = process
        self._commands[name] = command
        return process

    async def listening(self, name: str, port: int, timeout_s: float = START_TIMEOUT_S) -> None:
        """Waits until a process accepts connections. Raises PeerFailed with the end of its log."""
        process = self._processes[name]
        try:
            async with asyncio.timeout(timeout_s):
                while not await _connects(port):
                    if process.returncode is not None:
                        raise PeerFailed(f"{name} ended with {process.returncode}: {self.tail(name)}")
                    await asyncio.sleep(PROBE_S)
        except TimeoutError:
            raise PeerFailed(f"{name} does not listen after {timeout_s:g} s: {self.tail(name)}") from None

    def name_of(self, argument: str) -> str:
        """Returns the name of the process that was started with this argument."""
        return next(name for name, command in self._commands.items() if argument in command)

    def send_signal(self, name: str, number: int) -> None:
        self._processes[name].send_signal(number)

    async def restart(self, name: str) -> None:
        await _end(self._processes[name])
        await self.spawn(name, *self._commands[name])

    def tail(self, name: str) -> str:
        """Returns the end of a process's output, on one line."""
        text = (self.folder / f"{name}.log").read_bytes()[-LOG_TAIL_BYTES:].decode(errors="replace")
        return " | ".join(line.strip() for line in text.splitlines() if line.strip())

    async def stop(self) -> None:
        """Stops every process. Kills those that do not exit in time, and any orphans that they leave behind."""
        await asyncio.gather(*(_end(process) for process in self._processes.values()))
        for pid in await asyncio.to_thread(marked, self.mark):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.stop()


async def _end(process: asyncio.subprocess.Process) -> None:
    if process.returncode is not None:
        return
    process.send_signal(signal.SIGTERM)
    try:
        async with asyncio.timeout(STOP_TIMEOUT_S):
            await process.wait()
    except TimeoutError:
        process.kill()
        await process.wait()


def _ends_with_us() -> list[str]:
    """Returns a command prefix that makes the kernel end a server if the harness is killed."""
    setpriv = shutil.which("setpriv")
    return [setpriv, "--pdeathsig", "KILL"] if setpriv else []


async def _connects(port: int) -> bool:
    try:
        async with asyncio.timeout(PROBE_TIMEOUT_S):
            _, writer = await asyncio.open_connection(HOST, port)
    except (OSError, TimeoutError):
        return False
    writer.close()
    return True


def free_ports(count: int, *, also: int = 0) -> list[int]:
    """Returns ports that are free now. With `also`, the ports that much above are free too. Raises PeerFailed."""
    held: list[socket.socket] = []
    ports: list[int] = []
    try:
        for _ in range(PORT_TRIES_MAX):
            first = _bind(0)
            assert first is not None  # The kernel chose the port.
            held.append(first)
            port = int(first.getsockname()[1])
            if also:
                second = _bind(port + also) if port + also < 1 << 16 else _bind_low(also, held)
                if second is None:
                    continue
                held.append(second)
                port = int(second.getsockname()[1]) - also
            ports.append(port)
            if len(ports) == count:
                return ports
    finally:
        for each in held:
            each.close()
    raise PeerFailed(f"no {count} free ports found")


def _bind_low(also: int, held: list[socket.socket]) -> socket.socket | None:
    """Binds a pair of ports that begins from the upper one, because the kernel's own range may end too near the top."""
    second = _bind(0)
    assert second is not None
    first = _bind(int(second.getsockname()[1]) - also)
    if first is None:
        second.close()
        return None
    held.append(first)
    return second


def _bind(port: int) -> socket.socket | None:
    each = socket.socket()
    try:
        each.bind((HOST, port))
    except OSError:
        each.close()
        return None
    return each


def marked(mark: str) -> tuple[int, ...]:
    """Returns the pids of all processes of a turn."""
    entry = f"{MARK}={mark}".encode()
    return tuple(
        int(path.name) for path in Path("/proc").iterdir() if path.name.isdigit() and entry in _environment(path)
    )


def _environment(entry: Path) -> list[bytes]:
    try:
        return (entry / "environ").read_bytes().split(b"\0")
    except OSError:  # The process has ended, or belongs to another user.
        return []


@dataclass(frozen=True, slots=True)
class Cost:
    """The CPU time that processes have used so far, and their memory now."""

    cpu_s: float
    rss_bytes: int


def cost(pids: tuple[int, ...]) -> Cost:
    """Returns the cost of these processes and all their descendants. This process never counts, even if it is one of
    them."""
    others = set(pids) - {os.getpid()}
    return Cost(tree_cpu_s(*others), rss_bytes(*with_descendants(*others)))
