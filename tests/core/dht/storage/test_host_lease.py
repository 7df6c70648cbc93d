"""Leases between hosts, in virtual time. A host is a symbolic link to the directory. tests/deployments uses mounts."""

from __future__ import annotations

import errno
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from unittest import mock

import pytest
from waiting import NEVER_S, blocking_until

from agi.core.dht import system
from agi.core.dht.errors import ConnectFailed, FolderUnusable
from agi.core.dht.local_mode.autostart import find_or_start_node
from agi.core.dht.local_mode.lock_files import is_read_only, record_holder, starting
from agi.core.dht.storage import host_lease
from agi.core.dht.storage.dir_lock import in_use
from agi.core.dht.storage.host_lease import SILENT_S, VALID_S, HostLease
from agi.core.dht.storage.rocksdb.engine import Engine
from agi.core.dht.storage.rocksdb.options import MIB

pytestmark = [pytest.mark.real_time, pytest.mark.posix]


class Site:
    def __init__(self, root: Path) -> None:
        self.now = 0.0
        self.renews = False
        self.shared = root / "shared"
        self.shared.mkdir()
        self.leases: list[HostLease] = []

    def acquire(self, host: str) -> HostLease:
        mount = self.shared.with_name(host)
        if not mount.exists():
            mount.symlink_to(self.shared)
        self.leases.append(HostLease(mount))
        return self.leases[-1]

    def files(self) -> list[Path]:
        return list(self.shared.glob("dht.lease.*"))

    def pause(self, seconds: float) -> None:
        self.now += seconds
        for file in self.files() if self.renews else ():
            os.utime(file, (self.now, self.now))  # The holder's clock is decades off.


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    site = Site(tmp_path)
    monkeypatch.setattr(system, "lock_scope", lambda directory: directory.name)
    monkeypatch.setattr(system, "boottime", lambda: site.now)
    monkeypatch.setattr(host_lease, "_pause", site.pause)
    monkeypatch.setattr(host_lease, "RENEW_S", NEVER_S)
    yield site
    for lease in site.leases:
        lease.release()
    assert not site.files()


def test_a_second_host_is_refused_until_the_first_closes(site: Site) -> None:
    first = site.acquire("a")
    site.renews = True
    with pytest.raises(FolderUnusable, match=rf"process {os.getpid()} on \S+ has this directory open"):
        Engine(site.shared, MIB)
    assert in_use(site.shared)
    assert not first.is_lost
    assert len([*site.shared.iterdir()]) == 1
    first.release()
    Engine(site.shared, MIB).close()
    assert site.now < 1


def test_an_idle_holder_renews(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host_lease, "RENEW_S", 0.01)
    site.acquire("a")
    os.utime(site.files()[0], (0, 0))
    blocking_until(lambda: site.files()[0].stat().st_mtime)


def test_a_crash_on_this_host_costs_no_wait(site: Site) -> None:
    site.acquire("shared")
    Engine(site.shared, MIB).close()
    assert site.now == 0
    assert not site.files()


def test_a_reader_does_not_wait_for_a_lease(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    Engine(site.shared, MIB).close()
    site.acquire("crashed")
    record_holder(str(site.shared), address="127.0.0.1:1")
    monkeypatch.setattr(system, "may_write", lambda _: False)
    assert is_read_only(str(site.shared))
    assert site.now == 0


def test_a_start_that_times_out_names_the_lease(site: Site) -> None:
    site.acquire("crashed")
    with starting(str(site.shared), 0), pytest.raises(ConnectFailed, match=r"lease dht\.lease\.1, which takes 10 s"):
        find_or_start_node(str(site.shared), 0)


def test_a_silent_host_is_displaced_after_ten_seconds(site: Site) -> None:
    frozen = Engine(site.shared, MIB)
    lock = (site.shared / "LOCK").stat()
    successor = site.acquire("b")
    assert site.now == pytest.approx(10, abs=0.3)
    assert frozen.seems_displaced
    assert frozen.displaced
    frozen.close()
    assert not successor.is_lost
    assert os.path.samestat(lock, (site.shared / "LOCK").stat())


def test_the_lock_of_a_silent_host_is_never_broken_but_the_error_says_how(site: Site) -> None:
    """NFSv3 keeps a dead host's lock. Here a live process holds it."""
    Engine(site.shared, MIB).close()
    site.acquire("dead")
    program = "import fcntl, sys; file = open(sys.argv[1], 'w'); fcntl.lockf(file, fcntl.LOCK_EX); print(); input()"
    command = [sys.executable, "-uc", program, site.shared / "LOCK"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        holder.stdout.readline()
        for attempt in (partial(Engine, site.shared, MIB), partial(host_lease.refuse_silent_holder, site.shared)):
            with pytest.raises(FolderUnusable, match="has locked it, but has been silent") as refusal:
                attempt()
        (remedy,) = re.findall(r"`(.*)`", str(refusal.value))
        subprocess.run(remedy, shell=True, check=True)
        Engine(site.shared, MIB).close()
        holder.communicate(b"\n")


def test_a_holder_without_file_descriptors_renews_and_notices_a_takeover(site: Site) -> None:
    lease = site.acquire("a")
    [file] = site.files()
    with mock.patch.object(host_lease, "open_shared", side_effect=OSError(errno.EMFILE, "Too many open files")):
        os.utime(file, (0, 0))
        site.now += 2 * SILENT_S
        assert not lease.is_lost
        assert file.stat().st_mtime
        file.unlink()
        site.now += VALID_S
        assert lease.is_lost


@pytest.mark.parametrize("is_taken", [False, True])
def test_an_unreachable_lease_is_in_doubt_until_its_file_is_back(site: Site, is_taken: bool) -> None:
    lease = site.acquire("a")
    failure = OSError(errno.EIO, "Input/output error")
    with mock.patch.object(os, "utime", side_effect=failure):
        site.now += 2 * SILENT_S
        assert not lease.is_lost, "the file is still there"
    with (
        mock.patch.object(host_lease, "open_shared", side_effect=failure),
        mock.patch.object(os, "utime", side_effect=failure),
    ):
        assert not lease.is_in_doubt
        site.now += 10 * SILENT_S
        assert not lease.is_lost
        assert lease.is_in_doubt
        lease.stop_waiting()
        with pytest.raises(OSError, match="cannot be read"):
            lease.await_certainty()
    if is_taken:
        site.acquire("b")
    lease.await_certainty()
    assert lease.is_lost == is_taken
    assert not lease.is_in_doubt


def test_a_renewal_just_before_the_takeover_is_waited_out(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    first = site.acquire("a")
    acquire = HostLease._acquire
    assert not in_use(site.shared)
    monkeypatch.setattr(HostLease, "_acquire", lambda self: (acquire(self), first.is_lost)[0])
    site.acquire("b")
    assert first.is_lost
    assert site.now < SILENT_S + VALID_S + 1


@pytest.mark.parametrize("after_crash", [False, True])
def test_one_of_two_racing_hosts_wins(site: Site, monkeypatch: pytest.MonkeyPatch, after_crash: bool) -> None:
    """After a crash, the winner closes and reopens, so the two create files with different numbers."""
    create = HostLease._create

    def overtaken(lease: HostLease) -> bool:
        monkeypatch.setattr(HostLease, "_create", create)
        site.acquire("a").release()
        site.acquire("a")
        site.renews = True
        return create(lease)

    if after_crash:
        site.acquire("crashed")
    monkeypatch.setattr(HostLease, "_create", overtaken)
    with pytest.raises(FolderUnusable):
        site.acquire("b")
    assert not site.leases[-1].is_lost
    assert len(site.files()) == 1
