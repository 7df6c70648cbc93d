"""The shared-memory table: readers get valid entries, and never torn, stale or expired ones."""

from __future__ import annotations

import os
import random
import subprocess
import sys
import tracemalloc
from pathlib import Path

import pytest

from agi.core.dht.transport import shm_table
from agi.core.dht.transport.shm_table import FORMAT, TableReader, TableWriter, boot_ns

pytestmark = pytest.mark.linux

RUN = 7


@pytest.fixture(autouse=True)
def patience(monkeypatch: pytest.MonkeyPatch) -> None:
    """Extends the heartbeat timeout, which a busy machine could otherwise miss."""
    monkeypatch.setattr(shm_table, "STALE_NS", 10**15)


def _writer(folder: Path, size: int = 1 << 20) -> TableWriter:
    writer = TableWriter(folder / "table", RUN, ["plan:", "ü"], size, 0o600)
    writer.confirm(True)
    return writer


def test_readers_get_what_was_put(tmp_path: Path) -> None:
    writer = _writer(tmp_path)
    reader = TableReader(writer.path, RUN)
    assert reader.prefixes == (b"plan:", "ü".encode())
    assert reader.get(b"plan:1") is None
    for key, value in ((b"plan:1", b""), (b"plan:2", b"two"), (b"plan:1", b"one")):
        writer.put(key, value)
        assert reader.get(key) == value
    assert reader.get(b"plan:2") == b"two"
    assert reader.get(b"plan:") is None
    assert oct((tmp_path / "table").stat().st_mode & 0o777) == "0o600"
    assert list(tmp_path.iterdir()) == [tmp_path / "table"]


def test_values_expire(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    writer = _writer(tmp_path)
    reader = TableReader(writer.path, RUN)
    now = boot_ns()
    writer.put(b"k", b"v", now + 10**12)
    assert reader.get(b"k") == b"v"
    monkeypatch.setattr(shm_table, "boot_ns", lambda: now + 10**12)
    assert reader.get(b"k") is None


def test_a_table_without_a_heartbeat_always_misses(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    writer = _writer(tmp_path)
    reader = TableReader(writer.path, RUN)
    writer.put(b"k", b"v")
    later = shm_table.monotonic_ns() + 2 * 10**15
    with monkeypatch.context() as patched:
        patched.setattr(shm_table, "monotonic_ns", lambda: later)
        assert reader.get(b"k") is None
        writer.confirm(True)
        assert reader.get(b"k") == b"v"
    writer.confirm(False)
    assert reader.get(b"k") is None
    writer.confirm(True)
    writer.close()
    assert reader.get(b"k") is None
    assert not writer.path.exists()


def test_new_values_evict_old_ones_without_key_confusion(tmp_path: Path) -> None:
    writer = _writer(tmp_path, size=64 * 1024)
    reader = TableReader(writer.path, RUN)
    rng = random.Random(5)
    known: dict[bytes, bytes] = {}
    for i in range(5000):
        key = b"k%d" % rng.randrange(2000)
        known[key] = value = b"%d:" % i + rng.randbytes(rng.randrange(200))
        writer.put(key, value)
        assert reader.get(key) == value
    held = {key: reader.get(key) for key in known}
    assert all(value in (None, known[key]) for key, value in held.items())
    assert 100 < sum(value is not None for value in held.values()) < 1000
    writer.put(b"large", bytes(32 * 1024))
    assert reader.get(b"large") is None


def test_a_half_written_entry_is_not_read(tmp_path: Path) -> None:
    writer = _writer(tmp_path)
    reader = TableReader(writer.path, RUN)
    at = writer._next
    writer.put(b"k", b"value")
    for place in range(at, at + 24 + 6):
        was = writer._map[place]
        writer._map[place] = was ^ 1
        assert reader.get(b"k") is None, place - at
        writer._map[place] = was
    assert reader.get(b"k") == b"value"


READS = """
import sys
import tracemalloc
from pathlib import Path
from agi.core.dht.transport import shm_table
from agi.core.dht.transport.shm_table import TableReader
shm_table.STALE_NS = 10**15
reader = TableReader(Path(sys.argv[1]), 7)
print("ready", flush=True)
found = 0
while found < 20_000:
    for i in range(8):
        value = reader.get(b"k%d" % i)
        if value is not None:
            assert len(set(value)) == 1 and len(value) > 1000, value[:20]
            found += 1
"""


@pytest.mark.real_time
def test_another_process_never_reads_a_torn_entry(tmp_path: Path) -> None:
    writer = _writer(tmp_path, size=64 * 1024)
    with subprocess.Popen([sys.executable, "-c", READS, writer.path], stdout=subprocess.PIPE) as reading:
        assert reading.stdout is not None
        assert reading.stdout.readline() == b"ready\n"
        i = 0
        while reading.poll() is None:
            i += 1
            writer.put(b"k%d" % (i % 8), bytes([i % 251]) * (1001 + i % 997))
        assert reading.returncode == 0


def test_foreign_files_are_refused(tmp_path: Path) -> None:
    writer = _writer(tmp_path)
    with pytest.raises(ValueError, match="not the shared-memory table of the expected node process"):
        TableReader(writer.path, RUN + 1)
    writer._words[shm_table.HEAD] = FORMAT + 1
    with pytest.raises(ValueError, match=r"is not (a|the) shared-memory table"):
        TableReader(writer.path, RUN)
    (tmp_path / "short").write_bytes(b"x")
    with pytest.raises(ValueError, match=r"is not (a|the) shared-memory table"):
        TableReader(tmp_path / "short", RUN)
    (tmp_path / "link").symlink_to(writer.path)
    with pytest.raises(OSError):
        TableReader(tmp_path / "link", RUN)


def test_a_process_in_another_time_namespace_does_not_read_the_table(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Containers may have a time namespace, where values would expire too late or never."""
    path = _writer(tmp_path).path
    monkeypatch.setattr(shm_table, "own_clocks", lambda: 5)
    with pytest.raises(ValueError, match="different time namespace"):
        TableReader(path, RUN)
    with path.open("r+b") as file:  # as earlier versions leave it
        file.seek(shm_table.CLOCKS * 8)
        file.write(bytes(8))
    assert TableReader(path, RUN).get(b"k") is None


def test_a_full_file_system_is_an_error_and_leaves_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(*_: object) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(os, "posix_fallocate", full)
    with pytest.raises(OSError, match="No space left"):
        _writer(tmp_path)
    assert not list(tmp_path.iterdir())


def test_the_table_of_an_earlier_process_is_replaced(tmp_path: Path) -> None:
    first = _writer(tmp_path)
    second = TableWriter(first.path, RUN + 1, ["a"], 1 << 20, 0o600)
    first.close()  # It must not remove its successor's file.
    assert TableReader(second.path, RUN + 1).prefixes == (b"a",)


@pytest.mark.parametrize("later_values", [0, 9], ids=["present", "overwritten"])
def test_a_lookup_copies_no_more_than_its_own_entry(tmp_path: Path, later_values: int) -> None:
    writer = _writer(tmp_path)
    reader = TableReader(writer.path, RUN)
    writer.put(b"first", bytes(100))
    writer.put(b"k", b"v")
    for number in range(later_values):
        writer.put(b"%d" % number, b"x" * 120_000)
    tracemalloc.start()
    try:
        assert reader.get(b"k") == (None if later_values else b"v")
        assert tracemalloc.get_traced_memory()[1] < 100_000
    finally:
        tracemalloc.stop()
