"""Handles signals that arrive before a node's event loop starts, and the warning signals of batch systems."""

from __future__ import annotations

import contextlib
import os
import signal

from agi.core.dht import system


def exit_on_signals() -> None:
    """Makes SIGTERM and Ctrl-C exit with code 0 until the node's event loop installs its own handlers; there is nothing
    to clean up before then. SIGHUP and a batch system's warnings never stop a node, so they are ignored.

    Otherwise these signals would print a traceback or kill the process. As PID 1 in a container, the node would even
    ignore SIGTERM, and be killed after the grace period.
    """
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: os._exit(0))
    for number in system.HANG_UP:
        signal.signal(number, lambda *_: None)
    ignore_warning_signals()


def ignore_warning_signals() -> None:
    """Ignores the signals that a batch system sends as warnings, which would kill a job that wants to save its state.

    Child processes inherit this, unless uvloop starts them.
    """
    for number in system.BATCH_WARNING_SIGNALS:
        signal.signal(number, signal.SIG_IGN)


def report_warning_signals() -> None:
    """Reports a batch system's warning signals on stderr instead of dying from them. Child processes can still
    receive them, unlike after `ignore_warning_signals`."""

    def report(number: int, frame: object) -> None:
        with contextlib.suppress(OSError):  # stderr may be closed.
            os.write(2, f"{signal.Signals(number).name} was not passed on, because no program is running\n".encode())

    for number in system.BATCH_WARNING_SIGNALS:
        if signal.getsignal(number) is signal.SIG_DFL:
            signal.signal(number, report)
