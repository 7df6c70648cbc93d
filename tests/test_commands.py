"""`python -m lab` and `python -m bench` run their programs, and every command that the project names exists."""

from __future__ import annotations

import re
import subprocess
import sys

import pytest
from bench.__main__ import PROGRAMS as BENCHMARKS

from agi.core.dht.testing.checks import Finding
from lab import run as simulation
from lab.__main__ import PROGRAMS as LAB_PROGRAMS
from lab.launcher import launch
from lab.releases import ROOT
from lab.report import Report

TABLES = {"lab": LAB_PROGRAMS, "bench": BENCHMARKS}
PROGRAMS = [(package, name) for package, table in TABLES.items() for name in table]
LIBRARIES = {"local": "diskcache", "files": "fsspec", "zarr": "zarr", "trials": "optuna"}
"""What these benchmarks import that the tests' environment lacks."""


@pytest.mark.linux
@pytest.mark.heavy
@pytest.mark.real_time
@pytest.mark.parametrize(("package", "name"), PROGRAMS)
def test_a_program_shows_its_options(package, name):
    command = [sys.executable, "-m", package, name, "--help"]
    ended = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=120)
    if name in LIBRARIES and ended.returncode:
        assert f"No module named '{LIBRARIES[name]}'\ndocs/reference/benchmarks.md" in ended.stderr
    else:
        assert (ended.returncode, ended.stdout[:7]) == (0, "usage: "), ended.stderr


@pytest.mark.parametrize(("arguments", "code"), [([], 0), (["--help"], 0), (["nothing"], 2)])
def test_the_programs_are_listed_unless_one_is_named(monkeypatch, capsys, arguments, code):
    monkeypatch.setattr(sys, "argv", ["lab", *arguments])
    assert launch("lab", LAB_PROGRAMS) == code
    assert re.findall(r"^  (\S+)", "".join(capsys.readouterr()), re.M) == list(LAB_PROGRAMS)


@pytest.mark.parametrize(
    "options", ["", "--profile churn --turn lag", "--profile calm --swarm", *(f"--{n}" for n in simulation.WORKLOADS)]
)
def test_a_failed_simulation_prints_the_command_that_repeats_it(monkeypatch, capsys, options):
    runs = []

    def failing(name):
        def run(seed, **chosen):
            runs.append((name, seed, chosen))
            return Report(seed, "", "", findings=[Finding("check", "failed")])

        return run

    monkeypatch.setattr(simulation, "run_seed", failing(""))
    monkeypatch.setattr(simulation, "WORKLOADS", {name: (failing(name), "") for name in simulation.WORKLOADS})
    assert simulation.main(["--seeds", "1", "--first", "7", "--jobs", "1", *options.split()]) == 1
    failed = runs.copy()
    runs.clear()

    for replay in re.findall(r"`python -m lab sim (.*)`", capsys.readouterr().out):
        assert simulation.main(replay.split()) == 1
    assert runs == failed


def test_every_command_that_is_named_exists():
    rules = re.findall(r"^([a-z][a-z -]*):", (ROOT / "Makefile").read_text("utf-8"), re.M)
    known = {f"make {target}" for rule in rules for target in rule.split()}
    known |= {f"python -m {package} {name}" for package, name in PROGRAMS}
    paths = [*ROOT.glob("*.md"), ROOT / "pyproject.toml"]
    for top in ("docs", "design", "src", "lab", "bench", "scripts", "tests", ".github"):
        paths += [path for path in (ROOT / top).rglob("*") if path.suffix in (".md", ".py", ".yml")]
    command = re.compile(r"(?:`|^ {4}|run: )(make [a-z][a-z-]*|python -m (?:lab|bench) [a-z][a-z-]*)", re.M)

    named = {(name, path.name) for path in paths for name in command.findall(path.read_text("utf-8"))}

    assert len(named) > 100
    assert [(name, file) for name, file in named if name not in known and file != "CHANGELOG.md"] == []
