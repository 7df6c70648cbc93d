"""A short chaos run (design/testing.md): real processes under faults keep all acknowledged writes, and leave nothing
behind."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import os
import signal
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from process_harness import environment
from waiting import until

from agi.core.dht.testing.history import Function, OperationHistory
from agi.core.dht.testing.linearizability import Verdict, check
from lab.chaos import network, run
from lab.chaos.auditor import PromiseKind
from lab.chaos.plan import EACH, MEMBERS, NAMESPACES, ChaosFault, each

SECONDS = 8
SEED = 14193
"""The plan of this seed has several faults in a short time. With namespaces it cuts links, freezes a holder of a lock,
sets a clock an hour off, and ends in a power loss of all nodes. On the loopback it has a kill, a freeze and a frozen
holder."""
HAD = {ChaosFault.PARTITION, ChaosFault.POWER_LOSS_ALL, ChaosFault.SKEW, ChaosFault.HOLDER_FREEZE}
"""The faults of that plan. The run of each single fault leaves them out."""
RUN_TIMEOUT_S = 110.0


@pytest.fixture(scope="module")
def form() -> list[str]:
    """The options of the run. It uses namespaces if the machine allows them."""
    return ["--no-network"] if network.obstacle() else []


@asynccontextmanager
async def running(folder: Path, *arguments: object) -> AsyncIterator[asyncio.subprocess.Process]:
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "lab.chaos"),
        *map(str, arguments),
        env=environment(TMPDIR=str(folder)),
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    try:
        yield process
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()


def left(folder: Path) -> list[str]:
    """A run's files, and the processes and loop devices that reference its directory."""
    found = [str(path) for path in folder.glob("dht-chaos-*")]
    for path in Path("/sys/block").glob("loop*/loop/backing_file"):
        with contextlib.suppress(OSError):  # The device is just being released.
            image = path.read_text()
            if str(folder) in image:
                found.append(f"{path}: {image}")
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        try:
            words = path.read_bytes()
        except OSError:
            continue  # The process has ended meanwhile.
        if int(path.parent.name) != os.getpid() and os.fsencode(folder / "dht-chaos-") in words:
            found.append(words.replace(b"\0", b" ").decode())
    return found


async def left_after_standby(folder: Path) -> list[str]:
    """Like `left`, once the local node of the restored snapshot has had time to end its standby."""
    with contextlib.suppress(TimeoutError):
        await until(lambda: not any(".local_mode " in each for each in left(folder)), every_s=0.05)
    return left(folder)


@pytest.mark.long
async def test_nothing_is_lost_under_faults(tmp_path: Path, form: list[str]) -> None:
    reports = tmp_path / "reports"
    words = ["--nodes", 5, "--seconds", SECONDS, "--seed", SEED, "--report", reports, "--without", ",".join(MEMBERS)]
    async with running(tmp_path, *words, *form) as process:
        async with asyncio.timeout(2 * RUN_TIMEOUT_S):
            said, _ = await process.communicate()
    assert process.returncode == 0, said.decode()
    assert "nothing was violated" in said.decode()
    assert (reports / "5-nodes.txt").read_text().strip() in said.decode()
    lines: list[dict[str, Any]] = [json.loads(line) for line in (reports / "5-nodes.jsonl").read_text().splitlines()]
    summary = lines[-1]
    assert summary["line"] == "summary"
    assert summary["violations"] == {kind.value: 0 for kind in PromiseKind}
    assert summary["acknowledged"] > 100
    assert summary["keys_checked"] > 50
    assert summary["reads_judged"] > 20
    assert len(summary["faults"]) >= 2
    assert sum(line["line"] == "fault" for line in lines) >= sum(summary["faults"].values())
    lacking = {fault for names in summary["not_possible"] for fault in names.split(", ")}
    assert lacking <= NAMESPACES
    if not lacking:
        assert HAD - {ChaosFault.HOLDER_FREEZE} <= set(summary["faults"])

    history = OperationHistory.read(reports / "5-nodes.history.jsonl")
    assert check(history.operations).verdict is Verdict.LINEARIZABLE
    done = {str(operation.f): 0 for operation in history.operations}
    for operation in history.operations:
        done[operation.f] += operation.outcome == "ok"
    wanted = {Function.READ, Function.WRITE, Function.CAS, Function.INCR, Function.LOCK, Function.FENCED_WRITE}
    assert all(done.get(function, 0) > 0 for function in wanted), done
    assert await left_after_standby(tmp_path) == []


@pytest.mark.long
@pytest.mark.timeout(5 * RUN_TIMEOUT_S)
async def test_each_fault_happens_and_is_survived(tmp_path: Path, form: list[str]) -> None:
    reports = tmp_path / "reports"
    words = ["--nodes", 3, "--each", "--seconds", 1, "--seed", SEED, "--report", reports, "--without", ",".join(HAD)]
    async with running(tmp_path, *words, *form) as process:
        async with asyncio.timeout(4 * RUN_TIMEOUT_S):
            said, _ = await process.communicate()
    assert process.returncode == 0, said.decode()
    lines: list[dict[str, Any]] = [json.loads(line) for line in (reports / "3-nodes.jsonl").read_text().splitlines()]
    assert lines[-1]["violations"] == {kind.value: 0 for kind in PromiseKind}
    lacking = {fault for names in lines[-1]["not_possible"] for fault in names.split(", ")}
    assert lacking <= NAMESPACES
    ends = {line["kind"]: line["outcome"] for line in lines if line["line"] == "fault"}
    wanted = dict.fromkeys((fault.value for fault in set(ChaosFault) - HAD - lacking), "undone")
    assert ends == wanted | {ChaosFault.JOIN: "joined", ChaosFault.LEAVE: "left"}, said.decode()
    assert await left_after_standby(tmp_path) == []


def test_each_fault_is_in_the_plan_once() -> None:
    assert sorted(fault for lane in EACH for fault in lane) == sorted(ChaosFault)
    steps = [step for lane in each(without=MEMBERS).values() for step in lane]
    assert {step.fault for step in steps} == set(ChaosFault) - MEMBERS
    assert len(steps) == len(ChaosFault) - len(MEMBERS)
    assert all(step.lasts_s for step in steps)


@pytest.mark.parametrize(
    ("codes", "worst"), [([0, 0], 0), ([1, 0], 1), ([0, 2], 2), ([run.STOPPED], run.STOPPED)], ids=str
)
def test_sizes_run_one_after_the_other(monkeypatch: pytest.MonkeyPatch, codes: list[int], worst: int) -> None:
    asked: list[int] = []

    def one(given: argparse.Namespace, size: int) -> int:
        asked.append(size)
        return codes[len(asked) - 1]

    monkeypatch.setattr(run, "_one", one)
    assert run.main(["--no-network", "--seed", "1"]) == worst
    assert asked == [3, 5][: len(codes)]


@pytest.mark.long
@pytest.mark.parametrize("how", [signal.SIGINT, signal.SIGKILL])
async def test_a_run_that_is_stopped_leaves_nothing(tmp_path: Path, form: list[str], how: signal.Signals) -> None:
    async with running(tmp_path, "--seconds", 60, "--nodes", 4, *form) as process:
        assert process.stdout is not None
        async with asyncio.timeout(RUN_TIMEOUT_S):
            line = b""
            while b"writers begin" not in line:
                line = await process.stdout.readline()
                assert line, "it ended before"
            process.send_signal(how)
            await process.communicate()
        assert process.returncode == (-how if how is signal.SIGKILL else 130)
    files = how is not signal.SIGKILL  # After SIGKILL no process can remove the files.
    await until(lambda: not [each for each in left(tmp_path) if files or " " in each], every_s=0.05)


def test_missing_tools_are_reported(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setenv("PATH", "")
    monkeypatch.setattr(network, "TOOLS", {"no-such-tool": "no-such-package"})
    assert run.main(["--seconds", "1"]) == 2
    said = capsys.readouterr().out
    assert "no-such-tool not found (apt-get install no-such-package)" in said
    assert "--no-network" in said


@pytest.mark.parametrize("words", [["--nodes", "2"], ["--nodes", "3,"], ["--seconds", "0"], ["--without", "rain"]])
def test_invalid_arguments_are_refused(words: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        run.main(words)
    assert "error:" in capsys.readouterr().err


def test_host_network_is_not_touched() -> None:
    with pytest.raises(Exception, match="not a namespace of the run's own"):
        network.Network(network.namespace())
