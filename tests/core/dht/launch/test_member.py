"""How a member supervises its node."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from waiting import HANG_S, NEVER_S

from agi.core.dht.launch import member
from agi.core.dht.launch.messages import LaunchCommand, MemberPlace, Members

pytestmark = pytest.mark.real_time
MEMBER = """
import os, sys
from agi.core.dht.launch import supervisor
supervisor.BACKOFF_S = supervisor.POLL_S = supervisor.STOP_S = 0.01
sys.exit(supervisor.keep_running(["sh", "-c", sys.argv[1], "sh"], ["again"] if len(sys.argv) < 3 else None, os.environ))
"""
PLACES = [MemberPlace(0, "n1", "10.0.0.1:5000"), MemberPlace(1, "n2", "10.0.0.2:5000")]


def run(script: str, *more: str) -> subprocess.CompletedProcess[str]:
    source, launcher = os.pipe()
    with os.fdopen(source) as stdin, os.fdopen(launcher, "w"):
        command = [sys.executable, "-c", MEMBER, script, *more]
        return subprocess.run(command, stdin=stdin, capture_output=True, text=True, timeout=HANG_S)


def test_a_killed_node_restarts_with_extra_arguments() -> None:
    done = run('echo "begun $1"; [ -n "$1" ] || kill -9 $$; exit 7')
    assert (done.returncode, done.stdout) == (7, "begun \nbegun again\n")
    assert done.stderr.startswith("SIGKILL killed a node on ")


def test_node_that_would_lose_its_data_on_restart_is_not_restarted() -> None:
    done = run("echo begun; kill -9 $$", "no more")
    assert (done.returncode, done.stdout) == (128 + signal.SIGKILL, "begun\n")
    assert "it needs --path or a cluster of at least three nodes" in done.stderr


def test_a_node_that_hangs_after_its_launcher_is_gone_is_killed() -> None:
    command = [sys.executable, "-c", MEMBER, f"exec sleep {NEVER_S:.0f}"]
    done = subprocess.run(command, input="", capture_output=True, text=True, timeout=HANG_S)
    assert done.returncode == 128 + signal.SIGKILL
    assert "did not stop" in done.stderr
    assert "restart" not in done.stderr


def test_a_member_outlives_its_node_until_the_launch_ends() -> None:
    """The member owns the job's certificate directory, which other programs on its host still need."""
    code = """
import os, sys
from agi.core.dht.launch import supervisor
supervisor.POLL_S = 0.01
sys.exit(supervisor.keep_running(["sh", "-c", "exit 3"], None, os.environ, lambda code: print(code, flush=True)))
"""
    with subprocess.Popen([sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as running:
        assert running.stdin is not None
        assert running.stdout is not None
        assert running.stdout.readline() == b"3\n"
        assert running.poll() is None
        running.stdin.close()
        assert running.wait(HANG_S) == 3


def test_a_restarted_in_memory_node_replaces_itself() -> None:
    members = Members("c", [*PLACES, MemberPlace(2, "n3", "10.0.0.3:5000")])
    assert member.again(LaunchCommand(), PLACES[1], Members("c", PLACES)) is None  # The survivor is no majority.
    assert member.again(LaunchCommand(), PLACES[1], members) == ["--replace", "dht-1"]
    assert member.again(LaunchCommand(path=str(Path("/data"))), PLACES[1], members) == []
    assert member.again(LaunchCommand(), PLACES[0], Members("c", PLACES[:1])) is None
