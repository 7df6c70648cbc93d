"""A pytest plugin that measures the tests, and rewrites the list of those that `make test` leaves out.

`make test` has a budget of time. It goes first to the smoke tests, then to the tests that cover the most new lines per
second, and what remains to the quickest of the others. Needs Linux, and Python 3.12 or later for `sys.monitoring`.
"""

from __future__ import annotations

import heapq
import json
import os
import sys
import time
import zlib
from collections import defaultdict
from pathlib import Path
from typing import NamedTuple

import pytest
from tests.selection import SLOW_TESTS

BUDGET_S = 160
"""The total cost of the fast tests, which two cores share."""
NEW_LINES_PER_S_MIN = 60
WAITING_WEIGHT = 0.5
"""A second of waiting costs less than one of CPU time, because another worker can use the core meanwhile."""


class Measurement(NamedTuple):
    cost_s: float
    lines: int
    """A bit for each line of the source that the test ran in its own process."""
    is_smoke: bool


def choose_fast(measured):
    """Returns the ids of the tests that fit the budget, given the `Measurement` of each."""
    chosen = set()
    covered = 0
    left_s = BUDGET_S

    def choose(name):
        nonlocal covered, left_s
        chosen.add(name)
        covered |= measured[name].lines
        left_s -= measured[name].cost_s

    def gain(name):
        return (measured[name].lines & ~covered).bit_count() / measured[name].cost_s

    for name, test in measured.items():
        if test.is_smoke:
            choose(name)
    heap = sorted((-gain(name), name) for name in measured.keys() - chosen)
    while heap and -heap[0][0] >= NEW_LINES_PER_S_MIN:
        best_before, name = heapq.heappop(heap)
        if gain(name) < -best_before:  # Gains only fall, so a test whose gain is unchanged is still the best.
            heapq.heappush(heap, (-gain(name), name))
        elif measured[name].cost_s <= left_s:
            choose(name)
    for name in sorted(measured.keys() - chosen, key=lambda name: (measured[name].cost_s, name)):
        if measured[name].cost_s <= left_s:
            choose(name)
    return chosen


def cost_so_far_s():
    """Returns the CPU time of this process and its finished children, plus its weighted waiting time. Waiting for a
    core does not count, so that the other workers do not make a test look slow."""
    times = os.times()
    cpu_s = time.process_time() + times.children_user + times.children_system
    starved_s = int(Path("/proc/thread-self/schedstat").read_text().split()[1]) / 1e9
    return cpu_s + WAITING_WEIGHT * (time.monotonic() - starved_s - time.thread_time())


class LineTracer:
    """Notes which lines of the source run."""

    def __init__(self, root):
        self._first_bit = {}
        self._bits = 0
        for path in sorted([*root.glob("src/**/*.py"), *root.glob("lab/**/*.py")]):
            self._first_bit[str(path)] = self._bits
            self._bits += path.read_bytes().count(b"\n") + 2
        self._ran = bytearray(self._bits // 8 + 1)
        monitoring = sys.monitoring
        tool = sys.monitoring.PROFILER_ID
        monitoring.use_tool_id(tool, __name__)
        monitoring.register_callback(tool, monitoring.events.PY_START, self._enter)
        monitoring.register_callback(tool, monitoring.events.LINE, self._note)
        monitoring.set_events(tool, monitoring.events.PY_START)

    def _enter(self, code, _offset):
        if code.co_filename in self._first_bit and code.co_name != "<module>":
            sys.monitoring.set_local_events(sys.monitoring.PROFILER_ID, code, sys.monitoring.events.LINE)
        return sys.monitoring.DISABLE

    def _note(self, code, line):
        byte, bit = divmod(self._first_bit[code.co_filename] + line, 8)
        self._ran[byte] |= 1 << bit
        return sys.monitoring.DISABLE

    def take(self):
        """Returns a bitmap of the lines that have run since the last call."""
        ran = self._ran
        self._ran = bytearray(len(self._ran))
        sys.monitoring.restart_events()
        return ran

    def stop(self):
        """Removes the callbacks, which would fail once the interpreter's exit has cleared this module."""
        for event in sys.monitoring.events.PY_START, sys.monitoring.events.LINE:
            sys.monitoring.register_callback(sys.monitoring.PROFILER_ID, event, None)


class Recorder:
    """Measures each test with its fixtures in the worker, and writes the list in the main process."""

    def __init__(self, root):
        self._tracer = LineTracer(root)
        self._began_s = 0.0
        self._measured = {}

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, items):
        items[:] = [item for item in items if item.get_closest_marker("smoke") or not item.get_closest_marker("heavy")]

    def pytest_runtest_logstart(self):
        self._began_s = cost_so_far_s()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, item):
        report = yield
        if report.when == "teardown":
            cost_s = max(cost_so_far_s() - self._began_s, 0.001)
            report.measured = cost_s, zlib.compress(self._tracer.take(), 1), bool(item.get_closest_marker("smoke"))
        return report

    def pytest_runtest_logreport(self, report):
        if report.when == "teardown":
            cost_s, bitmap, is_smoke = report.measured
            self._measured[report.nodeid] = Measurement(cost_s, int.from_bytes(zlib.decompress(bitmap)), is_smoke)

    def pytest_sessionfinish(self, session):
        self._tracer.stop()
        if hasattr(session.config, "workerinput"):
            return
        write_slow_tests(self._measured)


def write_slow_tests(measured):
    slow = defaultdict(list)
    for nodeid in sorted(measured.keys() - choose_fast(measured)):
        file, _, name = nodeid.partition("::")
        slow[file].append(name)
    SLOW_TESTS.write_text(json.dumps(slow, indent=1) + "\n", "utf-8")


def pytest_configure(config):
    if sys.version_info < (3, 12):
        raise pytest.UsageError(f"measuring the tests needs Python 3.12 or later; got {sys.version.split()[0]}")
    config.pluginmanager.register(Recorder(config.rootpath))
