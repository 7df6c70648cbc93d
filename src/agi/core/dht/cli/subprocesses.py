"""Runs a command in its own process group, so that it can be terminated together with all its children.

This is shell-style job control, except that our group stays in the foreground until the command needs the terminal. We
receive the keyboard's signals and forward them, so neither an enclosing script nor a downstream pager loses the
terminal unnecessarily.

When the command reads from the terminal or changes its modes, the kernel stops it (SIGTTIN, SIGTTOU). We then hand the
terminal over once we have it, and reclaim it at the end. If Ctrl-Z suspends the command, we suspend too so that the
shell notices, and both resume together.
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
"""How long to wait for the child command's process group to disappear after SIGKILL."""
STILL_RUNNING_NOTICE_S = 2.0
"""After this long, the user is told that the rest of the command's process group is still running."""
SIGNAL_OBSERVER_EXIT_TIMEOUT_S = 5.0
"""How long the `_SIGNAL_OBSERVER_COMMAND` process may take to exit before it is killed."""
LINGER_S = 10.0
"""How long the rest of a group may outlive a leader that failed by itself. Its workers could wait for it forever."""
FORWARDED_SIGNALS = (
    signal.SIGHUP,
    signal.SIGINT,
    signal.SIGQUIT,
    signal.SIGTERM,
    signal.SIGTSTP,
    *system.BATCH_WARNING_SIGNALS,
)
_KEYBOARD_SIGNALS = frozenset((signal.SIGINT, signal.SIGQUIT))
_WANT_TERMINAL = (signal.SIGTTIN, signal.SIGTTOU)
_SIGNAL_OBSERVER_COMMAND = ("/bin/sh", "-c", "trap 'exit 1' INT QUIT; read line; exit 0")
"""A helper process that joins the command's process group to observe the terminal's signals, which do not reach this
process. It exits with 1 if it gets SIGINT or SIGQUIT before its stdin ends. It also stops whenever a member of the
group needs the terminal, which a leader such as `timeout` does not."""


class CommandResult(NamedTuple):
    """How a child command ended. `code` is its exit code, or -N if signal N killed it. `allowed` is False if it was
    terminated because the caller's condition for running it, such as holding a lock, no longer held."""

    code: int
    allowed: bool


def run(
    command: Sequence[str],
    environment: Mapping[str, str],
    allowed: Callable[[], bool],
    grace_s: float,
    leader_first: Collection[int] = (),
    prepare: Callable[[], object] | None = None,
    must_exit: Callable[[], bool] = bool,
) -> CommandResult:
    """Runs a command, forwarding this process's signals to the command's process group. The signals in
    `leader_first` go to the command alone, and reach the rest of its group only when it has exited. `prepare` runs in
    the child before its exec, and must take no lock. Once `must_exit` returns True, the group gets SIGTERM, unless it
    has been told to exit already.

    The call returns only once the whole group has exited. The exception is a command that succeeds without having been
    signalled, whose remaining processes are left running as daemons. See `_drain` for when the rest of a group is
    terminated.

    If `allowed` returns False or an exception occurs, the group gets SIGTERM, then SIGKILL after `grace_s`, and the
    call returns once the group is empty. Processes that have left the group are out of reach. Raises OSError.
    """
    group = _ProcessGroup(leader_first)

    def poll() -> bool:
        if not group.told_to_exit and must_exit() and not group.told_to_exit:  # A signal may arrive during the call.
            signal.raise_signal(signal.SIGTERM)
        return allowed()

    with group.forwarding_signals():
        # The command gets the descriptors that we inherited, such as that of `<(...)`. Our own are close-on-exec.
        child = subprocess.Popen(command, env=environment, process_group=0, close_fds=False, preexec_fn=prepare)
        terminal = _Terminal(group)
        exited = False
        try:
            group.begin(child.pid)
            terminal.open()
            if _wait_while_allowed(child, terminal, poll):
                terminal.close()  # So that Ctrl-C reaches us again.
                group.send_withheld_signals()
                exited = (child.returncode == 0 and not group.signalled) or _drain(group, child, allowed, grace_s)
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


def _drain(group: _ProcessGroup, child: subprocess.Popen[bytes], allowed: Callable[[], bool], grace_s: float) -> bool:
    """Waits for the processes that outlive their group's leader. Returns False as soon as `allowed()` is false.

    A group that has been signalled may be saving its state, so it has no time limit. Any other is terminated after
    LINGER_S. Ctrl-C terminates either kind. The leader's exit code plays no part, because scripts can turn it into
    anything.
    """
    group.interrupted = False
    note_at = time.monotonic() + STILL_RUNNING_NOTICE_S
    end_at = time.monotonic() + max(LINGER_S, grace_s)
    ended = False
    while group.is_running():
        if not allowed():
            return False
        if not ended:
            must_end = group.interrupted or (not group.signalled and time.monotonic() >= end_at)
            if must_end:
                group.end(child, grace_s)
                ended = True
                _note(f"terminated the rest of the command's process group, {group.number}")
                continue
        if time.monotonic() > note_at:
            note_at = math.inf
            _note(f"waiting for the rest of the command's process group, {group.number}; Ctrl-C terminates it")
        threading.Event().wait(4 * POLL_S)
    return True


def _note(text: str) -> None:
    with contextlib.suppress(OSError):  # stderr may be closed.
        output.note(text)


class _ProcessGroup:
    """The process group in which a child command runs, so that signals reach the command and all its descendants."""

    def __init__(self, leader_first: Collection[int]) -> None:
        self.number = 0
        self.signalled = False
        """Whether the group has had a signal from us or from the terminal, other than for job control."""
        self.interrupted = False
        """Whether SIGINT or SIGQUIT has been forwarded."""
        self.told_to_exit = False
        """Whether one of those, SIGTERM or SIGHUP has been forwarded."""
        self._early: list[int] = []
        self._leader_first = leader_first
        self._withheld: set[int] = set()

    def begin(self, number: int) -> None:
        self.number = number
        while self._early:
            self._forward(self._early.pop(0))

    def _forward(self, number: int) -> None:
        self.told_to_exit |= number in (*_KEYBOARD_SIGNALS, signal.SIGTERM, signal.SIGHUP)
        if number in self._leader_first:
            self._withheld.add(number)
        self.send(number, only_leader=number in self._leader_first)

    def send_withheld_signals(self) -> None:
        """Sends the whole group the signals that so far went only to its leader. The leader has exited, and may have
        been just a script around the real program."""
        self._leader_first = ()
        for number in sorted(self._withheld):
            self.send(number)

    def send(self, number: int, *, only_leader: bool = False) -> None:
        try:
            (os.kill if only_leader else system.signal_group)(self.number, number)
        except ProcessLookupError:
            return  # Every process in the group has exited.
        except PermissionError as error:
            _note(f"error: {signal.Signals(number).name} cannot be sent to the command: {error.strerror}")

    def is_running(self) -> bool:
        """Whether the group has a process that can be signalled, other than a zombie."""
        try:
            system.signal_group(self.number, 0)
        except (ProcessLookupError, PermissionError):
            return False
        return not system.has_only_zombies(self.number)

    def end(self, child: subprocess.Popen[bytes], grace_s: float) -> None:
        """Terminates the group that `child` leads, and waits until it is empty."""
        try:
            deadline = time.monotonic() + grace_s
            self.send(signal.SIGTERM)
            with contextlib.suppress(subprocess.TimeoutExpired):
                child.wait(grace_s)
                self.wait_until_empty(deadline)
        finally:
            self.send(signal.SIGKILL)  # Even if only zombies are left, because one may still have running threads.
            child.wait()
            self.wait_until_empty(time.monotonic() + KILLED_S)

    def wait_until_empty(self, deadline: float) -> None:
        pause = threading.Event()
        while self.is_running() and time.monotonic() < deadline:
            pause.wait(POLL_S)

    @contextlib.contextmanager
    def forwarding_signals(self) -> Iterator[None]:
        """Forwards signals to the group, except those that were ignored at startup (as under nohup)."""
        if not _in_main_thread():
            yield
            return

        def forward(number: int, _frame: Any) -> None:
            if number != signal.SIGTSTP:
                self.signalled = True
            if number in _KEYBOARD_SIGNALS:
                self.interrupted = True
            if self.number:
                self._forward(number)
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
        self._observer: subprocess.Popen[bytes] | None = None
        self._awaited = self._noted = self._last_chance = False

    def open(self) -> None:
        """Opens the terminal, if there is one, and adds the observer to the command's process group.

        The observer is an idle process whose exit status shows whether the group was signalled.
        """
        if not _in_main_thread():
            return
        with contextlib.suppress(OSError):  # There is no terminal, or no shell.
            self._file = os.open("/dev/tty", os.O_RDWR)
            # A prompt could otherwise stop the observer before its exec, which Popen waits for.
            system.signal_group(self._group.number, signal.SIGSTOP)
            try:
                self._observer = subprocess.Popen(
                    _SIGNAL_OBSERVER_COMMAND, stdin=subprocess.PIPE, env={}, process_group=self._group.number
                )
            finally:
                self._group.send(signal.SIGCONT)

    def follow(self, leader: int, allowed: Callable[[], bool]) -> None:
        """Handles job control for the child command. If it was stopped because it needs the terminal, moves it to the
        foreground as soon as we are there. If Ctrl-Z suspended it, suspends this process too."""
        if not _in_main_thread():
            return
        number = _stop_signal(leader)
        observed = _stop_signal(self._observer.pid) if self._observer else None
        if number == signal.SIGTSTP:  # SIGSTOP is left alone, because its sender also sends SIGCONT.
            self._suspend(allowed)
        elif self._awaited or number in _WANT_TERMINAL or observed in _WANT_TERMINAL:
            self._answer_prompt()
        elif self._observer and observed == signal.SIGTSTP:
            self._observer.send_signal(signal.SIGCONT)

    def _suspend(self, allowed: Callable[[], bool]) -> None:
        given = self._given
        self._take_back()
        _suspend_self(signal.SIGTSTP)
        if not allowed():
            return  # The lock was lost in the meantime. Leave the command suspended until it is killed.
        if given:
            self._hand_over()
        self._resume()

    def _answer_prompt(self) -> None:
        """Resumes a command that was stopped because it needs the terminal, unless another job has the terminal. This
        process keeps running meanwhile, because a parent such as `timeout` would neither report it as suspended nor
        resume it."""
        self._awaited = True
        if self._hand_over():
            self._resume()
        elif self._last_chance:
            self._group.send(signal.SIGKILL)
            self._awaited = False
            _note("killed the command, because it still waited for the terminal after a signal to exit")
        elif self._group.told_to_exit:  # A stopped process does not act on signals.
            self._last_chance = True
            self._resume()
        elif not self._noted:
            self._noted = True
            _note("the command is waiting for the terminal: use `fg`, or `timeout --foreground` instead of `timeout`")

    def _resume(self) -> None:
        self._awaited = False
        self._group.send(signal.SIGCONT)

    def _hand_over(self) -> bool:
        """Moves the command to the foreground if this process is in the foreground. Returns False if another job has
        the terminal."""
        with contextlib.suppress(OSError):  # The terminal was hung up.
            if self._file is not None:
                if (foreground := os.tcgetpgrp(self._file)) != os.getpgrp():
                    return foreground == self._group.number
                if self._observer is None:
                    self._group.signalled = True  # We cannot tell, and waiting is the safe choice.
                os.tcsetpgrp(self._file, self._group.number)
                self._given = True
        return True

    def close(self) -> None:
        """Takes the terminal back from the command for good, and records whether a key such as Ctrl-C has signalled the
        command's group."""
        observer = self._observer
        self._observer = None
        if observer is not None:
            observer.send_signal(signal.SIGCONT)
            try:
                observer.communicate(timeout=SIGNAL_OBSERVER_EXIT_TIMEOUT_S)
            except subprocess.TimeoutExpired:
                observer.kill()
            if observer.wait():
                self._group.signalled = True
        self._take_back()
        if self._file is not None:
            os.close(self._file)
            self._file = None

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


def _stop_signal(child: int) -> int | None:
    try:
        return system.stop_signal(child)
    except ChildProcessError:  # It has exited.
        return None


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
