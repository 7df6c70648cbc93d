"""The command line that `python -m lab` and `python -m bench` share: it lists their programs, or runs one."""

from __future__ import annotations

import runpy
import sys
from collections.abc import Mapping
from typing import NamedTuple


class Program(NamedTuple):
    module: str
    summary: str


def launch(package: str, programs: Mapping[str, Program]) -> int:
    """Runs the program that the first argument names as the main module, with the other arguments."""
    name = sys.argv[1] if sys.argv[1:] else "--help"
    if name in ("-h", "--help"):
        sys.stdout.write(_listing(package, programs))
        return 0
    if name not in programs:
        sys.stderr.write(f"{_listing(package, programs)}\nerror: NAME must be one of these programs; got {name!r}\n")
        return 2
    del sys.argv[1]
    # Worker processes find a program's functions through `sys.modules["__main__"]`.
    runpy.run_module(programs[name].module, run_name="__main__", alter_sys=True)
    return 0


def _listing(package: str, programs: Mapping[str, Program]) -> str:
    width = max(map(len, programs))
    rows = "".join(f"  {name:{width}}  {program.summary}\n" for name, program in programs.items())
    return f"usage: python -m {package} NAME [OPTION ...]\n\n{rows}\nNAME --help shows a program's options.\n"
