"""Type checkers accept right programs and report wrong ones: `make test-typing`."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PROGRAMS = Path(__file__).with_name("programs.py").read_text("utf-8")


def run(command, directory):
    environment = os.environ | {"PYTHONPATH": str(ROOT / "src")}
    return subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, timeout=300).stdout


def mypy(path, *options):
    """Returns the errors by line."""
    command = [sys.executable, "-m", "mypy", "--output", "json", "--cache-dir", path.parents[1] / "cache", *options]
    errors = [json.loads(line) for line in run([*command, path.name], path.parent).splitlines() if line]
    return {error["line"]: error["message"] for error in errors if error["severity"] == "error"}


def strict_mypy(path):
    return mypy(path, "--strict")


def pyright(path):
    command = [os.environ["PYRIGHT"], "--outputjson", "--pythonpath", sys.executable, path.name]
    errors = json.loads(run(command, path.parent))["generalDiagnostics"]
    return {error["range"]["start"]["line"] + 1: error["message"] for error in errors if error["severity"] == "error"}


@pytest.mark.parametrize("checker", [strict_mypy, pyright])
def test_exactly_the_wrong_lines_are_reported(checker, tmp_path):
    path = tmp_path / "programs.py"
    path.write_text(PROGRAMS, "utf-8")
    wrong = {number for number, line in enumerate(PROGRAMS.splitlines(), 1) if line.endswith("  # wrong")}

    errors = checker(path)

    assert {number: error for number, error in errors.items() if number not in wrong} == {}
    assert wrong - errors.keys() == set()


@pytest.mark.parametrize("page", ["README.md", "docs/quickstart.md"])
def test_mypy_accepts_the_examples_of_a_page(page, tmp_path):
    """The examples continue each other. All other lines are blank, so that an error has the page's line number."""
    text = (ROOT / page).read_text("utf-8")
    parts = re.split(r"(?<=^```python\n)(.*?)(?=^```)", text, flags=re.M | re.S)
    assert len(parts) > 1
    path = tmp_path / "examples.py"
    path.write_text(
        "".join(part if index % 2 else "\n" * part.count("\n") for index, part in enumerate(parts)), "utf-8"
    )

    assert mypy(path, "--check-untyped-defs") == {}
