"""Converts the errors of rocksdict and the operating system to StorageError kinds.

The kind decides what the store does next: it recovers from StorageFull, repairs StorageCorrupt, and stops after any
other failed write. rocksdict raises plain exceptions, so they can be distinguished only by their text.
"""

from __future__ import annotations

import errno
import os

from agi.core.dht.errors import FolderUnusable, StorageClosed, StorageCorrupt, StorageError, StorageFull
from agi.core.dht.storage.rocksdb.library import DbClosedError

_FULL = (
    "No space left",
    "Disk quota exceeded",
    "NoSpace",
    "SpaceLimit",
    "Too many open files",
    "not enough space",
    "File too large",
)
"""Substrings that identify transient resource errors. Each stops RocksDB, because it cannot create its next file."""
_NO_LOCKS = (os.strerror(errno.ENOSYS), os.strerror(errno.ENOLCK), os.strerror(errno.EOPNOTSUPP))
"""The errors of file locking on Lustre without `flock`, on NFS without a lock service, and on other file systems."""
_LOCKED = ("lock hold", "While lock file", "Failed to create lock file")
_LOCKED_HERE = "lock hold by current process"  # RocksDB also reports ENOLCK in this case.
_MISSING = ("No such file", "cannot find the file", "does not match")
_NO_COMPRESSION = ("is not linked with the binary", "compression method for this build", "LZ4 not supported in this")
"""The errors of a library without LZ4, when it opens a store for writing or reads a block."""
_UNUSABLE = ("Permission denied", "Read-only file system", "Not a directory", "Access is denied")


def as_storage_error(error: BaseException, doing: str, *, opening: bool = False) -> StorageError:
    """Converts an error. `doing` begins its message, and `opening` says that it occurred while opening a store."""
    if isinstance(error, StorageError):
        return error

    text = str(error)
    message = f"{doing}: {text}"
    if isinstance(error, DbClosedError):
        return StorageClosed(message)
    if _contains_any(text, _FULL):
        return StorageFull(message)
    if _contains_any(text, _NO_COMPRESSION):  # The data is intact, so nothing may try to repair it.
        return StorageError(f"{doing}: the RocksDB library must be built with LZ4; see docs/installing.md ({text})")
    if text.startswith("Corruption") or "orruption:" in text:
        return StorageCorrupt(message)
    if not opening:
        return StorageError(message)

    if _LOCKED_HERE in text:
        return FolderUnusable(
            f"{doing}: this process already has it open; give each node its own directory. "
            "If an earlier node has failed to close it, restart the process"
        )
    if _contains_any(text, _LOCKED):
        return _lock_error(doing, text)
    if _contains_any(text, _UNUSABLE) or isinstance(error, PermissionError | NotADirectoryError):
        return FolderUnusable(message)
    if _contains_any(text, _MISSING) or text.startswith("Invalid argument"):
        return StorageCorrupt(message)  # The directory exists, but one of the store's files is missing.
    return StorageError(message)


def is_disk_full(error: BaseException) -> bool:
    """Whether an error converts to StorageFull."""
    return isinstance(as_storage_error(error, ""), StorageFull)


def copy_error(error: StorageError) -> StorageError:
    """Copies an error, because re-raising one exception object would accumulate tracebacks."""
    return type(error)(error.message)


def _lock_error(doing: str, text: str) -> FolderUnusable:
    for reason in _NO_LOCKS:
        if text.endswith(reason):
            return FolderUnusable(
                f"{doing}: its file system has no locks ({reason}), so a second node could open the data. Mount "
                "Lustre with `-o flock`, run the lock service of NFS (rpc.statd), or use a local disk"
            )
    return FolderUnusable(
        f"{doing}: another process on this or another host has this directory open; give each node its own"
    )


def _contains_any(text: str, signs: tuple[str, ...]) -> bool:
    return any(sign in text for sign in signs)
