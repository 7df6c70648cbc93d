"""Repeats the tests that are marked `real_time` beside a process that keeps a CPU busy (`make test-flaky`).

python scripts/test_flaky.py [--passes 3] [--hogs 1] [--since COMMIT] [FILE ...] -- PYTEST COMMAND
"""

# ruff: noqa: T201  # It reports on stdout.
from __future__ import annotations

import argparse
import contextlib
import subprocess
import sys
from collections.abc import Iterator

HOG = """
import os, sys, threading
threading.Thread(target=lambda: (sys.stdin.read(), os._exit(0)), daemon=True).start()
while True: pass
"""
"""It ends when its stdin closes, so it cannot outlive this script."""
NO_TESTS = 5
"""The exit code of pytest if it selects no test."""


@contextlib.contextmanager
def hogs(count: int) -> Iterator[None]:
    with contextlib.ExitStack() as running:
        for _ in range(count):
            running.enter_context(subprocess.Popen([sys.executable, "-c", HOG], stdin=subprocess.PIPE))
        yield


def changed_files(commit: str) -> list[str]:
    """Returns the test files of the package that are new or differ from a commit. Exits if git fails."""
    files = []
    for words in (["diff", "--name-only", "--diff-filter=d", commit], ["ls-files", "--others", "--exclude-standard"]):
        listed = subprocess.run(
            ["git", *words, "--", ":(glob)tests/core/**/test_*.py"], stdout=subprocess.PIPE, text=True
        )
        if listed.returncode:
            raise SystemExit(f"cannot list the files that changed since {commit}")
        files += listed.stdout.splitlines()
    return files


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--passes", type=int, default=3)
    parser.add_argument("--hogs", type=int, default=1)
    parser.add_argument("--since", metavar="COMMIT", help="only the test files that differ from this commit")
    parser.add_argument("files", nargs="*")
    if "--" not in arguments:
        parser.error("the pytest command must follow --")
    split = arguments.index("--")
    given, pytest = parser.parse_args(arguments[:split]), arguments[split + 1 :]
    if given.passes < 1:
        parser.error(f"--passes must be at least 1; got {given.passes}")
    files = given.files + (changed_files(given.since) if given.since else [])
    if given.since and not files:
        print(f"no test file differs from {given.since}")
        return 0
    failed = []
    with hogs(given.hogs):
        for number in range(1, given.passes + 1):
            print(f"== pass {number} of {given.passes}", flush=True)
            code = subprocess.run([*pytest, "-m", "real_time", *files]).returncode
            if code == NO_TESTS:
                print("these files have no test in real time")
                return 0
            if code > 1:  # pytest was interrupted, or could not run the tests.
                return code
            if code:
                failed.append(str(number))
    print(f"failed passes: {', '.join(failed)}" if failed else "no pass failed")
    return bool(failed)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
