"""Chaos run histories: recording, merging, and detecting a bug injected into node processes.

In the scenario, a lock holder is frozen for longer than its lease. Another process takes the lock and writes. The first
one resumes and writes with its old token. If nodes ignore fences, that write takes effect, and the history is not
linearizable.
"""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import pytest
from waiting import HANG_S, blocking_until, until

from agi.core.dht.client import DHTClient
from agi.core.dht.errors import OutcomeUnknown, Unavailable
from agi.core.dht.testing.history import Completion, Function, OperationHistory
from agi.core.dht.testing.linearizability import Verdict, check
from lab.chaos import holders as holder_processes
from lab.chaos import nodes as node_processes
from lab.chaos import skew
from lab.chaos.auditor import PromiseChecker, PromiseKind
from lab.chaos.histories import judge, lines_of, merged
from lab.chaos.holder import HistoryFile, guarded
from lab.chaos.holders import Holders
from lab.chaos.nodes import ChaosNodes
from lab.chaos.plan import LEASE_S
from lab.chaos.report import RunJournal

LOCK = "lock-0"
STORY_TIMEOUT_S = 60.0
FORM_TIMEOUT_S = 40.0
WITHOUT_FENCES = """
import sys
import time
from unittest import mock
from agi.core.dht import server
from agi.core.dht.coordinator import proposals
from agi.core.dht.protocol.registers import operations

proposals._check_successor = lambda *_: None  # It would refuse the late write too.
with mock.patch.object(operations, "fence_after", lambda op, state: op.fence or state.fence):
    sys.exit(server.main())
"""
ALWAYS_LATE = """
import sys
import time
from lab.chaos import holder

holder.LATE_SHARE, holder.LATE_S_MAX = 1.0, 0.1
sys.exit(holder.main())
"""


def unexpected(subject: str, what: str) -> None:
    raise AssertionError(f"{subject} {what}")


def unheeded(subject: str, what: str) -> None:
    """Ignores the exit of a process, which is expected."""


@asynccontextmanager
async def cluster(folder: Path) -> AsyncIterator[list[str]]:
    """Three nodes on the loopback. Yields their addresses."""
    nodes = ChaosNodes(folder, None, unexpected, unheeded)
    async with AsyncExitStack() as stack:
        stack.push_async_callback(nodes.kill_all)
        for number in range(3):
            await nodes.add(f"n{number}")
        nodes.first = [node.address for node in nodes.all.values()]
        for node in nodes.all.values():
            node.wanted = True
        async with asyncio.TaskGroup() as group:
            supervisor = group.create_task(nodes.supervise())
            async with DHTClient(unix=False) as client:
                await client.connect(nodes.first, timeout=FORM_TIMEOUT_S)
                await client.wait_healthy(FORM_TIMEOUT_S)
            yield nodes.first
            supervisor.cancel()


async def late_holder(folder: Path) -> tuple[PromiseChecker, RunJournal]:
    """Runs the scenario and checks its history."""
    auditor = PromiseChecker()
    journal = RunJournal(lambda: 0.0, None, lambda line: None)
    async with asyncio.timeout(STORY_TIMEOUT_S), cluster(folder) as addresses, AsyncExitStack() as stack:
        holders = Holders(folder, lambda: addresses, [LOCK], 1, unexpected)
        stack.push_async_callback(holders.kill_all)
        for _ in range(2):
            await holders.add()
        first, *_ = await holders.holding(HANG_S, LOCK)
        holders.freeze(first)
        frozen_ns = time.monotonic_ns()
        await asyncio.sleep(LEASE_S)
        (second,) = await holders.holding(HANG_S, LOCK)
        assert second is not first
        await until(lambda: written_since(folder / f"{second.name}.jsonl", frozen_ns), every_s=0.05)
        holders.thaw(first)
        await holders.stop()
        judge(OperationHistory(), holders, folder / "history.jsonl", auditor, journal)
    return auditor, journal


def written_since(path: Path, then_ns: int) -> bool:
    """Whether the history shows a lock that was taken after that time, and a successful write with its token."""
    operations = [
        each for each in OperationHistory.parse(lines_of(path)).operations if (each.returned_ns or 0) > then_ns
    ]
    done = [each for each in operations if each.outcome is Completion.OK and each.result is not False]
    tokens = [each.result for each in done if each.f == Function.LOCK]
    values = [each.value for each in done if each.f == Function.FENCED_WRITE]
    return any(isinstance(value, list) and value[0] in tokens for value in values)


@pytest.mark.long
async def test_a_holder_frozen_past_its_lease_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(holder_processes, "PROGRAM", ("-c", ALWAYS_LATE))
    auditor, journal = await late_holder(tmp_path)
    assert auditor.violations == []
    assert journal.histories[Function.FENCED_WRITE]["refused"] > 0
    assert journal.histories[Function.LOCK]["ok"] > 1


@pytest.mark.long
async def test_checker_detects_nodes_that_ignore_fences(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "fenceless.py").write_text(WITHOUT_FENCES)
    monkeypatch.setattr(holder_processes, "PROGRAM", ("-c", ALWAYS_LATE))
    monkeypatch.setattr(node_processes, "SERVER", (str(tmp_path / "fenceless.py"),))
    auditor, _ = await late_holder(tmp_path)
    assert [(each.kind, each.subject) for each in auditor.violations] == [(PromiseKind.NOT_LINEARIZABLE, guarded(LOCK))]
    assert Function.FENCED_WRITE in auditor.violations[0].text


# --- records


def test_a_history_records_outcomes_and_survives_its_process(tmp_path: Path) -> None:
    path = tmp_path / "h.jsonl"
    recorder = HistoryFile(path, "h")
    recorder.invoke(Function.FENCED_WRITE, "k", [1, "a"]).ok()
    recorder.invoke(Function.FENCED_WRITE, "k", [1, "b"]).failed(Unavailable("too few"))
    recorder.invoke(Function.FENCED_WRITE, "k", [1, "c"]).failed(OutcomeUnknown("who knows"))
    recorder.invoke(Function.READ, "k")
    read = OperationHistory.parse(lines_of(path))  # The history is not closed, as a kill may come at any time.
    assert [operation.outcome for operation in read.operations] == ["ok", "fail", "info", "pending"]
    recorder.close()
    path.write_text(path.read_text()[:-5])
    assert [operation.outcome for operation in OperationHistory.parse(lines_of(path)).operations] == [
        "ok",
        "fail",
        "info",
    ]


def test_records_are_merged_by_time_and_invocations_come_first() -> None:
    def event(process: str, kind: str, f: str, value: object, time: int) -> str:
        return json.dumps({"process": process, "type": kind, "f": f, "key": "k", "value": value, "time": time})

    writer = [event("w", "invoke", "write", "x", 1), event("w", "ok", "write", None, 5)]
    reader = [event("r", "invoke", "read", None, 5), event("r", "ok", "read", None, 6)]
    lines = merged([writer, reader])
    assert lines == [writer[0], reader[0], writer[1], reader[1]]
    assert check(OperationHistory.parse(lines).operations).verdict is Verdict.LINEARIZABLE
    late = [event("r", "invoke", "read", None, 6), event("r", "ok", "read", None, 6)]
    assert check(OperationHistory.parse(merged([writer, late])).operations).verdict is Verdict.VIOLATION


# --- clocks


def test_clock_skew_affects_one_process_and_can_change_while_it_runs(tmp_path: Path) -> None:
    if why := skew.obstacle(tmp_path):
        pytest.skip(why)
    clock = skew.SkewedClock(tmp_path / "clock")
    clock.shift(-600.0)
    told = "import sys, time\nfor _ in sys.stdin: print(time.time(), time.monotonic(), flush=True)"
    with subprocess.Popen(
        [*clock.before(), sys.executable, "-c", told],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        env=os.environ | {"FAKETIME": "+5d"},
        text=True,
    ) as process:
        assert process.stdin is not None
        assert process.stdout is not None

        def ahead() -> tuple[float, float]:
            assert process.stdin is not None
            assert process.stdout is not None
            process.stdin.write("\n")
            process.stdin.flush()
            wall_s, monotonic_s = map(float, process.stdout.readline().split())
            return round(wall_s - time.time(), 0), round(monotonic_s - time.monotonic(), 0)

        assert ahead() == (-600, 0)
        clock.shift(3600.0)
        blocking_until(lambda: ahead() == (3600, 0), every_s=0.1)
        process.stdin.close()
        process.wait(HANG_S)
