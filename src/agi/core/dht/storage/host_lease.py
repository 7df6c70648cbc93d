"""Keeps two hosts from writing to one data directory where file locks bind only one host, as with Lustre's `localflock`
and NFS's `nolock`.

A writer holds a lease: a file `dht.lease.N`, created exclusively, whose modification time it renews. The file names the
writer's lock scope (`system.lock_scope`). Within one scope, RocksDB's lock decides, so nothing waits. A lease from
another scope is watched instead. If it is renewed, the directory is in use. If it stays unchanged for SILENT_S, its
host has crashed or the directory is a copy. Times from different hosts are never compared.

A host that is frozen for that long looks crashed too. So a holder trusts its lease for only VALID_S after it last found
the file, and its successor waits that long after deleting the file. While a node cannot read its lease, it writes
nothing, and its calls wait or fail over. They resume if no other host has taken over.
"""

from __future__ import annotations

import contextlib
import errno
import os
import re
import socket
import threading
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

from agi.core.dht import system
from agi.core.dht.errors import FolderUnusable
from agi.core.dht.storage.files import open_shared, share

RENEW_S = 1.0
VALID_S = 2.0
SILENT_S = 8.0
POLL_S = 0.1
_NAME = re.compile(r"dht\.lease\.(\d+)")
_pause = threading.Event().wait


class _Seen(NamedTuple):
    """A lease file. Its lines are the lock scope, the holder and a random id, but it is empty when just created."""

    number: int
    content: bytes
    renewed_ns: int

    @property
    def scope(self) -> str:
        return self.content.decode(errors="replace").partition("\n")[0]

    @property
    def holder(self) -> str:
        return "".join(self.content.decode(errors="replace").split("\n")[1:2]) or "another process"


def _path(directory: Path, number: int) -> Path:
    return directory / f"dht.lease.{number}"


def _read(directory: Path, number: int) -> _Seen | None:
    try:
        with open_shared(_path(directory, number)) as file:  # Unlike `stat`, `open` bypasses NFS's attribute cache.
            return _Seen(number, file.read(1024), os.fstat(file.fileno()).st_mtime_ns)
    except (FileNotFoundError, NotADirectoryError):
        return None


def _leases(directory: Path) -> list[_Seen]:
    names = map(_NAME.fullmatch, os.listdir(directory))  # noqa: PTH208  # A Path for each table would be slow.
    leases = (_read(directory, int(name[1])) for name in names if name)
    return [seen for seen in leases if seen]


def _foreign_leases(directory: Path) -> set[_Seen]:
    return {seen for seen in _leases(directory) if seen.scope != system.lock_scope(directory)}


@lru_cache(maxsize=4096)
def _first_seen(lease: _Seen) -> float:
    """Remembered, because a start checks its directory several times and should wait only once."""
    return system.boottime()


def _watch(directory: Path) -> tuple[str, set[_Seen]]:
    """Returns the holder of a live lease from another scope, or else "" and the expired ones. Raises OSError."""
    first = leases = _foreign_leases(directory)
    while leases:
        have_expired = system.boottime() >= max(map(_first_seen, leases)) + SILENT_S
        leases = _foreign_leases(directory)
        if renewed := leases - first:
            return max(renewed).holder, set()
        if have_expired:
            break
        _pause(POLL_S)
    return "", leases


def start_watching(directory: Path) -> None:
    """Lets the time from now on count towards the expiry of the directory's leases."""
    with contextlib.suppress(OSError):
        for lease in _foreign_leases(directory):
            _first_seen(lease)


def is_held_elsewhere(directory: Path) -> bool:
    """Whether another host is renewing a lease on the directory. Blocks for up to SILENT_S. Raises OSError."""
    return bool(_watch(directory)[0])


def refuse_silent_holder(directory: Path) -> None:
    """Raises FolderUnusable if a host that has stopped renewing its lease still holds the store's lock. Blocks for
    up to SILENT_S."""
    with contextlib.suppress(OSError):
        _refuse_if_locked(directory, _watch(directory)[1])


def _refuse_if_locked(directory: Path, expired: set[_Seen]) -> None:
    """A lock that spans hosts outranks an expired lease, because its holder may be only frozen or cut off."""
    lock = directory.absolute() / "LOCK"
    with contextlib.suppress(FileNotFoundError):
        if expired and system.is_locked(lock):
            raise FolderUnusable(
                f"cannot open {directory.absolute()}: {max(expired).holder} has locked it, but has been silent for "
                f"{SILENT_S:g} s. {dead_host_advice(lock)}"
            )


def dead_host_advice(lock: Path) -> str:
    """Returns the sentences that say how to free a lock file whose holder's host may have died."""
    return (
        "NFS keeps the locks of a dead host: version 4 for about 90 s, and version 3 until that host is back. Only if "
        f"you are sure that the host is down, run `rm {system.quote(lock)}`"
    )


def has_foreign_lease(directory: Path) -> bool:
    """Whether another host may have the directory open. Does not wait to find out."""
    try:
        return bool(_foreign_leases(directory))
    except OSError:
        return False


def lease_note(directory: Path) -> str:
    """Returns a suffix for timeout errors that names another host's lease, if any. Call it before opening the
    directory, because the wait outlasts the lease file."""
    with contextlib.suppress(OSError):
        if lease := max(_foreign_leases(directory), default=None):
            name = _path(directory, lease.number).name
            wait_s = SILENT_S + VALID_S
            return f" ({lease.holder} left the lease {name}, which takes {wait_s:g} s to expire)"
    return ""


class HostLease:
    """This process's lease on a directory, which a thread renews until it is released. Any thread may use it.

    Acquiring it blocks for up to SILENT_S + VALID_S if another host has left one. Raises FolderUnusable, OSError.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._scope = system.lock_scope(directory)
        holder = f"process {os.getpid()} on {socket.gethostname()}"
        self._content = os.fsencode(f"{self._scope}\n{holder}\n{os.urandom(8).hex()}\n")

        self._number = 0
        self._valid_until = 0.0
        self._lost = self._is_unreadable = self._is_closing = False
        self._released = threading.Event()
        self._renewer = threading.Thread(target=self._keep, name="host lease", daemon=True)

        try:
            expired = self._acquire()
            self._valid_until = system.boottime()
            self._renewer.start()
            for lease in expired:
                _path(directory, lease.number).unlink(missing_ok=True)
            if expired:
                _pause(VALID_S)
        except BaseException:
            self.release()
            raise

    def _acquire(self) -> set[_Seen]:
        """Creates the lease file, and returns the expired leases of other hosts."""
        directory = self._directory
        until = system.boottime() + 2 * SILENT_S
        while True:
            holder, expired = _watch(directory)
            _refuse_if_locked(directory, expired)
            if holder or system.boottime() > until:
                raise FolderUnusable(
                    f"cannot open {directory.absolute()}: {holder or 'another process'} has this directory open; "
                    "give each node its own"
                )
            # Hosts that start together choose the same number, so exactly one of them creates the file.
            known = (each for each in _leases(directory) if each in expired or each.scope == self._scope)
            self._number = 1 + max((each.number for each in known), default=0)
            if self._create() and _foreign_leases(directory) <= expired:
                return expired
            self._delete()
            _pause(POLL_S * os.urandom(1)[0] / 255)

    def _create(self) -> bool:
        path = _path(self._directory, self._number)
        try:
            file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | system.O_PLAIN, 0o644)
        except FileExistsError:
            return False
        try:
            with os.fdopen(file, "wb") as stream:
                share(self._directory, path)
                stream.write(self._content)
                stream.flush()
                os.fsync(file)  # After a power loss, an empty file would look like another host's.
        except OSError:
            path.unlink()
            raise
        return True

    def delete_earlier(self) -> None:
        """Deletes the leases that crashed processes have left in this scope. The caller must hold RocksDB's lock."""
        with contextlib.suppress(OSError):  # They do no harm.
            for lease in _leases(self._directory):
                if lease.number < self._number and lease.scope == self._scope:
                    _path(self._directory, lease.number).unlink()

    @property
    def is_lost(self) -> bool:
        """Whether another host may be writing, because the lease file is gone. Does no I/O unless a renewal is
        late."""
        if not self._lost and system.boottime() >= self._valid_until:
            self._renew()
        return self._lost

    @property
    def is_held(self) -> bool:
        """Whether no other host can be writing. Does no I/O unless a renewal is late but has not failed."""
        if system.boottime() < self._valid_until:
            return True
        return not self._is_unreadable and not self.is_lost and not self.is_in_doubt

    @property
    def is_in_doubt(self) -> bool:
        """Whether the lease has run out while its file cannot be read. Until it can, no write may begin, and no call
        may be answered."""
        return self._is_unreadable and not self._lost and system.boottime() >= self._valid_until

    def await_certainty(self) -> None:
        """Blocks until the lease is known to be held or lost. Raises OSError after `stop_waiting`."""
        while not self.is_lost and self.is_in_doubt:
            if self._is_closing:
                raise OSError(errno.EIO, "the lease cannot be read", str(self._directory))
            _pause(POLL_S)

    def stop_waiting(self) -> None:
        self._is_closing = True

    def _keep(self) -> None:
        while not self._released.wait(RENEW_S) and not self._lost:
            self._renew()

    def _renew(self) -> None:
        began = system.boottime()
        try:
            if self._touch():
                self._valid_until = began + VALID_S
            else:
                self._lost = True
            self._is_unreadable = False
        except OSError:  # A successor would delete the file, so its return proves that there was none.
            self._is_unreadable = True

    def _touch(self) -> bool:
        """Renews the lease file, or returns False if it is gone. Raises OSError if that is unknown."""
        path = _path(self._directory, self._number)
        try:
            is_in_place = self._is_in_place()
        except OSError:  # The process may have no file descriptor left, and `utime` needs none.
            with contextlib.suppress(FileNotFoundError):
                os.utime(path)
                return True
            return False
        if is_in_place:
            with contextlib.suppress(OSError):  # A full disk may refuse this. A successor would still delete the file.
                os.utime(path)
        return is_in_place

    def _is_in_place(self) -> bool:
        seen = _read(self._directory, self._number)
        return seen is not None and seen.content == self._content

    def _delete(self) -> None:
        with contextlib.suppress(OSError):  # The lease then expires.
            if self._is_in_place():
                _path(self._directory, self._number).unlink()

    def release(self) -> None:
        self._released.set()
        if self._renewer.is_alive():
            self._renewer.join(VALID_S)
        self._delete()
