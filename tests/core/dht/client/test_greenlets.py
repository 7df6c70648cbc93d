"""The blocking client under gevent and eventlet."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from cluster import ThreadedCluster

PATCHED = """
from gevent import monkey
monkey.patch_all()
import sys
import gevent
from agi.core.dht import SyncDHTClient
from agi.core.dht.transport.native import NativeTransport

client = SyncDHTClient(seed_transport=NativeTransport(), data_transport=NativeTransport())
client.connect(sys.argv[1:])

def work(name):
    for i in range(20):
        client.put(name, b"%d" % i)
        assert client.get(name) == b"%d" % i
    return 1

print(sum(one.get() for one in [gevent.spawn(work, f"g{i}") for i in range(20)]))
with client.lock("held", ttl=30):
    try:
        with gevent.Timeout(0.05):
            client.lock("held", ttl=30).__enter__()
    except gevent.Timeout:
        print("interrupted", client.get("g0"))
client.close()
"""
RUNS = """
from gevent import monkey
monkey.patch_all()
import sys
import gevent
from agi.core.dht import TEXT, SyncDHTClient

client = SyncDHTClient.open(",".join(sys.argv[1:]))
runs = client.queue("runs", codec=TEXT)
limit = client.rate_limit("model", per_second=100)
started = set()

def generate(name):
    with limit.reserve(), client.stream(runs.current_job().id, codec=TEXT).writer("model") as writer:
        started.add(name)
        while len(started) < 4:
            gevent.sleep(0.01)
        writer.write(runs.current_job().group)
    return runs.current_job().body

def agent(name):
    job = runs.current_job()
    if not name:
        return job.group
    return job.step("generate", generate, name) + job.gather("group", [""])[0] + job.ask("more?")

def follow(name):
    run = runs.submit(name, group=name)
    events = gevent.spawn(list, client.stream(run.id, codec=TEXT).follow(until=run))
    while not (questions := run.status().questions):
        gevent.sleep(0.05)
    run.answer(questions[0].id, name)
    return events.get()[-1].value + run.result()

worker = gevent.spawn(runs.work, agent, concurrency=4)
print(*[each.get() for each in [gevent.spawn(follow, name) for name in "abcd"]])
runs.stop()
worker.get()
client.close()
"""
LOCAL_MODE = """
from gevent import monkey
monkey.patch_all()
import sys
from agi.core.dht import SyncDHTClient

for _ in range(2):
    with SyncDHTClient.open(sys.argv[1], timeout=30) as client:
        client.incr("runs")
        client.collection("notes:", dims=2).put("east", [1.0, 0.0])
with SyncDHTClient.open(sys.argv[1], read_only=True, timeout=30) as client:
    print(client.get("runs"), [hit.key for hit in client.collection("notes:").search([1.0, 0.0])])
"""
UNCLOSED = """
from gevent import monkey
monkey.patch_all()
import atexit, sys, time
atexit.register(lambda: (time.sleep(0.2), print(client.incr("at exit"))))
from agi.core.dht import SyncDHTClient

client = SyncDHTClient.open(",".join(sys.argv[1:]))
"""
EVENTLET = """
import sys, types
sys.modules["eventlet.patcher"] = types.SimpleNamespace(is_monkey_patched=lambda name: name == "thread")
from agi.core.dht import SyncDHTClient
SyncDHTClient().connect(sys.argv[1:])
"""


@pytest.fixture(scope="module")
def nodes() -> Iterator[ThreadedCluster]:
    cluster = ThreadedCluster()
    yield cluster
    cluster.stop()


def _run(program: str, nodes: ThreadedCluster) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-c", program, *nodes.cluster.addresses]
    return subprocess.run(command, capture_output=True, text=True, timeout=90)


def test_greenlets_share_a_client(nodes: ThreadedCluster) -> None:
    done = _run(PATCHED, nodes)
    assert (done.stdout, done.stderr, done.returncode) == ("20\ninterrupted b'19'\n", "", 0)


def test_each_greenlet_has_its_own_run_group_and_stream(nodes: ThreadedCluster) -> None:
    done = _run(RUNS, nodes)
    assert (done.stdout, done.stderr, done.returncode) == ("aaaa bbbb cccc dddd\n", "", 0)


def test_an_open_client_serves_exit_handlers(nodes: ThreadedCluster) -> None:
    done = _run(UNCLOSED, nodes)
    assert (done.stdout, done.stderr, done.returncode) == ("1\n", "", 0)


@pytest.mark.real_time
def test_local_mode_starts_its_node(tmp_path: Path) -> None:
    done = subprocess.run([sys.executable, "-c", LOCAL_MODE, tmp_path], capture_output=True, text=True, timeout=90)
    assert (done.stdout, done.stderr, done.returncode) == ("b'2' ['east']\n", "", 0)


def test_eventlet_is_refused_with_a_workaround(nodes: ThreadedCluster) -> None:
    assert "InvalidRequest: eventlet has replaced threads" in _run(EVENTLET, nodes).stderr
