"""Runs the real nodes and commands cheaply: each is a fork of this process, which has already done the imports."""

from __future__ import annotations

import contextlib
import ctypes
import functools
import importlib
import os
import signal
import socket
import subprocess
import sys
import traceback
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

from agi.core.dht import DHTError, SyncDHTClient, cli
from agi.core.dht.local_mode import autostart
from agi.core.dht.node.lifecycle import local_mode
from lab.crash_states.driver import TIMEOUT_S, wait_until
from lab.crash_states.layout import COMMAND, serve_arguments

STDOUT = 1
STDERR = 2
_PR_SET_CHILD_SUBREAPER = 36
_LAZY_IMPORTS = (
    "uvloop",
    "agi.core.dht.backup.restore",
    "agi.core.dht.client.sync.client",
    "agi.core.dht.server",
    "agi.core.dht.storage.rocksdb.unreplicated",
)


class OpenError(Exception):
    """The store does not open."""


class _Command(NamedTuple):
    pid: int
    output: int
    """The descriptor from which its output is read."""


def prepare() -> None:
    """Does the imports that each fork would repeat, and adopts orphaned nodes so that they can be waited for."""
    for name in _LAZY_IMPORTS:
        importlib.import_module(name)
    ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def fork(work: Callable[[], int | None]) -> int:
    """Runs `work` in a child, which exits with its result. Returns the child's id."""
    pid = os.fork()
    if pid:
        return pid
    code = 1
    try:
        code = work() or 0
    except SystemExit as error:
        code = 1 if error.code else 0
    except Exception:  # noqa: BLE001  # The child must not return into its parent's code.
        traceback.print_exc()
    finally:
        with contextlib.suppress(OSError):
            sys.stdout.flush()
        os._exit(code)


def discard_output(descriptor: int) -> None:
    with Path(os.devnull).open("wb") as null:
        os.dup2(null.fileno(), descriptor)


def kill_group(leader: int) -> None:
    """Kills a child that leads a process group, together with the nodes that it has started."""
    os.killpg(leader, signal.SIGKILL)
    with contextlib.suppress(ChildProcessError):
        while True:
            os.waitpid(-leader, 0)


def wait_for_children() -> None:
    """Waits until all children have exited, including the adopted ones."""

    def have_exited() -> bool:
        try:
            os.waitpid(-1, os.WNOHANG)
        except ChildProcessError:
            return True
        return False

    wait_until(have_exited, "the workload's nodes have exited")


def _start_command(arguments: list[str], *, keep_stderr: bool) -> _Command:
    source, sink = os.pipe()

    def work() -> int:
        os.dup2(sink, STDOUT)
        if keep_stderr:
            os.dup2(sink, STDERR)
        else:
            discard_output(STDERR)
        sys.argv = ["agi-dht", *arguments]
        return cli.main()

    pid = fork(work)
    os.close(sink)
    return _Command(pid, source)


def run_command(*arguments: str) -> str:
    """Runs an `agi-dht` command, and returns its error message, or "" if it succeeds."""
    command = _start_command(list(arguments), keep_stderr=True)
    with os.fdopen(command.output) as output:
        text = output.read().strip()
    _, status = os.waitpid(command.pid, 0)
    if status == 0:
        return ""
    return text or f"exit code {os.waitstatus_to_exitcode(status)}"


@functools.cache
def _start_local_node() -> socket.socket:
    """Starts a process that serves one directory after another, as a local-mode node on standby does.

    This process's clients use it from then on. The returned socket receives a byte whenever a directory is closed.
    """
    ours, theirs = socket.socketpair()

    def serve() -> None:
        ours.close()
        while True:
            directory, descriptors, _, _ = socket.recv_fds(theirs, 4096, 1)
            if not directory:
                return
            report = local_mode._Report(descriptors[0])
            with contextlib.suppress(SystemExit), contextlib.ExitStack() as closing:
                local_mode._open_once(directory.decode(), 0o022, report, closing)
            theirs.send(b".")

    def spawn(directory: str, python: str, environment: dict[str, str], standby_name: str) -> int:
        source, sink = os.pipe()
        socket.send_fds(ours, [directory.encode()], [sink])
        os.close(sink)
        return source

    fork(serve)
    theirs.close()
    autostart._spawn = spawn
    return ours


@contextlib.contextmanager
def _serving(store: Path, settings: list[str]) -> Iterator[None]:
    arguments = serve_arguments(store, settings)
    node = _start_command(arguments, keep_stderr=False)
    if not os.read(node.output, 4096):
        os.waitpid(node.pid, 0)
        # A fork exits without flushing its log, so only the real command can give the reason.
        again = subprocess.run([*COMMAND, *arguments], capture_output=True, text=True, timeout=TIMEOUT_S)
        last_line = again.stderr.strip().rpartition("\n")[2]
        raise OpenError(f"does not open: {last_line}")
    yield
    os.kill(node.pid, signal.SIGKILL)
    os.waitpid(node.pid, 0)
    os.close(node.output)


def _connect(store: Path) -> SyncDHTClient:
    try:
        return SyncDHTClient.open(store, connect_timeout=TIMEOUT_S, timeout=TIMEOUT_S / 2)
    except DHTError as error:
        raise OpenError(f"does not open: {type(error).__name__}: {error}") from None


@contextlib.contextmanager
def open_store(store: Path, settings: list[str]) -> Iterator[SyncDHTClient]:
    """Opens a store in local mode, or with `serve` if it needs settings. Raises OpenError.

    After any error, a node may still be running, so the caller's process group must be killed.
    """
    local_node = _start_local_node()
    if settings:
        with _serving(store, settings), _connect(store) as client:
            yield client
    else:
        with _connect(store) as client:
            yield client
        local_node.recv(1)
