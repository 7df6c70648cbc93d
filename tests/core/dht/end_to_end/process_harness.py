"""Node processes for tests: running ones, ones that must refuse to start, reserved ports, and links that ask a node
directly.

    async with node(tmp_path, "--set", "node.id=a") as a:
        assert a.announced["node_id"] == "a"
"""

from __future__ import annotations

import asyncio
import json
import os
import re
import signal
import socket
import sys
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec
from waiting import HANG_S, result_of, until

from agi.core.dht.errors import DHTError
from agi.core.dht.protocol.wire.messages import Hello, Query
from agi.core.dht.transport.base import Link
from agi.core.dht.transport.handshake import greet, new_hello
from agi.core.dht.transport.native import NativeTransport

WAIT_S = HANG_S
"""The longest wait for any condition, far above the usual time."""
ONE_CLOCK = {"versions.max_clock_skew_ms": "200", "repair.interval_ms": "2000"}
"""Settings for nodes that share one machine's clock, and so can confirm sooner that replicas are in sync."""
ANY_PORTS = ("--set", "network.unix_socket=")


@dataclass
class NodeProcess:
    """A node that listens. `announced` is the JSON line of its start, and `log` the file of its stderr."""

    process: asyncio.subprocess.Process
    log: Path
    announced: dict[str, Any] = field(default_factory=dict)

    @property
    def address(self) -> str:
        return str(self.announced["address"])

    def said(self) -> str:
        return self.log.read_text(encoding="utf-8")

    def events(self, name: str) -> list[dict[str, Any]]:
        """The log lines of one event."""
        lines = [json.loads(line) for line in self.said().splitlines() if line.startswith("{")]
        return [line for line in lines if line["event"] == name]

    def send(self, number: signal.Signals) -> None:
        self.process.send_signal(number)

    async def ended(self) -> int:
        async with asyncio.timeout(WAIT_S):
            return await self.process.wait()

    async def end(self, how: signal.Signals = signal.SIGTERM) -> int:
        """Terminates the process whatever its state, and returns its exit code."""
        if self.process.returncode is None:
            self.send(signal.SIGCONT)  # The process may be frozen.
            self.send(how)
        try:
            return await self.ended()
        except TimeoutError:
            self.process.kill()
            return await self.process.wait()


def command(*arguments: object) -> list[str]:
    return [sys.executable, "-m", "agi.core.dht.server", *map(str, arguments)]


def options(settings: Mapping[str, str]) -> list[str]:
    """The command-line options for these settings."""
    return [word for key, value in settings.items() for word in ("--set", f"{key}={value}")]


def environment(**more: str) -> dict[str, str]:
    """This process's environment without any node settings."""
    return {name: value for name, value in os.environ.items() if not name.startswith("DHT_")} | more


async def start(
    folder: Path,
    *arguments: object,
    environ: Mapping[str, str] | None = None,
    log: Path | None = None,
    before: Sequence[str] = (),
) -> NodeProcess:
    """Starts a node in that directory with exactly these arguments, and returns once it listens. The caller must stop
    it. `before` is a command prefix that runs the node elsewhere."""
    log = log or folder / "node.log"
    with log.open("ab") as stderr:
        process = await asyncio.create_subprocess_exec(
            *before,
            *command(*arguments),
            cwd=folder,
            env=dict(environ) if environ is not None else environment(),
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=stderr,
        )
    started = NodeProcess(process, log)
    try:
        assert process.stdout is not None
        async with asyncio.timeout(WAIT_S):
            line = await process.stdout.readline()
        assert line, f"the node did not start: {started.said()}"
        started.announced = json.loads(line)
    except BaseException as error:
        error.add_note(f"the node's log: {started.said()[-3000:]}")
        await started.end(signal.SIGKILL)
        raise
    return started


@asynccontextmanager
async def node(
    folder: Path, *arguments: object, name: str = "n", storage: str = "memory"
) -> AsyncIterator[NodeProcess]:
    """A node on free ports with the memory store. Later arguments override these."""
    first = ["--port", "0", "--storage", storage, *ANY_PORTS]
    environ = environment(DHT_STORAGE_PATH=str(folder / name))
    started = await start(folder, *first, *arguments, environ=environ, log=folder / f"{name}.log")
    try:
        yield started
    finally:
        await started.end()


@dataclass
class Refusal:
    """The outcome of a node that failed to start."""

    code: int
    said: str

    @property
    def error(self) -> str:
        """The one human-readable error line. The log may contain more lines, including some from gRPC."""
        lines = [line for line in self.said.splitlines() if not re.match(r"\{|E[0-9]{4} [0-9:.]+ ", line)]
        assert len(lines) == 1, self.said
        assert lines[0].startswith("error: "), self.said
        return lines[0].removeprefix("error: ")


async def refused(folder: Path, *arguments: object, environ: Mapping[str, str] | None = None) -> Refusal:
    """Runs a node that must fail to start. It has to exit promptly, without printing its startup message."""
    process = await asyncio.create_subprocess_exec(
        *command(*arguments),
        cwd=folder,
        env=dict(environ) if environ is not None else environment(),
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    try:
        async with asyncio.timeout(WAIT_S):
            out, err = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    assert out == b"", out
    assert process.returncode is not None
    return Refusal(process.returncode, err.decode())


@contextmanager
def held_ports(count: int) -> Iterator[list[int]]:
    """Free ports that no other process can take meanwhile. A node with `network.reuse_port` can."""
    with ExitStack() as held:
        found = []
        for _ in range(count):
            each = held.enter_context(socket.socket())
            each.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
            each.bind(("127.0.0.1", 0))
            found.append(int(each.getsockname()[1]))
        yield found


class Asker:
    """A link to one node's native wire, without the logic of a client."""

    def __init__(self) -> None:
        self.heard: list[Any] = []
        self.closed = asyncio.Event()
        self.error: DHTError | None = None
        self.link: Link
        self.hello: Hello

    def message(self, link: Link, message: msgspec.Struct) -> None:
        if getattr(message, "id", 0):  # The others are notices, such as that a slow request is in progress.
            self.heard.append(message)

    def link_closed(self, link: Link, error: DHTError | None) -> None:
        self.error = error
        self.closed.set()

    async def ask(self, message: Any) -> Any:
        """The reply to a message. The message needs an id."""
        self.link.send(message)
        return await self.reply(message.id)

    async def reply(self, number: int) -> Any:
        await until(lambda: self.closed.is_set() or self.replies(number), f"a reply to {number}")
        return self.replies(number)[0]

    def replies(self, number: int) -> list[Any]:
        """The replies that have come to the request with the id `number`."""
        return [reply for reply in self.heard if getattr(reply, "id", 0) == number]

    async def query(self, what: str) -> dict[str, Any]:
        number = 1_000_000 + len(self.heard)
        reply = await self.ask(Query(number, what, 5000))
        assert reply.error is None, reply.error
        answer: dict[str, Any] = msgspec.msgpack.decode(reply.body)
        return answer

    async def until_status(self, condition: Callable[[dict[str, Any]], object]) -> dict[str, Any]:
        """The node's status once it meets the condition."""
        return await result_of(lambda: self.query("status"), condition)


@asynccontextmanager
async def asking(address: str) -> AsyncIterator[Asker]:
    """A link to an address of the native wire, or to `unix:/path`."""
    asker = Asker()
    asker.link, asker.hello = await greet(NativeTransport(), address, new_hello("client", "asker"), asker)
    try:
        yield asker
    finally:
        asker.link.close()
        async with asyncio.timeout(WAIT_S):
            await asker.closed.wait()
