"""Starts all members of a host from one remote shell, and copies stdin to each, as `srun` does for its tasks.

A shell per node would not do, because sshd by default drops connections once ten are logging in (MaxStartups).
"""

from __future__ import annotations

import contextlib
import io
import os
import select
import subprocess
from collections.abc import Callable, Sequence

from agi.core.dht.launch.supervisor import POLL_S


def fan_out(command: Sequence[str], first_inputs: Sequence[bytes], on_failure: Callable[[int, int], None]) -> int:
    """Runs the command once for each first input, until all have exited. Calls `on_failure` with the index and the exit
    code of each process that fails before stdin closes. Returns the first exit code that is not 0, if any."""
    processes = [subprocess.Popen(command, stdin=subprocess.PIPE) for _ in first_inputs]
    for process, data in zip(processes, first_inputs, strict=True):
        _write(process, data)
    running = dict(enumerate(processes))
    while running:
        if select.select([0], [], [], POLL_S)[0]:
            if not (data := os.read(0, io.DEFAULT_BUFFER_SIZE)):
                break
            for process in running.values():
                _write(process, data)
        for index in [index for index, process in running.items() if process.poll() is not None]:
            if code := running.pop(index).returncode:
                on_failure(index, code)
    for process in processes:
        assert process.stdin is not None
        with contextlib.suppress(BrokenPipeError):
            process.stdin.close()
    codes = [process.wait() for process in processes]  # A member kills a node that does not stop.
    return next(filter(None, codes), 0)


def _write(process: subprocess.Popen[bytes], data: bytes) -> None:
    assert process.stdin is not None
    with contextlib.suppress(BrokenPipeError):  # It has exited.
        process.stdin.write(data)
        process.stdin.flush()
