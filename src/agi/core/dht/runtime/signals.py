"""Handles SIGTERM, Ctrl-C and SIGHUP while a node is still importing its modules."""

from __future__ import annotations

import os
import signal

from agi.core.dht import system


def exit_on_signals() -> None:
    """Makes SIGTERM and Ctrl-C exit with code 0 until the node's event loop installs its own handlers; there is nothing
    to clean up before then. SIGHUP never stops a node, so it is ignored.

    Otherwise these signals would print a traceback or kill the process. As PID 1 in a container, the node would even
    ignore SIGTERM, and be killed after the grace period.
    """
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: os._exit(0))
    for number in system.HANG_UP:
        signal.signal(number, lambda *_: None)
