"""`top`: its display, its keys, and restoring the terminal on exit."""

from __future__ import annotations

import contextlib
import fcntl
import os
import pty
import select
import signal
import struct
import subprocess
import termios
from collections.abc import Iterator
from typing import Any

import pytest
from waiting import HANG_S, blocking_until

ENTER = b"\x1b[?1049h"
LEAVE = b"\x1b[?1049l"


def test_once_reports_whether_the_cluster_is_fully_replicated(dht: Any) -> None:
    assert dht("wait-healthy").code == 0
    shown = dht("top", "--once", "--json")
    assert shown.code == 0
    assert shown.err == ""
    assert shown.json["whole"] is True
    assert shown.json["missing"] == []
    assert shown.json["failures_tolerated"] == 1
    assert [(row["node_id"], row["state"]) for row in shown.json["nodes"]] == [(f"n{i}", "ready") for i in range(3)]
    lines = dht("top", "--once").text.splitlines()
    assert lines[0] == "Fully replicated. 1 more node may fail."
    assert lines[1].count("/s") == 3
    assert lines[2].split()[:2] == ["node", "state"]
    assert [line.split()[0] for line in lines[3:]] == ["n0", "n1", "n2"]


def test_invalid_interval_is_refused_before_any_request(dht: Any) -> None:
    for wrong in ("0", "-1", "nan", "1e9"):
        refused = dht("top", f"--interval={wrong}")
        assert refused.code == 10
        assert "--interval must be 0.5 to 3600 seconds" in refused.err


class Terminal:
    """A pseudo-terminal that runs one command."""

    def __init__(self, arguments: list[str], environment: dict[str, str]) -> None:
        self.side, other = pty.openpty()
        fcntl.ioctl(other, termios.TIOCSWINSZ, struct.pack("HHHH", 24, 100, 0, 0))
        self.other = other
        self.before = termios.tcgetattr(other)
        self.seen = b""
        self.process = subprocess.Popen(
            arguments, stdin=other, stdout=other, stderr=other, env=environment, process_group=0
        )

    def until(self, text: bytes) -> bytes:
        """Returns what was written up to this text."""

        def has_appeared() -> bool:
            while text not in self.seen and select.select([self.side], [], [], 0)[0]:
                self.seen += os.read(self.side, 65536)
            return text in self.seen

        try:
            blocking_until(has_appeared, f"the terminal shows {text!r}")
        except TimeoutError as error:
            error.add_note(f"it shows {self.seen[-2000:]!r}")
            raise
        found, _, self.seen = self.seen.partition(text)
        return found

    def press(self, keys: bytes) -> None:
        os.write(self.side, keys)


@pytest.fixture
def terminal(cluster: Any, helpers: Any) -> Iterator[Terminal]:
    environment = {**helpers.unmeasured(cluster.connect), "TERM": "xterm"}
    terminal = Terminal(helpers.command("top", "--interval", "0.5"), environment)
    try:
        yield terminal
    finally:
        with contextlib.suppress(ProcessLookupError):
            terminal.process.kill()
        terminal.process.wait()
        os.close(terminal.side)
        os.close(terminal.other)


def _is_as_before(terminal: Terminal) -> bool:
    terminal.until(LEAVE)
    return blocking_until(lambda: termios.tcgetattr(terminal.other) == terminal.before, "the settings are restored")


def test_key_presses_sort_and_quit(terminal: Terminal) -> None:
    terminal.until(ENTER)
    terminal.until(b"node v")
    assert termios.tcgetattr(terminal.other) != terminal.before
    terminal.press(b"s")
    terminal.until(b"state v")
    terminal.press(b"r")
    terminal.until(b"state ^")
    terminal.press(b"q")
    assert _is_as_before(terminal)
    assert terminal.process.wait(HANG_S) == 0


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP, signal.SIGINT, signal.SIGQUIT])
def test_terminal_is_restored_after_a_signal(terminal: Terminal, number: signal.Signals) -> None:
    terminal.until(b"node v")
    terminal.process.send_signal(number)
    assert _is_as_before(terminal)
    assert terminal.process.wait(HANG_S) == 128 + number


def test_top_can_be_suspended(terminal: Terminal) -> None:
    terminal.until(b"node v")
    terminal.process.send_signal(signal.SIGTSTP)
    assert _is_as_before(terminal)
    _, status = os.waitpid(terminal.process.pid, os.WUNTRACED)  # A shell waits for this, too.
    assert os.WIFSTOPPED(status)
    terminal.process.send_signal(signal.SIGCONT)
    terminal.until(ENTER)
    terminal.until(b"node v")
    terminal.press(b"q")
    assert _is_as_before(terminal)
    assert terminal.process.wait(HANG_S) == 0
