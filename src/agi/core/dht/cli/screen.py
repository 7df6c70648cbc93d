"""A full-screen terminal display that restores the terminal however the program exits."""

from __future__ import annotations

import contextlib
import os
import select
import signal
import sys
import termios
import tty
from types import FrameType
from typing import Any, Self

_ENTER = b"\x1b[?1049h\x1b[?25l"
_LEAVE = b"\x1b[?25h\x1b[?1049l"
"""Escape sequences that enter the alternate screen and hide the cursor, and that reverse both."""
_EXIT_SIGNALS = (signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT)


class Screen:
    """The terminal attached to stdin and stdout. Use it as a context manager on the main thread.

    Ctrl-Z restores the terminal until the program resumes. Termination signals raise SystemExit.
    """

    def __init__(self) -> None:
        self._stdin = sys.stdin.fileno()
        self._stdout = sys.stdout.fileno()
        self._before: dict[int, Any] = {}
        self._modes = termios.tcgetattr(self._stdin)
        self._woken, self._waker = os.pipe()
        for descriptor in (self._woken, self._waker):
            os.set_blocking(descriptor, False)

    def __enter__(self) -> Self:
        for number in _EXIT_SIGNALS:
            self._before[number] = signal.signal(number, _exit_on_signal)
        self._before[signal.SIGTSTP] = signal.signal(signal.SIGTSTP, self._pause)
        self._before[signal.SIGWINCH] = signal.signal(signal.SIGWINCH, lambda *_: None)
        signal.set_wakeup_fd(self._waker, warn_on_full_buffer=False)
        self._acquire()
        return self

    def __exit__(self, *_: object) -> None:
        try:
            self._restore()
        finally:
            signal.set_wakeup_fd(-1)
            for number, handler in self._before.items():
                signal.signal(number, handler)
            os.close(self._woken)
            os.close(self._waker)

    def _acquire(self) -> None:
        tty.setcbreak(self._stdin)
        self._write(_ENTER)

    def _restore(self) -> None:
        with contextlib.suppress(OSError):  # The terminal may be gone.
            self._write(_LEAVE)
        with contextlib.suppress(termios.error):
            termios.tcsetattr(self._stdin, termios.TCSADRAIN, self._modes)

    def _pause(self, number: int, frame: FrameType | None) -> None:
        self._restore()
        signal.signal(number, signal.SIG_DFL)
        os.kill(os.getpid(), number)  # The process is suspended here until SIGCONT.
        signal.signal(number, self._pause)
        self._acquire()

    def draw(self, lines: list[str]) -> None:
        """Redraws the screen, dropping lines that do not fit."""
        rows = os.get_terminal_size(self._stdout).lines
        shown = "\r\n".join(f"{line}\x1b[K" for line in lines[:rows])
        self._write(f"\x1b[H{shown}\x1b[J".encode(errors="replace"))

    def key(self, timeout_s: float) -> str:
        """Returns the next key press, or "" on timeout or window resize. Raises EOFError if the terminal is gone."""
        ready, _, _ = select.select([self._stdin, self._woken], [], [], max(0.0, timeout_s))
        if self._woken in ready:
            with contextlib.suppress(BlockingIOError):
                os.read(self._woken, 4096)
        if self._stdin not in ready:
            return ""
        try:
            pressed = os.read(self._stdin, 64)
        except OSError:
            pressed = b""
        if not pressed:
            raise EOFError
        return pressed.decode(errors="replace")

    def _write(self, data: bytes) -> None:
        left = memoryview(data)
        while left:
            left = left[os.write(self._stdout, left) :]


def _exit_on_signal(number: int, frame: FrameType | None) -> None:
    raise SystemExit(128 + number)
