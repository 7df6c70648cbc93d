"""Supervises a node process until stdin closes, restarting it when a signal kills it."""

from __future__ import annotations

import contextlib
import os
import select
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Mapping

from agi.core.dht.runtime.backoff import Backoff

BACKOFF_S = 0.5
BACKOFF_S_MAX = 8.0
"""The initial and maximum delay before restarting a killed node."""
POLL_S = 0.2
STOP_S = 30.0
"""How long a node may take to exit. It first drains its requests, for up to `network.drain_timeout_ms`."""


def keep_running(
    command: list[str],
    more: list[str] | None,
    environ: Mapping[str, str],
    outlive: Callable[[int], None] | None = None,
) -> int:
    """Runs a node until it exits on its own, as it must when stdin closes, and returns its exit code. If a signal kills
    it (the OOM killer, for example), restarts it with the extra arguments `more`, with exponential backoff.

    With `outlive`, returns only when stdin closes. If the node exits earlier, `outlive` is called immediately with its
    exit code.
    """
    code = _supervise(command, more, environ)
    if outlive is not None and not _stdin_ends(0):
        outlive(code)
        await_stdin_end()
    return code


def await_stdin_end() -> None:
    while not _stdin_ends(POLL_S):
        pass


def _stdin_ends(within_s: float) -> bool:
    ready, _, _ = select.select([0], [], [], within_s)
    try:
        return bool(ready) and not os.read(0, 1)
    except OSError as error:
        return not isinstance(error, BlockingIOError)


def _supervise(command: list[str], more: list[str] | None, environ: Mapping[str, str]) -> int:
    backoff = Backoff(BACKOFF_S, BACKOFF_S_MAX)
    argv = command
    while True:
        code = _wait(subprocess.Popen(argv, env=environ))
        if code >= 0 or _stdin_ends(0):
            break
        killed = f"{signal.Signals(-code).name} killed a node on {socket.gethostname()}"
        if more is None:
            sys.stderr.write(f"error: {killed}. To restart, it needs --path or a cluster of at least three nodes\n")
            break
        sys.stderr.write(f"{killed}; restarting it\n")
        argv = [*command, *more]
        if _stdin_ends(backoff.next_s()):
            return 0
    return code if code >= 0 else 128 - code


def _wait(node: subprocess.Popen[bytes]) -> int:
    """Returns the node's exit code. Kills a node that hangs after stdin has closed, since the launcher may be gone."""
    while node.poll() is None and not _stdin_ends(POLL_S):
        pass
    with contextlib.suppress(subprocess.TimeoutExpired):
        return node.wait(STOP_S)
    node.kill()
    with contextlib.suppress(OSError):
        sys.stderr.write(f"killed a node on {socket.gethostname()} that did not stop within {STOP_S:g} s\n")
    return node.wait()
