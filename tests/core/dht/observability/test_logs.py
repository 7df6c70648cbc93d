"""Logging at process exit, in a forked child, and with blocked streams."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from waiting import HANG_S

pytestmark = pytest.mark.real_time
BEGIN = """
import logging, os, sys, warnings
import structlog
from agi.core.dht.observability.logs import configure
configure("info", "json")
log = structlog.get_logger()
"""


def _said(program: str, **options: Any) -> tuple[int, str]:
    """Returns the program's exit code and its output on stderr."""
    command = [sys.executable, "-c", BEGIN + program]
    done = subprocess.run(command, stderr=subprocess.PIPE, timeout=HANG_S, **options)
    return done.returncode, done.stderr.decode()


def _events(said: str) -> list[str]:
    return [json.loads(line)["event"] for line in said.splitlines()]


def test_pending_lines_are_flushed_at_exit() -> None:
    code, said = _said("for i in range(3000): log.info(str(i))\nlog.critical('last')\nsys.exit(3)")
    assert code == 3
    assert _events(said) == [*map(str, range(3000)), "last"]


def test_crash_traceback_follows_the_pending_lines() -> None:
    code, said = _said("log.critical('last')\nraise ValueError('crashed')")
    first, *rest = said.splitlines()
    assert code == 1
    assert json.loads(first)["event"] == "last"
    assert rest[-1] == "ValueError: crashed"


def test_a_forked_child_logs_too() -> None:
    program = """
log.info("before")
warnings.simplefilter("ignore", DeprecationWarning)  # Python 3.12 warns of a fork with threads.
child = os.fork()
if child:
    os.waitpid(child, 0)
log.info("parent" if child else "child")
"""
    assert sorted(_events(_said(program)[1])) == ["before", "child", "parent"]


def test_library_logs_and_warnings_use_the_same_format() -> None:
    program = """
logging.getLogger("lib").warning("%s is %d", "é", 3)
logging.getLogger("lib").warning("%d", "no number")
logging.getLogger("lib").info("two\\nlines")
warnings.warn("old")
"""
    first, second, third, fourth = _events(_said(program, env={**os.environ, "LANG": "C", "LC_ALL": "C"})[1])
    assert (first, second, third) == ("é is 3", "%d", "two\nlines")
    assert "old" in fourth


@pytest.mark.parametrize("closed", ["2>&-", "2>/dev/full", "<&- >&- 2>&-"])
def test_a_blocked_stderr_does_not_stop_the_process(closed: str, tmp_path: Path) -> None:
    program = BEGIN + "log.critical('lost')\nlog.exception('lost')\nopen('went-on', 'w').close()"
    ended = subprocess.run(
        ["sh", "-c", f'exec "$@" {closed}', "sh", sys.executable, "-c", program], cwd=tmp_path, timeout=HANG_S
    )
    assert ended.returncode == 0
    assert (tmp_path / "went-on").exists()


def test_critical_line_is_flushed_before_a_crash() -> None:
    code, said = _said("for i in range(100): log.info(str(i))\nlog.critical('last')\nos.abort()")
    assert code < 0
    assert _events(said)[-1] == "last"
