"""lock, lock status and --fence on three real nodes."""

from __future__ import annotations

import contextlib
import os
import select
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import msgspec
import pytest
from waiting import HANG_S, NEVER_S, blocking_until

from agi.core.dht import SyncDHTClient, system
from agi.core.dht.cli import subprocesses
from agi.core.dht.cli.output import exact
from agi.core.dht.client.api.locks import Lock

SHOW = "import os; print(os.environ['AGI_DHT_LOCK_NAME'], os.environ['AGI_DHT_LOCK_TOKEN'])"


def python(program: str) -> list[str]:
    return ["--", sys.executable, "-c", program]


def default_signals() -> None:
    """The tests may run under nohup or in the background, where these signals are ignored."""
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT):
        signal.signal(number, signal.SIG_DFL)


@contextlib.contextmanager
def background(helpers: Any, cluster: Any, *arguments: str) -> Any:
    child = subprocess.Popen(
        helpers.command(*arguments),
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env=helpers.unmeasured(cluster.connect),
        preexec_fn=default_signals,
    )
    try:
        yield child
    finally:
        child.kill()
        with contextlib.suppress(subprocess.TimeoutExpired):  # A surviving child may keep the pipes open.
            child.communicate(timeout=5)
        child.__exit__(None, None, None)


def test_lock_runs_the_command_and_returns_its_exit_code(dht: Any, helpers: Any, cluster: Any) -> None:
    ended = helpers.process(cluster.connect, "lock", "c:1", *python(SHOW))
    name, token = ended.text.split()
    assert ended.code == 0
    assert name == "c:1"
    assert int(token) > 0
    assert ended.err == ""
    again = helpers.process(cluster.connect, "lock", "c:1", "--json", *python(SHOW + "; raise SystemExit(42)"))
    later = int(again.text.split()[1])
    assert later > int(token)
    assert again.code == 42
    assert msgspec.json.decode(again.err) == {"name": "c:1", **exact("token", later), "exit_code": 42, "lost": False}
    ended = helpers.process(cluster.connect, "lock", "c:1", *python("import os; os.kill(os.getpid(), 9)"))
    assert ended.code == 128 + 9
    assert dht("lock", "c:1", "--", "/no/such/program").code == 127
    assert dht("lock", "c:1", "--", "/").code == 126
    shown = dht("lock", "status", "c:1")
    assert shown.code == 0
    assert shown.text.startswith("free, last token ")


def test_lock_status_shows_the_holder(dht: Any, cluster: Any) -> None:
    missing = dht("lock", "status", "c:none")
    assert missing.code == 3
    assert missing.out == b""
    assert missing.err == "not found: no lock 'c:none'\n"
    with SyncDHTClient() as client:
        client.connect(cluster.cluster.addresses)
        with client.lock("c:2", ttl=20) as lock:
            status = dht("lock", "status", "c:2", "--json").json
            assert status.pop("holder").split(":")[1] == str(os.getpid())
            assert status.pop("version") == int(status.pop("version_text")) >= lock.token
            assert status == {"name": "c:2", "held": True, **exact("token", lock.token), "lease_seconds": 20}
            assert f"token {lock.token}, lease 20 s" in dht("lock", "status", "c:2").text
            refused = dht("lock", "c:2", "--timeout", "0", "--", "true")
            assert refused.code == 30
            assert refused.err.startswith("error: the lock 'c:2' was held by another")
            told = dht("lock", "c:2", "--timeout", "0", "--json", "--", "true")
            shown, error = told.err.splitlines()
            assert msgspec.json.decode(shown) == {"name": "c:2", **exact("token", None), "exit_code": 30, "lost": False}
            assert told.code == 30
            assert told.out == b""
            assert error.startswith("error: the lock 'c:2'")
        assert not dht("lock", "status", "c:2", "--json").json["held"]


def test_fence_rejects_a_former_holder(dht: Any) -> None:
    assert dht("put", "c:k", "new", "--fence", "c:3:9").code == 0
    refused = dht("put", "c:k", "old", "--fence", "c:3:8")
    assert refused.code == 28
    assert refused.out == b""
    assert dht("delete", "c:k", "--fence", "c:3:8").code == 28
    assert dht("put", "c:k", "old", "--fence", "other:99").code == 10
    assert dht("get", "c:k").out == b"new"
    assert dht("get", "c:k", "--fence", "c:3:8").code == 28
    assert dht("get", "c:k", "--fence", "c:3:x").code == 10
    version = dht("get", "c:k", "--json").json["version"]
    read = dht("get", "c:k", "--fence", "c:3:10", "--json").json
    assert (read["value"], read["version"]) == ("new", version)
    assert dht("put", "c:k", "late", "--fence", "c:3:9").code == 28
    assert dht("put", "c:k", "next", "--fence", "c:3:10", "--if-version", str(version)).code == 0
    assert dht("delete", "c:k", "--fence", "c:3:10").code == 0
    assert dht("get", "c:k", "--fence", "c:3:10").code == 3
    assert dht("put", "c:k", "old", "--fence", "c:3:8").code == 28
    for wrong in ("c:3", "c:3:", ":9", "c:3:-1", "c:3:0", "c:3:" + "9" * 30, ""):
        assert dht("put", "c:k", "x", "--fence", wrong).code == 10, wrong
    assert dht("delete", "c:k", "c:l", "--fence", "c:3:9").code == 2


def test_invalid_arguments_run_nothing(dht: Any, tmp_path: Path) -> None:
    made = tmp_path / "made"
    for arguments in (["--ttl", "0"], ["--ttl", "-1"], ["--ttl", "nan"], ["--timeout", "-1"], ["--grace", "nan"]):
        assert dht("lock", "c:4", *arguments, "--", "touch", str(made)).code == 10, arguments
    assert dht("lock", "", "--", "touch", str(made)).code == 10
    assert dht("lock", "c:4").code == dht("lock", "c:4", "--").code == 2
    assert not made.exists()
    assert dht("lock", "status", "c:4").code == 3


def test_status_is_treated_as_a_lock_name_only_if_a_command_follows(dht: Any) -> None:
    missing = dht("lock", "status", "c:nobody")
    assert missing.code == 3
    assert missing.err == "not found: no lock 'c:nobody'\n"
    assert dht("lock", "status", "status").code == 3
    assert dht("lock", "status", "--", "false").code == 1
    assert dht("lock", "status", "status").text.startswith("free, last token ")
    assert dht("lock", "status").code == 2


def test_list_shows_only_the_held_locks(dht: Any, cluster: Any) -> None:
    with SyncDHTClient() as client:
        client.connect(cluster.cluster.addresses)
        client.put("lock:listed:foreign", b"not a lock")
        with client.lock("listed:free"):
            pass
        with client.lock("listed:held", ttl=600) as held, client.lock("unlisted", ttl=600):
            (row,) = dht("lock", "list", "listed:", "--json").lines
            assert (row["name"], row["token_text"], row["lease_seconds"]) == ("listed:held", str(held.token), 600)
            assert f"listed:held\t{row['holder']}\ttoken {held.token}\tlease 600 s" in dht("lock", "list").text
    assert dht("lock", "list", "listed:") == (0, b"", "")
    assert dht("lock", "list", "--", "false").code == 1, "with a command, it is the name of a lock"


@pytest.mark.parametrize(
    "arguments",
    [["NAME", "touch", "MADE"], ["NAME", "touch", "--", "MADE"], ["NAME", "--ttl", "5", "touch", "MADE"],
     ["--", "NAME", "touch", "MADE"], ["--ttl", "5", "status", "touch", "MADE"],
     ["status", "touch", "--", "MADE"]],
)  # fmt: skip
def test_a_command_must_follow_the_double_dash(dht: Any, tmp_path: Path, arguments: list[str]) -> None:
    made = tmp_path / "made"
    stands_for = {"NAME": "c:dashes", "MADE": str(made)}
    refused = dht("lock", *(stands_for.get(argument, argument) for argument in arguments))
    assert refused.code == 2
    assert "agi-dht lock NAME -- COMMAND" in refused.err
    assert refused.out == b""
    assert not made.exists()
    assert dht("lock", "status", "c:dashes").code == 3


def test_everything_after_the_double_dash_is_the_command(dht: Any) -> None:
    assert dht("lock", "c:8", "--", "sh", "-c", 'test "$*" = "-- --ttl x"', "sh", "--", "--ttl", "x").code == 0


def test_commands_under_one_lock_never_overlap(helpers: Any, cluster: Any, tmp_path: Path) -> None:
    log = tmp_path / "log"
    program = f"import time; f = open({str(log)!r}, 'a', 1); f.write('in\\n'); time.sleep(0.1); f.write('out\\n')"
    with contextlib.ExitStack() as stack:
        children = [
            stack.enter_context(background(helpers, cluster, "lock", "c:5", *python(program))) for _ in range(4)
        ]
        assert [child.wait(HANG_S) for child in children] == [0] * 4
    assert log.read_text().split() == ["in", "out"] * 4


def test_a_single_attempt_acquires_the_lock_of_a_killed_holder(dht: Any, helpers: Any, cluster: Any) -> None:
    run = python("import os, time; print(os.getpid(), flush=True); time.sleep(60)")
    with background(helpers, cluster, "lock", "c:cron", "--ttl", "2", *run) as child:
        orphan = int(child.stdout.readline())
        child.kill()
        child.wait(HANG_S)
        os.kill(orphan, signal.SIGKILL)

    def attempt() -> bool:
        code = dht("lock", "c:cron", "--ttl", "2", "--timeout", "0", "--", "true").code
        assert code in (0, 30)
        return code == 0

    blocking_until(attempt)


def test_signal_terminates_the_command_and_releases_the_lock(dht: Any, helpers: Any, cluster: Any) -> None:
    program = "import time; print('ready', flush=True); time.sleep(60)"
    with background(helpers, cluster, "lock", "c:6", "--ttl", "60", *python(program)) as child:
        assert child.stdout.readline() == b"ready\n"
        child.send_signal(signal.SIGTERM)
        assert child.wait(HANG_S) == 128 + signal.SIGTERM
    assert dht("lock", "c:6", "--timeout", "0", "--", "true").code == 0


@pytest.mark.parametrize("stubborn", [False, True])
def test_lost_lock_terminates_the_command(
    dht: Any, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, stubborn: bool
) -> None:
    """The lock is lost only after the command has started, because it cannot ignore a signal before then."""
    runs = tmp_path / "runs"
    monkeypatch.setattr(Lock, "held", property(lambda lock: not runs.exists()))
    ignore = "signal.signal(signal.SIGTERM, signal.SIG_IGN);" if stubborn else ""
    program = f"import signal, time; {ignore} open({str(runs)!r}, 'w').close(); time.sleep({NEVER_S})"
    with mock.patch.object(subprocesses, "run", wraps=subprocesses.run) as run:
        ended = dht("lock", f"c:7{stubborn}", "--grace", "0.5", "--json", *python(program))
    took_s = time.time() - runs.stat().st_mtime
    assert ended.code == 29
    assert "was lost, so the command was terminated" in ended.err
    assert took_s < HANG_S
    assert not stubborn or took_s >= 0.5
    assert run.call_args.args[3] == 0.5
    assert '"exit_code":29,"lost":true' in ended.err


@pytest.mark.parametrize("stubborn", [False, True])
def test_lost_lock_terminates_the_children_of_the_command(helpers: Any, tmp_path: Path, stubborn: bool) -> None:
    """All nodes freeze while a script's child holds our stdout open and writes until it is killed."""
    ignore = "signal.signal(signal.SIGTERM, signal.SIG_IGN);" if stubborn else ""
    log = tmp_path / "log"
    script = tmp_path / "work.sh"
    program = f"""import os, signal, sys, time; {ignore}
print(os.getpid(), flush=True)
while True: open({str(log)!r}, "a").write("x"); time.sleep(0.01)"""
    script.write_text(f"#!/bin/bash\n{shlex.quote(sys.executable)} -c {shlex.quote(program)}\necho on\n")
    script.chmod(0o755)
    with helpers.local_cluster(3, tmp_path) as started:
        nodes = [node.process.pid for node in started.cluster.nodes]
        options = ["--ttl", "2", "--grace", "0.3"]
        with background(helpers, started, "lock", "c:lost", *options, "--", str(script)) as child:
            pid = int(child.stdout.readline())
            try:
                for node in nodes:
                    os.kill(node, signal.SIGSTOP)
                # Returns once every process that could write to the pipe has exited.
                out, err = child.communicate(timeout=HANG_S)
                assert child.returncode == 29
                assert b"was lost, so the command was terminated" in err
                assert out == b""
                assert state(pid) in "Z"
                assert log.stat().st_size
            finally:
                for node in nodes:
                    os.kill(node, signal.SIGCONT)
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)


def test_a_lost_lock_terminates_the_command_even_if_stderr_is_unread(dht: Any, helpers: Any, cluster: Any) -> None:
    """agi-dht is suspended until another process holds the lock."""
    run = python("import os, time; print(os.getpid(), flush=True); time.sleep(60)")
    with background(helpers, cluster, "lock", "c:unread", "--ttl", "1", *run) as child:
        pid = int(child.stdout.readline())
        try:
            child.stderr.close()
            child.send_signal(signal.SIGSTOP)
            assert dht("lock", "c:unread", "--", "true").code == 0
            child.send_signal(signal.SIGCONT)
            assert child.wait(HANG_S) != 0
            assert state(pid) in "Z"
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)


@pytest.mark.parametrize("stubborn", [False, True])
def test_any_failure_terminates_the_whole_process_group(tmp_path: Path, stubborn: bool) -> None:
    started = tmp_path / "pid"
    ignore = "signal.signal(signal.SIGTERM, signal.SIG_IGN);" if stubborn else ""
    program = f"""import os, pathlib, signal, time; {ignore}
pathlib.Path({str(started)!r}).write_text(str(os.getpid()) + ";"); time.sleep(60)"""

    def allowed() -> bool:
        if started.exists() and started.read_text().endswith(";"):
            raise ValueError
        return True

    script = f"{shlex.quote(sys.executable)} -c {shlex.quote(program)}; exit 3"
    with pytest.raises(ValueError):
        subprocesses.run(["sh", "-c", script], os.environ, allowed, 0.2)
    assert state(int(started.read_text()[:-1])) in "Z"


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1])
def test_signal_is_forwarded_to_the_children_of_the_command(helpers: Any, cluster: Any, number: int) -> None:
    """The signal is sent to us alone, while a script waits for its program in the foreground."""
    # It sleeps in steps, because Python would sleep through a signal that arrives just before the system call.
    program = "import time; print('ready', flush=True); [time.sleep(0.1) for _ in range(900)]"
    script = f"{shlex.quote(sys.executable)} -c {shlex.quote(program)}; exit 3"
    with background(helpers, cluster, "lock", "c:9", "--", "sh", "-c", script) as child:
        assert child.stdout.readline() == b"ready\n"
        child.send_signal(number)
        assert child.communicate(timeout=HANG_S)[0] == b""
        assert child.returncode == 128 + number


def test_a_killed_script_keeps_the_lock_until_its_program_has_exited(tmp_path: Path) -> None:
    saved = tmp_path / "saved"
    result = subprocesses.run(["sh", "-c", f"(sleep 0.3; touch {saved}) & kill $$"], os.environ, lambda: True, 1.0)
    assert result == (-signal.SIGTERM, True)
    assert saved.exists()


@pytest.mark.parametrize(("name", "code"), [("TERM", 143), ("TERM", 0), ("USR1", 0), ("USR2", 1)])
def test_a_script_with_a_trap_keeps_the_lock_until_its_program_has_exited(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, code: int
) -> None:
    monkeypatch.setattr(subprocesses, "LINGER_S", 0.0)
    saved = tmp_path / "saved"
    program = f"trap '' {name}; kill -{name} {os.getpid()}; sleep 0.3; touch {saved}"
    script = f"trap 'exit {code}' {name}; ({program}) & while :; do sleep 0.05; done"
    result = subprocesses.run(["sh", "-c", script], os.environ, lambda: True, 0.0)
    assert result == (code, True)
    assert saved.exists()


@pytest.mark.parametrize(
    ("ending", "linger_s", "code"),
    [
        ("kill -KILL $$", 0.1, -signal.SIGKILL),
        ("exit 137", 0.1, 137),
        ("exit 2", 0.1, 2),
        ("kill -TERM $$", 0.1, -signal.SIGTERM),
        ("trap 'exit 1' INT; us=$PPID; (while sleep 0.2; do kill -INT $us; done) & wait", 60, 1),
    ],
    ids=["crash", "crash in a script", "crash in make", "only the leader is signalled", "Ctrl-C again"],
)
def test_orphans_cannot_keep_the_lock_for_ever(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, ending: str, linger_s: float, code: int
) -> None:
    monkeypatch.setattr(subprocesses, "LINGER_S", linger_s)
    monkeypatch.setattr(subprocesses, "KILLED_S", 0.1)
    pid = tmp_path / "pid"
    deadline = time.monotonic() + HANG_S
    script = f"trap '' INT; sleep {NEVER_S:.0f} & echo $! > {pid}; {ending}"
    before = signal.signal(signal.SIGINT, lambda *_: None)  # The tests may run with SIGINT ignored.
    try:
        result = subprocesses.run(["sh", "-c", script], os.environ, lambda: time.monotonic() < deadline, 0.1)
    finally:
        signal.signal(signal.SIGINT, before)
    assert result == (code, True)
    assert state(int(pid.read_text())) in "Z"


def test_a_signal_during_the_wait_lifts_its_time_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(subprocesses, "LINGER_S", 0.0)
    saved = tmp_path / "saved"
    is_running = subprocesses._ProcessGroup.is_running
    numbers = [signal.SIGTERM]

    def signal_once(group: Any) -> bool:
        if numbers:
            signal.raise_signal(numbers.pop())
        return is_running(group)

    monkeypatch.setattr(subprocesses._ProcessGroup, "is_running", signal_once)
    script = f"trap '' TERM; (sleep 0.3; touch {saved}) & exit 1"
    assert subprocesses.run(["sh", "-c", script], os.environ, lambda: True, 0.0) == (1, True)
    assert saved.exists()


def test_a_command_that_ends_normally_may_leave_a_process_behind(tmp_path: Path) -> None:
    noted = tmp_path / "pid"
    assert subprocesses.run(["sh", "-c", f"sleep 60 & echo $! > {noted}"], os.environ, lambda: True, 0.1) == (0, True)
    pid = int(noted.read_text())
    assert state(pid) not in "Z"
    os.kill(pid, signal.SIGKILL)


def test_the_command_gets_the_inherited_descriptors_and_no_others(helpers: Any, cluster: Any) -> None:
    program = "import os; print(*(n for n in range(3, 256) if os.path.exists(f'/dev/fd/{n}')))"
    command = ["sh", "-c", 'exec "$@" 7</dev/null', "sh", *helpers.command("lock", "c:descriptors", *python(program))]
    assert subprocess.check_output(command, env=helpers.unmeasured(cluster.connect), timeout=HANG_S) == b"7\n"


def test_ignored_signals_are_not_forwarded(helpers: Any, cluster: Any) -> None:
    """This is the case under nohup."""
    program = "import sys; print('ready', flush=True); sys.stdin.readline(); print('done', flush=True)"
    told = subprocess.Popen(
        ["/bin/sh", "-c", 'trap "" HUP; exec "$@"', "sh", *helpers.command("lock", "c:10", *python(program))],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        env=helpers.unmeasured(cluster.connect),
    )
    with told as child:
        assert child.stdin is not None
        assert child.stdout is not None
        assert child.stdout.readline() == b"ready\n"
        child.send_signal(signal.SIGHUP)
        assert child.communicate(b"\n", timeout=HANG_S)[0] == b"done\n"
        assert child.returncode == 0


# --- at a terminal

SHELL = """
import os, signal, subprocess, sys
signal.signal(signal.SIGTTOU, signal.SIG_IGN)
def foreground(group): os.tcsetpgrp(0, group)
job = subprocess.Popen(sys.argv[1:], process_group=0, preexec_fn=lambda: signal.signal(signal.SIGTTOU, signal.SIG_DFL))
foreground(job.pid)
while True:
    _, status = os.waitpid(job.pid, os.WUNTRACED)
    taken = os.tcgetpgrp(0) == job.pid
    foreground(os.getpgrp())
    if not os.WIFSTOPPED(status):
        break
    print("stopped, and has the terminal:", taken, flush=True)
    sys.stdin.readline()
    foreground(job.pid)
    os.killpg(job.pid, signal.SIGCONT)
print("ended with", os.waitstatus_to_exitcode(status), flush=True)
"""
"""Runs a job in the foreground, as a shell does. If the job stops, a line from the terminal continues it."""
SESSION = "import fcntl, os, sys, termios; fcntl.ioctl(0, termios.TIOCSCTTY, 0); os.execv(sys.argv[1], sys.argv[1:])"


class Terminal:
    """A pseudo-terminal on which that shell runs our command. Tests type into it and read its output."""

    def __init__(self, environment: dict[str, str], command: list[str]) -> None:
        self._typed, there = os.openpty()
        self.process = subprocess.Popen(
            [sys.executable, "-c", SESSION, sys.executable, "-c", SHELL, *command],
            stdin=there,
            stdout=there,
            stderr=there,
            start_new_session=True,
            env=environment,
        )
        os.close(there)
        self._shown = b""

    def type(self, what: bytes) -> None:
        os.write(self._typed, what)

    def shows(self, what: bytes) -> bytes:
        """Waits for a text, and returns the rest of its line."""
        while b"\n" not in self._shown.partition(what)[2]:
            ready, _, _ = select.select([self._typed], [], [], HANG_S)
            assert ready, self._shown
            try:
                self._shown += os.read(self._typed, 4096)
            except OSError:  # No process has the terminal open any more.
                raise AssertionError(self._shown) from None
        rest, _, self._shown = self._shown.partition(what)[2].partition(b"\n")
        return rest.strip()

    def close(self) -> None:
        """Ends the whole session, because a hang-up would leave the processes that are stopped or ignore it."""
        for pid in map(int, subprocess.check_output(["ps", "-A", "-o", "pid="], timeout=HANG_S).split()):
            with contextlib.suppress(ProcessLookupError, PermissionError):
                if os.getsid(pid) == self.process.pid:
                    os.kill(pid, signal.SIGKILL)
        self.process.kill()
        self.process.wait()
        os.close(self._typed)


@pytest.fixture
def terminal(helpers: Any, cluster: Any) -> Iterator[Callable[[list[str]], Terminal]]:
    with contextlib.ExitStack() as stack:
        yield lambda command: stack.enter_context(
            contextlib.closing(Terminal(helpers.unmeasured(cluster.connect), command))
        )


def test_terminal_is_handed_to_the_command_and_restored_afterwards(terminal: Any, helpers: Any) -> None:
    ours = shlex.join(helpers.command("lock", "c:11", "--", "sh", "-c", "read line; echo command: $line"))
    shown = terminal(["sh", "-c", f"{ours}; read line; echo script: $line"])
    shown.type(b"one\n")
    assert shown.shows(b"command: ") == b"one"
    shown.type(b"two\n")
    assert shown.shows(b"script: ") == b"two"
    assert shown.shows(b"ended with ") == b"0"


CTRL_C = b"\x03"
CTRL_Z = b"\x1a"
READ = {"it never reads": "", "it has read": "sys.stdin.readline();"}
"""Whether the command has the terminal."""
SLEEP = "[time.sleep(0.05) for _ in range(1200)]"
"""A signal that arrives just as a sleep begins does not interrupt it, so sleep in short steps."""


@pytest.mark.parametrize("read", READ.values(), ids=READ.keys())
def test_ctrl_c_interrupts_the_command(terminal: Any, helpers: Any, read: str) -> None:
    program = f"import os, sys, time; {read} print('ready', os.getpid(), flush=True); {SLEEP}"
    shown = terminal(helpers.command("lock", "c:12", *python(program)))
    shown.type(b"\n")
    pid = int(shown.shows(b"ready "))
    shown.type(CTRL_C)
    assert shown.shows(b"ended with ") == b"%d" % (128 + signal.SIGINT)
    assert state(pid) in "Z"


RUN = """
import os, sys
from agi.core.dht.cli import subprocesses
subprocesses.STILL_RUNNING_NOTICE_S = 0
print("returned:", subprocesses.run(["sh", "-c", sys.argv[1]], os.environ, lambda: True, 1.0).code, flush=True)
sys.stdin.read()  # The end of the session could hang up the processes that are left.
"""


@pytest.mark.parametrize("interrupted", [False, True])
def test_after_a_prompt_the_group_is_awaited_only_if_it_was_interrupted(terminal: Any, interrupted: bool) -> None:
    script = "read x; trap '' INT; sleep 60 & trap 'exit 0' INT; echo ready $!; read x; exit 0"
    shown = terminal([sys.executable, "-c", RUN, script])
    shown.type(b"\n")
    pid = int(shown.shows(b"ready "))
    try:
        if interrupted:
            shown.type(CTRL_C + b"\n")
            shown.shows(b"waiting for the rest")
            assert state(pid) not in "Z"
            shown.type(CTRL_C)
            shown.shows(b"terminated the rest")
        else:
            shown.type(b"\n")
        assert shown.shows(b"returned: ") == b"0"
        assert (state(pid) in "Z") == interrupted
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


def test_a_prompt_works_behind_a_wrapper_that_never_stops(terminal: Any) -> None:
    """`timeout` is such a wrapper."""
    program = "import signal; signal.signal(signal.SIGTTIN, signal.SIG_DFL); print('got', input())"
    shown = terminal([sys.executable, "-c", RUN, f"trap '' TTIN; {shlex.join(python(program)[1:])}; exit 3"])
    shown.type(b"one\n")
    assert shown.shows(b"got ") == b"one"
    assert shown.shows(b"returned: ") == b"3"


IN_BACKGROUND = """
import os, signal, subprocess, sys
job = subprocess.Popen(sys.argv[1:], process_group=0)
signal.signal(signal.SIGTTOU, signal.SIG_IGN)
os.tcsetpgrp(0, job.pid) if input() == "fg" else job.terminate()
job.wait()
"""


@pytest.mark.parametrize(
    ("trap", "action", "code"),
    [("-", b"fg", 0), ("-", b"kill", -signal.SIGTERM), ("'exit 7'", b"kill", 7), ("''", b"kill", -signal.SIGKILL)],
)
def test_a_prompt_in_the_background_is_reported_and_can_be_ended(
    terminal: Any, trap: str, action: bytes, code: int
) -> None:
    script = f"trap {trap} TERM; read x; exit 0"
    shown = terminal([sys.executable, "-c", IN_BACKGROUND, sys.executable, "-c", RUN, script])
    shown.shows(b"is waiting for the terminal")
    shown.type(action + b"\n\n")
    assert shown.shows(b"returned: ") == b"%d" % code


@pytest.mark.parametrize("read", READ.values(), ids=READ.keys())
def test_ctrl_z_suspends_the_command_and_the_cli_until_resumed(terminal: Any, helpers: Any, read: str) -> None:
    program = f"""import os, sys, time; {read}
print("ready", os.getpid(), flush=True)
time.sleep(1e-3 if {bool(read)} else 60)
print("read", sys.stdin.readline(), flush=True); {SLEEP}"""
    shown = terminal(helpers.command("lock", "c:13", "--ttl", "60", *python(program)))
    shown.type(b"\n")
    pid = int(shown.shows(b"ready "))
    shown.type(CTRL_Z)
    assert shown.shows(b"has the terminal: ") == b"True"
    assert state(pid) == "T"
    shown.type(b"\n")
    helpers.until(lambda: state(pid) == "S")
    if read:
        shown.type(b"more\n")
        assert shown.shows(b"read ") == b"more"
    shown.type(CTRL_C)
    assert shown.shows(b"ended with ") == b"%d" % (128 + signal.SIGINT)


def test_a_suspended_command_is_not_resumed_after_losing_its_lock(
    terminal: Any, helpers: Any, dht: Any, tmp_path: Path
) -> None:
    log = tmp_path / "log"
    program = f"""import os, time; print("ready", os.getpid(), flush=True)
while True: open({str(log)!r}, "a").write("x"); time.sleep(0.01)"""
    shown = terminal(helpers.command("lock", "c:14", "--ttl", "1", *python(program)))
    pid = int(shown.shows(b"ready "))
    helpers.until(log.exists)
    shown.type(CTRL_Z)
    shown.shows(b"has the terminal: ")
    written = log.stat().st_size
    assert dht("lock", "c:14", "--", "true").code == 0
    shown.type(b"\n")
    shown.shows(b"was lost, so the command was terminated")
    assert shown.shows(b"ended with ") == b"29"
    assert state(pid) in "Z"
    assert log.stat().st_size == written


def state(pid: int) -> str:
    """Returns a process's state letter (T stopped, S sleeping, Z zombie), or nothing if it does not exist."""
    if system.NAME != "Linux":
        return subprocess.run(["ps", "-o", "stat=", "-p", str(pid)], capture_output=True, text=True).stdout.strip()[:1]
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except (FileNotFoundError, ProcessLookupError):
        return ""
