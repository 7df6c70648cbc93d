"""Shields the processes that run a launch's nodes from the signals that are meant for its program.

A batch system signals every step or process of a job that it preempts or ends, and the program then needs the nodes for
its checkpoint. The signals are blocked as well as ignored, because a node inherits the mask, whatever handlers it sets.
"""

from __future__ import annotations

import contextlib
import signal
import threading
from collections.abc import Iterator

from agi.core.dht import system

JOB_SIGNALS = (signal.SIGTERM, signal.SIGINT, *system.BATCH_WARNING_SIGNALS)


def shield() -> None:
    """Shields this process and its descendants. SIGHUP still makes a node reload its certificates."""
    signal.pthread_sigmask(signal.SIG_BLOCK, JOB_SIGNALS)
    for number in (*JOB_SIGNALS, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)


@contextlib.contextmanager
def shielding_children() -> Iterator[None]:
    """Shields the processes that this block starts. A signal for this process is delivered when the block exits."""
    is_main = threading.current_thread() is threading.main_thread()
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, JOB_SIGNALS)
    before = {number: signal.signal(number, signal.SIG_IGN) for number in JOB_SIGNALS if is_main}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
