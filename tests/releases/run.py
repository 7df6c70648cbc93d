"""Runs the programs of earlier releases on today's code: their examples, the code and commands in their documentation,
and their tests that use only the public interface.

    PYTHONPATH=. python tests/releases/run.py [--release 0.8.0] [--frameworks PYTHON] [--redis PYTHON] [PYTEST OPTIONS]

The programs come from git. A test or page that today's version or an earlier release has, unchanged, runs only there.
`corrected.toml` lists the tests that must fail, and `racy.toml` those that are skipped for a race of their own.
"""

from __future__ import annotations

import argparse
import gc
import os
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

import restyled
from public_tests import Suite, public_modules
from tests.selection import part_of

from lab.releases import RELEASES, export

HERE = Path(__file__).parent
ROOT = HERE.parents[1]
PYTHON_BLOCK = re.compile(r"^```python\n(.*?)^```", re.M | re.S)
COMMAND_LINES = Path("tests/core/dht/cli/test_documented_command_lines.py")
"""Today's test of the commands in the documentation, which the releases lack."""

SUITES_AT_ONCE = 2
NEWER_WARNINGS = ["a reader's read("]
"""How the warnings begin that a release's programs now get. Its tests would take them for errors."""

DOCUMENTED = "test_documented_blocks.py"
"""This runs the release's documentation, so it runs even if its own code is unchanged."""
PROGRAMS = {
    "test_documented_integrations.py": "docs/integrations.md",
    "test_examples.py": "examples/*.py",
    "test_framework_examples.py": "examples/*.py",
    "test_laptop.py": "README.md",
}
"""These do so if the release has a program in these files that they have not run for another version."""

ABOUT_THE_REPOSITORY = {
    *("benchmarks", "containers", "fuzz", "lab", "monitoring", "nodejs", "simulation", "site", "upgrades"),
    *("test_adding_messages.py", "test_editor_support.py", "test_metadata.py", "test_prose.py", "test_tidy.py"),
    "test_every_public_call_has_a_check",
}
"""Directories, files and tests about the project's tools and conventions rather than the product."""

RENAMED = {"integration": "end_to_end", "released": "upgrades"}
"""Today's name of each directory in `tests/core/dht` that a release has under another one."""


def rename_directories(folder: Path) -> None:
    """Gives a release's test directories today's names, by which the harness imports and marks them."""
    for old, new in RENAMED.items():
        directory = folder / "tests/core/dht" / old
        if directory.is_dir():
            directory.rename(directory.with_name(new))
    imports = re.compile(rf"^( *from )({'|'.join(RENAMED)})\b(?=[\w.]* import )", re.M)
    for path in (folder / "tests").rglob("*.py"):
        path.write_text(imports.sub(lambda found: found[1] + RENAMED[found[2]], path.read_text("utf-8")), "utf-8")


def copy_harness(folder: Path) -> None:
    """Replaces a release's test harness with today's, because it starts nodes through internal names."""
    for path in (ROOT / "tests").rglob("*.py"):
        copy = folder / path.relative_to(ROOT)
        if copy.parent.is_dir() and not path.name.startswith("test_"):
            shutil.copy(path, copy)


def programs(folder: Path, pattern: str) -> set[str]:
    """Returns the Python files that match a pattern, or the Python blocks of the pages that do."""
    found = set()
    for path in folder.glob(pattern):
        text = path.read_text("utf-8")
        found.update(PYTHON_BLOCK.findall(text) if path.suffix == ".md" else [text])
    return found


def programs_run_by(folder: Path, name: str) -> set[str]:
    """Returns the fingerprints of the programs that a test file in PROGRAMS runs."""
    return {f"{name}\n{program}" for program in programs(folder, PROGRAMS[name])}


def page_fingerprints(folder: Path) -> dict[str, str]:
    """Returns the programs and the commands of each page, by the parameter under which DOCUMENTED runs them."""
    fingerprints = {}
    for page in [folder / "README.md", *folder.glob("docs/*.md")]:
        text = page.read_text("utf-8")
        fingerprints[page.name] = "\n".join([page.name, *PYTHON_BLOCK.findall(text)])
        fingerprints[page.stem] = "\n".join([page.stem, *re.findall(r"^    \S.*", text, re.M)])
    return fingerprints


def runs_old_programs(folder: Path, name: str, covered: set[str]) -> bool:
    """Whether a test file runs programs that are not `covered` yet. They are from then on."""
    if name not in PROGRAMS:
        return name == DOCUMENTED
    new = programs_run_by(folder, name) - covered
    covered.update(new)
    return bool(new)


def select(folder: Path, public: set[str], covered: set[str]) -> dict[Path, list[str]]:
    """Removes the tests that need not run from a release's files, and returns the names of the others by file.
    `covered` has the fingerprints of the tests that run elsewhere, and gains those of the selected ones."""
    files = {}
    for path, module in Suite(folder, public).modules.items():
        wanted = []
        if ABOUT_THE_REPOSITORY.isdisjoint(path.relative_to(folder).parts):
            wanted = [
                test
                for test in module.tests
                if test not in module.internal[0] and test.name not in ABOUT_THE_REPOSITORY
            ]
        if not runs_old_programs(folder, path.name, covered):
            wanted = [test for test in wanted if module.fingerprint(test) not in covered]
            covered.update(map(module.fingerprint, wanted))
        path.write_text(module.source_with_only(wanted), "utf-8")
        if wanted:
            files[path.relative_to(folder)] = [test.name for test in wanted]
    return files


def check_racy(release: str, selected: dict[Path, list[str]], today: Suite) -> None:
    """Exits unless each of a release's entries in `racy.toml` names a selected test and a successor that exists."""
    listed = tomllib.loads((HERE / "racy.toml").read_text("utf-8"))
    if unknown := sorted(listed.keys() - RELEASES.keys()):
        raise SystemExit(f"racy.toml: a release must be one of {', '.join(RELEASES)}; got {', '.join(unknown)}")
    for entry in listed.get(release, []):
        file, _, name = entry["test"].partition("::")
        if name not in selected.get(Path(file), []):
            raise SystemExit(f"racy.toml: a test must be one that runs for {release}; got {entry['test']}")
        file, _, name = entry["successor"].partition("::")
        module = today.modules.get(ROOT / file)
        if module is None or name not in [test.name for test in module.tests]:
            raise SystemExit(f"racy.toml: a successor must be one of today's tests; got {entry['successor']}")


class Checkout(NamedTuple):
    """A release's files, ready to run."""

    release: str
    folder: Path
    files: list[Path]
    repeated_pages: list[str]


def prepare_releases(parent: Path) -> Iterator[Checkout]:
    """Yields all releases, oldest first, so that each has the same tests whether or not the others run."""
    public = public_modules(ROOT)
    today = Suite(ROOT, public)
    covered = {module.fingerprint(test) for module in today.modules.values() for test in module.tests}
    covered |= restyled.earlier_forms(covered)
    covered.update(page_fingerprints(ROOT).values())
    for name in PROGRAMS:
        covered.update(programs_run_by(ROOT, name))

    for release in RELEASES:
        folder = parent / release
        export(release, folder)
        rename_directories(folder)
        copy_harness(folder)
        tests = select(folder, public, covered)
        check_racy(release, tests, today)
        shutil.copy(ROOT / COMMAND_LINES, folder / COMMAND_LINES)

        pages = page_fingerprints(folder)
        repeated = [parameter for parameter, fingerprint in pages.items() if fingerprint in covered]
        covered.update(pages.values())
        yield Checkout(release, folder, [*tests, COMMAND_LINES], repeated)


def run_pytest(python: str, checkout: Checkout, arguments: list[object]) -> subprocess.CompletedProcess[str]:
    plugins = ["-p", "corrected", "-p", "racy", "-p", "repeated", "-p", "unmarked"]
    warnings = [f"-Wignore:{start}" for start in NEWER_WARNINGS]
    command = [Path(python).absolute(), "-m", "pytest", *plugins, *warnings, "--timeout", "600", *arguments]
    environment = {
        **os.environ,
        "PYTHONPATH": str(HERE),
        "RELEASE": checkout.release,
        "REPEATED_PAGES": " ".join(checkout.repeated_pages),
    }
    return subprocess.run(
        command, cwd=checkout.folder, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    )


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--release", choices=RELEASES, action="append")
    parser.add_argument("--part", type=part_of, default=(1, 1), metavar="K/N", help="every Nth release, from the Kth")
    parser.add_argument("--frameworks", metavar="PYTHON", help="the interpreter of `make test-frameworks`")
    parser.add_argument("--redis", metavar="PYTHON", help="the interpreter of `make test-redis`")
    given, options = parser.parse_known_args()
    interpreters = {"core": sys.executable, "frameworks": given.frameworks, "redis_programs": given.redis}
    gc.disable()  # It would spend most of the time on the syntax trees.
    part, parts = given.part
    chosen = (given.release or list(RELEASES))[part - 1 :: parts]

    runs = {}
    failed = []
    with tempfile.TemporaryDirectory() as parent, ThreadPoolExecutor(SUITES_AT_ONCE) as pool:
        for checkout in prepare_releases(Path(parent)):
            for suite, python in interpreters.items():
                files = [path for path in checkout.files if path.parts[1] == suite]
                if checkout.release in chosen and python and files:
                    name = f"{checkout.release} tests/{suite}"
                    runs[name] = pool.submit(run_pytest, python, checkout, [*options, *files])
        for name, run in runs.items():
            print(f"{name}:", run.result().stdout, sep="\n", flush=True)
            if run.result().returncode:
                failed.append(name)
    print(f"failed: {', '.join(failed)}" if failed else f"the programs of these releases work: {', '.join(chosen)}")
    return bool(failed)


if __name__ == "__main__":
    sys.exit(main())
