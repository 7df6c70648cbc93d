"""Logs keep to their limits, without losing another program's output or dropping audit entries silently."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from agi.core.dht import system
from agi.core.dht.observability import log_rotation
from agi.core.dht.observability.audit import AuditLog
from agi.core.dht.observability.log_rotation import MovedFile
from agi.core.dht.observability.rendering import Event, Renderer, render_console, render_json

LIMIT = 8000


def write_and_trim(log: Path, lines: list[bytes]) -> int:
    """Returns the largest size that the file had after a trim."""
    sizes = []
    with log.open("ab", buffering=0) as file:
        trimmed = MovedFile(file.fileno(), LIMIT)
        trimmed.spares_others = True
        for line in lines:
            file.write(line)
            trimmed.trim()
            sizes.append(log.stat().st_size)
    return max(sizes)


@pytest.mark.parametrize("form", [render_json, render_console])
def test_a_shared_file_loses_only_its_oldest_log_lines(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, form: Callable[[Event], str]
) -> None:
    monkeypatch.setattr(log_rotation, "_COPY_BYTES", 300)
    lines = [Renderer(form)(None, "info", {"event": "said", "number": number}) for number in range(500)]
    foreign = [b"epoch %d: loss 0.5\n" % number for number in range(5)]
    for number, line in enumerate(foreign):
        lines.insert(50 * number, line)
    assert write_and_trim(tmp_path / "log", lines) <= LIMIT
    kept = (tmp_path / "log").read_bytes().splitlines(keepends=True)
    assert len(kept) > 30 and kept == foreign + lines[len(foreign) - len(kept) :]


def test_the_file_of_another_program_is_left_alone(tmp_path: Path) -> None:
    own = Renderer(render_json)(None, "info", {"event": "said"})
    lines = [own, b'{"epoch": 1, "loss": 0.5}\n'] * 300
    write_and_trim(tmp_path / "log", lines)
    assert (tmp_path / "log").read_bytes() == b"".join(lines)


STRUCTLOG_LINE = b'{"event": "epoch", "level": "info", "timestamp": "2025-01-01T00:00:00.000000Z"}\n'
"""What an application's structlog writes, as did the nodes of earlier versions."""


def test_the_structlog_lines_of_an_application_are_kept(tmp_path: Path) -> None:
    own = Renderer(render_json)(None, "info", {"event": "said"})
    assert write_and_trim(tmp_path / "log", [*[own] * 100, STRUCTLOG_LINE] * 4) <= LIMIT
    assert (tmp_path / "log").read_bytes().count(STRUCTLOG_LINE) == 4


def test_a_log_stays_bounded_after_much_earlier_output(tmp_path: Path) -> None:
    earlier = STRUCTLOG_LINE * 90
    lines = [Renderer(render_json)(None, "info", {"event": "said", "number": number}) for number in range(500)]
    assert write_and_trim(tmp_path / "log", [earlier, *lines]) <= len(earlier) + LIMIT
    kept = (tmp_path / "log").read_bytes().splitlines(keepends=True)
    assert len(kept) > 110 and kept == [STRUCTLOG_LINE] * 90 + lines[90 - len(kept) :]


def test_every_deleted_audit_file_is_reported(tmp_path: Path) -> None:
    log, seen = AuditLog(tmp_path, 40_000), set[str]()
    log.open("n1")
    with capture_logs() as events:
        for number in range(400):
            log.write("put", "ann", "10.0.0.7:1", [f"key {number}"])
            if number % 20 == 0:
                seen |= {path.name for path in tmp_path.glob("audit-*.log")}
                log.turn()
    log.close()
    deleted = seen - {path.name for path in tmp_path.iterdir()}
    assert deleted and deleted == {each["file"] for each in events if each["event"] == "audit_file_deleted"}


@pytest.mark.posix
def test_a_file_is_trimmed_by_one_node_at_a_time(tmp_path: Path) -> None:
    line = Renderer(render_json)(None, "info", {"event": "said"})
    with (tmp_path / "log").open("ab") as trimming:
        system.lock_descriptor(trimming.fileno())
        assert write_and_trim(tmp_path / "log", [line] * 200) == 200 * len(line) > LIMIT
    assert write_and_trim(tmp_path / "log", [line]) <= LIMIT
