"""Runs a command in its own process group, so that it can be terminated together with all its children.

This is shell-style job control, except that our group stays in the foreground until the command needs the terminal. We
receive the keyboard's signals and forward them, so neither an enclosing script nor a downstream pager loses the
terminal unnecessarily.

When the command reads from the terminal or changes its modes, the kernel stops it (SIGTTIN, SIGTTOU). We then hand the
terminal over, and reclaim it at the end. If Ctrl-Z suspends the command, we suspend too so that the shell notices, and
both resume together.
"""

from __future__ import annotations

import contextlib
import math
import os
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from agi.core.dht import system
from agi.core.dht.cli import output

POLL_S = 0.05
"""How often to check whether the child command has been suspended, or must be terminated because its lock was lost."""
KILLED_S = 1.0
"""How long to wait for the child command's process group to disappear after SIGKILL. Unreaped zombies would otherwise
make the wait endless."""
NOTE_S = 2.0
LINGER_S = 10.0
"""How long the rest of a group may outlive its leader if it may have missed the signal that ended the leader."""
FORWARDED_SIGNALS = (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGTSTP, *system.WARNINGS)
_KEYBOARD = frozenset((signal.SIGINT, signal.SIGQUIT))
_WANT_TERMINAL = (signal.SIGTTIN, signal.SIGTTOU)


class CommandResult(NamedTuple):
    """How a child command ended. `code` is its exit code, or -N if signal N killed it. `allowed` is False if it was
    terminated because the caller's condition for running it, such as holding a lock, no longer held."""

    code: int
    allowed: bool


def run(
    command: Sequence[str], environment: Mapping[str, str], allowed: Callable[[], bool], grace_s: float
) -> CommandResult:
    """Runs a command, forwarding this process's signals to the command's process group.

    If a signal ends the command, the call returns only once its whole group has exited: a script dies at once, while
    the program that it started may still be saving its state. `_linger_s` says when such processes are terminated.

    If `allowed` returns False or an exception occurs, the group gets SIGTERM, then SIGKILL after `grace_s`, and the
    call returns once the group is empty. Processes that have left the group are out of reach. Raises OSError.
    """
    group = _ProcessGroup()
    with group.forwarding_signals():
        # The command gets the descriptors that we inherited, such as that of `<(...)`. Our own are close-on-exec.
        child = subprocess.Popen(command, env=environment, process_group=0, close_fds=False)
        terminal = _Terminal(group)
        exited = False
        try:
            group.begin(child.pid)
            exited = _wait_while_allowed(child, terminal, allowed) and _drain(group, child, allowed, grace_s)
        finally:
            try:
                if not exited:
                    group.end(child, grace_s)
            finally:
                terminal.close()
    assert child.returncode is not None
    return CommandResult(child.returncode, exited)


def _wait_while_allowed(child: subprocess.Popen[bytes], terminal: _Terminal, allowed: Callable[[], bool]) -> bool:
    """Waits for the child process, polling `allowed` to see whether it may keep running. Returns True if it exited, or
    False as soon as `allowed` returns False."""
    while True:
        with contextlib.suppress(subprocess.TimeoutExpired):
            child.wait(POLL_S)
        if not allowed():
            return False
        if child.returncode is not None:
            return True
        terminal.follow(child.pid, allowed)


def _linger_s(code: int, forwarded: Collection[int], grace_s: float) -> float | None:
    """Returns how long the rest of a group may outlive its leader, or None if no signal is involved, in which case it
    is left alone. `code` is the leader's return code, and `forwarded` the signals sent to the group."""
    if code < 0 and -code not in FORWARDED_SIGNALS:
        return 0.0  # The leader crashed, and its workers would wait for it forever.
    if code < 0:
        cause = -code
    elif code - 128 in FORWARDED_SIGNALS:  # A script with a trap, or a wrapper.
        cause = code - 128
    elif forwarded:
        cause = 0
    else:
        return None
    if signal.SIGTERM in forwarded or (cause in forwarded and cause in system.WARNINGS):
        return math.inf  # Every process was told to stop, and may take as long as the leader could have.
    # The background jobs of a script ignore SIGINT and SIGQUIT, and another sender may have signalled only the leader.
    return max(LINGER_S, grace_s)


def _drain(group: _ProcessGroup, child: subprocess.Popen[bytes], allowed: Callable[[], bool], grace_s: float) -> bool:
    """Like `_wait_while_allowed`, for the processes that outlive their group's leader. Terminates them when their time
    is up, or on Ctrl-C."""
    linger_s = _linger_s(child.returncode, group.forwarded, grace_s)
    if linger_s is None:
        return True
    group.forwarded.clear()
    note_at, end_at = time.monotonic() + NOTE_S, time.monotonic() + linger_s
    while group.is_running():
        if not allowed():
            return False
        if group.forwarded & _KEYBOARD or time.monotonic() >= end_at:
            group.end(child, grace_s)
            break
        if time.monotonic() > note_at:
            note_at = math.inf
            with contextlib.suppress(OSError):  # stderr may be closed.
                output.note(f"waiting for the rest of the command's process group, {group.number}")
        threading.Event().wait(4 * POLL_S)
    return True


class _ProcessGroup:
    """The process group in which a child command runs, so that signals reach the command and all its descendants."""

    def __init__(self) -> None:
        self.number = 0
        self.forwarded: set[int] = set()
        """The signals that have been forwarded, other than SIGTSTP."""
        self._early: list[int] = []

    def begin(self, number: int) -> None:
        self.number = number
        while self._early:
            self.send(self._early.pop(0))

    def send(self, number: int) -> None:
        try:
            system.signal_group(self.number, number)
        except ProcessLookupError:
            return  # Every process in the group has exited.
        except PermissionError as error:
            with contextlib.suppress(OSError):  # stderr may be closed.
                output.note(f"error: {signal.Signals(number).name} cannot be sent to the command: {error.strerror}")

    def is_running(self) -> bool:
        """Whether the group has a process that can be signalled, other than a zombie."""
        try:
            system.signal_group(self.number, 0)
        except (ProcessLookupError, PermissionError):
            return False
        return not system.only_zombies(self.number)

    def end(self, child: subprocess.Popen[bytes], grace_s: float) -> None:
        """Terminates the group that `child` leads, and waits until it is empty."""
        gone = False
        try:
            deadline = time.monotonic() + grace_s
            self.send(signal.SIGTERM)
            with contextlib.suppress(subprocess.TimeoutExpired):
                child.wait(grace_s)
                gone = self.wait_until_empty(deadline)
        finally:
            if not gone:
                self.send(signal.SIGKILL)
                child.wait()
                self.wait_until_empty(time.monotonic() + KILLED_S)

    def wait_until_empty(self, deadline: float) -> bool:
        """Waits for the group to become empty. Returns whether it did so before the deadline."""
        pause = threading.Event()
        while True:
            try:
                system.signal_group(self.number, 0)
            except ProcessLookupError:
                return True
            except PermissionError:
                return False  # The group now belongs to another user, so we cannot signal it.
            if time.monotonic() >= deadline:
                return False
            pause.wait(POLL_S)

    @contextlib.contextmanager
    def forwarding_signals(self) -> Iterator[None]:
        """Forwards signals to the group, except those that were ignored at startup (as under nohup)."""
        if not _in_main_thread():
            yield
            return

        def forward(number: int, _frame: Any) -> None:
            if number != signal.SIGTSTP:
                self.forwarded.add(number)
            if self.number:
                self.send(number)
            else:
                self._early.append(number)

        before = {number: signal.getsignal(number) for number in FORWARDED_SIGNALS}
        caught = [number for number in FORWARDED_SIGNALS if before[number] not in (signal.SIG_IGN, None)]
        for number in caught:
            signal.signal(number, forward)
        try:
            yield
        finally:
            for number in caught:
                signal.signal(number, before[number])


class _Terminal:
    """The controlling terminal, if any, and whether it has been handed to the command."""

    def __init__(self, group: _ProcessGroup) -> None:
        self._group = group
        self._file: int | None = None
        self._given = False

    def follow(self, leader: int, allowed: Callable[[], bool]) -> None:
        """Handles job control for the child command. If it was stopped because it needs the terminal, moves it to the
        foreground. If Ctrl-Z suspended it, suspends this process too."""
        if not _in_main_thread():
            return
        with contextlib.suppress(ChildProcessError):  # The command has exited.
            number = system.stop_signal(leader)
            if number is not None and number != signal.SIGSTOP:  # The sender of SIGSTOP also sends SIGCONT.
                self._stopped(number, allowed)

    def _stopped(self, number: int, allowed: Callable[[], bool]) -> None:
        wanted = number in _WANT_TERMINAL
        if not (wanted and self._hand_over()):
            wanted = wanted or self._given
            self._take_back()
            _suspend_self(number)
            if not allowed():
                return  # The lock was lost in the meantime. Leave the command suspended until it is killed.
            if wanted:
                self._hand_over()
        self._group.send(signal.SIGCONT)

    def _hand_over(self) -> bool:
        """Moves the command to the foreground if we hold the terminal. Returns whether it did."""
        if self._file is None:
            with contextlib.suppress(OSError):  # There is no terminal.
                self._file = os.open("/dev/tty", os.O_RDWR)
        with contextlib.suppress(OSError):  # The terminal was hung up.
            if self._file is not None and os.tcgetpgrp(self._file) == os.getpgrp():
                os.tcsetpgrp(self._file, self._group.number)
                self._given = True
                return True
        return False

    def close(self) -> None:
        self._take_back()
        if self._file is not None:
            os.close(self._file)

    def _take_back(self) -> None:
        if self._given and self._file is not None:
            # Block SIGTTOU, which would otherwise suspend a background process that calls tcsetpgrp.
            before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTTOU})
            try:
                with contextlib.suppress(OSError):  # The terminal was hung up.
                    os.tcsetpgrp(self._file, os.getpgrp())
            finally:
                signal.pthread_sigmask(signal.SIG_SETMASK, before)
            self._given = False


def _suspend_self(number: int) -> None:
    """Suspends this process until SIGCONT. Has no effect in an orphaned process group."""
    before = signal.signal(number, signal.SIG_DFL)
    try:
        # Signal the current thread. Otherwise it could run on and resume the command before the process is suspended.
        signal.pthread_kill(threading.get_ident(), number)
    finally:
        signal.signal(number, before)


def _in_main_thread() -> bool:
    """Whether this is the main thread, the only one that can handle signals."""
    return threading.current_thread() is threading.main_thread()
