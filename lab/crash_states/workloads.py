"""The workloads, which use only the public client and commands. Running this module runs one of them."""

from __future__ import annotations

import itertools
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from agi.core.dht.storage.key_file import read_keys
from lab.crash_states.driver import TIMEOUT_S, Driver, wait_until
from lab.crash_states.layout import AUDIT, BACKUP, INTERVAL, KEY_FILE, LOCK, QUEUE, RESTORED, STORE, STREAM
from lab.crash_states.marks import EVENT_PREFIX, Event, job_key

SMALL = 100
TWO_PAGES = 7000
"""Stays in the log, where it crosses a page boundary."""
LARGE = 20_000
"""Goes to a value file."""
CHUNKED = 2_500_000

Workload = Callable[[Driver], None]


def _fill(driver: Driver) -> None:
    driver.put("a", SMALL)
    driver.put("b", LARGE)
    driver.put("gone", SMALL)
    driver.delete("gone")


def creation(driver: Driver) -> None:
    driver.start_checking()
    driver.open()
    driver.put("a", SMALL)
    driver.put("b", LARGE)


def puts(driver: Driver, *settings: str) -> None:
    driver.open(*settings)
    _fill(driver)
    driver.settle()
    driver.start_checking()
    driver.put("a", TWO_PAGES)
    driver.put("a", LARGE)
    driver.put("b", LARGE)
    driver.put("c", SMALL)
    driver.put("a", SMALL)
    driver.delete("b")
    driver.settle()


def chunked(driver: Driver, *settings: str) -> None:
    driver.open(*settings)
    driver.put("large a", CHUNKED)
    driver.settle()
    driver.start_checking()
    driver.put("large a", CHUNKED)
    driver.settle()
    driver.delete("large a")
    driver.settle()


def transactions(driver: Driver, *settings: str) -> None:
    driver.open(*settings)
    _fill(driver)
    driver.settle()
    driver.start_checking()
    driver.transact(a=SMALL, c=SMALL)
    driver.transact(a=SMALL, b=LARGE)
    driver.transact(a=LARGE, b=SMALL, c=None)
    driver.transact(a=SMALL, b=4 * LARGE)  # Too large for a one-round commit.
    driver.settle()


def counters(driver: Driver, *settings: str) -> None:
    driver.open(*settings)
    driver.settle()
    driver.start_checking()
    for _ in range(3):
        driver.increment("counter")
        with driver.step("lock"), driver.client.lock(LOCK, ttl=1) as lock:
            driver.token = lock.token
            driver.mark(Event.PROGRESS, is_durable=driver.syncs_every_write)
    driver.settle()


def concurrent(driver: Driver, *settings: str) -> None:
    """Threads overlap their calls, so that one sync covers several writes and others arrive while it runs."""
    thread_count = 4
    barrier = threading.Barrier(thread_count, timeout=TIMEOUT_S)
    # Transactions and counters have keys of their own, because plain puts do not go through consensus.
    calls: list[Callable[[], None]] = [
        partial(driver.put, "a", LARGE),
        partial(driver.put, "a", SMALL),
        partial(driver.transact, x=SMALL, y=LARGE),
        partial(driver.increment, "counter"),
        partial(driver.increment, "counter"),
        partial(driver.put, "b", LARGE),
        partial(driver.transact, x=SMALL, y=SMALL),
        partial(driver.put, "b", TWO_PAGES),
    ]

    def make_calls(first: int) -> None:
        barrier.wait()
        for offset in range(5):
            call = calls[(first + offset) % len(calls)]
            call()

    driver.open(*settings)
    _fill(driver)
    driver.transact(x=SMALL, y=LARGE)
    driver.settle()
    driver.start_checking()
    with ThreadPoolExecutor(thread_count) as pool:
        threads = [pool.submit(make_calls, first=2 * number) for number in range(thread_count)]
    for thread in threads:
        thread.result()
    driver.settle()


def queue(driver: Driver, *settings: str) -> None:
    driver.open(*settings)
    driver.settle()
    driver.start_checking()
    jobs = driver.client.queue(QUEUE, lease=1)
    for size in SMALL, LARGE, SMALL:
        body = driver.make_value(size)
        with driver.step(f"add of {size} bytes", {job_key(body): body}):
            jobs.add(body)
    for _ in range(2):
        job = jobs.take(timeout=TIMEOUT_S)
        assert job is not None
        with driver.step("done", {job_key(job.body): None}):
            job.done()
    driver.settle()


def long_queue(driver: Driver, *settings: str) -> None:
    """Jobs move from the queue's head record to a chunk once they take 16 KiB."""
    driver.open(*settings)
    jobs = driver.client.queue(QUEUE, lease=1)

    def add_jobs(count: int) -> None:
        for _ in range(count):
            body = driver.make_value(400)
            with driver.step("add", {job_key(body): body}):
                jobs.add(body)
        driver.settle()

    add_jobs(36)
    driver.start_checking()
    add_jobs(6)


def stream(driver: Driver, *settings: str) -> None:
    """Events move from the head record to chunks, and the oldest are dropped. Each starts with its number."""
    max_length = 5
    driver.open(*settings)
    driver.settle()
    driver.start_checking()
    events = driver.client.stream(STREAM, max_length=max_length)
    numbers = itertools.count()

    def append(name: str, sizes: list[int], send: Callable[[list[bytes]], object]) -> None:
        values = {next(numbers): driver.make_value(size) for size in sizes}
        values = {number: bytes([number]) + value for number, value in values.items()}
        writes: dict[str, bytes | None] = {f"{EVENT_PREFIX}{number}": value for number, value in values.items()}
        writes |= {f"{EVENT_PREFIX}{number - max_length}": None for number in values if number >= max_length}
        with driver.step(name, writes):
            send(list(values.values()))

    def write(values: list[bytes]) -> None:
        writer.write(values[0])
        writer.flush()

    with events.writer("writer") as writer:
        for size in SMALL, 1500, 1500:
            append(f"write of {size} bytes", [size], write)
    append("large append", [LARGE, SMALL], events.append_many)
    append("transaction", [TWO_PAGES], lambda values: driver.client.transact(lambda _: events.append_many(values)))
    append("append that drops chunks", [SMALL] * 4, events.append_many)
    driver.settle()


def flush(driver: Driver, *settings: str) -> None:
    """Fills the write buffer, so that RocksDB starts a new log and writes a table while calls go on."""

    def put_filler(count: int) -> None:
        driver.client.put_many({f"filler {number}": driver.make_value(8000) for number in range(count)})

    driver.open(*settings)
    _fill(driver)
    for _ in range(14):
        put_filler(100)
    driver.settle()
    driver.start_checking()
    while not any((driver.root / STORE).glob("*.sst")):
        put_filler(15)
        driver.put("a", SMALL)
        driver.put("b", LARGE)
    driver.settle()


def compact(driver: Driver, *settings: str) -> None:
    driver.open(*settings)
    _fill(driver)
    for _ in range(4):
        driver.put("c", LARGE)
    driver.settle()
    driver.start_checking()
    driver.run_command("compact", "--connect", f"./{STORE}")
    driver.put("c", LARGE)
    driver.settle()


def reopen(driver: Driver) -> None:
    driver.open()
    _fill(driver)
    driver.start_checking()
    driver.close()
    driver.open()
    driver.put("b", LARGE)


def recovery(driver: Driver) -> None:
    """The power fails while a node recovers from a kill."""
    driver.open("storage.wal_sync=group")  # A setting makes the driver run `serve`, which it can kill.
    _fill(driver)
    driver.start_checking()
    driver.kill_node()
    driver.client.close()
    driver.open()
    driver.put("b", LARGE)


def snapshot(driver: Driver) -> None:
    driver.open()
    _fill(driver)
    driver.start_checking()
    for _ in range(2):
        driver.put("b", LARGE)
        driver.snapshot(keep=1)


def restore(driver: Driver, *, target_exists: bool = False) -> None:
    driver.open()
    _fill(driver)
    driver.snapshot()
    driver.close()
    if target_exists:
        (driver.root / RESTORED).mkdir()
    driver.start_checking()
    driver.run_command("restore", BACKUP, "--into", RESTORED)


def encryption(driver: Driver) -> None:
    def is_encrypted() -> bool:
        return all(node["sealed"]["whole"] for node in driver.client.status().values())

    driver.open()
    _fill(driver)
    driver.close()
    driver.start_checking()
    driver.run_command("key-file", KEY_FILE)
    driver.open(f"storage.key_file={KEY_FILE}")
    driver.put("c", LARGE)
    with driver.step("encrypting"):
        wait_until(is_encrypted, "the existing data is encrypted")
    driver.put("a", SMALL)


def rotation(driver: Driver) -> None:
    def has_newest_key() -> bool:
        newest = read_keys(driver.root / KEY_FILE)[0]
        return all(newest.id in str(node["sealed"]) for node in driver.client.status().values())

    driver.run_command("key-file", KEY_FILE)
    driver.open(f"storage.key_file={KEY_FILE}", INTERVAL)
    _fill(driver)
    driver.settle()
    driver.start_checking()
    driver.run_command("key-file", KEY_FILE, "--rotate")
    with driver.step("reloading"):
        wait_until(has_newest_key, "the node has read the new key")
    driver.run_command("key-file", KEY_FILE, "--drop-old")
    driver.put("c", LARGE)


def audit(driver: Driver) -> None:
    driver.open(AUDIT)
    driver.settle()
    driver.start_checking()
    for number in range(30):
        driver.put(f"key {number % 3}", SMALL)
    driver.settle()


def grow_manifest(driver: Driver) -> None:
    """Appends to the MANIFEST until it has crossed a sector boundary, at which a power loss can tear a record."""
    driver.open()
    _fill(driver)
    driver.start_checking()
    for _ in range(2):
        driver.put("c", SMALL)
        driver.run_command("compact", "--connect", f"./{STORE}")


def resume(driver: Driver) -> None:
    """Opens the directory that a power loss has left, and writes to it."""
    driver.start_checking()
    driver.open()
    driver.put("c", SMALL)
    driver.put("d", LARGE)


def _with_interval(workload: Callable[[Driver, str], None]) -> Workload:
    return lambda driver: workload(driver, INTERVAL)


_IN_BOTH_SYNC_MODES = (puts, chunked, transactions, counters, concurrent, queue, long_queue, stream, flush, compact)
_OTHERS = (creation, reopen, recovery, snapshot, restore, encryption, rotation, audit)
WORKLOADS: dict[str, Workload] = {
    **{workload.__name__: workload for workload in _IN_BOTH_SYNC_MODES},
    **{f"{workload.__name__}-interval": _with_interval(workload) for workload in _IN_BOTH_SYNC_MODES},
    **{workload.__name__: workload for workload in _OTHERS},
    "restore-inside": partial(restore, target_exists=True),
}
_SECOND_LOSS_PARTS: dict[str, Workload] = {"grow_manifest": grow_manifest, "resume": resume}


def run(name: str, root: Path) -> None:
    workload = (WORKLOADS | _SECOND_LOSS_PARTS)[name]
    driver = Driver(root, seed=name)
    try:
        workload(driver)
        driver.mark(Event.CHECK_UNTIL)
        driver.close()
    finally:
        driver.kill_node()


if __name__ == "__main__":
    run(sys.argv[1], Path(sys.argv[2]))
