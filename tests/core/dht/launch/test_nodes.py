"""How a launch handles failing members, simulated here by shell scripts."""

from __future__ import annotations

import asyncio
import os
import select
import time
from pathlib import Path
from unittest import mock

import pytest
from waiting import HANG_S, NEVER_S, blocking_until

from agi.core.dht.errors import ConfigError, DHTError, NotReady
from agi.core.dht.launch import member, nodes
from agi.core.dht.launch.hosts import LaunchPlan
from agi.core.dht.launch.messages import TERMINATED, LaunchCommand, MemberPlace, NodeFailed, Seat
from agi.core.dht.launch.nodes import LaunchedNodes

pytestmark = pytest.mark.real_time
FAILED = """echo '{"type":"failed","rank":1,"host":"n1","code":%d}'"""
PLACE = """echo '{"type":"place","rank":%d,"host":"n%d","address":"%s"}'"""
SIGNALLED = f"echo '{TERMINATED.decode()}'"
STAY = "; read members; read end"


def start(*scripts: str) -> LaunchedNodes:
    """Starts members that read their LaunchCommand and run these scripts."""
    commands = [["sh", "-c", f"read order; {script}"] for script in scripts]
    orders = [LaunchCommand(seat=Seat(rank, 0, f"n{rank}", [])) for rank in range(len(scripts))]
    return LaunchedNodes(
        LaunchPlan("on two hosts", "job", commands, orders, dict(os.environ), len(scripts)), LaunchCommand()
    )


@pytest.mark.parametrize(
    ("scripts", "kind", "error"),
    [
        (
            ["exit 3", "read end"],
            DHTError,
            "the command that starts the nodes exited with code 3: sh -c 'read order; exit 3'",
        ),
        (["exit 3"], DHTError, "no node is running on two hosts; the errors above say why"),
        ([FAILED % 11, "read end"], ConfigError, "the node on n1 exited with code 11: see its error above"),
        ([FAILED % 18, "read end"], DHTError, "the node on n1 exited with code 18: see its error above"),
        (
            [PLACE % (0, 0, "10.0.0.1:5000") + STAY, PLACE % (1, 1, "127.0.0.1:5000") + STAY],
            ConfigError,
            "n1 found only the address 127.0.0.1, which other hosts cannot reach: "
            "choose an interface or network with --network",
        ),
        (
            [PLACE % (0, 0, "127.0.0.1:1") + "; read members; " + FAILED % 20 + "; read end"],
            DHTError,
            "the node on n1 exited with code 20: see its error above",
        ),
    ],
)
def test_failing_member_aborts_the_launch(scripts: list[str], kind: type[DHTError], error: str) -> None:
    with start(*scripts) as members, pytest.raises(kind) as raised:
        asyncio.run(members.form(30))
    assert type(raised.value) is kind
    assert str(raised.value) == error


def test_launch_detects_that_all_nodes_exited_while_their_members_still_run() -> None:
    with start(f"{FAILED % 0}; read end") as members:
        members.members = [MemberPlace(1, "n1", "127.0.0.1:1")]
        asyncio.run(asyncio.wait_for(members.ended(), HANG_S))
        assert members._starters[0].poll() is None


def test_silent_hosts_are_named() -> None:
    with start("read end", "read end") as members, pytest.raises(NotReady) as raised:
        asyncio.run(members.form(0.1))
    assert str(raised.value) == "after 0.1 s, 0 of 2 nodes were started on two hosts; no response from n0, n1"


def test_login_output_of_a_host_is_forwarded(capfd: pytest.CaptureFixture[str]) -> None:
    member._send(NodeFailed(1, "n1", 1))
    message = capfd.readouterr().out
    for welcome in ("Welcome to n0\n", "Welcome to n0"):
        script = f"printf '{welcome}{message}'; read end"
        with start(script) as members, pytest.raises(DHTError, match="with code 1"):
            asyncio.run(members.form(30))
        assert capfd.readouterr().err == "Welcome to n0\n"


def test_members_that_do_not_exit_are_stopped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(nodes, "END_S", 0.1)
    monkeypatch.setattr(nodes, "STOPPED_S", 0.1)
    began = time.monotonic()
    with start(f"exec sleep {NEVER_S:.0f}", "trap '' TERM; while :; do sleep 0.01; done") as members:
        members._has_started_nodes = True
    assert time.monotonic() - began < HANG_S


@pytest.mark.parametrize("interrupted", [False, True])
def test_a_hung_login_is_killed_with_its_children(interrupted: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(nodes, "END_S", NEVER_S)
    members = start(f"sleep {2 * HANG_S:.0f} & echo; wait")
    with os.fdopen(os.dup(members._read_fd), "rb", buffering=0) as pipe:
        pipe.readline()
        if interrupted:
            monkeypatch.setattr(members, "_all_ended", mock.Mock(side_effect=[KeyboardInterrupt, True]))
            with pytest.raises(KeyboardInterrupt):
                members.end()
        else:
            members.end()
        assert members._starters[0].wait(HANG_S) < 0
        assert select.select([pipe], [], [], HANG_S)[0]
        assert pipe.read() == b""


@pytest.fixture
def jobs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Puts the test into Slurm job 7. A fake `squeue` prints the returned file, and then creates `jobs.asked`."""
    (tmp_path / "squeue").write_text(f"#!/bin/sh\ncd '{tmp_path}'; cat jobs; touch jobs.asked\n")
    (tmp_path / "squeue").chmod(0o700)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    for name in ("SIGNAL_WAIT_S", "ASK_AGAIN_S"):
        monkeypatch.setattr(nodes, name, 0)
    return tmp_path / "jobs"


@pytest.mark.parametrize(
    ("before", "after"), [("7 RUNNING", "7 COMPLETING"), ("17 TIMEOUT\n7 RUNNING", "7 TIMEOUT"), ("", "7 CANCELLED")]
)
def test_signalled_nodes_stop_only_once_their_slurm_job_ends(jobs: Path, before: str, after: str) -> None:
    jobs.write_text(before)
    with start(f"{SIGNALLED}; read end; exit 0") as members:
        members.members = [MemberPlace(0, "n0", "127.0.0.1:1")]
        blocking_until(lambda: members.has_job_ended() or jobs.with_suffix(".asked").exists())
        assert not members.has_job_ended()
        jobs.write_text(after)
        asyncio.run(asyncio.wait_for(members.ended(), HANG_S))
        assert members.has_job_ended()
    assert members._starters[0].returncode == 0


def test_a_slurm_job_that_ends_while_the_nodes_start_is_noticed(jobs: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    jobs.write_text("7 COMPLETING")
    monkeypatch.setattr(nodes, "wait_ready", mock.AsyncMock())
    with start(f"{SIGNALLED}; {PLACE % (0, 0, '127.0.0.1:1')}{STAY}") as members:
        asyncio.run(members.form(HANG_S))
        assert members.has_job_ended()
