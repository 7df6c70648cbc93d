"""Several hosts on one directory. Each host is a bindfs mount, which has its own locks and sockets."""

from __future__ import annotations

from pathlib import Path

import pytest
from private import run_privately

WRITER = """
import pathlib, socket, time
from agi.core.dht import DHTError, SyncDHTClient
host = socket.gethostname()
try:
    with SyncDHTClient.open(f"./{host}/state") as client:
        client.put(host, b"first")
        print("stored", flush=True)
        while not pathlib.Path("go").exists():
            time.sleep(0.1)
        client.put(host, b"second", timeout=20)
        print("stored again")
except DHTError as error:
    print(type(error).__name__, error)
"""
HOSTS = """
ip link set lo up
mkdir shared a b c
for host in a b c; do bindfs --multithreaded -o attr_timeout=0,entry_timeout=0,negative_timeout=0 $1 shared $host; done
on() { unshare --uts sh -c 'hostname $0; exec "$@"' "$@"; }
write() { on $1 python writer.py >$1.out & }
answered() { for host; do until [ -s $host.out ]; do sleep 0.1; done; done; }
node() { python -c 'import json; print(json.load(open("shared/state/dht.open"))["pid"])'; }
"""
LOCKS = pytest.mark.parametrize("locks", ["", "--enable-lock-forwarding"], ids=["local locks", "shared locks"])


def on_hosts(directory: Path, script: str, locks: str = "") -> str:
    (directory / "writer.py").write_text(WRITER)
    return run_privately(directory, "bash", "-ec", HOSTS + script, "bash", locks)


@LOCKS
def test_one_of_the_hosts_that_start_together_writes(tmp_path: Path, locks: str) -> None:
    script = """write a; write b; write c; answered a b c; touch go; wait
    agi-dht get --connect ./shared/state $(grep -l stored ?.out | cut -c1)"""
    assert on_hosts(tmp_path, script, locks) == "second"
    *refused, (said, winner) = sorted(((tmp_path / f"{host}.out").read_text(), host) for host in "abc")
    assert said == "stored\nstored again\n"
    assert all(text.startswith("FolderUnusable") and f" on {winner}," in text for text, _ in refused), refused


@LOCKS
def test_a_served_directory_opens_elsewhere_only_as_a_copy_or_after_a_crash(tmp_path: Path, locks: str) -> None:
    script = """on a agi-dht serve --port 7000 --node-id n --path a/state >a.out &
    answered a
    agi-dht wait-healthy --connect localhost:7000 >&2
    on b agi-dht put k v --connect ./b/state >&2
    on b agi-dht serve --port 7001 --node-id n --path b/state 2>b.out || true
    cp -a shared/state shared/copy
    on b agi-dht get k --connect ./b/copy
    kill -9 $(node)
    on b agi-dht get k --connect ./b/state"""
    assert on_hosts(tmp_path, script, locks) == "vv"
    assert " on a has this directory open" in (tmp_path / "b.out").read_text()


@LOCKS
def test_a_frozen_host_and_its_successor_never_both_write(tmp_path: Path, locks: str) -> None:
    script = """write a; answered a; frozen=$(node); kill -STOP $frozen
    write b; answered b; kill -CONT $frozen; sleep 2; touch go; wait
    for key in a b; do agi-dht get $key --connect ./shared/state || printf none; echo; done"""
    values = on_hosts(tmp_path, script, locks).split()
    acknowledged = [(tmp_path / f"{host}.out").read_text().count("stored") for host in "ab"]
    assert values == [("none", "first", "second")[count] for count in acknowledged]
    assert acknowledged[1] == (0 if locks else 2)
