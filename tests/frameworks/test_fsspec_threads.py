"""Threads can share a `dht://` file, and its lock hangs no fork, signal handler, finalizer or exit."""

import errno
import gzip
import os
import signal
import subprocess
import sys
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import fsspec
import pytest
from waiting import HANG_S

from agi.core.dht.integrations.fsspec import files, serialized

THREADS = 8
RECORD_BYTES = 100
SHARES = [[f"{thread} {n} ".ljust(RECORD_BYTES - 1, ".") + "\n" for n in range(500)] for thread in range(THREADS)]
RECORDS = [record for share in SHARES for record in share]


@pytest.fixture
def fs(nodes, prefix):
    return fsspec.filesystem("dht", connect=nodes, prefix=prefix)


@pytest.fixture
def pool(monkeypatch):
    """Threads that switch as often as they can, and files that often wait for the store."""
    monkeypatch.setattr(files, "BUFFER_BYTES", 2000)
    interval_s = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    with ThreadPoolExecutor(THREADS) as pool:
        yield pool
    sys.setswitchinterval(interval_s)


@pytest.fixture
def busy_file(fs):
    """A file that another thread is reading, until the test ends."""
    fs.pipe("file", b"content")
    file = fs.open("file", "rb")
    is_reading = threading.Event()
    may_end = threading.Event()

    def read_slowly():
        with file._lock.turn():
            is_reading.set()
            may_end.wait(HANG_S)

    thread = threading.Thread(target=read_slowly)
    thread.start()
    is_reading.wait(HANG_S)
    yield file
    may_end.set()
    thread.join()


@pytest.mark.parametrize("mode", ["wb", "ab", "w+b", "w", "w+"])
@pytest.mark.parametrize("compression", [None, "gzip"])
def test_every_record_of_every_thread_is_stored_once(fs, pool, mode, compression):
    def write(share):
        for record in share:
            file.write(record.encode() if "b" in mode else record)

    with fs.open("file", mode, compression=compression) as file:
        list(pool.map(write, SHARES))

    stored = gzip.decompress(fs.cat("file")) if compression else fs.cat("file")
    assert Counter(stored.decode().splitlines(keepends=True)) == Counter(RECORDS)


def read_into(file):
    buffer = bytearray(RECORD_BYTES)
    return bytes(buffer[: file.readinto(buffer)])


READS = {
    "read": lambda file: file.read(RECORD_BYTES),
    "readline": lambda file: file.readline(),
    "next": lambda file: next(file, None),
    "readinto": read_into,
    "readuntil": lambda file: file.readuntil(b"\n", 40),
}


@pytest.mark.parametrize(
    ("mode", "call"),
    [
        *(("rb", call) for call in READS),
        *((mode, call) for mode in ("r", "r+b") for call in ("read", "readline", "next")),
    ],
)
def test_every_record_is_read_by_one_thread(fs, pool, mode, call):
    def read(_):
        found = []
        while record := READS[call](file):
            found.append(record.decode() if "b" in mode else record)
        return found

    fs.pipe("file", "".join(RECORDS).encode())
    with fs.open("file", mode, block_size=2000) as file:
        found = [record for share in pool.map(read, range(THREADS)) for record in share]

    assert Counter(found) == Counter(RECORDS)


def test_a_close_stores_exactly_the_writes_that_have_succeeded(fs, pool):
    written = []

    def write(share):
        for record in share:
            if len(written) > len(RECORDS) // 2:
                file.close()
            try:
                file.write(record.encode())
            except ValueError:
                return
            written.append(record)

    file = fs.open("file", "wb")
    list(pool.map(write, SHARES))

    assert Counter(fs.cat("file").decode().splitlines(keepends=True)) == Counter(written)


def test_a_forked_child_reads_a_file_that_another_thread_was_reading(busy_file):
    if not (child := os.fork()):
        signal.alarm(int(HANG_S))
        try:
            os._exit(busy_file.read() != b"content")
        finally:
            os._exit(2)

    assert os.waitpid(child, 0)[1] == 0


def test_a_finalizer_in_the_clients_thread_does_not_wait_for_good(fs, busy_file, monkeypatch):
    async def finalize():
        busy_file.close()

    monkeypatch.setattr(serialized, "BUSY_WAIT_S", 0.01)
    with pytest.raises(OSError, match="another thread") as raised:
        fs._store.wait("file", finalize())

    assert raised.value.errno == errno.EBUSY


def test_a_signal_handler_writes_to_a_file_in_the_middle_of_a_write(fs, monkeypatch):
    flush = files._Upload.flush

    def interrupted(upload):
        monkeypatch.setattr(files._Upload, "flush", flush)
        signal.raise_signal(signal.SIGUSR1)
        flush(upload)

    monkeypatch.setattr(files, "BUFFER_BYTES", 10)
    monkeypatch.setattr(files._Upload, "flush", interrupted)
    previous = signal.signal(signal.SIGUSR1, lambda *_: file.write(b"!"))
    with fs.open("file", "wb") as file:
        file.write(b"0123456789")
        file.write(b"a")
    signal.signal(signal.SIGUSR1, previous)

    assert fs.cat("file") == b"0123456789a!"


DAEMON_IN_A_CALL = """
import sys, threading, fsspec
fs = fsspec.filesystem("dht", connect=sys.argv[1], prefix=sys.argv[2])
busy = fs.open("busy", "wb")
idle = fs.open("idle", "wb")
idle.write(b"kept")
is_writing = threading.Event()

def write_forever():
    with busy._lock.turn():
        is_writing.set()
        threading.Event().wait()

threading.Thread(target=write_forever, daemon=True).start()
is_writing.wait()
"""


def test_the_process_exits_while_a_daemon_thread_is_in_a_call(fs, nodes, prefix):
    command = [sys.executable, "-c", DAEMON_IN_A_CALL, nodes, prefix]

    done = subprocess.run(command, capture_output=True, text=True, timeout=HANG_S, check=True)

    assert "dht://busy is unchanged, because a daemon thread" in done.stderr
    assert fs.ls("", detail=False) == ["idle"]
    assert fs.cat("idle") == b"kept"


DAEMONS_THAT_PRINT = """
import sys, threading, time, fsspec
file = fsspec.filesystem("dht", connect=sys.argv[1], prefix=sys.argv[2]).open("log", "w")
file.write("result\\n")

def print_until_closed():
    try:
        while True:
            print("beat", file=file, flush=True)
            time.sleep(0.001)
    except ValueError:
        pass

for _ in range(4):
    threading.Thread(target=print_until_closed, daemon=True).start()
"""


def test_an_unclosed_text_file_is_stored_at_exit_while_daemon_threads_print_to_it(fs, nodes, prefix):
    command = [sys.executable, "-c", DAEMONS_THAT_PRINT, nodes, prefix]

    done = subprocess.run(command, capture_output=True, text=True, timeout=HANG_S, check=True)

    assert done.stderr == ""
    assert fs.cat("log").startswith(b"result\n")
