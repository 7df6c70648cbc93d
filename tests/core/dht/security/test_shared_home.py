"""Certificates in a home directory on NFS, which caches absences, breaks open files, and hangs."""

from __future__ import annotations

import asyncio
import errno
import os
import random
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from waiting import HANG_S

from agi.core.dht import DHTClient, SyncDHTClient, system
from agi.core.dht.agi_hpc.embedded import DHTServer, DHTServerConfig
from agi.core.dht.security import authority, files, personal
from agi.core.dht.security.authority import open_authority
from agi.core.dht.security.node_certificate import personal_node_identity
from agi.core.dht.security.personal_identity import personal_identity
from agi.core.dht.transport.native import NativeLink, NativeTransport

pytestmark = pytest.mark.real_time


@pytest.fixture(autouse=True)
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv(personal.HOME_VARIABLE, str(tmp_path / "home"))
    return personal.directory()


class Nfs(threading.local):
    """Makes each thread an NFS client. It takes a name for absent until it opens or changes the directory, and cannot
    read a file that was replaced after it was opened."""

    def __init__(self) -> None:
        self.absent: set[Path] = set()
        self.rng = random.Random(0)

    def mount(self, monkeypatch: pytest.MonkeyPatch) -> None:
        exists, scandir, link, read_secret = Path.exists, os.scandir, os.link, files._read_secret

        def cached_exists(path: Path) -> bool:
            self.delay()
            if path not in self.absent and not exists(path):
                self.absent.add(path)
            return path not in self.absent

        def revalidating_scandir(directory: Any) -> Any:
            self.absent = {path for path in self.absent if path.parent != directory}
            return scandir(directory)

        def revalidating_link(source: Path, target: Path) -> None:
            self.absent.discard(target)
            self.delay()
            link(source, target)

        monkeypatch.setattr(Path, "exists", cached_exists)
        monkeypatch.setattr(os, "scandir", revalidating_scandir)
        monkeypatch.setattr(os, "link", revalidating_link)
        monkeypatch.setattr(Path, "read_bytes", self.reader(Path.read_bytes))
        monkeypatch.setattr(files, "_read_secret", self.reader(read_secret))

    def reader(self, read: Callable[[Path], bytes]) -> Callable[[Path], bytes]:
        def read_or_fail(path: Path) -> bytes:
            if path in self.absent:
                raise FileNotFoundError(errno.ENOENT, "cached")
            with path.open("rb") as file:
                self.delay()
                if not os.fstat(file.fileno()).st_nlink:
                    raise OSError(errno.ESTALE, "stale")
            return read(path)

        return read_or_fail

    def delay(self) -> None:
        time.sleep(self.rng.choice([0, 0, 0.001, 0.005]))  # noqa: TID251  # A slow system call.


def no_link(source: Path, target: Path) -> None:
    raise PermissionError


def retransmitted(source: Path, target: Path, link: Callable[[Path, Path], None] = os.link) -> None:
    link(source, target)
    raise FileExistsError


@pytest.mark.posix
@pytest.mark.parametrize("link", [os.link, no_link, retransmitted])
def test_simultaneous_first_starts_agree_on_one_ca(link, tmp_path, monkeypatch):
    monkeypatch.setattr(os, "link", link)
    nfs = Nfs()
    nfs.mount(monkeypatch)

    def start(seed: int) -> set[bytes]:
        nfs.rng.seed(seed)
        node = personal_node_identity(f"n{seed}", [], plain=False)
        return {node.parts.trusted, personal_identity().parts.trusted}

    for first in range(0, 40, 4):
        monkeypatch.setenv(personal.HOME_VARIABLE, str(tmp_path / str(first)))
        with ThreadPoolExecutor(4) as hosts:
            assert len(set().union(*hosts.map(start, range(first, first + 4)))) == 1


@pytest.mark.posix
def test_a_host_finds_the_ca_although_it_has_cached_its_absence(directory, monkeypatch):
    Nfs().mount(monkeypatch)
    assert not (directory / "ca.key").exists()
    with ThreadPoolExecutor(1) as other_host:
        first, _ = other_host.submit(open_authority, directory, personal.CLUSTER).result()
    assert personal_node_identity("n1", [], plain=False).parts.trusted == first.trusted


def test_the_creator_of_a_ca_writes_the_admin_identity_although_its_request_was_repeated(directory, monkeypatch):
    monkeypatch.setattr(os, "link", retransmitted)
    assert open_authority(directory, "dht")[1]
    assert (directory / "admin.pem").exists()


def test_a_client_with_a_read_only_ca_issues_one_identity_per_ca(directory, monkeypatch):
    open_authority(directory, personal.CLUSTER)
    (directory / "admin.pem").unlink()

    def refuse(*_: object) -> None:
        raise OSError(errno.EROFS, "read-only")

    monkeypatch.setattr(authority, "create_file", refuse)
    identity = personal_identity()
    for changes in (1, 2):
        for _ in range(3):
            identity.check()
        assert identity.changes == changes
        authority.rotate(directory, personal.CLUSTER)


@pytest.mark.parametrize("is_given", [False, True], ids=["personal", "given"])
@pytest.mark.parametrize("is_sync", [False, True], ids=["asyncio", "blocking"])
async def test_a_connected_client_reconnects_while_its_home_hangs(is_given, is_sync, directory, monkeypatch):
    monkeypatch.setattr(system, "server_user_id", lambda sock: None)
    accepted = []
    opened = NativeTransport._opened

    def note_opened(transport: NativeTransport, link: NativeLink) -> None:
        if not link._asks:
            accepted.append(link)
        opened(transport, link)

    monkeypatch.setattr(NativeTransport, "_opened", note_opened)
    settings = {"storage.backend": "memory", "network.unix_socket": ""}
    server = DHTServer(DHTServerConfig("n0", "127.0.0.1", 0, settings=settings))
    await server.start()
    options = {"timeout": HANG_S, "identity": directory / "admin.pem" if is_given else None}
    client = await DHTClient.open(server.address, **options)
    blocking = await asyncio.to_thread(SyncDHTClient.open, server.address, **options)

    is_back = threading.Event()
    waits = []
    stat = Path.stat

    def hanging_stat(path: Path, **options: Any) -> os.stat_result:
        if path.name == "admin.pem":
            waits.append(path)
            if asyncio._get_running_loop() is not None or not is_back.wait(HANG_S):
                is_back.set()  # Or else every later call would hang too.
        return stat(path, **options)

    monkeypatch.setattr(Path, "stat", hanging_stat)
    try:
        for _ in range(2):
            for link in accepted:
                link.abort()
            for _ in range(20):
                await (asyncio.to_thread(blocking.put, "k", b"v") if is_sync else client.put("k", b"v"))
        assert not is_back.is_set(), "a call or an event loop has waited for the home"
        assert 1 <= len(waits) <= 2, "each client has at most one thread that waits"
    finally:
        is_back.set()
        await asyncio.to_thread(blocking.close)
        await client.close()
        await server.stop()
