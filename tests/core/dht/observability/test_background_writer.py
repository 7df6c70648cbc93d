"""The background writer. Blocked or failing output never affects the caller."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from pathlib import Path

import pytest
from structlog.testing import capture_logs
from waiting import HANG_S

from agi.core.dht.observability import background_writer as module
from agi.core.dht.observability import log_rotation, logs
from agi.core.dht.observability.background_writer import TEXTS_MAX, TextStream, Writer

WAIT_S = HANG_S


@pytest.fixture
def pipe(monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[int, int]]:
    monkeypatch.setattr(module, "RETRY_S", 0.01)
    ends = os.pipe()
    yield ends
    for end in ends:
        os.close(end)


def _read(end: int, until: bytes) -> bytes:
    said = b""
    while until not in said:
        said += os.read(end, 1 << 16)
    return said


def test_texts_arrive_in_order(pipe: tuple[int, int]) -> None:
    writer = Writer(pipe[1])
    for i in range(1000):
        writer.put(b"%d\n" % i)
    assert writer.flush(WAIT_S)
    assert os.read(pipe[0], 1 << 16).split() == [b"%d" % i for i in range(1000)]


@pytest.mark.parametrize("waits", [True, False], ids=["blocking", "non-blocking"])
def test_writes_dropped_for_a_stalled_reader_are_counted(pipe: tuple[int, int], waits: bool) -> None:
    os.set_blocking(pipe[1], waits)
    writer = Writer(pipe[1], lambda count: b"%d dropped\n" % count)
    text = b"x" * 1023 + b"\n"
    for _ in range(2 * TEXTS_MAX):  # The pipe and the queue do not hold this many.
        writer.put(text)
    assert 0 < writer.dropped <= TEXTS_MAX
    assert not writer.flush(0.01)
    said = _read(pipe[0], b" dropped\n")
    assert said == text * (2 * TEXTS_MAX - writer.dropped) + b"%d dropped\n" % writer.dropped


@pytest.mark.linux
def test_full_disk_and_broken_pipe_raise_nothing(pipe: tuple[int, int]) -> None:
    full = os.open("/dev/full", os.O_WRONLY)
    nobody, deserted = os.pipe()
    os.close(nobody)
    for descriptor in (full, deserted):
        writer = Writer(descriptor)
        os.close(descriptor)
        writer.put(b"lost\n")
        assert not writer.flush(0.1)


def test_reusing_the_descriptor_number_does_not_redirect_output(pipe: tuple[int, int]) -> None:
    reader, other = os.pipe()
    writer = Writer(other)
    os.dup2(pipe[1], other)
    writer.put(b"to the first\n")
    assert _read(reader, b"\n") == b"to the first\n"
    os.close(reader)
    os.close(other)


def test_writer_can_serve_as_a_python_text_stream(pipe: tuple[int, int]) -> None:
    writer = Writer(pipe[1])
    print("häßlich", "\udcff", file=TextStream(writer, pipe[1]))
    assert writer.flush(WAIT_S)
    assert os.read(pipe[0], 100) == "häßlich \\udcff\n".encode()


def _logs_to(path: Path) -> Writer:
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT)
    try:
        return Writer(descriptor)
    finally:
        os.close(descriptor)


def _say(writer: Writer, text: bytes) -> None:
    writer.put(text)
    assert writer.flush(WAIT_S)


@pytest.mark.parametrize("way", ["made by logrotate", "left missing", "compressed"])
def test_writer_switches_to_the_new_file_after_rotation(
    way: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log_rotation, "RECREATE_DELAY_S", 0.0)
    log = tmp_path / "node.log"
    moved = tmp_path / "node.log.1"
    writer = _logs_to(log)
    _say(writer, b"1")
    log.rename(moved)
    if way == "made by logrotate":
        log.touch()
    elif way == "compressed":
        moved.unlink()
    _say(writer, b"2")
    assert log.read_bytes() == b"2"
    assert way == "compressed" or moved.read_bytes() == b"1"


@pytest.mark.posix
def test_a_log_that_filled_the_disk_is_reopened_once_deleted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "RETRY_S", 0.01)
    path = tmp_path / "log"
    write = os.write
    writer = _logs_to(path)
    full = path.stat()

    def write_unless_full(descriptor: int, data: bytes) -> int:
        if os.path.samestat(os.fstat(descriptor), full):
            path.unlink(missing_ok=True)
            raise OSError(errno.ENOSPC, "full")
        return write(descriptor, data)

    monkeypatch.setattr(os, "write", write_unless_full)
    _say(writer, b"line\n")
    assert path.read_bytes() == b"line\n"


def test_copytruncate_leaves_no_hole(tmp_path: Path) -> None:
    log = tmp_path / "node.log"
    writer = _logs_to(log)
    _say(writer, b"1" * 100)
    os.truncate(log, 0)
    _say(writer, b"2")
    assert log.read_bytes() == b"2"


def test_the_old_file_is_used_if_its_directory_is_gone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_rotation, "RECREATE_DELAY_S", 0.0)
    folder = tmp_path / "logs"
    moved = tmp_path / "moved"
    folder.mkdir()
    writer = _logs_to(folder / "node.log")
    folder.rename(moved)
    with capture_logs() as events:
        for _ in range(3):
            _say(writer, b"1")
    assert [event["event"] for event in events] == ["log_file_not_reopened"]
    assert (moved / "node.log").read_bytes() == b"111"
    assert not folder.exists()


def test_the_nodes_own_log_keeps_its_newest_lines(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    log = tmp_path / "dht.log"
    writer = _logs_to(tmp_path / "before.log")
    monkeypatch.setattr(logs, "_writer", writer)
    monkeypatch.setattr(logs, "LOG_BYTES_MAX", 1000)
    stderr = os.dup(2)
    try:
        logs.log_to(log)
    finally:
        os.dup2(stderr, 2)
        os.close(stderr)
    lines = [b"line %d\n" % number for number in range(600)]
    for end in range(50, len(lines) + 1, 50):
        _say(writer, b"".join(lines[end - 50 : end]))
        kept = log.read_bytes().splitlines(keepends=True)
        assert kept == lines[end - len(kept) : end]
        assert len(kept) >= 50
        assert log.stat().st_size <= 1000
