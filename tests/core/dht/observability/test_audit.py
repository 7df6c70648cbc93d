"""Audit log files: recovery from crashes and full disks, and tamper detection."""

from __future__ import annotations

import errno
import json
import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from structlog.testing import capture_logs

from agi.core.dht.errors import StorageError, StorageFull
from agi.core.dht.observability import audit
from agi.core.dht.observability.audit import AuditLog
from agi.core.dht.observability.audit_check import Log, check, find_files

KEEP = 1 << 30


def opened(folder: Path, keep_bytes: int = KEEP) -> AuditLog:
    log = AuditLog(folder, keep_bytes)
    log.open("n1")
    return log


def write(log: AuditLog, first: int, count: int) -> None:
    for number in range(first, first + count):
        log.write("put", "ann", "10.0.0.7:1", [f"key {number}"], f"c:{number}")


def checked(folder: Path) -> Log:
    [log] = check(find_files([folder]))
    return log


def keys(folder: Path) -> list[str]:
    lines = [json.loads(line) for path in find_files([folder]) for line in path.read_text().splitlines()]
    return [line["keys"][0] for line in lines if line["what"] == "put"]


def test_a_log_continues_across_restarts_and_crashes(tmp_path: Path) -> None:
    log = opened(tmp_path)
    write(log, 0, 3)
    log.close()
    name = log.name
    log = opened(tmp_path)
    write(log, 3, 3)  # It is not closed, as after kill -9.
    file = tmp_path / "audit-000001.log"
    for torn in (b'{"n":8,"at":"2026-', b'{"n":8,"at":' + bytes(4096) + b'"chain":"0"}\n{"n":9'):
        with file.open("ab") as end:
            end.write(torn)
        log = opened(tmp_path)
    write(log, 6, 2)
    log.close()
    assert log.name == name
    assert keys(tmp_path) == [f"key {number}" for number in range(8)]
    found = checked(tmp_path)
    assert (found.node, found.name, found.first, found.last, found.problems) == ("n1", name, 1, 9, [])
    assert file.stat().st_mode & 0o777 == 0o600
    line = json.loads(file.read_text().splitlines()[1])
    assert {name: line[name] for name in ("n", "what", "who", "from", "keys", "trace")} == {
        "n": 2, "what": "put", "who": "ann", "from": "10.0.0.7:1", "keys": ["key 0"], "trace": "c:0",
    }  # fmt: skip


def _change(lines: list[bytes]) -> None:
    lines[5] = lines[5].replace(b"ann", b"bob")


def _remove(lines: list[bytes]) -> None:
    del lines[5]


def _swap(lines: list[bytes]) -> None:
    lines[5], lines[6] = lines[6], lines[5]


def _remove_block(lines: list[bytes]) -> None:
    del lines[3:8]


def _repeat(lines: list[bytes]) -> None:
    lines.insert(5, lines[4])


@pytest.mark.parametrize("tamper", [_change, _remove, _swap, _remove_block, _repeat])
def test_tampered_log_is_detected(tmp_path: Path, tamper: Callable[[list[bytes]], None]) -> None:
    log = opened(tmp_path)
    write(log, 0, 12)
    log.close()
    assert checked(tmp_path).problems == []
    file = tmp_path / "audit-000001.log"
    lines = file.read_bytes().splitlines(keepends=True)
    tamper(lines)
    file.write_bytes(b"".join(lines))
    first = checked(tmp_path).problems[0]
    assert first.startswith("audit-000001.log, line ")
    assert "changed" in first


def test_files_rotate_and_the_oldest_are_deleted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    log = opened(tmp_path, 40_000)
    for turn in range(30):
        write(log, 20 * turn, 20)
        log.turn()
    log.close()
    files = find_files([tmp_path])
    assert files[0].name > "audit-000003.log"
    assert len(files) >= 3
    assert sum(file.stat().st_size for file in files) <= 40_000
    found = checked(tmp_path)
    assert found.problems == []
    assert found.first > 1
    assert keys(tmp_path)[-1] == "key 599"
    files[1].unlink()
    assert checked(tmp_path).problems == [f"{files[2].name}: file {int(files[1].stem[-6:])} before it is missing"]


def test_a_removed_file_is_replaced_and_reported(tmp_path: Path) -> None:
    log = opened(tmp_path)
    write(log, 0, 3)
    (tmp_path / "audit-000001.log").unlink()
    log.turn()
    write(log, 3, 1)
    log.close()
    assert keys(tmp_path) == ["key 3"]
    assert checked(tmp_path).first == 5


def test_a_removed_directory_is_created_again_or_entries_are_refused(tmp_path: Path) -> None:
    folder = tmp_path / "audit"
    log = opened(folder)
    shutil.rmtree(folder)
    folder.touch()
    with pytest.raises(StorageError, match="cannot be rotated"):
        log.turn()
    with pytest.raises(StorageError, match="its file was removed"):
        write(log, 0, 1)
    assert log.trouble
    folder.unlink()
    log.turn()
    write(log, 1, 1)
    log.close()
    assert keys(folder) == ["key 1"]
    assert not log.trouble


def test_a_rotation_on_a_full_disk_leaves_no_file_behind(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(audit, "FILE_BYTES", 300)
    log = opened(tmp_path)
    really = os.write
    write(log, 0, 2)
    with monkeypatch.context() as full:
        full.setattr(audit.os, "write", lambda descriptor, data: really(descriptor, data[:5]))
        for attempt in (lambda: write(log, 9, 1), log.turn):
            with pytest.raises(StorageFull):
                attempt()
    log.turn()
    write(log, 2, 1)
    log.close()
    assert checked(tmp_path).problems == []
    assert keys(tmp_path) == ["key 0", "key 1", "key 2"]


def test_log_continues_beside_empty_files_from_logrotate(tmp_path: Path) -> None:
    log = opened(tmp_path)
    write(log, 0, 3)
    file = tmp_path / "audit-000001.log"
    moved = tmp_path / "moved.log"
    file.rename(moved)
    file.touch()
    log.turn()
    write(log, 3, 1)
    log.close()
    (tmp_path / "audit-000003.log").touch()
    log = opened(tmp_path)
    write(log, 4, 1)
    log.close()
    [found] = check([*find_files([tmp_path]), moved])
    assert (found.problems, found.first, found.last) == ([], 1, 7)


def test_truncated_file_is_not_appended_to(tmp_path: Path) -> None:
    log = opened(tmp_path)
    write(log, 0, 3)
    os.truncate(tmp_path / "audit-000001.log", 0)
    log.turn()
    write(log, 3, 1)
    log.close()
    assert keys(tmp_path) == ["key 3"]
    assert checked(tmp_path).first == 5


def test_a_damaged_file_does_not_keep_the_node_from_starting(tmp_path: Path) -> None:
    opened(tmp_path).close()
    (tmp_path / "audit-000001.log").write_bytes(b"garbage\n")
    log = opened(tmp_path)
    write(log, 0, 1)
    log.close()
    assert checked(tmp_path / "audit-000002.log").problems == []
    intact, damaged = check(find_files([tmp_path]))
    assert not intact.problems
    assert damaged.problems == [f"{tmp_path / 'audit-000001.log'} does not start with an audit log header"]


def test_a_damaged_last_hash_does_not_keep_the_node_from_starting(tmp_path: Path) -> None:
    opened(tmp_path).close()
    path = tmp_path / "audit-000001.log"
    path.write_bytes(path.read_bytes().replace(b'"chain"', b'"chaio"'))
    opened(tmp_path).close()
    assert [bool(log.problems) for log in check(find_files([tmp_path]))] == [True, False]


def test_full_disk_raises_and_leaves_no_partial_line(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    log = opened(tmp_path)
    room = 300
    write(log, 0, 1)

    def full(descriptor: int, data: Any) -> int:
        nonlocal room
        if not room:
            raise OSError(errno.ENOSPC, "No space left on device")
        written = really(descriptor, bytes(data)[:room])
        room -= written
        return written

    really = os.write
    monkeypatch.setattr(audit.os, "write", full)
    for _ in range(2):
        with pytest.raises(StorageFull, match="cannot be written to the audit log: No space left"):
            write(log, 1, 3)
    assert "No space left" in log.trouble
    monkeypatch.undo()
    write(log, 3, 1)
    assert not log.trouble
    monkeypatch.setattr(audit.os, "write", lambda *_: (_ for _ in ()).throw(OSError(errno.EIO, "broken")))
    with pytest.raises(StorageError, match="broken"):
        write(log, 9, 1)
    monkeypatch.undo()
    log.close()
    assert checked(tmp_path).problems == []
    assert keys(tmp_path) == ["key 0", "key 1", "key 3"]


def test_a_restart_keeps_the_entries_after_a_zeroed_sector(tmp_path: Path) -> None:
    log = opened(tmp_path)
    file = tmp_path / "audit-000001.log"
    write(log, 0, 50)
    log.close()
    with file.open("r+b") as damaged:
        damaged.seek(1024)
        damaged.write(bytes(512))
    before = file.read_bytes()
    problems = checked(tmp_path).problems
    with capture_logs() as lines:
        log = opened(tmp_path)
    write(log, 50, 1)
    log.close()
    assert file.read_bytes().startswith(before)
    assert [line["event"] for line in lines] == ["audit_log_damaged"]
    assert problems
    assert (checked(tmp_path).problems, checked(tmp_path).last) == (problems, 52)


def test_a_restart_empties_a_file_that_was_never_synced(tmp_path: Path) -> None:
    (tmp_path / "audit-000001.log").write_bytes(bytes(100_000))
    log = opened(tmp_path)
    write(log, 0, 2)
    log.close()
    assert checked(tmp_path).problems == []
    assert keys(tmp_path) == ["key 0", "key 1"]


@pytest.mark.parametrize("edited", ["live", "archive"])
def test_every_copy_of_a_file_is_verified(tmp_path: Path, edited: str) -> None:
    folders = live, archive = tmp_path / "live", tmp_path / "archive"
    log = opened(live)
    write(log, 0, 3)
    shutil.copytree(live, archive)
    write(log, 3, 3)
    log.close()
    for order in (folders, folders[::-1]):
        assert [(found.last, found.problems) for found in check(find_files(order))] == [(7, [])]
    file = tmp_path / edited / "audit-000001.log"
    file.write_bytes(file.read_bytes().replace(b"key 1", b"key 9"))
    for order in (folders, folders[::-1]):
        assert "line 3: it differs from" in check(find_files(order))[0].problems[0]
