"""Supervises a node process, restarting it when a signal kills it."""

from __future__ import annotations

import contextlib
import os
import select
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Mapping

from agi.core.dht.runtime.backoff import Backoff

BACKOFF_S, BACKOFF_S_MAX = 0.5, 8.0
"""The initial and maximum delay before restarting a killed node. If `agi-dht launch` exits meanwhile, that is noticed
only after the delay."""
POLL_S = 0.5


def keep_running(
    command: list[str],
    more: list[str] | None,
    environ: Mapping[str, str],
    outlive: Callable[[int], None] | None = None,
) -> int:
    """Runs a node until it exits on its own, and returns its exit code. If a signal kills it (the OOM killer, for
    example), restarts it with the extra arguments `more`, with exponential backoff.

    With `outlive`, returns only when stdin closes or a signal arrives. If the node exits earlier, `outlive` is called
    immediately with its exit code.
    """
    stopping = threading.Event()
    code = _supervise(command, more, environ, stopping)
    if outlive is not None and not stopping.is_set() and not _stdin_ends(0):
        outlive(code)
        while not stopping.is_set() and not _stdin_ends(POLL_S):
            pass
    return code


def _stdin_ends(within_s: float) -> bool:
    ready, _, _ = select.select([0], [], [], within_s)
    with contextlib.suppress(BlockingIOError):
        return bool(ready) and not os.read(0, 1)
    return False


def _supervise(
    command: list[str], more: list[str] | None, environ: Mapping[str, str], stopping: threading.Event
) -> int:
    node: subprocess.Popen[bytes] | None = None

    def forward(number: int, frame: object) -> None:
        stopping.set()
        if node is not None:
            node.send_signal(number)

    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, forward)
    backoff = Backoff(BACKOFF_S, BACKOFF_S_MAX)
    argv = command
    while not stopping.is_set():
        node = subprocess.Popen(argv, env=environ)
        if stopping.is_set():  # The signal arrived before there was a process to forward it to.
            node.terminate()
        code = node.wait()
        if code >= 0 or stopping.is_set():
            return code
        killed = f"{signal.Signals(-code).name} killed a node on {socket.gethostname()}"
        if more is None:
            sys.stderr.write(f"error: {killed}. To restart, it needs --path or a cluster of at least three nodes\n")
            return 128 - code
        sys.stderr.write(f"{killed}; restarting it\n")
        argv = [*command, *more]
        stopping.wait(backoff.next_s())
    return 0
