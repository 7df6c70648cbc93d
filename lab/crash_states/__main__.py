"""Opens the directories that a power loss could leave during each workload. Exits with 1 if a state fails.

    python -m lab crash-states                                    # all ext4/XFS states of all workloads
    python -m lab crash-states reopen --states 50                 # a sample that starts with every kind of damage
    python -m lab crash-states puts --without-syncs 'values-.*'   # must fail, which tests the tool

It needs Linux and a C compiler, but not root. It works below CRASH_STATES_DIR, or by default in shared memory.
"""

from __future__ import annotations

import argparse
import contextlib
import gc
import math
import os
import re
import shutil
import sys
import tempfile
import time
from pathlib import Path

from lab.crash_states import processes
from lab.crash_states.recording import Recording, RecordingError, record
from lab.crash_states.report import print_failures, print_summary
from lab.crash_states.sampling import order_for_variety
from lab.crash_states.second_loss import SECOND_LOSSES, record_recovery
from lab.crash_states.states import State, Tier
from lab.crash_states.verdicts import Verdict, check_states
from lab.crash_states.workloads import WORKLOADS

NAMES = [*WORKLOADS, *SECOND_LOSSES]
ALL_TIERS = "all"


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m lab crash-states", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("workloads", nargs="*", metavar="WORKLOAD", help=f"default: all of {', '.join(NAMES)}")
    parser.add_argument("--states", type=int, metavar="N", help="check at most this many states of each workload")
    parser.add_argument("--seconds", type=float, default=math.inf, help="stop checking a workload after this long")
    parser.add_argument("--only", default="", help='check only states whose "step: damage" matches this pattern')
    parser.add_argument(
        "--tier",
        default=Tier.JOURNALED.value,
        choices=[Tier.JOURNALED.value, Tier.POSIX.value, ALL_TIERS],
        help="the class of states to check (default: %(default)s)",
    )
    parser.add_argument("--without-syncs", default="", help="ignore the syncs of files whose names match this pattern")
    parser.add_argument("--keep", type=Path, help="write the failing states to this directory")
    parser.add_argument("--thorough", action="store_true", help="also open read-only, back up, and start a second time")
    options = parser.parse_args()
    for name in options.workloads:
        if name not in NAMES:
            parser.error(f"a workload must be one of {', '.join(NAMES)}; got {name}")
    if options.states is not None and options.states < 1:
        parser.error(f"--states must be at least 1; got {options.states}")
    if sys.platform != "linux" or shutil.which("cc") is None:
        parser.error("the recorder needs Linux and a C compiler named cc")
    return options


def select_states(recording: Recording, options: argparse.Namespace) -> list[State]:
    selected = []
    for state in recording.states:
        step = recording.history.describe_step(state.marks)
        if options.tier in (ALL_TIERS, state.tier) and re.search(options.only, f"{step}: {state.damage}"):
            selected.append(state)
    return order_for_variety(selected)[: options.states]


def measure_cpu_s() -> float:
    times = os.times()
    return times.user + times.system + times.children_user + times.children_system


def explore(workload: str, scratch: Path, options: argparse.Namespace) -> bool:
    """Records a workload and checks its states. Returns whether all of them passed. Raises RecordingError."""
    if workload in SECOND_LOSSES:
        recording = record_recovery(SECOND_LOSSES[workload], scratch, options.without_syncs)
    else:
        recording = record(workload, scratch / "live", options.without_syncs)
    states = select_states(recording, options)
    gc.freeze()  # A collection in a fork would copy all of its parent's pages.

    deadline = time.monotonic() + options.seconds
    cpu_before_s = measure_cpu_s()
    verdicts: list[Verdict] = []
    with contextlib.closing(check_states(recording, states, scratch / "crashed", thorough=options.thorough)) as checked:
        for number, verdict in enumerate(checked):
            verdicts.append(verdict)
            if verdict.problem and options.keep:
                kept = options.keep / f"{workload}-{number}"
                shutil.rmtree(kept, ignore_errors=True)
                recording.replay.build(verdict.state.tree, kept)
            if time.monotonic() > deadline:
                break
    print_summary(workload, recording, verdicts, measure_cpu_s() - cpu_before_s)
    print_failures(verdicts)
    return not any(verdict.problem for verdict in verdicts)


def main() -> int:
    options = parse_options()
    processes.prepare()
    exit_code = 0
    for workload in options.workloads or NAMES:
        with tempfile.TemporaryDirectory(dir=os.environ.get("CRASH_STATES_DIR", "/dev/shm")) as scratch:
            try:
                if not explore(workload, Path(scratch).resolve(), options):
                    exit_code = 1
            except RecordingError as error:
                print(f"{workload}: {error}")
                exit_code = 1
        sys.stdout.flush()  # Forks would otherwise inherit the buffer and print it again.
    return exit_code


if __name__ == "__main__":
    sys.exit(main())
