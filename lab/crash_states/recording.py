"""Runs a workload under the recorder."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from lab.crash_states.history import History
from lab.crash_states.layout import STORE, read_cut_files
from lab.crash_states.marks import DECODER, Event, Mark
from lab.crash_states.processes import wait_for_children
from lab.crash_states.replay import Replay
from lab.crash_states.states import State, list_states
from lab.crash_states.trace import describe_existing, read_trace

WORKLOAD_TIMEOUT_S = 240
_SOURCE = Path(__file__).with_name("record.c")
_REPOSITORY = Path(__file__).parents[2]


class RecordingError(Exception):
    """A workload did not run as intended, so it has no states to check."""


@dataclass(frozen=True)
class Recording:
    replay: Replay
    history: History
    states: list[State]
    """The states of the part that the workload wants checked."""
    cut_files: set[bytes]
    """The bytes that the recorded store has cut from torn files."""


def record(workload: str, root: Path, without_syncs: str = "", earlier_marks: Sequence[Mark] = ()) -> Recording:
    """Runs a workload in `root`, whose files count as synced. `earlier_marks` describe the run that left those files.

    The recorder and the trace are placed beside `root`. Raises RecordingError.
    """
    root.mkdir(exist_ok=True)
    existing = list(describe_existing(root))
    trace = root.with_suffix(".trace")
    trace.touch()
    _run_workload(workload, root, trace)
    replay = Replay(root.stat().st_ino)
    replay.extend(existing)
    replay.extend(read_trace(trace), without_syncs)
    replay.verify(root)

    history = History([*earlier_marks, *map(DECODER.decode, replay.marks)])
    first = history.count_through(Event.CHECK_FROM)
    last = history.count_through(Event.CHECK_UNTIL)
    states = list_states(replay, len(earlier_marks))
    wanted = [state for state in states if first <= state.marks and state.first_marks <= last]
    return Recording(replay, history, wanted, read_cut_files(root / STORE))


def _run_workload(workload: str, root: Path, trace: Path) -> None:
    recorder = root.with_name("record.so")
    if not recorder.exists():
        subprocess.run(["cc", "-shared", "-fPIC", "-O1", "-o", recorder, _SOURCE, "-ldl"], check=True)
    environment = {**os.environ, "LD_PRELOAD": str(recorder), "RECORD_TO": str(trace)}
    command = [sys.executable, "-m", "lab.crash_states.workloads", workload, str(root)]
    try:
        subprocess.run(command, cwd=_REPOSITORY, env=environment, check=True, timeout=WORKLOAD_TIMEOUT_S)
    except subprocess.SubprocessError as error:
        raise RecordingError(f"the workload {workload} did not finish") from error
    finally:
        wait_for_children()  # A local-mode node may still be changing files.
