"""Submitted jobs and semaphores with the blocking client, real processes and the workers of a release."""

from __future__ import annotations

import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from agi.core.dht import JobCancelled, JobFailed, QueueLimits, SyncDHTClient

WAIT_S = 60


def test_a_cancelled_thread_keeps_its_place_until_it_returns(tmp_path: Path) -> None:
    started = threading.Event()
    noticed = threading.Event()
    release = threading.Event()
    runs = []

    def function(body: bytes) -> object:
        runs.append(body)
        if body == b"slow":
            started.set()
            while not queue.current_job().cancelled and not release.wait(0.01):
                pass
            noticed.set()
            release.wait(WAIT_S)
            runs.append(b"returned")
        return {"body": body}

    with SyncDHTClient.open(tmp_path / "store") as client, ThreadPoolExecutor() as pool:
        queue = client.queue("jobs")
        queue.set_limits(running=1)
        slow, quick = queue.submit_many([b"slow", b"quick"])
        worker = pool.submit(queue.work, function, concurrency=2, idle=0)
        try:
            assert started.wait(WAIT_S)
            assert slow.cancel()
            assert noticed.wait(WAIT_S)
            completed = queue.as_completed([quick, slow], timeout=WAIT_S)
            assert next(completed) is slow
        finally:
            release.set()
        assert list(completed) == [quick]
        assert quick.result() == {"body": b"quick"}
        assert worker.result(WAIT_S) == 1
        assert runs == [b"slow", b"returned", b"quick"]
        with pytest.raises(JobCancelled):
            queue.handle(slow.id).result()


def test_threads_share_a_semaphore(tmp_path: Path) -> None:
    together = threading.Barrier(2)

    def hold(_: int) -> int:
        with semaphore as permit:
            together.wait(WAIT_S)
            client.put(f"gpu:{permit.slot}", b"", fence=permit)
            return permit.slot

    with SyncDHTClient.open(tmp_path / "store") as client, ThreadPoolExecutor(6) as pool:
        semaphore = client.semaphore("gpus", 2, ttl=WAIT_S)
        assert sorted(pool.map(hold, range(6))) == [0, 0, 0, 1, 1, 1]
        with semaphore.acquire(), semaphore:
            assert semaphore.try_acquire() is None


@pytest.mark.parametrize(("save", "restore"), [("dump --drop-ttls --to", "load"), ("snapshot --to", "restore")])
def test_jobs_results_and_settings_survive_a_backup(tmp_path: Path, save: str, restore: str) -> None:
    def run(*arguments: object) -> None:
        subprocess.run([sys.executable, "-m", "agi.core.dht.cli", *map(str, arguments)], check=True, timeout=2 * WAIT_S)

    with SyncDHTClient.open(tmp_path / "old") as client:
        queue = client.queue("jobs", tries=1)
        queue.set_limits(running=3)
        queue.schedule("name", every=10_000)
        done, failed = queue.submit_many([b""] * 2)
        queue.take().done(bytes(100_000))
        queue.take().fail("on purpose")
        waiting = queue.submit_many([b"%2000d" % number for number in range(3)], priority="low")
        waiting.append(queue.submit(b"3", priority="high", delay=0.5))
        run("--connect", tmp_path / "old", *save.split(), tmp_path / "backup")
    if restore == "load":
        run("--connect", tmp_path / "new", "load", tmp_path / "backup")
    else:
        run("restore", tmp_path / "backup", "--into", tmp_path / "new")
    with SyncDHTClient.open(tmp_path / "new") as client:
        queue = client.queue("jobs")
        assert queue.limits() == QueueLimits(3)
        assert [each.name for each in queue.schedules()] == ["name"]
        assert queue.handle(done.id).result(0) == bytes(100_000)
        with pytest.raises(JobFailed, match="on purpose"):
            queue.handle(failed.id).result(0)
        assert queue.work(int, idle=1) == 4
        assert [queue.handle(each.id).result(0) for each in waiting] == [0, 1, 2, 3]
