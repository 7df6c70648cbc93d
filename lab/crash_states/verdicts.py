"""Checks states in child processes, so that a crash or a hang ends only the check of one state."""

from __future__ import annotations

import contextlib
import json
import os
import re
import select
import shutil
from collections.abc import Generator
from pathlib import Path
from typing import NamedTuple

from lab.crash_states.checks import Violation, check
from lab.crash_states.layout import STORE
from lab.crash_states.processes import STDERR, STDOUT, OpenError, discard_output, fork, kill_group
from lab.crash_states.recording import Recording
from lab.crash_states.states import State

HANG_S = 90


class Verdict(NamedTuple):
    state: State
    step: str
    problem: str
    """What is wrong, or "" if the state has passed."""


def check_states(
    recording: Recording, states: list[State], root: Path, *, thorough: bool
) -> Generator[Verdict, None, None]:
    """Builds each state in `root` and checks it.

    A failure counts only if a new child repeats it, so that neither a busy machine nor an earlier state is its cause.
    """
    done = 0
    suspect = None
    while done < len(states):
        with contextlib.closing(_check_in_child(recording, states[done:], root, thorough)) as problems:
            for problem in problems:
                state = states[done]
                if problem and state is not suspect:
                    suspect = state
                    break
                done += 1
                yield Verdict(state, recording.history.describe_step(state.marks), problem)


def _check_in_child(
    recording: Recording, states: list[State], root: Path, thorough: bool
) -> Generator[str, None, None]:
    """Yields the problem of each state, and stops after the first failure."""
    source, sink = os.pipe()

    def work() -> None:
        os.setpgid(0, 0)
        os.close(source)
        discard_output(STDOUT)
        discard_output(STDERR)
        for state in states:
            problem = _find_problem(recording, state, root, thorough)
            os.write(sink, json.dumps(problem).encode() + b"\n")
            if problem:
                return

    child = fork(work)
    os.setpgid(child, child)  # The group must exist when it is killed, even if the child has not run yet.
    os.close(sink)
    try:
        # A buffer would hide lines from `select`.
        with os.fdopen(source, "rb", buffering=0) as lines:
            for _ in states:
                is_readable, _, _ = select.select([lines], [], [], HANG_S)
                if is_readable:
                    line = lines.readline()
                    problem = json.loads(line) if line else "it crashes"
                else:
                    problem = "it hangs"
                yield problem
                if problem:
                    return
    finally:
        kill_group(child)


def _find_problem(recording: Recording, state: State, root: Path, thorough: bool) -> str:
    shutil.rmtree(root, ignore_errors=True)
    recording.replay.build(state.tree, root)
    os.chdir(root)
    try:
        check(root, recording, state, thorough=thorough)
    except (Violation, OpenError) as error:
        problem = str(error)
    except Exception as error:  # noqa: BLE001  # Any error of the store is a finding.
        problem = f"{type(error).__name__}: {error}"
    else:
        return ""
    problem = problem.replace(f"{root}/", "")
    return re.sub(r"/proc/self/fd/\d+", STORE, problem)
