"""Streams in the blocking client, and under roles, encryption, the audit log, dumps and snapshots."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
import threading

import pytest
from certificates import Certificates
from cluster import Cluster
from node.audit_witnesses_support import audited
from security.audited_access_support import lines_of
from security.custom_roles_support import _order
from streams.streams_support import chores_done, following, stored_chunks, values_of
from waiting import HANG_S, until

from agi.core.dht import (
    TEXT,
    AccessDenied,
    BatchError,
    EventsDropped,
    FenceRejected,
    JobFailed,
    Json,
    ReadOnly,
    SyncDHTClient,
    cli,
)
from agi.core.dht.client.streams import heads, store
from agi.core.dht.local import LocalCluster
from agi.core.dht.protocol.roles import Role, RoleCommand

pytestmark = pytest.mark.real_time
VALUES = [b"secret %*d" % (3000, number) for number in range(40)]


def fill(client):
    """Returns the events of a new stream with an index, chunks and inline events."""
    stream = client.stream("s")
    for value in [*VALUES, b"secret"]:
        stream.append(value)
    return list(stream.read())


def assert_restored(stream, events, lost):
    assert list(stream.read()) == events
    offset = stream.append(b"new")
    assert [event.offset for event in stream.read(events[-1].offset)] == [offset]
    with pytest.raises(EventsDropped):
        list(stream.read(lost))


def run(*words):
    assert cli.main(list(map(str, words))) == 0


def test_the_blocking_client_in_local_mode_and_read_only(tmp_path):
    with SyncDHTClient.open(tmp_path / "state", timeout=HANG_S) as client:
        stream = client.stream("s", codec=Json())
        follower = stream.follow()
        first = stream.append({"a": 1})
        assert next(follower) == (first, {"a": 1}, "", False)
        with pytest.raises(FenceRejected), stream.writer("w") as old:
            with stream.writer("w") as new:
                new.write("x" * 3000)
                new.flush()
            old.write("late")
        client.transact(lambda tx: (stream.append(2), stream.append_many([3], tx=tx)))
        with pytest.raises(ZeroDivisionError):
            client.transact(lambda tx: stream.append(4) / 0)
        stream.close()
        assert [event.value for event in follower] == [None, None, "x" * 3000, 2, 3]
        events = list(stream.read())

        def fail(body):
            client.stream("job", codec=TEXT).append("token")
            raise ValueError

        queue = client.queue("q", tries=1)
        follower = client.stream("job").follow(until=queue.submit(b""))
        worker = threading.Thread(target=queue.work, args=[fail], kwargs={"idle": 0})
        worker.start()
        assert next(follower).value == b"token"
        with pytest.raises(JobFailed):
            next(follower)
        worker.join(HANG_S)
        assert client.stream("job").delete()
        client.stream("open").append(b"last")

    with SyncDHTClient.open(tmp_path / "state", read_only=True) as client:
        stream = client.stream("s", codec=Json())
        assert list(stream.read()) == list(stream.follow()) == events
        follower = client.stream("open").follow()
        assert next(follower).value == b"last"
        with pytest.raises(ReadOnly, match="not been closed"):
            next(follower)
        writes = stream.close, stream.delete, lambda: stream.append(1), lambda: stream.append("x" * 3000)
        for call in (*writes, stream.writer("w").__enter__):
            with pytest.raises(ReadOnly):
                call()


@pytest.mark.heavy
@pytest.mark.posix
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_process_can_use_its_parents_stream(tmp_path):
    with SyncDHTClient.open(tmp_path / "state", timeout=HANG_S) as client:
        stream = client.stream("s")
        stream.append(b"parent")
        if (child := os.fork()) == 0:
            try:
                stream.append(b"child")
            finally:
                os._exit(0)
        os.waitpid(child, 0)
        assert [event.value for event in stream.read()] == [b"parent", b"child"]


async def test_a_role_covers_a_streams_chunks_and_the_audit_log_names_its_calls(tmp_path, monkeypatch):
    monkeypatch.setattr(heads, "WATCHED_MAX", 0)
    monkeypatch.setattr(store, "DELETE_DELAY_S", 0)
    certificates = Certificates(tmp_path / "certs")
    for name in ("ann", "bob"):
        certificates.make(name, "agent")
    async with Cluster(1, factor=1, certificates=certificates, auditor=audited(tmp_path)) as cluster:
        role = Role(read=("stream:{user}:", "stream:public", "stream-"), write=("stream:{user}:", "stream-"))
        admin = await cluster.client()
        await _order(admin, RoleCommand("set", "agent", role))
        ann, bob = [await cluster.client(host=name) for name in ("ann", "bob")]
        stream = ann.stream("ann:s", max_length=2)
        for value in VALUES[:3]:
            await stream.append(value)
        await chores_done(ann)
        assert await values_of(stream.read()) == VALUES[1:3]
        chunks = await stored_chunks(admin)
        assert len(chunks) == 2

        foreign = bob.stream("ann:s")
        reads = values_of(foreign.read()), values_of(foreign.follow()), bob.get(min(chunks))
        for call in (*reads, foreign.append(b""), foreign.append(VALUES[0]), foreign.delete()):
            with pytest.raises(AccessDenied):
                await call
        with pytest.raises(BatchError, match="2 keys failed"):
            await bob.delete_many(chunks)

        followers = [following(bob.stream(name)) for name in ("bob:s", "public")]  # Their common prefix is forbidden.
        await asyncio.sleep(0.1)
        for name in ("bob:s", "public"):
            await admin.stream(name).append(b"")
        await until(lambda: all(seen for seen, _ in followers))
        await _order(admin, RoleCommand("set", "agent", Role(read=("stream:ann:",), write=("stream:ann:",))))
        for _, follower in followers:
            with pytest.raises(AccessDenied):
                await asyncio.wait_for(follower, HANG_S)

        await stream.delete()
        await chores_done(ann)
        assert await stored_chunks(admin) == set()
    lines = [each for each in lines_of(tmp_path / "n0/audit-000001.log") if each.get("keys") == ["stream:ann:s"]]
    logged = {(each["who"].partition("/")[0], each["what"], each.get("error")) for each in lines}
    assert {("ann", "stream", None), ("ann", "delete", None), ("bob", "stream", "AccessDenied")} <= logged


@pytest.mark.heavy
def test_dumps_snapshots_and_du_cover_a_streams_chunks(tmp_path, capsys):
    state, copy, dump = tmp_path / "state", tmp_path / "copy", tmp_path / "dump.jsonl"
    with SyncDHTClient.open(state, timeout=HANG_S) as client:
        events = fill(client)
        client.put("stream+part:own", b"own")
    with SyncDHTClient.open(state, timeout=HANG_S) as client:
        client.snapshot(tmp_path / "backup", max_pause=5)
        run("du", "--connect", state, "--json")
        sizes = {each["name"]: each["bytes"] for each in json.loads(capsys.readouterr().out)["largest"]}
        assert sizes["stream:"] > sum(map(len, VALUES)) > 100 * sizes["stream+part:"]

        run("dump", "stream:", "--to", dump, "--connect", state)
        lost = client.stream("s", max_length=5).append(b"later")
        run("load", dump, "--connect", state)  # It must not share chunks with the stream that it replaces.
        assert_restored(client.stream("s"), events, lost)
        assert cli.main(["load", str(dump), "--prefix", "other:", "--connect", str(state)]) != 0
        assert "is a stream, which must be loaded without --prefix" in capsys.readouterr().err

    run("load", dump, "--connect", copy)
    run("restore", tmp_path / "backup", "--into", tmp_path / "restored")
    for directory, others in ((copy, []), (tmp_path / "restored", ["stream+part:own"])):
        with SyncDHTClient.open(directory, timeout=HANG_S) as client:
            assert_restored(client.stream("s"), events, lost)
            assert client.delete_prefix("stream:") == 1
            assert list(client.iterate_keys()) == others


@pytest.mark.heavy
@pytest.mark.linux
def test_a_stopped_launch_can_be_read(tmp_path):
    command = sys.executable, "-m", "agi.core.dht.cli"
    launch = *command, "launch", "--path", tmp_path / "launch", "--per-host", "3", "--"
    lines = b"\n".join(VALUES)
    subprocess.run([*launch, *command, "stream", "s", "--append", "-"], input=lines, check=True, timeout=3 * HANG_S)
    read = *command, "stream", "s", "--json", "--connect", tmp_path / "launch"
    printed = subprocess.check_output(read, timeout=HANG_S)
    assert [json.loads(line)["value"].encode() for line in printed.splitlines()] == VALUES


@pytest.mark.heavy
def test_events_are_encrypted_at_rest(tmp_path):
    run("key-file", tmp_path / "node.key")
    (tmp_path / "nodes").mkdir()
    with LocalCluster(1, tmp_path / "nodes", settings={"storage.key_file": str(tmp_path / "node.key")}) as cluster:
        events = fill(cluster.client(timeout=HANG_S))
        stored = b"".join(path.read_bytes() for path in (tmp_path / "nodes").rglob("*") if path.is_file())
    assert len(events) == len(VALUES) + 1
    assert len(stored) > sum(map(len, VALUES))
    assert b"secret" not in stored
