"""With a closed, full or broken stdin, stdout or stderr, a command either finishes normally or reports why not."""

from __future__ import annotations

import subprocess
from typing import Any

import pytest
from waiting import HANG_S


def _run(helpers: Any, cluster: Any, streams: str, *arguments: str) -> subprocess.CompletedProcess[bytes]:
    return subprocess.run(
        ["bash", "-c", f'"$@" {streams}', "bash", *helpers.command(*arguments)],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        timeout=HANG_S,
        env=helpers.unmeasured(cluster.connect),
    )


@pytest.mark.parametrize(
    ("streams", "arguments", "code"),
    [
        ("<&- >&- 2>&-", ["put", "p:streams", "v"], 0),
        (">&-", ["get", "p:streams"], 0),
        (">&- 2>&-", ["scan", "p:streams"], 0),
        ("2>&-", ["get", "p:nothing"], 3),
        ("2>/dev/full", ["get", "p:nothing"], 3),
        ("2> >(exec true)", ["get", "p:nothing"], 3),
        ("2>/dev/full", ["put", "--wrong"], 2),
        ("2>/dev/full", ["get", "p", "--connect", "127.0.0.1:1", "--timeout", "0.3"], 23),
        ("2>/dev/full", ["wait-healthy"], 0),
    ],
)
def test_the_exit_code_does_not_depend_on_the_reader(
    helpers: Any, cluster: Any, streams: str, arguments: list[str], code: int
) -> None:
    assert helpers.process(cluster.connect, "put", "p:streams", "v").code == 0
    assert _run(helpers, cluster, streams, *arguments).returncode == code


def test_a_closed_stdin_is_not_an_empty_value(helpers: Any, cluster: Any) -> None:
    assert helpers.process(cluster.connect, "put", "p:stdin", "before").code == 0
    ended = _run(helpers, cluster, "<&-", "put", "p:stdin")
    assert (ended.returncode, ended.stderr) == (1, b"error: Bad file descriptor\n")
    assert helpers.process(cluster.connect, "get", "p:stdin").out == b"before"
