"""Function fingerprints distinguish applications, and are stable across runs."""

from __future__ import annotations

import subprocess
import sys
import types

import pytest

from agi.core.dht.integrations.fingerprint import fingerprint

PROGRAM = """
import functools, json, threading
FACTOR, LOCK, WORDS = 2, threading.Lock(), {"a", "b", "c", "d", "e"}

class Scale:
    steps = [1, 2]
    def by(self, number): return number * FACTOR

SCALE = Scale()

@functools.cache
def helper(number): return number in {"f", "g", "h"} or SCALE.by(number)

def recursive(number): return number and recursive(number - 1)

def made(extra):
    def process(number, more=(1, 2), *, text="x"):
        with LOCK:
            return [json.dumps(helper(each) + extra) for each in range(number) if each not in WORDS], recursive(3)
    return process

process = made(5)
"""


def name_of(source: str) -> str:
    """Returns the fingerprint of `process` in a program with this source."""
    module = types.ModuleType("__main__")
    exec(source, module.__dict__)
    return fingerprint(module.__dict__["process"])


def test_fingerprints_are_stable_across_runs() -> None:
    """Python orders sets of strings differently in each run."""
    program = (
        f"{PROGRAM}\nfrom agi.core.dht.integrations.fingerprint import fingerprint\nprint(fingerprint(process, WORDS))"
    )
    runs = [
        subprocess.run(
            [sys.executable, "-c", program], env={"PYTHONHASHSEED": seed}, capture_output=True, text=True, check=True
        )
        for seed in "123"
    ]
    assert len({run.stdout for run in runs}) == 1


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("range(number)", "range(number + 1)"),
        ("more=(1, 2)", "more=(1, 3)"),
        ('text="x"', 'text="y"'),
        ("made(5)", "made(6)"),
        ("FACTOR, LOCK, WORDS = 2", "FACTOR, LOCK, WORDS = 3"),
        ('{"a", "b"', '{"b"'),
        ('{"f", "g"', '{"g"'),
        ("steps = [1, 2]", "steps = [1, 3]"),
        ("number * FACTOR", "number + FACTOR"),
        ("recursive(number - 1)", "recursive(number - 2)"),
        ("json.dumps", "json.loads"),
    ],
)
def test_a_change_of_behaviour_changes_the_fingerprint(old: str, new: str) -> None:
    assert old in PROGRAM
    assert name_of(PROGRAM.replace(old, new)) != name_of(PROGRAM)


def test_source_position_does_not_affect_the_fingerprint() -> None:
    assert name_of(f"# A comment.\nother = 7\n{PROGRAM}") == name_of(PROGRAM)
