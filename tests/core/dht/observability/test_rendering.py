"""Log lines with arbitrary values: rendering never fails, is bounded in length, and prevents log injection."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from typing import Any

import pytest

from agi.core.dht.observability.rendering import LINE_CHARACTERS_MAX, Event, Renderer, render_console, render_json


class _Broken:
    def __repr__(self) -> str:
        raise ValueError("no repr")


class _Forger:
    def __repr__(self) -> str:
        return "x\n2026-01-01T00:00:00Z [info     ] forged"


def _raised(text: str) -> ValueError:
    try:
        raise ValueError(text)
    except ValueError as error:
        return error


def _endless() -> list[Any]:
    ring: list[Any] = []
    ring.append(ring)
    return ring


FORGED = 'x\r\n{"event": "forged"}\n2026-01-01T00:00:00Z [info     ] forged\x1b[2J\x9b2J\u2028\u202e'
VALUES = {
    "lone surrogate": "\ud800",
    "bytes": b"\xff\n",
    "no repr": _Broken(),
    "no repr within": [{"a": _Broken()}],
    "a forger": _Forger(),
    "a list": ["a", FORGED],
    "other keys": {(1, 2): 3},
    "endless": _endless(),
    "huge": "x" * 1_000_000,
    "huge and broken": ["x" * 1_000_000, _Broken()],
    "a forged line": FORGED,
    "not ASCII": "é",
}


def _line(form: Callable[[Event], str], **event: Any) -> str:
    return Renderer(form)(None, "info", {"event": "said", **event}).decode()


@pytest.mark.parametrize("form", [render_json, render_console])
@pytest.mark.parametrize("name", VALUES)
def test_any_value_renders_as_one_bounded_line(form: Callable[[Event], str], name: str) -> None:
    line = _line(form, value=VALUES[name], other="kept")
    assert line.endswith("\n")
    assert len(line.splitlines()) == 1
    assert len(line) <= LINE_CHARACTERS_MAX
    assert "said" in line
    assert "kept" in line
    plain = re.sub(r"\x1b\[\d*m", "", line)  # strip the console colours
    assert plain[:-1].isprintable()


def test_json_format_contains_the_value() -> None:
    said = json.loads(_line(render_json, value=FORGED, count=3, names=["a"]))
    assert {**said, "timestamp": ""} == {
        "event": "said", "value": FORGED, "count": 3, "names": ["a"], "level": "info", "timestamp": "",
        "logged_by": "agi-dht",
    }  # fmt: skip


def test_error_includes_its_traceback_and_cannot_inject_lines() -> None:
    error = _raised(FORGED)
    said = json.loads(_line(render_json, exc_info=error))
    assert said["exception"].startswith("Traceback")
    assert FORGED in said["exception"]
    first, *others = _line(render_console, exc_info=error).splitlines()
    assert "said" in first
    assert "forged" not in first
    assert "Traceback" in others[0]
    assert all(line.startswith("    ") and line.isprintable() for line in others)


def test_long_traceback_keeps_both_ends() -> None:
    said = json.loads(_line(render_json, exc_info=_raised("x" * 100_000 + " the end")))
    assert said["exception"].startswith("Traceback")
    assert said["exception"].endswith(" the end")
    assert len(said["exception"]) < LINE_CHARACTERS_MAX
