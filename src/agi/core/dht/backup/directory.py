"""The backup directory, which holds any number of snapshots.

    agi-dht-backup         marks the directory, and is locked while it is in use
    files/CHECKSUM         a file of a checkpoint. Snapshots share equal files, so each is transferred once
    snapshots/NAME.json    the manifest, which maps each node's file names to checksums

A manifest is written last and deleted first, so a snapshot that is listed has all of its files. Every method blocks.
"""

from __future__ import annotations

import contextlib
import errno
import os
import re
import secrets
import time
import weakref
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Annotated, NamedTuple, Self

import msgspec
import xxhash

from agi.core.dht import system
from agi.core.dht.errors import UNREADABLE, FolderUnusable, InvalidRequest, StorageCorrupt, StorageError, StorageFull
from agi.core.dht.protocol.wire.snapshots import FileName, ReplicaSets, SnapshotInfo
from agi.core.dht.ring.topology import unpack
from agi.core.dht.runtime.decoders import json_decoder
from agi.core.dht.runtime.working_directory import expand_home
from agi.core.dht.storage.directory_kinds import BACKUP_MARKER
from agi.core.dht.storage.files import file_checksum, is_system_file, sync_parents

FORMAT = 2
FORMATS = (1, FORMAT)
"""The formats that this version reads. Only the second may have caught a one-round commit."""
FIRST_VERSION = "0.11.0"
"""The first version that reads FORMAT. A manifest names it, so that an earlier one can say what to upgrade to."""
CLOCK_SKEW_S = 3600
"""A snapshot that is dated further than this in the future was taken with a wrong clock."""
_PARTIAL = ".partial"
_CHECKSUM = re.compile(r"[0-9a-f]{32}")


class BackupFile(msgspec.Struct, frozen=True):
    size: int
    checksum: Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{32}\Z")]


class BackupManifest(msgspec.Struct, frozen=True):
    """A snapshot in a backup. `files` has each node's files by name, and `locations` identifies the nodes' data
    directories, as far as the nodes reported them."""

    info: SnapshotInfo
    files: dict[str, dict[FileName, BackupFile]]
    locations: dict[str, str] = {}

    @property
    def size(self) -> int:
        return sum(file.size for files in self.files.values() for file in files.values())

    @property
    def origin(self) -> str:
        """Identifies the cluster of which the snapshot was taken."""
        return unpack(self.info.topology).origin


def of_same_store(manifests: list[BackupManifest], latest: BackupManifest) -> set[str]:
    """Returns the names of the snapshots that were certainly taken of the same store as `latest`.

    A copy of a store has the same origin, so they must also share a data directory with `latest`, or with another such
    snapshot, as after the replacement of nodes. `manifests` is sorted oldest first.
    """
    names = {latest.info.name}
    known = set(latest.locations.items())
    for each in reversed(manifests):
        if each.origin == latest.origin and not known.isdisjoint(each.locations.items()):
            names.add(each.info.name)
            known.update(each.locations.items())
    return names


class Pruned(NamedTuple):
    """The names of the snapshots that `prune` has deleted, and of those that it has left alone.

    Attributes:
        damaged: the reason for each damaged manifest.
        unattributed: they may be of this store, or of a copy.
    """

    deleted: list[str]
    damaged: dict[str, str]
    unattributed: list[str]


class _ManifestFile(msgspec.Struct):
    format: int
    checksum: str
    snapshot: msgspec.Raw
    needs: str = ""
    """The first version that reads the snapshot, if that is known."""


@contextlib.contextmanager
def file_errors(doing: str) -> Iterator[None]:
    """Converts an OSError to StorageFull or FolderUnusable."""
    try:
        yield
    except OSError as error:
        kind = StorageFull if error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG) else FolderUnusable
        raise kind(f"{doing}: {error.strerror or error}") from error


def other_file(path: Path, *ignored: str) -> str:
    """Returns the name of a directory entry that is neither in `ignored` nor a system file, or "" if there is none.
    Raises OSError."""
    names = (entry.name for entry in path.iterdir())
    return min((name for name in names if name not in ignored and not is_system_file(name)), default="")


def is_unused(path: Path, *ignored: str) -> bool:
    """Whether a directory contains only system files and those in `ignored`. Raises OSError."""
    return not other_file(path, *ignored)


def _second_of(name: str) -> str:
    """Returns the time in a snapshot's name, which sorts before all names of that second."""
    return name.partition("-")[0]


_locked: weakref.WeakSet[BackupDirectory] = weakref.WeakSet()


def _after_fork() -> None:
    for directory in list(_locked):
        directory.leave_to_parent()


system.at_fork(after_in_child=_after_fork)


class BackupDirectory:
    """A backup directory, locked from `open` to `close`. Every method may raise StorageError kinds."""

    def __init__(self, path: str | os.PathLike[str]) -> None:
        self.path = expand_home(path).absolute()
        self._files = self.path / "files"
        self._manifests = self.path / "snapshots"
        self._lock = -1
        self._created: list[Path] = []

    def writing(self) -> contextlib.AbstractContextManager[None]:
        return file_errors(f"cannot write the backup in {self.path}")

    def _reading(self) -> contextlib.AbstractContextManager[None]:
        return file_errors(f"cannot read the backup in {self.path}")

    def open(self, *, write: bool = False) -> Self:
        """Locks the directory, exclusively for `write`, which also creates it."""
        marker = self.path / BACKUP_MARKER
        with self.writing() if write else self._reading(), contextlib.ExitStack() as on_error:
            on_error.callback(self.close)
            is_new = not marker.exists()
            if is_new and not write:
                raise FolderUnusable(f"{self.path} is not a backup: `agi-dht snapshot --to` creates one")
            if is_new:
                self._created = [] if self.path.exists() else [self.path]
                system.make_private_directory(self.path, parents=True)
                if other := other_file(self.path):
                    raise FolderUnusable(
                        f"{self.path} must be a backup or an empty directory, but has other files, such as {other!r}"
                    )
                marker.touch()
                self._created.insert(0, marker)
                system.sync_path(self.path)  # Without its marker, the next snapshot would refuse the directory.
                sync_parents(self.path)
            self._lock = os.open(marker, (os.O_RDWR if write else os.O_RDONLY) | system.O_PLAIN)
            _locked.add(self)
            try:
                system.lock_descriptor(self._lock, shared=not write)
            except BlockingIOError:
                self._created = []
                raise FolderUnusable(f"another process is using the backup in {self.path}") from None
            for path in (self._manifests, self._files) if write else ():
                path.mkdir(mode=0o700, exist_ok=True)
                if is_new:
                    self._created.insert(0, path)
            if write:
                system.sync_path(self.path)
            on_error.pop_all()
        return self

    def close(self) -> None:
        """Unlocks the directory, and removes it if `open` created it and it is still empty."""
        lock = self._lock
        self._lock = -1
        created = self._created
        self._created = []
        _locked.discard(self)
        try:
            with contextlib.suppress(OSError):  # The directory has files, which the next backup reuses.
                while created and created[0] != self.path:
                    path = created.pop(0)
                    path.unlink() if path.name == BACKUP_MARKER else path.rmdir()
        finally:
            if lock >= 0:
                os.close(lock)
        # Only now, because on NFS and Windows the open lock file keeps the directory from being empty.
        with contextlib.suppress(OSError):
            if created == [self.path]:
                self.path.rmdir()

    def leave_to_parent(self) -> None:
        """Closes a forked child's copy of the lock, which would keep the directory locked for as long as it lives."""
        self._created = []
        self.close()

    # --- reading

    def names(self) -> list[str]:
        with self._reading():
            try:
                return sorted(path.stem for path in self._manifest_paths())
            except (FileNotFoundError, NotADirectoryError):  # Some copy tools skip empty directories.
                return []

    def _manifest_paths(self) -> list[Path]:
        """Lists the manifest files. Skips hidden files, because some tools add one beside each file that they copy.
        Raises OSError, which `glob` would suppress."""
        return [path for path in self._manifests.iterdir() if path.suffix == ".json" and not path.name.startswith(".")]

    def manifest(self, name: str) -> BackupManifest:
        """Raises InvalidRequest if there is no such snapshot, and StorageCorrupt."""
        if name not in self.names():
            raise InvalidRequest(f"{self.path} has no snapshot {name!r}")
        path = self._manifests / f"{name}.json"
        with self._reading():
            text = path.read_bytes()
        try:
            stored = json_decoder(_ManifestFile)(text)
            if stored.format not in FORMATS:
                needs = f" to {stored.needs:.20} or later" if stored.needs else ""
                raise FolderUnusable(
                    f"{path} has format {stored.format}, but this version reads {FORMAT}: upgrade{needs}"
                )
            if stored.checksum != xxhash.xxh3_128_hexdigest(bytes(stored.snapshot)):
                raise StorageCorrupt(f"the manifest {path} fails its checksum")
            manifest = json_decoder(BackupManifest)(stored.snapshot)
        except UNREADABLE as error:
            raise StorageCorrupt(f"the manifest {path} is damaged: {error}") from None
        if manifest.info.name != name:
            raise StorageCorrupt(f"the manifest {path} belongs to snapshot {manifest.info.name}")
        if not ReplicaSets(unpack(manifest.info.topology)).have_quorum(manifest.files):
            raise StorageCorrupt(f"the manifest {path} lacks a majority of the replicas of some keys")
        return manifest

    def survey(self) -> tuple[list[BackupManifest], dict[str, str]]:
        """Returns the intact manifests, oldest first, and what is wrong with each of the others, by name."""
        manifests = []
        damaged = {}
        for name in self.names():
            try:
                manifests.append(self.manifest(name))
            except StorageCorrupt as error:
                damaged[name] = error.message
        return sorted(manifests, key=lambda manifest: manifest.info.rank), damaged

    def highest_snapshot_rank(self) -> int:
        return max((manifest.info.rank for manifest in self.survey()[0]), default=0)

    def choose(self, name: str | None) -> BackupManifest:
        """Returns the named snapshot, or else the latest. Raises InvalidRequest if that is ambiguous."""
        if name is not None:
            return self.manifest(name)
        manifests, damaged = self.survey()
        is_ahead = bool(manifests) and manifests[-1].info.taken_ms > (time.time() + CLOCK_SKEW_S) * 1000
        if damaged:
            may_be_latest = not manifests or is_ahead or max(damaged) > _second_of(manifests[-1].info.name)
            if may_be_latest:
                raise StorageCorrupt(
                    f"{damaged[max(damaged)]}; it may be the latest, so choose another with --snapshot"
                )
        if not manifests:
            raise InvalidRequest(f"{self.path} has no complete snapshot")
        if len({manifest.origin for manifest in manifests}) > 1:  # The latest may be of an empty replacement.
            raise InvalidRequest(f"{self.path} has snapshots of several clusters: choose one with --snapshot")
        own = of_same_store(manifests, manifests[-1])
        if manifests[-1].locations and any(each.locations and each.info.name not in own for each in manifests):
            raise InvalidRequest(
                f"{self.path} has snapshots from several locations of a store, which was copied or moved: choose one "
                "with --snapshot"
            )
        if is_ahead and len(manifests) > 1 and not manifests[-1].info.order_ms:
            raise InvalidRequest(
                f"snapshot {manifests[-1].info.name} is dated in the future, so it may not be the latest: choose one "
                "with --snapshot"
            )
        return manifests[-1]

    def path_of(self, file: BackupFile) -> Path:
        return self._files / file.checksum

    def defect(self, file: BackupFile) -> str:
        """Reads a file, and returns what is wrong with it, or an empty string."""
        try:
            return "" if file_checksum(self.path_of(file)) == file.checksum else "fails its checksum"
        except FileNotFoundError:
            return "is missing"
        except OSError as error:
            return f"cannot be read: {error.strerror}"

    def check_files(self, manifest: BackupManifest, intact: set[BackupFile]) -> None:
        """Raises StorageCorrupt unless all files of a snapshot are intact. Skips those in `intact`, and adds to it."""
        for node, files in manifest.files.items():
            for name, file in files.items():
                if file in intact:
                    continue
                if defect := self.defect(file):
                    raise StorageCorrupt(
                        f"snapshot {manifest.info.name} is damaged: {self.path_of(file)} ({name} of {node}) {defect}"
                    )
                intact.add(file)

    # --- writing

    def new_partial(self) -> Path:
        """Returns a path to which to write a file before `add_file`."""
        return self._files / f"{secrets.token_hex(8)}{_PARTIAL}"

    def add_file(self, partial: Path, file: BackupFile) -> None:
        with self.writing():
            system.sync_path(partial)
            if file_checksum(partial) != file.checksum:
                raise StorageCorrupt(f"the copy of a file in {self.path} differs from the node's")
            system.despite_conflicts(lambda: partial.replace(self.path_of(file)))

    def add_manifest(self, manifest: BackupManifest) -> None:
        """Completes a snapshot, once all of its files have been added."""
        body = msgspec.json.encode(manifest)
        stored = _ManifestFile(FORMAT, xxhash.xxh3_128_hexdigest(body), msgspec.Raw(body), FIRST_VERSION)
        with self.writing():
            if not os.path.samestat(os.fstat(self._lock), (self.path / BACKUP_MARKER).stat()):
                raise FolderUnusable(f"{self.path} was replaced during the backup")
            for files in manifest.files.values():
                for file in files.values():
                    self.path_of(file).stat()
            partial = self.new_partial()
            partial.write_bytes(msgspec.json.encode(stored) + b"\n")
            for path in (partial, self._files, self.path):
                system.sync_path(path)
            with contextlib.suppress(PermissionError):  # The user may lack read permission on the parent.
                system.sync_path(self.path.parent)
            system.despite_conflicts(lambda: partial.replace(self._manifests / f"{manifest.info.name}.json"))
            system.sync_path(self._manifests)

    def unreferenced_files(self) -> dict[str, int]:
        """Returns the sizes of the files that no snapshot needs, such as those of an interrupted backup, by name."""
        with self._reading():
            needed = set[str]()
            for path in self._manifest_paths():  # Even a damaged manifest keeps its files, in case someone repairs it.
                needed.update(_CHECKSUM.findall(path.read_text("latin-1")))
            return {
                path.name: path.stat().st_size
                for path in self._files.iterdir()
                if path.suffix == _PARTIAL or (_CHECKSUM.fullmatch(path.name) and path.name not in needed)
            }

    def delete(self, names: list[str], spared: Collection[str] = ()) -> None:
        """Deletes these snapshots, and every file that no other snapshot needs, unless its checksum is in `spared`."""
        with self.writing():
            for name in names:
                (self._manifests / f"{name}.json").unlink()
            system.sync_path(self._manifests)
            for name in self.unreferenced_files().keys() - spared:
                (self._files / name).unlink()

    def prune(self, added: BackupManifest, keep: int | None) -> Pruned:
        """Deletes the snapshots of the store of `added`, except for that one and the latest `keep`."""
        try:
            manifests, damaged = self.survey()
            own = of_same_store(manifests, added)
            related = [] if keep is None else [each.info.name for each in manifests if each.origin == added.origin]
            older = [name for name in related if name in own][: -(keep or 0)]
            expired = [name for name in older if name != added.info.name]
            self.delete(expired)
        except StorageError as error:
            raise type(error)(f"snapshot {added.info.name} is complete, but cleaning up failed: {error}") from error
        return Pruned(expired, damaged, [name for name in related if name not in own])
