"""Runs the examples of the last release, and the code and commands of its manual, on today's code.

    PYTHONPATH=. python tests/releases/run.py [--frameworks PYTHON] [PYTEST OPTIONS]

The programs and the tests that run them come from git. They first get the upgrade steps of the deliberate breaks.
"""

from __future__ import annotations

import argparse
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.core.dht.upgrades.breaks import BREAKS

from lab.releases import RELEASE, ROOT, export

TESTS = [
    "tests/core/dht/end_to_end/test_documented_blocks.py",
    "tests/core/dht/end_to_end/test_examples.py",
    "tests/core/dht/cli/test_documented_command_lines.py",
]
FRAMEWORK_TESTS = ["tests/frameworks/test_documented_integrations.py", "tests/frameworks/test_framework_examples.py"]


def copy_harness(folder: Path) -> None:
    """Replaces the release's test harness with today's, because it starts nodes through internal names."""
    for name in ("tests", "lab"):
        ignored = shutil.ignore_patterns("test_*", "__pycache__")
        shutil.copytree(ROOT / name, folder / name, ignore=ignored, dirs_exist_ok=True)


def upgrade(folder: Path) -> None:
    """Edits the release's programs as the upgrade steps say. Exits if an edit finds nothing to change."""
    for each in BREAKS:
        for name, old, new in each.edits:
            text = (folder / name).read_text("utf-8")
            if old not in text:
                raise SystemExit(f"{name} of version {RELEASE} must contain {old!r}")
            (folder / name).write_text(text.replace(old, new), "utf-8")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--frameworks", metavar="PYTHON", type=Path, help="the interpreter of `make test-frameworks`")
    given, options = parser.parse_known_args()
    suites = [(Path(sys.executable), TESTS)]
    if given.frameworks:
        suites.append((given.frameworks.absolute(), FRAMEWORK_TESTS))

    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        export(RELEASE, folder)
        shutil.rmtree(folder / "src")
        (folder / "src").symlink_to(ROOT / "src")
        copy_harness(folder)
        upgrade(folder)
        runs = [
            subprocess.run([python, "-m", "pytest", "--timeout", "600", *options, *files], cwd=folder)
            for python, files in suites
        ]
    return max(run.returncode for run in runs)


if __name__ == "__main__":
    sys.exit(main())
