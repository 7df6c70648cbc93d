"""The recorded durations of the expensive tests, and a pytest plugin that records them.

A run with `-p tests.durations` updates the entries of the tests that passed, and keeps all others. A test without an
entry counts as cheap, so a new test runs in every CI run until it is recorded.
"""

from __future__ import annotations

import json
import os
import time
from pathlib import Path
from typing import NamedTuple

import pytest

RECORDED = Path(__file__).with_name("durations.json")
CHEAP_S = 1.0
"""The cost up to which a test is cheap."""
WAITING_WEIGHT = 0.25
"""A second of waiting costs less than one of CPU time, because other workers use the core meanwhile."""


class Duration(NamedTuple):
    cpu_s: float
    """The CPU time of the test, its fixtures and its child processes."""
    elapsed_s: float

    @property
    def cost_s(self):
        return max(self.cpu_s, WAITING_WEIGHT * self.elapsed_s)


def expensive_tests():
    """Returns the `Duration` of each expensive test by its `name_of`."""
    recorded = json.loads(RECORDED.read_text("utf-8"))
    return {name: Duration(*times) for name, times in recorded.items()}


def name_of(nodeid):
    """Returns a test's id without its directory, which differs between suites. The names of files are unique."""
    path, _, test = nodeid.partition("::")
    return f"{Path(path).name}::{test}"


def cpu_so_far_s():
    times = os.times()
    return time.process_time() + times.children_user + times.children_system


def record(measured):
    durations = expensive_tests() | measured
    lines = [
        f"{json.dumps(name)}: [{duration.cpu_s:.2f}, {duration.elapsed_s:.2f}]"
        for name, duration in sorted(durations.items())
        if duration.cost_s > CHEAP_S
    ]
    RECORDED.write_text("{\n" + ",\n".join(lines) + "\n}\n", "utf-8")


class Recorder:
    """Measures each test in its worker, and writes the file in the main process."""

    def __init__(self):
        self._began = Duration(0.0, 0.0)
        self._measured = {}
        self._unfinished = set()

    def pytest_runtest_logstart(self):
        self._began = Duration(cpu_so_far_s(), time.monotonic())

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self):
        report = yield
        report.times = (cpu_so_far_s() - self._began.cpu_s, time.monotonic() - self._began.elapsed_s)
        return report

    def pytest_runtest_logreport(self, report):
        if not report.passed:
            self._unfinished.add(report.nodeid)
        if report.when == "teardown" and report.nodeid not in self._unfinished:
            self._measured[name_of(report.nodeid)] = Duration(*report.times)

    def pytest_sessionfinish(self, session):
        if not hasattr(session.config, "workerinput"):
            record(self._measured)


def pytest_configure(config):
    config.pluginmanager.register(Recorder())
