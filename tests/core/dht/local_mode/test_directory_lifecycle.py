"""A local-mode directory can be treated like a database file: closed and copied, read in place, shared with forks."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import pickle
import random
import re
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from unittest import mock

import pytest
from waiting import HANG_S, blocking_until

from agi.core.dht import ConnectFailed, DHTClient, FolderUnusable, InvalidRequest, ReadOnly, SyncDHTClient, system
from agi.core.dht.client.cluster.local_mode import LocalModeConnector
from agi.core.dht.client.queues.lease_keeper_process import Keeper
from agi.core.dht.errors import BootstrapConflict, DHTError, StorageCorrupt, Unavailable
from agi.core.dht.local import LocalCluster
from agi.core.dht.local_mode import autostart, lock_files
from agi.core.dht.local_mode.address import SCHEME
from agi.core.dht.local_mode.lock_files import listener, other_file
from agi.core.dht.local_mode.sharing import node_umask
from agi.core.dht.node.lifecycle import local_mode
from agi.core.dht.storage.dir_lock import in_use
from agi.core.dht.storage.rocksdb import engine, mirror
from agi.core.dht.testing.clock import SimClock
from agi.core.dht.testing.trace import Trace
from agi.core.dht.transport.memory import MemoryNetwork, MemoryTransport
from agi.core.dht.types import NOWHERE
from lab.chunked import put_chunked

LARGE = bytes(range(256)) * 100


def files(directory: Path) -> dict[str, tuple[int, int]]:
    return {path.name: (path.stat().st_size, path.stat().st_mtime_ns) for path in [directory, *directory.iterdir()]}


def run(code: str, *arguments: object) -> str:
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", code, *map(str, arguments)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout.strip()


@pytest.fixture(scope="module")
def closed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A closed store with every kind of record."""
    directory = tmp_path_factory.mktemp("closed")
    with SyncDHTClient.open(directory, timeout=30) as client:
        client.put_many({"k:plain": b"1", "k:large": LARGE, "k:deleted": b"1"})
        client.delete("k:deleted")
        client.incr("k:counter", 7)
        client.put("k:later", b"2", ttl_seconds=3600)
        client.transact(lambda tx: (tx.put("k:x", b"3"), tx.put("k:y", b"4")))
        notes = client.collection("notes:", dims=2)
        notes.put("east", [1.0, 0.0], b"e")
        notes.put("north", [0.0, 1.0], b"n")
        client.put("k:expired", b"1", ttl_seconds=0.001)
        client.put("k:expired register", b"1", ttl_seconds=0.001, if_absent=True)
    return directory


EXPECTED = {"k:counter": b"7", "k:large": LARGE, "k:later": b"2", "k:plain": b"1", "k:x": b"3", "k:y": b"4"}
ABSENT = dict.fromkeys(["k:deleted", "k:expired", "k:expired register", "k:never"])


@pytest.fixture
def store(closed: Path, tmp_path: Path) -> Iterator[Path]:
    copy = shutil.copytree(closed, tmp_path / "state", ignore=shutil.ignore_patterns("*.log"))
    yield copy
    assert listener(str(copy)) is None


def test_the_last_close_leaves_a_small_directory_that_nothing_uses(tmp_path: Path) -> None:
    with SyncDHTClient.open(tmp_path, timeout=30) as first:
        with SyncDHTClient.open(tmp_path):
            node = listener(str(tmp_path))
        assert listener(str(tmp_path)) == node
        for _ in range(100):  # The fast path opens a socket of its own.
            first.put("a", b"1")
    assert not {"dht.sock", "dht.open", "dht.unflushed"} & files(tmp_path).keys()
    assert not any(path.stat().st_size for path in tmp_path.glob("*.log"))
    assert sum(size for size, _ in files(tmp_path).values()) < 300 * 1024
    opened = subprocess.run(["ls", "-l", f"/proc/{node}/fd"], capture_output=True, text=True).stdout
    assert str(tmp_path) not in opened


def test_reopening_reuses_the_process_but_none_of_its_data(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    patient = tmp_path / "python"
    patient.write_text(
        f"#!{sys.executable}\nimport runpy, sys\nfrom agi.core.dht.local_mode import standby\n"
        "standby.STANDBY_S = 60\nsys.argv = sys.argv[3:]\nrunpy.run_module(sys.argv[0], run_name='__main__')\n"
    )
    patient.chmod(0o700)
    monkeypatch.setattr(autostart, "_python", lambda: str(patient))
    directory = tmp_path / "state"
    nodes = set()
    try:
        for _ in range(3):
            with SyncDHTClient.open(directory, timeout=30) as client:
                nodes.add(listener(str(directory)))
                assert client.incr("runs") == 1
            shutil.rmtree(directory)
    finally:
        for node in filter(None, nodes):
            os.kill(node, signal.SIGKILL)
    assert len(nodes) == 1


def test_read_only_answers_like_a_node_and_changes_no_file(store: Path) -> None:
    before = files(store)
    for read_only in (True, False):
        with SyncDHTClient.open(store, read_only=read_only, timeout=30) as client:
            wanted = EXPECTED | ABSENT
            assert dict(client.iterate("k:")) == EXPECTED
            assert {key: client.get(key) for key in wanted} == client.get_many(wanted) == wanted
            assert {key: client.get(key, "LINEARIZABLE") for key in wanted} == wanted
            assert dict(client.iterate("k:", reverse=True)) == EXPECTED
            assert client.transact(lambda tx: (tx.get("k:x"), tx.get("k:y"))) == (b"3", b"4")
            (hit,) = client.collection("notes:").search([0.1, 0.9], k=1)
            assert hit.key == "north"
            assert pickle.loads(pickle.dumps(hit)) == hit
            assert (listener(str(store)) is None) == read_only
        assert (files(store) == before) == read_only


def test_read_only_refuses_every_write(store: Path) -> None:
    with SyncDHTClient.open(store, read_only=True) as client:
        for write in (
            lambda: client.put("a", b"1"),
            lambda: client.put("a", b"1", ttl_seconds=1, consistency="LINEARIZABLE"),
            lambda: client.put_many({"a": b"1"}),
            lambda: put_chunked(client, "a", bytes(9 << 20)),
            lambda: client.delete("k:plain"),
            lambda: client.delete_prefix("k:"),
            lambda: client.incr("a"),
            lambda: client.touch("k:plain", 1),
            lambda: client.update("a", lambda _: b"1"),
            lambda: client.transact(lambda tx: (tx.put("a", b"1"), tx.put("b", b"1"))),
            lambda: client.try_lock("a"),
            lambda: client.queue("a").add(b"1"),
            lambda: client.collection("new:", dims=2),
            lambda: client.set_weight(next(iter(client.status())), 2, timeout=5),
        ):
            with pytest.raises(ReadOnly):
                write()
    with pytest.raises(FolderUnusable, match="contains no store"):
        SyncDHTClient.open(store / "missing", read_only=True)
    with pytest.raises(InvalidRequest, match="requires a local-mode directory"):
        SyncDHTClient.open("localhost:1", read_only=True)


@pytest.mark.parametrize("read_only", [False, True])
@pytest.mark.parametrize("damage", ["missing", "truncated"])
def test_a_copy_with_an_incomplete_value_file_does_not_open(store: Path, damage: str, read_only: bool) -> None:
    [values] = store.glob("values-*.dat")
    whole = values.read_bytes()
    values.unlink()
    if damage == "truncated":
        values.write_bytes(whole[:-1])
    with pytest.raises(StorageCorrupt, match=f"{values.name} is {damage}"):
        SyncDHTClient.open(store, read_only=read_only)
    values.write_bytes(whole)
    with SyncDHTClient.open(store, read_only=True) as client:
        assert client.get("k:large") == LARGE


def test_only_value_files_with_current_records_are_needed(store: Path) -> None:
    with SyncDHTClient.open(store, timeout=30) as client:
        client.put("k:large", b"small")
    for values in store.glob("values-*.dat"):
        values.unlink()
    with SyncDHTClient.open(store, read_only=True) as client:
        assert client.get("k:large") == b"small"


def test_a_reader_names_the_missing_table(store: Path) -> None:
    table = min(store.glob("*.sst"))
    table.unlink()
    with pytest.raises(StorageCorrupt, match=re.escape(str(table))):
        SyncDHTClient.open(store, read_only=True)


@pytest.mark.parametrize("protected", ["directory", "files", "directory in use"])
def test_a_store_without_write_permission_opens_read_only(
    store: Path, monkeypatch: pytest.MonkeyPatch, protected: str
) -> None:
    def access(path: str | Path, mode: int, real: Callable[..., bool] = os.access) -> bool:  # Root ignores chmod.
        denied = Path(path).parent == store if protected == "files" else Path(path) == store
        return real(path, mode) and not (denied and mode & os.W_OK)

    monkeypatch.setattr(os, "access", access)
    monkeypatch.setattr(lock_files, "is_locked", lambda _: protected == "directory in use")
    with SyncDHTClient.open(store) as client:
        assert client.get("k:plain") == b"1"
        with pytest.raises(ReadOnly, match="may not write"):
            client.put("k:plain", b"2")


def has_noticed(copy: Mapping[str, bytes]) -> bool:
    try:
        len(copy)
    except FolderUnusable:
        return True
    return False


@pytest.mark.parametrize("writer_was_open", [False, True])
def test_only_a_reader_that_asked_for_a_snapshot_ignores_a_later_write(store: Path, writer_was_open: bool) -> None:
    with contextlib.ExitStack() as stack:
        writer = stack.enter_context(SyncDHTClient.open(store)) if writer_was_open else None
        snapshot = stack.enter_context(SyncDHTClient.open(store, read_only=True))
        with mock.patch("agi.core.dht.client.cluster.local_mode.is_read_only", return_value=True):
            for attempts_left in reversed(range(20)):
                try:
                    reader = stack.enter_context(SyncDHTClient.open(store))
                    notes = reader.collection("notes:")
                    watch = stack.enter_context(reader.watch("k:plain"))
                    copy = stack.enter_context(reader.copy("k:plain"))
                    assert next(watch).value == reader.get("k:plain") == b"1"
                    break
                except FolderUnusable:  # A node that has just started writes in the background.
                    assert writer_was_open
                    assert attempts_left

        (writer or stack.enter_context(SyncDHTClient.open(store))).put("k:plain", b"2")
        blocking_until(lambda: has_noticed(copy))
        with pytest.raises(FolderUnusable, match="open it again"):
            list(watch)
        for read in (
            lambda: reader.get("k:plain"),
            lambda: reader.get("k:plain", consistency="linearizable"),
            lambda: reader.get_many(["k:plain"]),
            lambda: reader.get_entry("k:plain"),
            lambda: reader.exists("k:plain"),
            lambda: reader.scan("k:"),
            lambda: reader.transact(lambda tx: tx.get("k:plain")),
            lambda: notes.search([1, 0]),
        ):
            with pytest.raises(FolderUnusable, match="open it again"):
                read()
        assert snapshot.get("k:plain") == b"1"


def test_a_broken_link_is_reported(tmp_path: Path) -> None:
    (tmp_path / "state").symlink_to("purged")
    with pytest.raises(FolderUnusable, match="broken symbolic link"):
        SyncDHTClient.open(tmp_path / "state")


def test_opening_for_each_write_does_not_leave_a_table_for_each_key(tmp_path: Path) -> None:
    keys = [b"%03d" % number for number in range(2 * engine.SMALL_TABLES_MAX)]
    for key in keys:
        database = engine.Engine(tmp_path, engine.MIB)
        database.db.put(key, key)
        database.expiry.put(key, b"")
        database.close()
    assert len(list(tmp_path.glob("*.sst"))) <= 2 * engine.SMALL_TABLES_MAX
    database = engine.Engine(tmp_path, engine.MIB, read_only=True)
    assert list(database.db.values()) == list(database.expiry.keys()) == keys
    database.close()


def test_the_node_finds_the_modules_that_the_client_finds(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", ["", ".", tmp_path / "ignored", "vendor", "/opt/python3-packages"])
    monkeypatch.setenv("PYTHONPYCACHEPREFIX", "/var/cache/python")
    monkeypatch.setenv("PYTHONINSPECT", "1")
    environment = autostart._environment()
    assert environment["PYTHONPATH"].split(os.pathsep)[3:] == [str(tmp_path / "vendor"), "/opt/python3-packages"]
    assert environment["PYTHONPYCACHEPREFIX"] == "/var/cache/python"
    assert "PYTHONINSPECT" not in environment


@pytest.mark.parametrize("is_ignored", [False, True])
def test_the_node_ignores_the_users_packages_if_the_client_does(is_ignored: bool) -> None:
    interpreter = mock.Mock(path=sys.path, modules={}, flags=mock.Mock(no_user_site=is_ignored))
    with mock.patch.object(autostart, "sys", interpreter):
        assert ("PYTHONNOUSERSITE" in autostart._environment()) is is_ignored


async def test_a_reader_keeps_its_snapshot_beside_a_writer(store: Path) -> None:
    async with DHTClient.open(store, timeout=30) as writer:
        await writer.put("k:plain", b"unflushed")
        reader = await DHTClient.open(store, read_only=True)
        await writer.put("k:plain", b"later")
    async with reader:
        assert await reader.get("k:plain") == b"unflushed"


FORKS = """
import os, pickle, sys
from agi.core.dht import ClientClosed, SyncDHTClient
read_only = sys.argv[2] == "True"
with SyncDHTClient.open(sys.argv[1], read_only=read_only, timeout=30) as client:
    lock = None if read_only else client.try_lock("mine", ttl=60)
    view = client.map("k:")
    if not (child := os.fork()):
        assert len(list(client.iterate("k:"))) == 6 and view["plain"] == b"1"
        if lock is not None:
            assert client.try_lock("mine") is None
            try:
                lock.release()
            except ClientClosed:
                print("stays", end=" ")
        sys.exit()
    assert os.waitpid(child, 0)[1] == 0
    assert lock is None or (lock.held and client.try_lock("mine") is None)
    if lock is not None:
        lock.release()
    with pickle.loads(pickle.dumps(client)) as copy:
        print(copy.get("k:x"), client.get("k:y"))
"""


@pytest.mark.parametrize("read_only", [False, True])
def test_forked_and_pickled_clients_reconnect(store: Path, read_only: bool) -> None:
    assert run(FORKS, store, read_only) == ("b'3' b'4'" if read_only else "stays b'3' b'4'")


def test_the_node_inherits_neither_backports_nor_limits(tmp_path: Path) -> None:
    (tmp_path / "packages").mkdir()
    (tmp_path / "packages" / "secrets.py").write_text("raise SystemExit('a backport')")
    shared = tmp_path / "state"
    shared.mkdir()
    shared.chmod(0o2770)
    code = """
import os, resource, signal, sys
sys.path.append(sys.argv[2])
os.umask(0o077)
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
resource.setrlimit(resource.RLIMIT_NOFILE, (128, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
from agi.core.dht import SyncDHTClient
from agi.core.dht.local_mode.lock_files import listener
source, sink = os.pipe()
os.set_inheritable(sink, True)
with SyncDHTClient.open(sys.argv[1]):
    node = listener(sys.argv[1])
    os.close(sink)
    assert os.read(source, 1) == b"" and os.getpgid(node) != os.getpgid(0)
    try:
        os.waitpid(os.posix_spawnp("true", ["true"], {}, setsid=True), 0)
        assert os.getsid(node) != os.getsid(0)
    except NotImplementedError:
        pass  # conda's Python cannot start a session this way.
    if hasattr(resource, "prlimit"):  # Only Linux shows these.
        assert os.readlink(f"/proc/{node}/cwd") == sys.argv[1]  # See storage/pinned.py.
        assert resource.prlimit(node, resource.RLIMIT_NOFILE)[0] > 128
        assert "SigBlk:\\t" + "0" * 16 in open(f"/proc/{node}/status").read()
    print("done")
"""
    assert run(code, shared, tmp_path / "packages") == "done"
    assert [path.name for path in shared.iterdir() if path.stat().st_mode & 0o067 != 0o060] == []


@pytest.mark.parametrize(("mode", "umask"), [(0o700, 0o077), (0o755, 0o077), (0o770, 0o007), (0o1777, 0o077)])
def test_only_a_group_that_may_write_relaxes_the_umask(tmp_path: Path, mode: int, umask: int) -> None:
    tmp_path.chmod(mode)
    assert node_umask(str(tmp_path), 0o077) == umask


def test_an_interrupted_first_start_is_completed(tmp_path: Path) -> None:
    for name in (
        ".gitkeep",
        "dht.unflushed",
        "LOG",
        "LOCK",
        "MANIFEST-000001",
        "000001.dbtmp",
        "rocksdict-config.json",
    ):
        (tmp_path / name).touch()
    with SyncDHTClient.open(tmp_path, timeout=30) as client:
        assert client.incr("a") == 1
    assert other_file(["LOG"]) == "LOG"


@pytest.mark.linux
def test_a_path_may_contain_any_bytes(store: Path) -> None:
    with SyncDHTClient.open(store.rename(store.with_name(os.fsdecode(b"caf\xe9\n"))), timeout=30) as client:
        assert client.get("k:large") == LARGE


async def test_a_node_that_loses_the_race_for_the_store_reports_the_winner(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(local_mode, "_served_at", mock.AsyncMock(side_effect=["", "unix:winner"]))
    monkeypatch.setattr(local_mode, "_store", mock.AsyncMock(side_effect=FolderUnusable("it is locked")))
    monkeypatch.setattr(local_mode, "in_use", lambda _: True)
    report = mock.Mock()
    await local_mode._run(str(tmp_path), report, mock.Mock())
    assert report.call_args.args[0]["members"] == ["unix:winner"]


@pytest.mark.parametrize(("system_ms", "is_stored"), [(5_000_000, False), (1_400_000, True)])
async def test_a_short_run_stores_its_time_if_the_system_clock_is_behind(system_ms: int, is_stored: bool) -> None:
    node = mock.AsyncMock(clock=mock.Mock(wall_ms=lambda: 5_000_000, own=mock.Mock(wall_ms=lambda: system_ms)))
    node.ledger.stored_ms = 4_997_000
    await local_mode.LocalNode.tidy(node)
    assert node.ledger.advance_time.called == is_stored


@pytest.mark.parametrize("rebooted", [False, True])
async def test_time_passes_between_short_runs_while_the_system_clock_is_behind(tmp_path: Path, rebooted: bool) -> None:
    trace = Trace()
    config = local_mode._config(str(tmp_path))
    clock = SimClock(trace)

    async def run_briefly() -> int:
        node = local_mode.LocalNode(
            config,
            node_id=config.node.id,
            address=NOWHERE,
            store=await local_mode._store(config, str(tmp_path)),
            wire=MemoryTransport(MemoryNetwork(), "localhost"),
            listen=["unix:node"],
            clock=clock,
            rng=random.Random(1),
            on_fatal=mock.Mock(),
        )
        # Finishing the chores would wait for the simulated clock, which this test never advances.
        node.chores.finish = mock.AsyncMock()  # type: ignore[method-assign]
        await node.start()
        try:
            await asyncio.wait_for(node.formed.wait(), HANG_S)
            await node.tidy()
            return node.clock.wall_ms()
        finally:
            await node.stop()

    began = await run_briefly()
    clock.jump(-3_600_000)
    await run_briefly()
    for minutes in (1, 2):
        trace.now += 60
        if rebooted:  # Nothing tells how long the machine was down.
            clock.offset_s += 1000
        assert abs(await run_briefly() - began - (0 if rebooted else minutes * 59_400)) < 20
    clock.jump(3_600_000)  # The correction is not elapsed time.
    assert abs(await run_briefly() - clock.wall_ms()) < 20


def test_open_gives_up_on_a_node_that_does_not_start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    silent, other_end = os.pipe()
    monkeypatch.setattr(autostart, "_spawn", lambda *_: silent)
    read = system.read_report
    allowed_s = []

    def watched(source: int, deadline: float) -> bytes | None:
        allowed_s.append(deadline - time.monotonic())
        return read(source, deadline)

    monkeypatch.setattr(system, "read_report", watched)
    with pytest.raises(ConnectFailed, match="in time"):
        SyncDHTClient.open(tmp_path, connect_timeout=0.2)
    blocking_until(lambda: allowed_s, "the thread that starts the node waits for it")  # It may outlast the call.
    os.close(other_end)
    assert max(allowed_s) <= 0.2


def test_file_system_without_sockets_gets_a_suggested_workaround(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(path: Path) -> None:
        raise OSError(errno.EOPNOTSUPP, os.strerror(errno.EOPNOTSUPP))

    monkeypatch.setattr(local_mode.system, "bind_local", refuse)
    with pytest.raises(FolderUnusable, match=r"has no sockets.*agi-dht serve --path"):
        local_mode._bind(str(tmp_path))


@pytest.mark.posix
@pytest.mark.parametrize("in_place", [False, True])
def test_a_client_refuses_a_copy_that_replaces_its_directory(closed: Path, tmp_path: Path, in_place: bool) -> None:
    directory = shutil.copytree(closed, tmp_path / "state")
    with SyncDHTClient.open(directory, timeout=30) as client:
        assert client.incr("k:counter") == 8
        copy = pickle.loads(pickle.dumps(client))
        keeper = Keeper(mock.Mock(), {"addresses": client._place[0], "store": client._inner._queues.keeper._store})
        if not in_place:
            directory.rename(tmp_path / "old")
        shutil.copytree(closed, directory, dirs_exist_ok=True)
        before = files(directory)
        while in_use(directory):  # The node has yet to notice.
            lock_files.pause(0.01)
        for _ in range(2):
            with pytest.raises(DHTError):
                client.incr("k:counter", timeout=0.7)
        with pytest.raises(FolderUnusable, match="was replaced"):
            copy.get("k:counter")
        assert not keeper._connect()
    changed = {name for name, state in files(directory).items() if state != before.get(name)}
    assert changed <= ({lock_files.LOG, "LOCK", "state"} if in_place else {lock_files.LOG})


@pytest.mark.posix
def test_a_client_refuses_a_copy_that_is_served_at_the_same_address(tmp_path: Path) -> None:
    directory = tmp_path / "n0"
    with LocalCluster(1, tmp_path) as cluster, SyncDHTClient.open(directory, timeout=30) as client:
        assert client.incr("n") == 1
        with lock_files.starting(str(directory), 30):  # Otherwise the client would start a background node.
            cluster.kill(0)
            shutil.copytree(directory.rename(tmp_path / "old"), directory, ignore=shutil.ignore_patterns("*.sock"))
            cluster.start_node(0)
        assert cluster.client(timeout=30).get("n") == b"1"
        with pytest.raises(Unavailable, match="replaced by another store"):
            client.get("n", timeout=1.5)


@pytest.mark.posix
async def test_a_client_of_the_other_members_does_not_recreate_the_directory(
    store: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(autostart, "find_or_start_node", lambda *_, **__: {"member:7000": "disk"})
    connector = LocalModeConnector()
    greet = mock.AsyncMock(return_value=(mock.Mock(), mock.Mock(disk_id="disk")))
    await connector.greet(f"{SCHEME}{store}", greet)
    shutil.rmtree(store)
    with pytest.raises(FolderUnusable, match="was deleted"):
        await connector.greet(f"{SCHEME}{store}", greet)
    connector.check_store_not_lost("disk")  # That member's data is elsewhere.


@pytest.mark.linux
def test_serve_pins_and_shares_its_directory_and_keeps_relative_paths(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("secrets.py").write_text("raise SystemExit('the application has a module of this name')")
    state = tmp_path / "n0"
    state.mkdir()
    state.chmod(0o2770)
    (state / "dht.yaml").touch(0o600)
    settings = {"security.certs": "certs", "security.mode": "optional", "audit.path": "audit"}
    umask = os.umask(0o077)
    try:
        with LocalCluster(1, Path(), settings=settings) as cluster:
            assert Path(f"/proc/{listener(str(state))}/cwd").samefile(state)
            cluster.client(timeout=30).put("large", LARGE)
            assert [path.stat().st_mode & 0o067 for path in state.glob("values-*")] == [0o040]
    finally:
        os.umask(umask)
    assert [path.name for path in state.iterdir() if path.stat().st_mode & 0o067 != 0o060] == ["dht.yaml"]
    assert Path("certs/admin.pem").exists()
    assert Path("audit").is_dir()
    assert not Path("n0.sock").exists()
    assert not (state / lock_files.HOLDER).exists()


@pytest.mark.posix
@pytest.mark.parametrize("linked", [True, False])
def test_a_reader_never_returns_values_of_a_replacement(tmp_path: Path, linked: bool) -> None:
    for name in ("1", "2"):
        with SyncDHTClient.open(tmp_path / name, timeout=30) as client:
            client.put("sample", name.encode() * 10_000)
    place = tmp_path / "current"
    place.symlink_to("1") if linked else (tmp_path / "1").rename(place)
    with SyncDHTClient.open(place, read_only=True) as reader:
        place.rename(tmp_path / "former")
        (tmp_path / "2").rename(place)
        if linked:
            assert reader.get("sample") == b"1" * 10_000
        else:
            with pytest.raises(StorageCorrupt, match="was replaced"):
                reader.get("sample")


@pytest.mark.posix
@pytest.mark.parametrize("after", ["manifest_of", "Rdict"])
def test_a_reader_opens_one_version_while_its_link_is_switched(
    store: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, after: str
) -> None:
    engine.Engine(tmp_path / "other", engine.MIB).close()
    place = tmp_path / "current"
    place.symlink_to(store)
    module = engine if after == "Rdict" else mirror
    original = getattr(module, after)

    def switch(*arguments: object, **options: object) -> object:
        result = original(*arguments, **options)
        place.unlink()
        place.symlink_to("other")
        return result

    monkeypatch.setattr(module, after, mock.Mock(wraps=original, side_effect=switch))
    with SyncDHTClient.open(place, read_only=True) as reader:
        assert reader.get_many(list(EXPECTED)) == EXPECTED


def test_a_takeover_that_was_killed_does_not_disable_local_mode(closed: Path, tmp_path: Path) -> None:
    directory = shutil.copytree(closed, tmp_path / "state")
    (directory / lock_files.WANTED).touch()
    with SyncDHTClient.open(directory.as_uri().replace("state", "st%61te"), timeout=30) as client:
        assert client.get("k:plain") == b"1"


def test_a_directory_opens_after_the_main_thread_has_returned(tmp_path: Path) -> None:
    code = """
import atexit, sys, threading
from agi.core.dht import SyncDHTClient
def count():
    with SyncDHTClient.open(sys.argv[1], timeout=30) as client:
        print(client.incr("runs"))
atexit.register(count)
threading.Thread(target=lambda: (threading.main_thread().join(), count())).start()
"""
    assert run(code, tmp_path).split() == ["1", "2"]


@pytest.mark.posix
def test_close_waits_for_a_node_that_is_being_restarted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    reach = autostart.find_or_start_node
    reaching = threading.Event()
    reached = threading.Event()

    def noted(*arguments: object, **options: object) -> list[str]:
        reaching.set()
        try:
            return reach(*arguments, **options)
        finally:
            reached.set()

    with SyncDHTClient.open(tmp_path, timeout=30):
        monkeypatch.setattr(autostart, "find_or_start_node", noted)
        os.kill(lock_files.holder_of(str(tmp_path))["pid"], signal.SIGKILL)
        assert reaching.wait(HANG_S)
    assert reached.is_set()
    assert not in_use(tmp_path)


def test_the_path_of_a_removed_node_is_refused_without_side_effects(tmp_path: Path) -> None:
    (tmp_path / "state.removed-1").mkdir()
    with pytest.raises(BootstrapConflict, match="was removed from its cluster"):
        SyncDHTClient.open(tmp_path / "state")
    assert not (tmp_path / "state").exists()


def test_a_served_directory_opens_with_its_own_settings(tmp_path: Path) -> None:
    settings = {"cluster.name": "prod", "replication.factor": 1, "ring.hash_algorithm": "md5"}
    with LocalCluster(1, tmp_path, settings=settings) as cluster:
        cluster.client().put("k", b"v")
    with SyncDHTClient.open(tmp_path / "n0", timeout=30) as client:
        assert client.get("k") == b"v"
