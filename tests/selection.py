"""A pytest plugin that selects the tests of `make test`.

`make test` runs every test that is not slow, and those marked `smoke`. A test is slow if it is marked `heavy` or listed
in `slow.json`, so a new test runs until it is recorded. In a file with uncommitted changes, only tests marked
`long` are left out.

`--slow` runs exactly the others. `--part K/N` keeps all cheap tests, those marked `smoke`, and the Kth of N parts of
the expensive ones (`durations.py`). A test's part depends only on its name.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import zlib
from pathlib import Path

import pytest
from tests.durations import expensive_tests, name_of

SLOW_TESTS = Path(__file__).with_name("slow.json")
"""The names of the slow tests, by file. `fast_selection.py` writes it."""
LEFT_OUT = pytest.StashKey[int]()


def part_of(text):
    part, _, parts = text.partition("/")
    if not (part.isdecimal() and parts.isdecimal() and 1 <= int(part) <= int(parts)):
        raise argparse.ArgumentTypeError(f"a part must be K/N, with K from 1 to N; got {text!r}")
    return int(part), int(parts)


def pytest_addoption(parser):
    parser.addoption("--fast", action="store_true", help="leave out the slow tests")
    parser.addoption("--slow", action="store_true", help="leave out the tests that --fast runs")
    parser.addoption("--few-mutants", action="store_true", help="leave out the long mutation tests")
    parser.addoption("--long-mutants", action="store_true", help="leave out the tests that --few-mutants runs")
    parser.addoption("--part", type=part_of, default=(1, 1), metavar="K/N", help="run the Kth of N parts of the tests")


def pytest_configure(config):
    config.stash[LEFT_OUT] = 0


@pytest.hookimpl(trylast=True)  # After conftest.py has added its marks.
def pytest_collection_modifyitems(config, items):
    left_out = set()
    if config.getoption("--fast") or config.getoption("--slow"):
        slow = set(slow_tests(items, json.loads(SLOW_TESTS.read_text("utf-8")), changed_files(config.rootpath)))
        left_out.update(slow if config.getoption("--fast") else set(items) - slow)
    long_mutants = {item for item in items if all(map(item.get_closest_marker, ("long", "mutation")))}
    if config.getoption("--few-mutants"):
        left_out.update(long_mutants)
    if config.getoption("--long-mutants"):
        left_out.update(set(items) - long_mutants)

    expensive = expensive_tests()
    for item in items:
        if not item.get_closest_marker("smoke") and not is_in_part(name_of(item.nodeid), config.option.part, expensive):
            left_out.add(item)
    items[:] = [item for item in items if item not in left_out]
    config.stash[LEFT_OUT] = getattr(config, "workeroutput", {})["left out"] = len(left_out)


def is_in_part(name, part, expensive):
    number, parts = part
    return name not in expensive or zlib.crc32(name.encode()) % parts == number - 1


def slow_tests(items, listed, changed):
    for item in items:
        file, _, name = item.nodeid.partition("::")
        marks = {mark.name for mark in item.iter_markers()}
        slow = "long" in marks if file in changed else "heavy" in marks or name in listed.get(file, ())
        if slow and "smoke" not in marks:
            yield item


def changed_files(root):
    """Returns the test files that differ from the last commit. Outside a clone, there are none."""
    command = ["git", "status", "--porcelain", "--untracked-files=all", "--no-renames", "tests"]
    status = subprocess.run(command, cwd=root, capture_output=True, text=True, timeout=60)
    return {line[3:] for line in status.stdout.splitlines()}


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    """Measures no coverage in the many child processes of heavy tests, where it adds half to each start."""
    with pytest.MonkeyPatch.context() as patch:
        if item.get_closest_marker("heavy") and not item.get_closest_marker("smoke"):
            patch.delenv("COVERAGE_PROCESS_CONFIG", raising=False)
        return (yield)


@pytest.hookimpl(optionalhook=True)
def pytest_testnodedown(node):
    node.config.stash[LEFT_OUT] = getattr(node, "workeroutput", {}).get("left out", 0)


@pytest.hookimpl(trylast=True)
def pytest_unconfigure(config):
    if config.stash[LEFT_OUT] and not hasattr(config, "workerinput"):
        kind = "fast" if config.getoption("--slow") else "slow"
        print(f"{config.stash[LEFT_OUT]} tests were left out, because they are {kind} or in another part")
