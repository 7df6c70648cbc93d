"""Prevents file descriptors 0 to 2 from being reused when a standard stream is closed."""

from __future__ import annotations

import os


def occupy_streams() -> None:
    """Connects closed standard streams to /dev/null. Otherwise the next socket or data file would reuse the descriptor:
    printed text would end up in it, and uvloop aborts the process when it closes such a file. Reading a stdin that was
    closed is an error, not empty input."""
    for number in range(3):
        try:
            os.fstat(number)
        except OSError:
            os.open(os.devnull, os.O_WRONLY)  # Takes the lowest free descriptor, which is the closed stream's.
            os.set_inheritable(number, True)
