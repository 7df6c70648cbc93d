"""Logs keep to their limits, without losing another program's output or dropping audit entries silently."""

from __future__ import annotations

import random
from pathlib import Path
from unittest import mock

import pytest
from structlog.testing import capture_logs

from agi.core.dht import system
from agi.core.dht.observability import log_rotation
from agi.core.dht.observability.audit import AuditLog
from agi.core.dht.observability.log_rotation import MovedFile
from agi.core.dht.observability.rendering import Renderer, render_json

LIMIT = 8000


def write_and_trim(log: Path, lines: list[bytes], *, spares_others: bool = True) -> int:
    """Returns the largest size that the file had after a trim. Lines that start with `other` are another program's."""
    sizes = []
    with log.open("ab", buffering=0) as file:
        trimmed = MovedFile(file.fileno(), LIMIT)
        trimmed.spares_others = spares_others
        for line in lines:
            file.write(line)
            if not line.startswith(b"other"):
                trimmed.trim(len(line))
                sizes.append(log.stat().st_size)
    return max(sizes)


@pytest.mark.parametrize("share", [0, 0.001, 0.01, 0.5])
def test_trimming_never_drops_another_programs_line(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, share: float
) -> None:
    monkeypatch.setattr(log_rotation, "_COPY_BLOCK_BYTES", 300)
    rng = random.Random(1)
    lines = [b"%b %60d\n" % (b"other" if rng.random() < share else b"own", number) for number in range(3000)]
    with capture_logs() as events:
        largest = write_and_trim(tmp_path / "log", lines)
    kept = (tmp_path / "log").read_bytes().splitlines(keepends=True)
    assert kept == sorted(kept, key=lambda line: int(line[5:]))
    assert kept[-50:] == lines[-50:]
    assert {line for line in lines if line.startswith(b"other")} <= set(kept)
    assert {event["event"] for event in events} == ({"log_file_not_trimmed"} if share else set())
    assert share or largest <= LIMIT


def test_a_log_that_stays_too_large_always_has_the_warning(tmp_path: Path) -> None:
    log = tmp_path / "log"
    log.write_bytes(b"earlier\n" * LIMIT)
    with log.open("ab", buffering=0) as file, capture_logs() as events:
        trimmed = MovedFile(file.fileno(), LIMIT)
        trimmed.spares_others = True
        for _ in range(300):
            trimmed.trim(file.write(b"own %95d\n" % 0))
            while events:
                trimmed.trim(file.write(events.pop()["event"].encode() + b"\n"))
            assert log.read_bytes().count(b"log_file_not_trimmed") == 1
    assert log.stat().st_size <= 9 * LIMIT


def test_a_log_stays_bounded_after_much_earlier_output(tmp_path: Path) -> None:
    earlier = [Renderer(render_json)(None, "info", {"event": "earlier"})] * 90
    (tmp_path / "log").write_bytes(b"".join(earlier))
    lines = [Renderer(render_json)(None, "info", {"event": "said", "number": number}) for number in range(500)]
    assert write_and_trim(tmp_path / "log", lines) <= len(b"".join(earlier)) + LIMIT
    kept = (tmp_path / "log").read_bytes().splitlines(keepends=True)
    assert len(kept) > 110
    assert kept == earlier + lines[90 - len(kept) :]


def test_a_file_that_cannot_be_trimmed_causes_one_warning(tmp_path: Path) -> None:
    denied = PermissionError(13, "Permission denied")
    with (tmp_path / "log").open("ab", buffering=0) as file, capture_logs() as events:
        trimmed = MovedFile(file.fileno(), LIMIT)
        with mock.patch.object(Path, "open", side_effect=denied):
            for _ in range(3):
                trimmed.trim(file.write(bytes(LIMIT)))
    assert [(event["event"], event["reason"]) for event in events] == [("log_file_not_trimmed", "Permission denied")]


def test_every_deleted_audit_file_is_reported(tmp_path: Path) -> None:
    log = AuditLog(tmp_path, 40_000)
    seen = set[str]()
    log.open("n1")
    with capture_logs() as events:
        for number in range(400):
            log.write("put", "ann", "10.0.0.7:1", [f"key {number}"])
            if number % 20 == 0:
                seen |= {path.name for path in tmp_path.glob("audit-*.log")}
                log.turn()
    log.close()
    deleted = seen - {path.name for path in tmp_path.iterdir()}
    assert deleted
    assert deleted == {each["file"] for each in events if each["event"] == "audit_file_deleted"}


@pytest.mark.posix
def test_a_file_is_trimmed_by_one_node_at_a_time(tmp_path: Path) -> None:
    line = Renderer(render_json)(None, "info", {"event": "said"})
    with (tmp_path / "log").open("ab") as trimming:
        system.lock_descriptor(trimming.fileno())
        assert write_and_trim(tmp_path / "log", [line] * 200) == 200 * len(line) > LIMIT
    assert write_and_trim(tmp_path / "log", [line], spares_others=False) <= LIMIT
