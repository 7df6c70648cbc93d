"""An integration works from threads and event loops, with a sync or an async client."""

from __future__ import annotations

import asyncio
import contextlib
import copy
import gc
import os
import pickle
import threading
from collections.abc import Callable
from pathlib import Path
from unittest import mock

import pytest
from cluster import Cluster
from waiting import until

from agi.core.dht import ClientClosed, ConnectFailed, FolderUnusable, InvalidRequest, SyncDHTClient, Unavailable
from agi.core.dht.integrations import base, keyspace
from agi.core.dht.integrations.base import Integration
from agi.core.dht.integrations.cache_base import CachesValues
from agi.core.dht.integrations.fingerprint import fingerprint


class Notes(Integration):
    default_prefix = "notes:"

    async def aput(self, name: str, text: bytes) -> None:
        await self._run(self._keys.put_many({name: text}))

    def put(self, name: str, text: bytes) -> None:
        self._wait(self._keys.put_many({name: text}))

    async def aget(self, name: str) -> bytes | None:
        return await self._run(self._keys.get(name))


async def test_integration_works_with_an_asyncio_client() -> None:
    async with Cluster(3) as cluster:
        notes = Notes(await cluster.client())
        await notes.aput("a", b"1")
        await asyncio.to_thread(notes.put, "b", b"2")
        assert [await notes.aget(name) for name in "ab"] == [b"1", b"2"]
        assert await asyncio.to_thread(asyncio.run, notes.aget("a")) == b"1"
        with pytest.raises(InvalidRequest, match="use the async method"):
            notes.put("c", b"3")
        assert await Notes(await cluster.client(), prefix="other:").aget("a") is None


def test_integration_works_with_a_sync_client(nodes, caplog: pytest.LogCaptureFixture) -> None:
    with SyncDHTClient() as client:
        client.connect(nodes)
        notes = Notes(client)
        notes.put("a", b"1")

        async def work() -> None:
            assert await notes.aget("a") == b"1"
            notes.put("b", b"2")  # The client has its own loop, so this blocks without deadlocking.
            waiting = asyncio.ensure_future(notes._run(asyncio.sleep(60)))
            await asyncio.sleep(0.01)
            waiting.cancel()
            with pytest.raises(asyncio.CancelledError):
                await waiting
            assert await notes.aget("b") == b"2"
            del waiting
            gc.collect()
            assert not caplog.records  # asyncio logs nothing about the cancelled call.

        asyncio.run(work())
        notes.close()
        assert client.get("notes:a") == b"1"  # A client that the application supplied stays open.


@pytest.mark.fresh_interpreter
def test_connect_creates_and_closes_its_own_client(nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    before = set(threading.enumerate())
    with Notes.connect(nodes, prefix="own:") as notes:
        notes.put("a", b"1")
    notes.close()
    with pytest.raises(ClientClosed):
        notes.put("a", b"1")
    monkeypatch.setenv("AGI_DHT_CONNECT", nodes)
    with Notes(prefix="own:") as notes:
        assert asyncio.run(notes.aget("a")) == b"1"
    with pytest.raises(TypeError):
        Notes.connect(nodes, no_such_setting=1)
    with pytest.raises(InvalidRequest, match=r"Notes\.connect\(\.\.\.\) takes addresses"):
        Notes("localhost:7000")
    assert not set(threading.enumerate()) - before


def test_other_processes_get_a_copy(nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AGI_DHT_CONNECT", nodes)
    with Notes.connect(nodes, prefix="own:") as notes, Notes(prefix="own:") as other:
        notes.put("a", b"1")
        for copied in (notes, other):
            with pickle.loads(pickle.dumps(copied)) as copy:
                assert asyncio.run(copy.aget("a")) == b"1"
        with pytest.raises(InvalidRequest, match=r"create the Notes with Notes\.connect"):
            pickle.dumps(Notes(notes._sync))


def in_fork(call: Callable[[], object]) -> str:
    """Returns what a call returns or raises in a forked process."""
    reading, writing = os.pipe()
    child = os.fork()
    if not child:
        try:
            os.write(writing, f"{call()!r}".encode())
        except BaseException as error:  # noqa: BLE001  # Reported to the parent.
            os.write(writing, f"{error!r}".encode())
        finally:
            os._exit(0)
    os.close(writing)
    with os.fdopen(reading, "rb") as pipe:
        found = pipe.read().decode()
    os.waitpid(child, 0)
    return found


@pytest.mark.posix
def test_a_forked_process_connects_again(nodes) -> None:
    with Notes.connect(nodes, prefix="forks:") as notes:
        notes.put("a", b"1")
        assert in_fork(lambda: (notes.put("b", b"2"), asyncio.run(notes.aget("a")))) == "(None, b'1')"
        assert asyncio.run(notes.aget("b")) == b"2"
        given = Notes(notes._sync, prefix="forks:")
        assert in_fork(lambda: (given.put("c", b"child"), asyncio.run(given.aget("c")))) == "(None, b'child')"
        given.put("c", b"3")
    assert "ClientClosed" in in_fork(lambda: notes.put("d", b"4"))


@pytest.mark.posix
def test_a_fork_tries_an_unreachable_cluster_only_once(nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each call of a cache would otherwise wait for a connection."""
    with Notes.connect(nodes) as notes:
        tries = []

        def connect(*_: object, **__: object) -> None:
            tries.append(1)
            raise ConnectFailed("nobody answers")

        def work() -> int:
            monkeypatch.setattr(SyncDHTClient, "connect", connect)
            for _ in range(3):
                with pytest.raises(ConnectFailed):
                    notes.put("a", b"1")
            return len(tries)

        assert in_fork(work) == "1"


async def test_unpickling_does_not_connect(nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    """The first call does, off the caller's event loop. Later attempts are brief."""
    with Notes.connect(nodes, prefix="workers:") as notes:
        pickled = pickle.dumps(notes)
    tries = []

    def connect(*_: object, timeout: float) -> None:
        tries.append((timeout, threading.current_thread() is threading.main_thread()))
        raise ConnectFailed("nobody answers")

    monkeypatch.setattr(base, "_unpickled_clients", {})
    monkeypatch.setattr(base, "RECONNECT_S", -1.0)
    with monkeypatch.context() as patched:
        patched.setattr(SyncDHTClient, "connect", connect)
        copied = pickle.loads(pickled)
        assert not tries
        for _ in range(2):
            with pytest.raises(ConnectFailed):
                await copied.aget("a")
    assert tries == [(base.CONNECT_S, False), (base.RECONNECT_TIMEOUT_S, False)]
    monkeypatch.setattr(base, "RECONNECT_TIMEOUT_S", base.CONNECT_S)  # A busy machine may need it.
    assert await copied.aget("a") is None
    copied._shared_client.close()


@pytest.mark.parametrize("copied", [copy.copy, copy.deepcopy, lambda notes: pickle.loads(pickle.dumps(notes))])
def test_a_copy_uses_the_client_of_the_original(nodes, copied) -> None:
    with Notes.connect(nodes, prefix="copies:") as notes:
        with copied(notes) as other:
            other.put("a", b"1")
            assert other._dht is notes._dht
        notes.put("a", b"2")
        if copied not in (copy.copy, copy.deepcopy):
            return  # An application-supplied client cannot be pickled.
        with SyncDHTClient() as client:
            client.connect(nodes)
            copied(Notes(client, prefix="copies:")).put("a", b"3")
            assert client.get("copies:a") == b"3"


async def test_calls_are_retried_during_node_failures(monkeypatch: pytest.MonkeyPatch) -> None:
    """Both reads and writes are retried, except in caches."""

    class Hasty(Notes):
        patience_s = 0.0

    async with Cluster(3) as cluster:
        client = await cluster.client()
        notes = Notes(client)
        hasty = Hasty(client)
        await notes.aput("a", b"1")
        failures: list[str] = []
        for name in ("get", "get_many", "put_many", "next_keys", "delete_many"):
            owner = keyspace.ScanCursor if name == "next_keys" else client
            call = getattr(owner, name)

            async def failing(*arguments, name=name, call=call, **named):
                if failures.count(name) < 3:
                    failures.append(name)
                    raise Unavailable("two of three nodes are away")
                return await call(*arguments, **named)

            monkeypatch.setattr(owner, name, failing)
        with pytest.raises(Unavailable):
            await hasty.aget("a")
        assert failures == ["get"]
        assert await notes.aget("a") == b"1"
        await notes.aput("b", b"2")
        assert await notes._keys.get_many(["a", "b"]) == {"a": b"1", "b": b"2"}
        assert [name async for name in notes._keys.iterate_keys()] == ["a", "b"]
        assert await notes._keys.delete_many(["a"]) == {"a": True}
        assert len(failures) == 15


async def test_a_cache_is_skipped_while_no_node_is_reachable() -> None:
    class Cache(CachesValues, Notes):
        pass

    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        cache = Cache(client)
        nodes = client._core.live().cluster
        await cache.aput("a", b"1")
        await cluster.down(0)
        await until(lambda: not nodes.up)
        with mock.patch.object(client, "get", side_effect=Unavailable("timed out")) as get:
            for message in ("timed out", "skipped"):
                with pytest.raises(Unavailable, match=message):
                    await cache.aget("a")
            assert get.call_count == 1
        await cluster.up(0)
        await until(lambda: nodes.up)
        assert await cache.aget("a") == b"1"


async def test_values_of_any_size(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(keyspace, "VALUE_BYTES_MAX", 10)
    async with Cluster(3) as cluster:
        notes = Notes(await cluster.client())._keys
        await notes.put_many({"a": b"small", "b": b"more than ten bytes"}, ttl_seconds=60)
        assert await notes.get_many("ab") == {"a": b"small", "b": b"more than ten bytes"}
        assert [(entry.key, entry.value) async for entry in notes.iterate_entries()][1] == ("b", await notes.get("b"))
        assert all(entry and entry.expires_ms for entry in (await notes.get_entries("ab")).values())


def test_a_copy_opens_only_the_original_store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(base, "_unpickled_clients", {})
    monkeypatch.chdir(tmp_path)
    with Notes.connect("./state") as notes, Notes.connect("./state") as other:
        assert fingerprint(notes) == fingerprint(other)
        notes.put("a", b"1")
        pickled = pickle.dumps(notes)
        (tmp_path / "trial").mkdir()
        monkeypatch.chdir("trial")
        monkeypatch.setattr(base, "_shared_clients", {})  # As in another process.
        copied = pickle.loads(pickled)
        with contextlib.closing(copied._shared_client):
            assert asyncio.run(copied.aget("a")) == b"1"
    base._shared_clients.clear()
    base._unpickled_clients.clear()
    (tmp_path / "state").rename(tmp_path / "moved")
    with pytest.raises(FolderUnusable, match="moved"):
        pickle.loads(pickled).put("b", b"2")
    assert not [*tmp_path.glob("**/state")]
