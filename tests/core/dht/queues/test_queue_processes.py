"""Workers as real processes: signals, gevent, and jobs that hold the GIL or exit."""

from __future__ import annotations

import asyncio
import contextlib
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from certificates import Certificates
from cluster import Cluster, ThreadedCluster
from waiting import HANG_S

from agi.core.dht import SyncDHTClient
from agi.core.dht.client.queue_api.restoring import restore_head
from agi.core.dht.protocol.registers.queues import QueueHead
from agi.core.dht.protocol.registers.queues import pack as pack_head
from agi.core.dht.protocol.roles import Role, RoleCommand, pack

WAIT_S = HANG_S
PRELUDE = """
import asyncio, ctypes, os, signal, sys, threading, time
from agi.core.dht import DHTClient, SyncDHTClient
def begin():
    print("begun", flush=True)
"""
GEVENT = "from gevent import monkey; monkey.patch_all()"
THREADS = """
queue = SyncDHTClient.open(sys.argv[1]).queue("jobs")
{handler}
queue.work(lambda job: (begin(), time.sleep(60)), grace=0.1)
print("returned")
"""
COROUTINES = """
async def run(job):
    begin()
    await asyncio.sleep(60)
async def main():
    client = await DHTClient.open(sys.argv[1])
    await asyncio.gather(client.queue("jobs").work(run, grace=0.3), client.queue("empty").work(run))
asyncio.run(main())
"""
SIGNALS_ITS_THREAD = """
def run(job):
    begin()
    time.sleep(0.5)  # The main thread is then waiting, and no longer runs handlers by chance.
    signal.pthread_kill(threading.get_ident(), signal.SIGTERM)
    time.sleep(600)
SyncDHTClient.open(sys.argv[1]).queue("jobs", tries=1).work(run, concurrency=2, grace=0.1)
"""
HOLDS_THE_GIL = """
queue = SyncDHTClient.open(sys.argv[1]).queue("jobs", lease=2)
queue.work(lambda job: (begin(), ctypes.PyDLL(None).sleep(60)), time_limit={limit})
"""
EXITS = """
async def run(job):
    begin()
    sys.exit(3)
async def main():
    async with DHTClient.open(sys.argv[1]) as client:
        await client.queue("jobs", tries=1).work(run)
asyncio.run(main())
"""
RELAYS = """
async def main():
    client = await DHTClient.open(sys.argv[1])
    following, keeper = client.queue("next"), client._queues.keeper
    remove = following._adding.store.remove
    async def blocked(key, value):
        if "outbox" in key:
            begin()
            time.sleep(8)
            await asyncio.sleep(0.3)
        await remove(key, value)
    async def run(job):
        keeper._process.kill()
        while keeper._process.has_ended() or not keeper._table.header[2]:
            await asyncio.sleep(0.1)
        following._adding.store.remove = blocked
        await client.transact(lambda tx: following.add(b"once", delay=0.01))
    await client.queue("jobs", lease=9, tries=1).work(run, idle=0)
    await asyncio.sleep(1)
asyncio.run(main())
"""
GREENLETS = """
import gevent
main, both = gevent.get_hub(), threading.Barrier(2)
def run(job):
    assert gevent.get_hub() is main
    begin()
    if job == b"job":
        queue.add(b"other")
    both.wait()
with SyncDHTClient.open(sys.argv[1]) as client:
    queue = client.queue("jobs", tries=1)
    print(queue.work(run, concurrency=2, idle=0))
"""
OWN_ROLE = """
os.chdir(sys.argv[2])
with SyncDHTClient.open(sys.argv[1], identity="ann.pem") as client:
    os.chdir("..")
    queue = client.queue("jobs", lease=3, tries=1)
    queue.add(b"job")
    print(queue.work(lambda job: (begin(), ctypes.PyDLL(None).sleep(4)), idle=0))
"""


@contextlib.contextmanager
def worker_with_a_job(program: str, patch: str = "") -> Iterator[tuple[subprocess.Popen[str], SyncDHTClient]]:
    cluster = ThreadedCluster(1)
    command = [sys.executable, "-c", patch + PRELUDE + program, ",".join(cluster.cluster.addresses)]
    try:
        with cluster.client() as client, subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as worker:
            try:
                client.queue("jobs").add(b"job")
                assert worker.stdout is not None
                assert worker.stdout.readline() == "begun\n"
                yield worker, client
            finally:
                worker.kill()
    finally:
        cluster.stop()


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("patch", "program", "code", "printed"),
    [
        ("", THREADS.format(handler=""), -signal.SIGTERM, ""),
        ("", THREADS.format(handler="signal.signal(signal.SIGTERM, lambda *_: queue.stop())"), 0, "returned\n"),
        ("", COROUTINES, -signal.SIGTERM, ""),
        (GEVENT, THREADS.format(handler=""), -signal.SIGTERM, ""),
    ],
    ids=["threads", "own handler", "coroutines", "greenlets"],
)
@pytest.mark.posix
def test_sigterm_requeues_jobs_without_using_an_attempt(patch: str, program: str, code: int, printed: str) -> None:
    with worker_with_a_job(program, patch) as (worker, client):
        worker.terminate()
        assert (worker.communicate(timeout=WAIT_S)[0], worker.returncode) == (printed, code)
        job = client.queue("jobs").take(timeout=0)
        assert job is not None
        assert job.tries == 0


@pytest.mark.heavy
@pytest.mark.posix
def test_a_blocking_worker_wakes_for_a_sigterm_that_another_thread_receives() -> None:
    with worker_with_a_job(SIGNALS_ITS_THREAD) as (worker, client):
        assert worker.wait(WAIT_S) == -signal.SIGTERM
        job = client.queue("jobs").take(timeout=0)
        assert job is not None
        assert job.tries == 0


@pytest.mark.long
@pytest.mark.parametrize("fate", ["frozen", "killed", "over its time limit"])
@pytest.mark.posix
def test_lease_keeper_stops_renewing_for_a_killed_frozen_or_timed_out_worker(fate: str) -> None:
    with worker_with_a_job(HOLDS_THE_GIL.format(limit=1 if "limit" in fate else None)) as (worker, client):
        if "limit" not in fate:
            worker.send_signal(signal.SIGSTOP if fate == "frozen" else signal.SIGKILL)
        job = client.queue("jobs", lease=1).take(timeout=WAIT_S)
        assert job is not None
        assert job.tries == 1


@pytest.mark.long
def test_a_replaced_lease_keeper_protects_the_worker_and_its_relay() -> None:
    with worker_with_a_job(RELAYS) as (worker, client):
        following = client.queue("next")
        count = 0
        while worker.poll() is None:
            following._call(following._inner._adding.relay_abandoned())
            if job := following.take(timeout=0.2):
                job.done()
                count += 1
                following._call(restore_head(following._inner, pack_head(QueueHead())))  # Defeats deduplication by id.
        assert (worker.returncode, count, client.queue("jobs").status().done) == (0, 1, 1)
        assert client.scan("queue:next:job-outbox:") == []


@pytest.mark.heavy
def test_a_coroutine_that_exits_its_process_uses_up_an_attempt() -> None:
    with worker_with_a_job(EXITS) as (worker, client):
        assert worker.wait(WAIT_S) == 3
        queue = client.queue("jobs")
        assert ([job.error for job in queue.dead()], queue.status().waiting) == (["SystemExit(3)"], 0)


@pytest.mark.heavy
def test_under_gevent_jobs_are_greenlets_of_the_calling_thread() -> None:
    with worker_with_a_job(GREENLETS, GEVENT) as (worker, _):
        assert worker.wait(WAIT_S) == 0
        assert worker.stdout is not None
        assert worker.stdout.read() == "begun\n2\n"


@pytest.mark.long
@pytest.mark.parametrize("patch", ["", GEVENT], ids=["threads", "greenlets"])
@pytest.mark.real_time
async def test_the_lease_keeper_uses_the_certificate_of_a_restricted_user(patch: str, tmp_path: Path) -> None:
    certificates = Certificates(tmp_path / "certs")
    certificates.make("ann", "worker")
    async with Cluster(1, factor=1, certificates=certificates) as cluster:
        order = RoleCommand("set", "worker", Role(("queue:jobs:",), ("queue:jobs:",), ()))
        await (await cluster.client())._core.live().query("n0", "access", pack(order))
        command = [sys.executable, "-c", patch + PRELUDE + OWN_ROLE, cluster.addresses[0], str(certificates.folder)]
        done = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, timeout=WAIT_S)
    assert (done.stdout, done.stderr, done.returncode) == ("begun\n1\n", "", 0)
