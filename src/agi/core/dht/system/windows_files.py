"""The file services on Windows. system/posix.py and system/linux.py document them.

Windows refuses to delete or replace a file that is open, unless every opener has allowed it. `open_file` allows
deletion, and other conflicts are retried for a moment, because virus scanners and indexers open files too.
"""

from __future__ import annotations

import sys

assert sys.platform == "win32"

import contextlib
import errno
import os
import shutil
import time
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from agi.core.dht.system import windows_api as api

_T = TypeVar("_T")

O_PLAIN = os.O_BINARY | os.O_NOINHERIT
O_NOFOLLOW = O_DIRECTORY = 0
HAS_FILE_MODES = False
DELETES_OPEN_FILES = False
_CONFLICT_S = 1.0
_RETRY_S = 0.01
_JUNCTION = 0xA0000003
"""Its reparse tag. Directories with other tags, such as those of OneDrive, are not links."""


def despite_conflicts(work: Callable[[], _T]) -> _T:
    until = time.monotonic() + _CONFLICT_S
    while time.monotonic() < until:
        with contextlib.suppress(PermissionError):
            return work()
        time.sleep(_RETRY_S)  # noqa: TID251  # It stands in for a system call that blocks.
    return work()


def open_file(path: str | os.PathLike[str], flags: int, mode: int = 0o666) -> int:
    writes = flags & (os.O_WRONLY | os.O_RDWR)
    access = (0 if flags & os.O_WRONLY else api.GENERIC_READ) | (api.GENERIC_WRITE if writes else 0)
    if flags & os.O_EXCL:
        disposition = api.CREATE_NEW
    elif flags & os.O_CREAT:
        disposition = api.OPEN_ALWAYS
    else:
        disposition = api.OPEN_EXISTING
    return api.create_file(path, access, api.SHARE_ALL, disposition, private=not mode & 0o077)


def make_private_directory(path: Path, *, parents: bool = False) -> None:
    if path.is_dir():
        return
    if parents:
        path.parent.mkdir(parents=True, exist_ok=True)
    try:
        api.create_private_directory(path)
    except FileExistsError:
        if not path.is_dir():
            raise


def may_write(path: str | Path) -> bool:
    """`os.access` ignores access lists. The right that is tried here conflicts with no other opener of the file."""
    try:
        right = api.WRITE_EXTENDED_ATTRIBUTES
        os.close(api.create_file(path, right, api.SHARE_ALL, api.OPEN_EXISTING, api.ALLOW_DIRECTORY))
    except PermissionError as error:
        return error.winerror == api.SHARING_VIOLATION
    except OSError:
        return False
    return os.access(path, os.W_OK)


def read_at(file: int, length: int, offset: int) -> bytes:
    """Only one thread may read or write a file this way."""
    os.lseek(file, offset, os.SEEK_SET)
    return os.read(file, length)


def write_at(file: int, data: bytes | memoryview, offset: int) -> int:
    os.lseek(file, offset, os.SEEK_SET)
    return os.write(file, data)


def sync_file(file: int) -> None:
    os.fsync(file)


sync_data = sync_file


def finish_sync(directory: Path) -> None:
    """RocksDB calls FlushFileBuffers, which reaches the drive."""


def open_to_sync(path: Path) -> int | None:
    """NTFS journals the entries of a directory, and a file can be synced only if it is open for writing."""
    return None if path.is_dir() else despite_conflicts(lambda: open_file(path, os.O_WRONLY))


def allocated_bytes(file: int) -> int:
    return os.fstat(file).st_size


def disk_space(directory: str | Path) -> tuple[int, int, int | None]:
    size, _, free = shutil.disk_usage(directory)
    return free, size, None


def set_mode(file: int, mode: int) -> None:
    """A file keeps the access list with which it was created."""


def copy_access(file: int, source: os.stat_result) -> None:
    """A file keeps the access list with which it was created."""


def change_access(path: Path, choose: Callable[[os.stat_result], tuple[int, int, int] | None]) -> None:
    """A file keeps the access list with which it was created."""


def path_of(file: int) -> Path:
    raise OSError(errno.ENOSYS, "an open file cannot be renamed, so its path is not needed")


def set_append(file: int) -> None:
    """An open file cannot be renamed or truncated."""


def is_plain_directory(entry: os.DirEntry[str]) -> bool:
    """Python takes a junction for a directory."""
    return entry.is_dir(follow_symlinks=False) and entry.stat(follow_symlinks=False).st_reparse_tag != _JUNCTION


def link_to(link: Path, target: Path) -> None:
    """Symbolic links need a privilege."""
    try:
        link.hardlink_to(target)
    except OSError:  # It is on another drive.
        shutil.copyfile(target, link)


def lock_for_process(file: int) -> None:
    api.lock_file(file, shared=False, wait=False)


def lock_descriptor(file: int, *, shared: bool = False, wait: bool = False) -> None:
    try:
        api.lock_file(file, shared=shared, wait=wait)
    except PermissionError as error:
        if error.winerror != api.LOCK_VIOLATION:
            raise
        raise BlockingIOError(errno.EAGAIN, "the file is locked") from None


def open_directory(path: Path) -> int:
    raise OSError(errno.ENOSYS, "locking a directory needs Linux")


def lock_directory(path: Path) -> int:
    """A directory has no locks, and cannot be renamed while it is open. So the lock is a pipe named after it."""
    directory = path.lstat()
    if directory.st_reparse_tag == _JUNCTION or path.is_symlink():
        raise NotADirectoryError(errno.ENOTDIR, "it is a link", str(path))
    try:
        return api.create_pipe(f"agi-dht-lock-{directory.st_dev}-{directory.st_ino}")
    except OSError:
        raise BlockingIOError(errno.EAGAIN, "the directory is locked") from None


def is_locked(path: Path) -> bool:
    """Whether a process has the file open for writing. Those who ask do not conflict with each other."""
    try:
        os.close(api.create_file(path, api.GENERIC_READ, api.SHARE_READ | api.SHARE_DELETE, api.OPEN_EXISTING))
    except PermissionError as error:
        if error.winerror != api.SHARING_VIOLATION:
            raise
        return True
    return False
