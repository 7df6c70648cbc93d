"""Runs the soak test, and exits with 1 if it has any finding."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import secrets
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from lab.soak.run import Soak


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m lab soak", description=__doc__)
    parser.add_argument("--nodes", type=int, default=3, help="0 for local mode")
    parser.add_argument("--seconds", type=float, default=120.0)
    parser.add_argument("--keys", type=int, default=4000, help="the number of shared keys")
    parser.add_argument("--seed", type=int, default=secrets.randbits(20), help="seeds the calls, not their timing")
    parser.add_argument("--folder", type=Path, help="a new directory in which to keep the nodes' data and logs")
    given = parser.parse_args(arguments)
    if given.keys < 6:
        parser.error(f"--keys must be at least 6; got {given.keys}")
    if given.folder and given.folder.exists():
        parser.error(f"--folder must be a new directory, because the model starts empty; {given.folder} exists")
    with contextlib.ExitStack() as stack:
        directory = given.folder or Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="soak-")))
        directory.mkdir(parents=True, exist_ok=True)
        soak = Soak(directory.absolute(), given.nodes, given.seconds, given.keys, given.seed)
        sys.stdout.write(f"soak with seed {given.seed} for {given.seconds:g} s\n")
        asyncio.run(soak.run())
    sys.stdout.write(f"{soak}\n")
    return 1 if soak.findings else 0


if __name__ == "__main__":
    sys.exit(main())
