"""A cold store works in every kind of process in which a warm one does."""

import asyncio
import os
import subprocess
import sys
from pathlib import Path

import pytest
from waiting import HANG_S

from agi.core.dht import SyncDHTClient
from agi.core.dht.storage import DHTEntry, RocksDBBackend

pytestmark = [pytest.mark.real_time, pytest.mark.heavy, pytest.mark.posix]
FORCED = Path(__file__).parents[3] / "forced"
KEYS = [f"key:{number}" for number in range(100)]

PROGRAM = """
import sys
kind, when, directory = sys.argv[1:]
if when == "under gevent":
    from gevent import monkey
    monkey.patch_all()

import asyncio, atexit, os, threading
from agi.core.dht import DHTClient, SyncDHTClient, system
from agi.core.dht.storage import RocksDBBackend

KEYS = [f"key:{number}" for number in range(100)]
new_loop = asyncio.new_event_loop if "asyncio" in os.environ["TEST_FORCE"] else system.new_event_loop
loop = new_loop()

def result(call):
    return call if kind == "blocking client" else loop.run_until_complete(call)

def read(keys):
    if kind == "backend":
        values = [result(store.get(key)).value for key in keys]
    else:
        values = list(result(store.get_many(keys)).values())
    assert values == [key.encode() for key in keys]
    assert len(result(store.scan("key:", limit=100))) == 100

def finish():
    read(KEYS[50:])
    result(store.close())
    print("finished")

if kind == "backend":
    store = RocksDBBackend(f"{directory}/backend")
else:
    store = (SyncDHTClient if kind == "blocking client" else DHTClient)(read_only=True, timeout=600)
    result(store.connect(f"{directory}/state"))
read(KEYS[:50])
assert when == "under gevent" or any(thread.name.startswith("prefetch") for thread in threading.enumerate())

if when == "after the main thread":
    threading.Thread(target=lambda: (threading.main_thread().join(), finish())).start()
elif when == "at exit":
    atexit.register(finish)
elif when == "after a fork":
    if not os.fork():
        loop = new_loop()
        read(KEYS[50:])
        os._exit(0)
    assert os.wait()[1] == 0
    finish()
else:
    finish()
"""
IMPOSSIBLE_WHEN_WARM = {
    ("asyncio client", "after a fork"),  # It belongs to its parent's event loop.
    ("backend", "under gevent"),  # Its syncs need a real thread.
}
CASES = [
    (kind, when)
    for kind in ("blocking client", "asyncio client", "backend")
    for when in ("after the main thread", "at exit", "under gevent", "after a fork")
    if (kind, when) not in IMPOSSIBLE_WHEN_WARM
]


@pytest.fixture(scope="module")
def directory(tmp_path_factory):
    async def fill(backend):
        for key in KEYS:
            await backend.put(DHTEntry(key, key.encode()))
        await backend.close()

    directory = tmp_path_factory.mktemp("stores")
    asyncio.run(fill(RocksDBBackend(directory / "backend")))
    with SyncDHTClient.open(directory / "state", timeout=HANG_S) as client:
        client.put_many({key: key.encode() for key in KEYS})
    return directory


@pytest.mark.parametrize("forced", ["cold", "cold,asyncio"])
@pytest.mark.parametrize(("kind", "when"), CASES)
def test_a_cold_store_reads_and_closes(directory, kind, when, forced):
    path = os.pathsep.join(filter(None, [str(FORCED), os.environ.get("PYTHONPATH")]))
    environment = {**os.environ, "PYTHONPATH": path, "TEST_FORCE": forced}
    command = [sys.executable, "-c", PROGRAM, kind, when, directory]

    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=HANG_S)

    assert done.stdout == "finished\n", done.stderr
